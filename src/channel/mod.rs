//! The channel between zvolt's processes: gRPC over TLS, without a certificate authority. The server generates its own key, and clients pin
//! its public key.

pub mod messages;
pub(crate) mod notice;
pub mod peers;
pub mod ticket;
mod tls;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustix::net::sockopt::{set_ip_freebind, set_ipv6_freebind};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint, Server};

pub use self::tls::{PublicKey, ServerKey};

/// The gRPC metadata key under which a node sends its node ID.
pub const NODE_ID_KEY: &str = "zvolt-node-bin";
/// The gRPC metadata key under which a node sends its IP addresses, separated by commas.
pub const ADDRESSES_KEY: &str = "zvolt-addresses";
/// The timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the TCP connect alone, which allows for one lost packet. It is short because the Service may route us to a replica on a
/// dead machine, and the next attempt may reach another replica.
const TCP_TIMEOUT: Duration = Duration::from_millis(1500);
/// The interval of the HTTP/2 keep-alive pings in both directions, and the timeout for their answers.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// How many handshakes a server runs at a time.
const MAX_HANDSHAKES: usize = 256;
/// The pause after a failed `accept`, which keeps failing while the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// A server for the connections of [`accept`].
pub fn server() -> Server {
    Server::builder()
        .max_concurrent_streams(4)
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
}

/// Listens even if this host does not have the address yet, as with that of a pool on another host.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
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

/// Accepts connections, and yields them once their TLS handshake is complete. Each handshake uses the latest value of `key`. While there is
/// no key, new connections are closed.
pub fn accept(
    listener: TcpListener,
    key: watch::Receiver<Option<ServerKey>>,
) -> impl Stream<Item = io::Result<TlsStream<TcpStream>>> {
    let (sender, accepted) = mpsc::channel::<io::Result<TlsStream<TcpStream>>>(1);
    tokio::spawn(accept_each(listener, move |stream| {
        let acceptor = key.borrow().as_ref().map(ServerKey::acceptor);
        let sender = sender.clone();
        async move {
            if let Some(acceptor) = acceptor {
                let stream = acceptor.accept(stream).await?;
                drop(sender.send(Ok(stream)).await);
            }
            Ok(())
        }
    }));
    ReceiverStream::new(accepted)
}

/// Runs `handshake` for each new connection, with limits on their number and duration.
async fn accept_each<F>(listener: TcpListener, handshake: impl Fn(TcpStream) -> F)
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

/// Connects to the server at `address`, which must prove that it owns `key`. The returned channel does not reconnect.
pub async fn connect(address: SocketAddr, key: &PublicKey) -> io::Result<Channel> {
    connect_from((None, None), address, key).await
}

/// Like [`connect`], from a local address and through a network interface, if they are given.
pub async fn connect_from(
    (from, interface): (Option<IpAddr>, Option<&str>),
    mut address: SocketAddr,
    key: &PublicKey,
) -> io::Result<Channel> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(name) = interface {
        socket.bind_device(Some(name.as_bytes()))?;
        // The scope of a link-local address names an interface of the server.
        address = SocketAddr::new(address.ip(), address.port());
    }
    if let Some(from) = from {
        socket.bind(SocketAddr::new(from, 0))?;
    }
    let handshake = async {
        let stream = with_timeout(TCP_TIMEOUT, socket.connect(address)).await?;
        stream.set_nodelay(true)?;
        key.connector()?.connect(address.ip().into(), stream).await
    };
    start_grpc(with_timeout(CONNECT_TIMEOUT, handshake).await?).await
}

async fn start_grpc(stream: tokio_rustls::client::TlsStream<TcpStream>) -> io::Result<Channel> {
    let mut stream = Some(TokioIo::new(stream));
    let once = tower::service_fn(move |_| {
        std::future::ready(
            stream
                .take()
                .ok_or(io::Error::from(io::ErrorKind::NotConnected)),
        )
    });
    Endpoint::from_static("http://zvolt")
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .connect_with_connector(once)
        .await
        .map_err(io::Error::other)
}

async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let outcome = timeout(limit, work).await;
    outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use tokio_stream::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn a_client_connects_only_to_the_server_whose_key_it_knows() {
        let [key, other] = [(); 2].map(|()| ServerKey::generate().unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stored = ServerKey::parse(key.private()).unwrap();
        let (_sender, receiver) = watch::channel(Some(stored));
        let mut accepted = Box::pin(accept(listener, receiver));

        let refused = connect(address, other.public()).await.unwrap_err();
        assert!(refused.to_string().contains("another key"), "{refused}");

        let published = format!("{}\n", key.public()).parse().unwrap();
        let _channel = connect(address, &published).await.unwrap();
        assert!(accepted.next().await.unwrap().is_ok());
    }
}
