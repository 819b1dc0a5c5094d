//! Stands in for the drivers of nodes. Each has its own token and both of a driver's connections, and releases a volume at once.

use std::collections::HashSet;
use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Request;
use tonic::metadata::MetadataValue;
use zvolt::channel::{self, ADDRESSES_KEY, NODE_ID_KEY, PublicKey};
use zvolt_proto::access::FollowHosts;
use zvolt_proto::access::tickets_client::TicketsClient;
use zvolt_proto::channel::Released;
use zvolt_proto::channel::admissions_client::AdmissionsClient;
use zvolt_proto::channel::notice::State;

/// The address that every node reports.
pub(super) const ADDRESS: &str = "192.0.2.2";

pub(super) fn node_name(number: usize) -> String {
    format!("node-{number}")
}

/// What a node knows over its present connections.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// The port of its replica; `None` while it is not connected.
    pub(super) port: Option<u16>,
    pub(super) admitted: HashSet<String>,
}

pub(super) struct Node {
    pub(super) number: usize,
    pub(super) token: String,
    pub(super) key: PublicKey,
    pub(super) link: watch::Sender<Link>,
}

impl Node {
    /// Tries the replicas in turn, for ever.
    pub(super) async fn run(self, ports: [u16; 2]) {
        for port in ports.into_iter().cycle().skip(self.number) {
            drop(self.follow(port).await);
            self.link.send_replace(Link::default());
            tokio::time::sleep(Duration::from_millis(rand::random_range(750..1500))).await;
        }
    }

    async fn follow(&self, port: u16) -> Result<(), Box<dyn Error + Send + Sync>> {
        let connect = || channel::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port)), &self.key);
        let mut tickets = TicketsClient::new(connect().await?);
        let mut hosts = tickets.follow(self.request(FollowHosts::default())).await?;
        hosts.get_mut().message().await?.ok_or("no tickets")?;
        let (releases, outgoing) = mpsc::unbounded_channel();
        let mut admissions = AdmissionsClient::new(connect().await?);
        let request = self.request(UnboundedReceiverStream::new(outgoing));
        let mut notices = admissions.follow(request).await?.into_inner();
        self.link.send_modify(|link| link.port = Some(port));
        while let Some(notice) = notices.message().await? {
            self.link.send_if_modified(|link| match notice.state {
                Some(State::Admitted(_)) => link.admitted.insert(notice.volume.clone()),
                _ => link.admitted.remove(&notice.volume),
            });
            if let Some(State::Ending(ending)) = notice.state {
                releases.send(Released {
                    volume: notice.volume,
                    id: ending.id,
                    ..Released::default()
                })?;
            }
        }
        Ok(())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert(
            "authorization",
            format!("Bearer {}", self.token).parse().unwrap(),
        );
        metadata.insert(ADDRESSES_KEY, ADDRESS.parse().unwrap());
        metadata.insert_bin(
            NODE_ID_KEY,
            MetadataValue::from_bytes(node_name(self.number).as_bytes()),
        );
        request
    }
}
