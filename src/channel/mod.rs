//! The channel between zvolt's processes: gRPC over TLS, without a certificate authority. The server generates its own key, and clients pin
//! its public key.

mod client;
pub mod messages;
pub(crate) mod notice;
pub mod peers;
mod server;
pub mod ticket;
mod tls;

use std::io;
use std::time::Duration;

use tokio::time::timeout;

pub use self::client::{Connection, connect, connect_from};
pub use self::server::{Listener, listen, serve};
pub use self::tls::{PublicKey, ServerKey};

/// The gRPC metadata key under which a node sends its node ID.
pub const NODE_ID_KEY: &str = "zvolt-node-bin";
/// The gRPC metadata key of a node's long-lived token, which counts if the one in `authorization` is rejected.
pub const SPARE_TOKEN_KEY: &str = "zvolt-spare-authorization";
/// The gRPC metadata key under which a node sends its IP addresses, separated by commas.
pub const ADDRESSES_KEY: &str = "zvolt-addresses";
/// The timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the TCP connect alone, which allows for one lost packet. It is short because the Service may route us to a replica on a
/// dead machine, and the next attempt may reach another replica.
const TCP_TIMEOUT: Duration = Duration::from_millis(1500);
/// The interval of the HTTP/2 keep-alive pings in both directions, and the timeout for their answers.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let outcome = timeout(limit, work).await;
    outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio::sync::watch;
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn a_client_connects_only_to_the_server_whose_key_it_knows() {
        let [key, other] = [(); 2].map(|()| ServerKey::generate().unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stored = ServerKey::parse(key.private()).unwrap();
        let (_sender, receiver) = watch::channel(Some(stored));
        tokio::spawn(serve(Listener::Tcp(listener), receiver, Default::default()));

        let refused = connect(address, other.public()).await.unwrap_err();
        assert!(refused.to_string().contains("another key"), "{refused}");

        let published = format!("{}\n", key.public()).parse().unwrap();
        let channel = connect(address, &published).await.unwrap();
        let answer = channel.oneshot(Default::default()).await.unwrap();
        assert!(answer.headers().contains_key("grpc-status"));
    }
}
