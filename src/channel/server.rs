//! The server of all ports of the channel.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt::{set_ip_freebind, set_ipv6_freebind};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::{self, Error};

use super::{CONNECT_TIMEOUT, KEEP_ALIVE, ServerKey, with_timeout};

/// How many handshakes a server runs at a time.
const MAX_HANDSHAKES: usize = 256;
/// The pause after a failed `accept`, which keeps failing while the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// A port on which [`serve`] can answer.
#[derive(Debug)]
pub enum Listener {
    /// A port of this machine.
    Tcp(TcpListener),
    /// A port on the network of the simulation.
    #[cfg(test)]
    Simulated(SocketAddr),
}

/// Listens even if this host does not have the address yet, as with that of a pool on another host.
pub fn listen(address: SocketAddr) -> io::Result<Listener> {
    #[cfg(test)]
    if tokio::sim::is_running() {
        return Ok(Listener::Simulated(address));
    }
    bind(address).map(Listener::Tcp)
}

pub(super) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    match address {
        SocketAddr::V4(_) => set_ip_freebind(&socket, true)?,
        SocketAddr::V6(_) => set_ipv6_freebind(&socket, true)?,
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(1024)
}

/// Serves `routes` until that fails. Each handshake uses the latest value of `key`. While there is no key, new connections are closed.
pub async fn serve(
    listener: Listener,
    key: watch::Receiver<Option<ServerKey>>,
    routes: Routes,
) -> Result<(), Error> {
    match listener {
        Listener::Tcp(listener) => {
            let (server, serving) = Server::new(transport::Server::builder(), key, routes);
            tokio::spawn(accept_each(listener, move |stream| {
                server.clone().take(stream)
            }));
            serving.await
        }
        #[cfg(test)]
        Listener::Simulated(address) => {
            crate::tests::simulation::grpc::serve(address, key, routes).await
        }
    }
}

/// Serves gRPC over TLS on the connections that it is given.
#[derive(Clone)]
pub(super) struct Server {
    key: watch::Receiver<Option<ServerKey>>,
    connections: mpsc::Sender<io::Result<TlsStream<TcpStream>>>,
}

impl Server {
    /// Also returns the future that does the work. `settings` has the sizes of windows and frames.
    pub(super) fn new(
        settings: transport::Server,
        key: watch::Receiver<Option<ServerKey>>,
        routes: Routes,
    ) -> (Self, impl Future<Output = Result<(), Error>>) {
        let (connections, accepted) = mpsc::channel::<io::Result<TlsStream<TcpStream>>>(1);
        let serving = settings
            .max_concurrent_streams(4)
            .http2_keepalive_interval(Some(KEEP_ALIVE))
            .http2_keepalive_timeout(Some(KEEP_ALIVE))
            .add_routes(routes)
            .serve_with_incoming(ReceiverStream::new(accepted));
        (Self { key, connections }, serving)
    }

    /// Does the handshake of a new connection, and begins to serve it.
    pub(super) async fn take(self, stream: TcpStream) -> io::Result<()> {
        let acceptor = self.key.borrow().as_ref().map(ServerKey::acceptor);
        if let Some(acceptor) = acceptor {
            let stream = acceptor.accept(stream).await?;
            drop(self.connections.send(Ok(stream)).await);
        }
        Ok(())
    }
}

/// Runs `handshake` for each new connection, with limits on their number and duration.
pub(super) async fn accept_each<F>(listener: TcpListener, handshake: impl Fn(TcpStream) -> F)
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    while let Ok(permit) = handshakes.clone().acquire_owned().await {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "a connection to the channel was not accepted");
                sleep_until(Instant::now() + ACCEPT_PAUSE).await;
                continue;
            }
        };
        if stream.set_nodelay(true).is_err() {
            continue;
        }
        let running = with_timeout(CONNECT_TIMEOUT, handshake(stream));
        tokio::spawn(async move {
            let _permit = permit;
            if let Err(error) = running.await {
                tracing::debug!(%peer, %error, "a handshake has failed");
            }
        });
    }
}
