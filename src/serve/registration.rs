//! Registers the driver with kubelet: serves the plugin registration API on a socket in kubelet's plugin directory.
//! kubelet calls it when the socket appears and whenever kubelet starts. It unregisters the driver when the socket is
//! removed.
//!
//! Up to version 1.35, kubelet never retries a failed registration, even if the API server was only briefly unreachable
//! (`pkg/kubelet/pluginmanager/operationexecutor`). So we keep recreating the socket until kubelet has registered the driver.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::uri::Authority;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::transport::{self, Server};
use tonic::{Request, Response, Status};
use tower::util::MapRequestLayer;
use zvolt_proto::registration::registration_server::{self, RegistrationServer};
use zvolt_proto::registration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};

use super::recreated_socket::{BACKOFF, RecreatedSocket};
use super::socket::{self, Endpoint};
use crate::model::DRIVER_NAME;
use crate::node::KubeletDir;

/// The CSI version for kubelet, which compares only the major version.
const CSI_VERSION: &str = "1.0.0";
/// Longest part of kubelet's error that is logged, in characters.
const ERROR_MAX: usize = 1024;
/// kubelet allows NodeGetInfo two minutes, and then writes the answer into the API. If it has not reported the
/// outcome after this time, the report was lost.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(300);

/// The socket's name in kubelet's plugin directory.
///
/// The `@` is a workaround. kubelet's client sends the socket's path as the `:authority` of every call, with its slashes escaped as `%2F`.
/// Our HTTP/2 library rejects such an escape as a protocol error, unless it comes before an `@`.
pub fn socket_name() -> String {
    format!("{DRIVER_NAME}@reg.sock")
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Socket(#[from] socket::Error),
    #[error(transparent)]
    Transport(#[from] transport::Error),
}

/// What the driver tells kubelet about itself.
#[derive(Debug, Clone)]
pub struct DriverInfo {
    /// Where the driver serves CSI.
    pub csi: Endpoint,
    /// kubelet's directory. kubelet may know it by another path, which we learn from kubelet's calls.
    pub kubelet_dir: Arc<KubeletDir>,
}

/// Serves the registration API on `socket`, and recreates the socket until kubelet has registered the driver. Never
/// ends by itself.
pub async fn serve(socket: RecreatedSocket, driver: DriverInfo) -> Result<(), Error> {
    let (progress, changes) = watch::channel(Progress::NotStarted);
    let registration = Registration {
        driver,
        socket: socket.path().to_owned(),
        progress,
    };
    let server = Server::builder()
        .layer(MapRequestLayer::new(keep_authority))
        .add_service(RegistrationServer::new(registration))
        .serve_with_incoming(socket.incoming()?);
    tokio::select! {
        ended = server => Ok(ended?),
        never = renew_until_registered(&socket, changes) => match never {},
    }
}

/// The state of the registration with kubelet.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Progress {
    NotStarted,
    /// It has called GetInfo, and has not reported the outcome yet.
    Asked,
    Registered,
    /// kubelet has refused the driver with this error.
    Refused(String),
}

/// Recreates the socket when kubelet refuses the driver, or reports no outcome in time. Existing connections stay open, because kubelet
/// reports the outcome on the same connection on which it called GetInfo.
async fn renew_until_registered(
    socket: &RecreatedSocket,
    mut changes: watch::Receiver<Progress>,
) -> ! {
    let mut backoff = BACKOFF;
    let mut due = None;
    loop {
        let changed = match due {
            Some(due) => timeout_at(due, changes.changed()).await,
            None => Ok(changes.changed().await),
        };
        due = match changed {
            Ok(Err(_)) => std::future::pending().await, // The server has ended.
            Ok(Ok(())) => match &*changes.borrow_and_update() {
                Progress::NotStarted => None,
                Progress::Asked => Some(Instant::now() + OUTCOME_TIMEOUT),
                Progress::Registered => {
                    backoff = BACKOFF;
                    tracing::info!("kubelet has registered the driver");
                    None
                }
                Progress::Refused(error) => {
                    let pause = backoff.next_pause();
                    tracing::error!(again_in = ?pause, "{}", refusal_message(error));
                    Some(Instant::now() + pause)
                }
            },
            Err(_) => match socket.renew().await {
                Ok(()) => None,
                Err(error) => {
                    let pause = backoff.next_pause();
                    tracing::error!(%error, again_in = ?pause, "the registration socket cannot be recreated for kubelet");
                    Some(Instant::now() + pause)
                }
            },
        };
    }
}

/// Copies the URI's authority into the request's extensions, because tonic passes the extensions to the service, but not the URI.
fn keep_authority(mut request: http::Request<Body>) -> http::Request<Body> {
    if let Some(authority) = request.uri().authority().cloned() {
        request.extensions_mut().insert(authority);
    }
    request
}

/// The path of the socket as kubelet has opened it, decoded from the `:authority` that its client sends.
fn opened_path(authority: &Authority) -> Option<PathBuf> {
    let mut parts = authority.as_str().split('%');
    let mut path = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        path.push(u8::from_str_radix(code, 16).ok()?);
        path.extend(rest.as_bytes());
    }
    String::from_utf8(path).ok().map(PathBuf::from)
}

