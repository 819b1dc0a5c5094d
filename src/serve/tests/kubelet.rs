//! Tests of registration and of the health endpoint. They simulate kubelet, over real sockets.

use std::os::unix::net::UnixListener as StdListener;

use hyper_util::rt::TokioIo;
use inotify::{Inotify, WatchMask};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::mpsc;
use tonic::transport::Uri;
use zvolt_proto::registration::registration_client::RegistrationClient;
use zvolt_proto::registration::{InfoRequest, PluginInfo, RegistrationStatus};

use super::*;
use crate::model::readiness::Readiness;
use crate::node::KubeletDir;
use crate::serve::registration::DriverInfo;
use crate::serve::{healthz, registration};

const TIMEOUT: Duration = Duration::from_secs(5);

fn endpoint(path: &Path) -> Endpoint {
    path.to_str().unwrap().parse().unwrap()
}

/// Retries until the socket listens, which is a moment after its file appears. kubelet retries too.
async fn connect(socket: &Path) -> Channel {
    loop {
        match endpoint(socket).connect(TIMEOUT).await {
            Ok(channel) => return channel,
            Err(_) => tokio::task::yield_now().await,
        }
    }
}

/// kubelet's plugin directory, watched as kubelet does.
struct Kubelet {
    dir: TempDir,
    created: mpsc::UnboundedReceiver<String>,
}

impl Kubelet {
    fn watch(dir: TempDir) -> Self {
        let mut events = Inotify::init().unwrap();
        events.watches().add(dir.path(), WatchMask::CREATE).unwrap();
        let (sender, created) = mpsc::unbounded_channel();
        // The thread ends when the directory is removed.
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(read) = events.read_events_blocking(&mut buffer) {
                for event in read {
                    let Some(name) = event.name else { return };
                    let _ = sender.send(name.to_str().unwrap().to_owned());
                }
            }
        });
        Self { dir, created }
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join(registration::socket_name())
    }

    /// Waits until a file is created there, and returns its name.
    async fn next_file(&mut self) -> String {
        self.created.recv().await.unwrap()
    }

    async fn get_info(&self) -> (RegistrationClient<Channel>, PluginInfo) {
        let channel = timeout(TIMEOUT, connect(&self.socket())).await.unwrap();
        let mut plugin = RegistrationClient::new(channel);
        let info = plugin.get_info(InfoRequest {}).await.unwrap().into_inner();
        (plugin, info)
    }
}

/// Registers the driver: creates its socket in kubelet's plugin directory, and serves there.
fn register(kubelet: &Kubelet, csi: &Endpoint) -> (RecreatedSocket, Arc<KubeletDir>) {
    let socket = endpoint(&kubelet.socket());
    let listening = ListeningSocket::bind(&socket).unwrap();
    let socket = RecreatedSocket::new(socket, listening);
    let kubelet_dir = Arc::new(KubeletDir::at(kubelet.dir.path()));
    let driver = DriverInfo {
        csi: csi.clone(),
        kubelet_dir: kubelet_dir.clone(),
    };
    let served = registration::serve(socket.clone(), driver);
    tokio::spawn(async { served.await.unwrap() });
    (socket, kubelet_dir)
}

async fn report(plugin: &mut RegistrationClient<Channel>, plugin_registered: bool) {
    let error = match plugin_registered {
        true => String::new(),
        false => "the API server is away".into(),
    };
    let status = RegistrationStatus {
        plugin_registered,
        error,
    };
    plugin.notify_registration_status(status).await.unwrap();
}

