//! The heartbeats of a node that has no kubelet.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use crate::fixture::objects::Objects;

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// That of kubelet.
const PERIOD: Duration = Duration::from_secs(10);

/// Keeps a node ready until the value is dropped.
pub(super) struct Heartbeat {
    _stop: Sender<()>,
}

impl Heartbeat {
    pub(super) fn start(node: &'static str) -> Self {
        let (stop, stopped) = channel();
        thread::spawn(move || {
            let objects = Objects::new();
            let lease = || {
                json!({
                    "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": node},
                    "spec": {"renewTime": MicroTime(Timestamp::now())},
                })
            };
            // An earlier test may have created it. Kubernetes ignores all renewals of one that it has first seen without a time.
            let _ = objects.try_send("POST", LEASES, Some(&lease()));
            while stopped.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
                objects.patch(&format!("{LEASES}/{node}"), &lease());
            }
        });
        Self { _stop: stop }
    }
}