#[derive(Debug)]
struct Registration {
    driver: DriverInfo,
    socket: PathBuf,
    progress: watch::Sender<Progress>,
}

#[tonic::async_trait]
impl registration_server::Registration for Registration {
    async fn get_info(
        &self,
        request: Request<InfoRequest>,
    ) -> Result<Response<PluginInfo>, Status> {
        let DriverInfo { csi, kubelet_dir } = &self.driver;
        tracing::info!(%csi, "kubelet asks for the driver's registration");
        if let Some(path) = request.extensions().get().and_then(opened_path) {
            kubelet_dir.learn(&self.socket, &path);
        }
        self.progress.send_replace(Progress::Asked);
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: DRIVER_NAME.to_owned(),
            endpoint: csi.path().display().to_string(),
            supported_versions: vec![CSI_VERSION.to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        status: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let status = status.into_inner();
        self.progress.send_replace(match status.plugin_registered {
            true => Progress::Registered,
            false => Progress::Refused(status.error.chars().take(ERROR_MAX).collect()),
        });
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

fn refusal_message(error: &str) -> String {
    format!(
        "kubelet has not registered the driver, and no pod of this node gets a volume: its error is {error:?}. The driver \
         will try again. Check that no other process serves {DRIVER_NAME} here, that --node-id is this node's own, and that \
         --endpoint and --kubelet-dir are the same path for kubelet; kubelet's log has the rest"
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::str::FromStr;

    use super::*;

    /// The `:authority` that kubelet's client sends for the socket `name`.
    fn authority(name: &str) -> Result<Authority, http::uri::InvalidUri> {
        let path = format!("/var/lib/kubelet/plugins_registry/{name}");
        Authority::from_str(&path.replace('/', "%2F"))
    }

    #[test]
    fn the_socket_name_makes_a_valid_authority() {
        authority(&socket_name()).unwrap();
        authority(&socket_name().replace('@', "-")).unwrap_err();
    }

    #[test]
    fn the_path_that_kubelet_has_opened_is_decoded_from_the_authority() {
        let path = Path::new("/var/lib/kubelet/plugins_registry").join(socket_name());
        assert_eq!(opened_path(&authority(&socket_name()).unwrap()), Some(path));
        for (other, expected) in [("zvolt", Some("zvolt")), ("a%2@b", None), ("a%zz@b", None)] {
            if let Ok(authority) = Authority::from_str(other) {
                assert_eq!(
                    opened_path(&authority),
                    expected.map(PathBuf::from),
                    "{other}"
                );
            }
        }
    }

    #[test]
    fn a_refusal_message_has_kubelets_error_and_what_to_do() {
        let text = refusal_message("taken\nby another");
        assert!(
            text.contains(r"taken\nby another") && text.contains("--node-id"),
            "{text}"
        );
    }
}