#[tokio::test]
async fn kubelet_registers_the_driver_within_a_second_and_again_after_its_restart() {
    let mut kubelet = Kubelet::watch(tempfile::tempdir().unwrap());
    let begin = Instant::now();
    let served = serve_all().await;
    let csi = endpoint(&served.socket);
    let (socket, _) = register(&kubelet, &csi);
    assert_eq!(
        kubelet.next_file().await,
        "zfs.csi.randomvariable.co.uk@reg.sock"
    );
    let (mut plugin, info) = kubelet.get_info().await;
    assert_eq!(info.r#type, "CSIPlugin");
    assert_eq!(info.name, "zfs.csi.randomvariable.co.uk");
    assert_eq!(info.supported_versions, ["1.0.0"]);
    // kubelet then calls the driver at the endpoint that it was given.
    let csi_endpoint: Endpoint = info.endpoint.parse().unwrap();
    let mut node = NodeClient::new(csi_endpoint.connect(TIMEOUT).await.unwrap());
    let answer = node.node_get_info(csi::NodeGetInfoRequest {}).await;
    assert_eq!(answer.unwrap().into_inner().node_id, "storage0");
    report(&mut plugin, true).await;
    let took = begin.elapsed();
    assert!(took < Duration::from_secs(1), "{took:?}");

    // A kubelet that restarts finds the socket in place.
    let (mut plugin, again) = kubelet.get_info().await;
    assert_eq!(again, info);
    report(&mut plugin, true).await;
    socket.close();
    assert!(!kubelet.socket().exists(), "the socket is removed");
}

/// kubernetes#133725: a kubelet up to 1.35 tries again only when it sees a new socket.
#[tokio::test]
async fn the_socket_is_recreated_until_kubelet_has_registered_the_driver() {
    let mut kubelet = Kubelet::watch(tempfile::tempdir().unwrap());
    let (_socket, _) = register(&kubelet, &endpoint(Path::new("/run/zvolt/csi.sock")));
    kubelet.next_file().await;
    let (mut plugin, _) = kubelet.get_info().await;
    let begin = Instant::now();
    report(&mut plugin, false).await;
    timeout(TIMEOUT, kubelet.next_file()).await.unwrap();
    assert!(
        begin.elapsed() > Duration::from_millis(500),
        "kubelet is not flooded"
    );
    // kubelet may report an outcome on a connection to the old socket.
    report(&mut plugin, false).await;
    let (mut plugin, _) = kubelet.get_info().await;
    report(&mut plugin, true).await;
    let another = timeout(Duration::from_secs(3), kubelet.next_file()).await;
    assert!(another.is_err(), "the driver is registered: {another:?}");
}

#[tokio::test]
async fn a_removed_socket_is_recreated() {
    let mut kubelet = Kubelet::watch(tempfile::tempdir().unwrap());
    let (socket, _) = register(&kubelet, &endpoint(Path::new("/run/zvolt/csi.sock")));
    kubelet.next_file().await;
    kubelet.get_info().await;
    std::fs::remove_file(kubelet.socket()).unwrap();
    timeout(TIMEOUT, kubelet.next_file()).await.unwrap();
    kubelet.get_info().await;
    // The socket is also recreated if its whole directory is gone. A kubelet that starts afterwards watches the new directory.
    let away = tempfile::tempdir().unwrap();
    std::fs::rename(kubelet.dir.path(), away.path().join("old")).unwrap();
    kubelet.get_info().await;
    socket.close();
    assert!(!kubelet.socket().exists());

    // The driver's CSI socket is recreated in the same way.
    let served = serve_all().await;
    std::fs::remove_file(&served.socket).unwrap();
    let channel = timeout(TIMEOUT, connect(&served.socket)).await.unwrap();
    let probe = IdentityClient::new(channel)
        .probe(csi::ProbeRequest {})
        .await;
    probe.unwrap();
}

/// On microk8s, `/var/lib/kubelet` is a symlink to the directory that its kubelet uses, and pods do not see the
/// symlink.
#[tokio::test]
async fn kubelets_own_path_for_its_directory_is_learned_from_its_calls() {
    let kubelet = Kubelet::watch(tempfile::tempdir().unwrap());
    let (_socket, kubelet_dir) = register(&kubelet, &endpoint(Path::new("/run/x.sock")));
    let socket = endpoint(&kubelet.socket());
    let theirs = format!("/snap/kubelet/{}", registration::socket_name());
    let origin = format!("http://{}", theirs.replace('/', "%2F"));
    let connector = tower::service_fn(move |_: Uri| {
        let path = socket.path().to_owned();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    });
    let client = Channel::from_static("http://x").origin(origin.parse().unwrap());
    let channel = client.connect_with_connector(connector).await.unwrap();
    let mut plugin = RegistrationClient::new(channel);
    plugin.get_info(InfoRequest {}).await.unwrap();
    let path = Path::new("/snap/kubelet/pods/1/mount");
    assert_eq!(kubelet_dir.below(path), Some(Path::new("pods/1/mount")));
}

#[tokio::test]
async fn the_registration_socket_of_a_killed_driver_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    drop(StdListener::bind(dir.path().join(registration::socket_name())).unwrap());
    let mut kubelet = Kubelet::watch(dir);
    assert!(kubelet.socket().exists(), "std does not remove the file");
    let csi = endpoint(Path::new("/run/zvolt/csi.sock"));
    let _registered = register(&kubelet, &csi);
    assert_eq!(kubelet.next_file().await, registration::socket_name());
    assert_eq!(kubelet.get_info().await.1.endpoint, "/run/zvolt/csi.sock");
}

/// Sends a request; returns the status line and the body.
async fn http(port: u16, request: &str) -> (String, String) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let request = format!("{request} HTTP/1.1\r\nHost: zvolt\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.lines().next().unwrap().to_owned(), body.to_owned())
}

async fn serve_healthz(csi: Endpoint) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async { healthz::serve(listener, csi).await.unwrap() });
    port
}

#[tokio::test]
async fn the_health_endpoint_reports_whether_the_driver_answers() {
    let served = serve_all().await;
    let port = serve_healthz(endpoint(&served.socket)).await;
    let (status, body) = http(port, "GET /healthz").await;
    assert_eq!(
        (status.as_str(), body.as_str()),
        ("HTTP/1.1 200 OK", "ok\n")
    );
    assert!(http(port, "GET /").await.0.contains(" 404 "));
    assert!(http(port, "POST /healthz").await.0.contains(" 405 "));
    drop(served.channel);
    served.stop.send_replace(true);
    served.server.await.unwrap().unwrap();
    let (status, body) = http(port, "GET /healthz").await;
    assert!(status.contains(" 503 "), "{status}");
    assert!(body.contains("nobody listens"), "{body}");
}

#[tokio::test]
async fn an_agent_that_is_not_ready_is_alive_and_says_what_it_waits_for() {
    let served = serve_all().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let (sender, readiness) = tokio::sync::watch::channel(Readiness::Waiting("no pool".into()));
    let csi = endpoint(&served.socket);
    tokio::spawn(healthz::serve_for_agent(listener, csi, readiness));
    assert!(http(port, "GET /healthz").await.0.contains(" 200 "));
    let (status, body) = http(port, "GET /readyz").await;
    assert!(status.contains(" 503 "), "{status}");
    assert_eq!(body, "no pool\n");
    sender.send_replace(Readiness::Ready);
    assert!(http(port, "GET /readyz").await.0.contains(" 200 "));
}

#[tokio::test]
async fn a_driver_that_hangs_is_unhealthy() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("csi.sock");
    let _never_accepts = StdListener::bind(&socket).unwrap();
    let port = serve_healthz(endpoint(&socket)).await;
    let begin = Instant::now();
    let (status, body) = http(port, "GET /healthz").await;
    assert!(status.contains(" 503 "), "{status}: {body}");
    assert!(
        begin.elapsed() < TIMEOUT,
        "the answer comes before the probe's timeout"
    );
}
