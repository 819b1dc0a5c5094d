//! Services that run next to the CSI socket: registration with kubelet, its probes, metrics, OpenTelemetry traces and direct attach.

use std::sync::Arc;

use anyhow::{Context, Error, Result, anyhow};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};

use super::healthz::{self, Address};
use super::options::Telemetry;
use super::recreated_socket::RecreatedSocket;
use super::registration::{self, DriverInfo};
use super::socket::{Endpoint, ListeningSocket};
use crate::model::readiness::Readiness;
use crate::node::KubeletDir;
use crate::ops::Journal;
use crate::telemetry::metrics::{self, Metrics};
use crate::telemetry::spans::{self, ServiceInstance};

/// The running services. They stop when this is dropped.
#[derive(Default)]
pub(super) struct SideServices {
    registration_socket: Option<RecreatedSocket>,
    tasks: JoinSet<Result<()>>,
}

impl SideServices {
    /// Starts the services for the driver that serves CSI calls at `csi`: liveness probes at `healthz`, and registration with kubelet on
    /// the socket given in `registration`. Each is optional.
    pub(super) async fn start(
        csi: &Endpoint,
        healthz: Option<&Address>,
        registration: Option<(&Endpoint, &Arc<KubeletDir>)>,
    ) -> Result<Self> {
        let mut services = Self::default();
        if let Some(address) = healthz {
            let served = healthz::serve(listen(address, "--healthz").await?, csi.clone());
            services.add(async { served.await.context("--healthz") });
        }
        if let Some((socket, kubelet_dir)) = registration {
            let driver_info = DriverInfo {
                csi: csi.clone(),
                kubelet_dir: kubelet_dir.clone(),
            };
            services.register(socket.clone(), driver_info).await?;
        }
        Ok(services)
    }

    /// Starts the services for an agent whose socket is `csi`: the probes at `healthz`, if that is given.
    pub(super) async fn for_agent(
        csi: &Endpoint,
        healthz: Option<&Address>,
        readiness: watch::Receiver<Readiness>,
    ) -> Result<Self> {
        let mut services = Self::default();
        if let Some(address) = healthz {
            let listener = listen(address, "--healthz").await?;
            let served = healthz::serve_for_agent(listener, csi.clone(), readiness);
            services.add(async { served.await.context("--healthz") });
        }
        Ok(services)
    }

    /// Serves metrics, and sends spans to a collector. Each is optional.
    pub(super) async fn with_telemetry(
        mut self,
        metrics: Metrics,
        (journal, instance): (&Journal, ServiceInstance),
        options: &Telemetry,
    ) -> Result<Self> {
        if let Some(collector) = &options.otlp {
            let export = spans::export(collector.clone(), journal.clone(), instance);
            self.tasks.spawn(async {
                export.await;
                Ok(())
            });
        }
        if let Some(address) = &options.metrics {
            let served = metrics::serve(listen(address, "--metrics").await?, metrics);
            self.add(async { served.await.context("--metrics") });
        }
        Ok(self)
    }

    /// Adds a service that never ends by itself.
    pub(super) fn add(&mut self, service: impl Future<Output = Result<()>> + Send + 'static) {
        self.tasks.spawn(service);
    }

    async fn register(&mut self, socket: Endpoint, driver_info: DriverInfo) -> Result<()> {
        let bound = socket.clone();
        let listening = spawn_blocking(move || ListeningSocket::bind(&bound)).await?;
        let socket = RecreatedSocket::new(socket, listening.context("--kubelet-registration")?);
        self.registration_socket = Some(socket.clone());
        self.tasks.spawn(async {
            let served = registration::serve(socket, driver_info).await;
            served.context("--kubelet-registration")
        });
        Ok(())
    }

    /// Waits until a service ends by itself, which is an error. Without services it waits for ever.
    pub(super) async fn ended(&mut self) -> Error {
        match self.tasks.join_next().await {
            None => std::future::pending().await,
            Some(Ok(Ok(()))) => {
                anyhow!(
                    "registration, --healthz, --metrics or --direct-attach has stopped without being asked to"
                )
            }
            Some(Ok(Err(error))) => error,
            Some(Err(error)) => error.into(),
        }
    }

    /// Removes the registration socket, which tells kubelet that the driver is stopping.
    pub(super) fn deregister(&mut self) {
        if let Some(socket) = self.registration_socket.take() {
            socket.close();
        }
    }
}

/// Listens on `address`. `option` is the command-line option that set it, for the error message.
pub(super) async fn listen(address: &Address, option: &str) -> Result<TcpListener> {
    let advice = || format!("listen on {address}: choose another address or port by {option}");
    address.listen().await.with_context(advice)
}

impl Drop for SideServices {
    fn drop(&mut self) {
        self.deregister();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn registration_ends_on_deregister_and_an_address_in_use_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| -> Endpoint {
            let path = folder.path().join(name);
            path.to_str().unwrap().parse().unwrap()
        };
        let (csi, socket) = (at("csi.sock"), at("reg.sock"));
        let kubelet_dir = Arc::new(KubeletDir::at(folder.path()));
        let registration = Some((&socket, &kubelet_dir));
        let services = SideServices::start(&csi, None, registration).await;
        let mut services = services.unwrap();
        assert!(socket.path().exists());
        let second = SideServices::start(&csi, None, registration).await;
        let refused = format!("{:#}", second.err().unwrap());
        assert!(refused.starts_with("--kubelet-registration: another process"));
        services.deregister();
        assert!(!socket.path().exists());

        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap().to_string().parse().unwrap();
        let refused = SideServices::start(&csi, Some(&address), None).await;
        let refused = format!("{:#}", refused.err().unwrap());
        assert!(refused.contains("--healthz"), "{refused}");
    }
}
