//! The client of all ports of the channel.

use std::io;
use std::net::{IpAddr, SocketAddr};

use hyper_util::rt::TokioIo;
use tokio::net::{TcpSocket, TcpStream};
#[cfg(not(test))]
pub use tonic::transport::Channel as Connection;
use tonic::transport::Endpoint;

use super::{CONNECT_TIMEOUT, KEEP_ALIVE, PublicKey, TCP_TIMEOUT, with_timeout};
#[cfg(test)]
pub use crate::tests::simulation::grpc::Connection;

/// Connects to the server at `address`, which must prove that it owns `key`. The returned channel does not reconnect.
pub async fn connect(address: SocketAddr, key: &PublicKey) -> io::Result<Connection> {
    connect_from((None, None), address, key).await
}

/// Like [`connect`], from a local address and through a network interface, if they are given.
pub async fn connect_from(
    (from, interface): (Option<IpAddr>, Option<&str>),
    mut address: SocketAddr,
    key: &PublicKey,
) -> io::Result<Connection> {
    #[cfg(test)]
    if tokio::sim::is_running() {
        return with_timeout(
            TCP_TIMEOUT,
            crate::tests::simulation::grpc::connect(address, key),
        )
        .await;
    }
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
        start_grpc(stream, address, key).await
    };
    with_timeout(CONNECT_TIMEOUT, handshake).await
}

/// Starts TLS and gRPC on a new connection to `address`.
pub(super) async fn start_grpc(
    stream: TcpStream,
    address: SocketAddr,
    key: &PublicKey,
) -> io::Result<Connection> {
    let stream = key
        .connector()?
        .connect(address.ip().into(), stream)
        .await?;
    let mut stream = Some(TokioIo::new(stream));
    let once = tower::service_fn(move |_| {
        std::future::ready(
            stream
                .take()
                .ok_or(io::Error::from(io::ErrorKind::NotConnected)),
        )
    });
    let connected = Endpoint::from_static("http://zvolt")
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .connect_with_connector(once)
        .await;
    #[cfg(test)]
    let connected = connected.map(Connection::Real);
    connected.map_err(io::Error::other)
}
