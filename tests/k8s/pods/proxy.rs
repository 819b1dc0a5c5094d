//! Lets the API server reach the kubelets, for commands in pods.

use std::os::unix::net::UnixListener;
use std::sync::Once;

use zvolt_lab::Lab;
use zvolt_lab::kubernetes::kubelet_proxy;

use crate::plane::plane;

static STARTED: Once = Once::new();

/// Starts the proxy, which runs until the test program ends.
pub(super) fn serve() {
    STARTED.call_once(|| {
        let listener = UnixListener::bind(plane().kubelet_proxy()).unwrap();
        kubelet_proxy::start(listener, Lab::attach().unwrap());
    });
}
