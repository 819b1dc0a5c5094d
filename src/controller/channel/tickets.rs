//! Tells each node which storage hosts hand out keys, and gives it a ticket for each of them. It also learns where its volumes move.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};
use zvolt_proto::access as proto;
use zvolt_proto::access::tickets_server::{Tickets, TicketsServer};

use super::relocations::{self, ByNode};
use super::{MESSAGE_MAX, Reviews, WELCOME_TIMEOUT, connection_limit, wait_until_cut_off};
use crate::channel::ticket::Claim;
use crate::channel::{PublicKey, ServerKey};
use crate::model::names;
use crate::model::pool::{self, Pool};
use crate::model::storage_node::StorageNode;
use crate::model::workload::Deletion;
use crate::store::{self, Cluster, Mirrored, TokenNode, send_if_changed};

/// How long we wait for our watch to show the Node that a token names. It also slows the retries of a node that is refused.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// A storage host that hands out keys.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Host {
    name: String,
    network_domain: Option<String>,
    addresses: Vec<String>,
    key: PublicKey,
    pools: Vec<u64>,
}

impl Host {
    /// `None` if the host hands out no keys.
    fn of(host: &StorageNode, pools: &BTreeMap<String, Option<Pool>>) -> Option<Self> {
        let (name, access) = (&host.spec.node_name, host.status.access.as_ref()?);
        // An agent could report any GUID, so the owner that the controllers have recorded decides. A pool gets its object only
        // with its first volume, which must not wait for that.
        let may_have = |guid: &u64| match pools.get(&pool::name_of(&guid.to_string())) {
            None => true,
            Some(Some(pool)) if pool.status.node.is_empty() => pool.admits(name),
            Some(Some(pool)) => pool.status.node == *name,
            Some(None) => false,
        };
        let reported = host
            .status
            .pools
            .iter()
            .filter_map(|pool| pool.guid.parse().ok());
        Some(Self {
            name: name.clone(),
            network_domain: host.status.network_domain.clone(),
            addresses: access.addresses.clone(),
            key: access.key.parse().ok()?,
            pools: reported.filter(may_have).collect(),
        })
    }

    /// A node without a domain is in a flat network, where it can get a volume of any host.
    fn is_reached_from(&self, domain: &str) -> bool {
        domain.is_empty() || self.network_domain.as_ref().is_none_or(|own| own == domain)
    }

    /// `signed` has tickets of the same issuer for this node. Otherwise each restart of an agent would cost one signature for every pair
    /// of node and host.
    fn with_ticket(
        &self,
        node: &TokenNode,
        issuer: &ServerKey,
        signed: &[proto::Host],
    ) -> proto::Host {
        let key = self.key.to_string();
        let known = signed.iter().find(|host| host.key == key);
        let claim = Claim {
            node: &node.name,
            member: &node.uid,
            host: &self.key,
        };
        proto::Host {
            name: self.name.clone(),
            addresses: self.addresses.clone(),
            key,
            ticket: match known {
                Some(host) => host.ticket.clone(),
                None => Some(proto::Secret {
                    value: claim.sign(issuer),
                }),
            },
            pools: self.pools.clone(),
        }
    }
}

pub(in crate::controller) struct Issuer<S> {
    store: Arc<S>,
    /// The nodes that may use volumes; empty allows every node.
    consumers: BTreeSet<String>,
    key: watch::Receiver<Option<ServerKey>>,
    /// `None` until the StorageNodes and the Pools were listed.
    hosts: watch::Sender<Option<Vec<Host>>>,
    node_uids: watch::Sender<Mirrored<String>>,
    /// By the host NQN of the node; `None` until the Volumes were listed.
    relocations: watch::Sender<Mirrored<Vec<proto::Relocation>>>,
    first_call: Notify,
}

impl<S: Cluster> Issuer<S> {
    pub(in crate::controller) fn new(
        store: Arc<S>,
        consumers: BTreeSet<String>,
        key: watch::Receiver<Option<ServerKey>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            consumers,
            key,
            hosts: watch::Sender::new(None),
            node_uids: watch::Sender::new(None),
            relocations: watch::Sender::new(None),
            first_call: Notify::new(),
        })
    }

    pub(in crate::controller) fn server(
        self: Arc<Self>,
        reviews: Arc<Reviews<S>>,
    ) -> TicketsServer<Service<S>> {
        TicketsServer::new(Service {
            issuer: self,
            reviews,
        })
        .max_decoding_message_size(MESSAGE_MAX)
    }

    /// Runs the watches for ever. They start at the first call, because an installation without keys does not need them.
    pub(in crate::controller) async fn run(&self) {
        self.first_call.notified().await;
        let (host_sender, mut hosts) = watch::channel(None);
        let (pool_sender, mut pools) = watch::channel(None);
        tokio::join!(
            self.follow_relocations(),
            self.store.mirror_node_uids(&self.node_uids),
            self.store.mirror_storage(&host_sender, &pool_sender),
            async {
                loop {
                    tokio::select! {
                        _ = hosts.changed() => {}
                        _ = pools.changed() => {}
                    }
                    if let (Some(hosts), Some(pools)) = (&*hosts.borrow(), &*pools.borrow()) {
                        let all = hosts
                            .values()
                            .flatten()
                            .filter_map(|host| Host::of(host, pools));
                        send_if_changed(&self.hosts, Some(all.collect()));
                    }
                }
            },
        );
    }

    async fn follow_relocations(&self) {
        let (sender, mut volumes) = watch::channel::<Mirrored<ByNode>>(None);
        let sort = async {
            while volumes.changed().await.is_ok() {
                let mut by_node = BTreeMap::<String, Vec<_>>::new();
                for (node, message) in volumes.borrow().iter().flat_map(BTreeMap::values).flatten()
                {
                    by_node
                        .entry(node.clone())
                        .or_default()
                        .push(message.clone());
                }
                send_if_changed(&self.relocations, Some(by_node));
            }
        };
        tokio::join!(
            self.store
                .mirror_moved_volumes(relocations::of_volume, &sender),
            sort
        );
    }

    /// Waits until all is listed, and checks that the token was made for the Node that has its name now.
    async fn welcome(&self, node: &TokenNode) -> Result<(), Status> {
        self.first_call.notify_one();
        let (mut hosts, mut uids) = (self.hosts.subscribe(), self.node_uids.subscribe());
        let listed = async {
            let _ = hosts.wait_for(Option::is_some).await;
            let _ = uids.wait_for(Option::is_some).await;
        };
        if timeout(WELCOME_TIMEOUT, listed).await.is_err() {
            return Err(Status::unavailable(
                "the controller has not listed the nodes, storage hosts and pools yet: see its log",
            ));
        }
        let found = timeout(NODE_TIMEOUT, uids.wait_for(|uids| is_member(node, uids)));
        if found.await.is_ok() {
            return Ok(());
        }
        if let Err(error) = self.replace_driver(node).await {
            // Not every installation lets the controller delete pods.
            tracing::debug!(node = node.name, %error, "its driver has to wait for its next token");
        }
        Err(Status::permission_denied(format!(
            "Node {} was deleted, or is newer than the token: if it exists, wait until kubelet renews the token, or delete the \
             driver's pod on that node",
            node.name
        )))
    }

    /// Deletes the driver's pod if its Node was created again. The next pod has a new token, while kubelet would renew this one only
    /// after minutes. Mounts and connections belong to the kernel, and stay.
    async fn replace_driver(&self, node: &TokenNode) -> Result<(), store::Error> {
        // We ask the server, because it may be our watch that is out of date.
        if let Some(pod) = &node.pod
            && let Some(uid) = self.store.node_uid(&node.name).await?
            && uid != node.uid
            && self.store.delete_pod(pod, Deletion::Graceful).await?
        {
            tracing::info!(%pod, "this driver is replaced, because its token is older than its Node");
        }
        Ok(())
    }

    fn hosts_for(
        &self,
        node: &TokenNode,
        domain: &str,
        signed: &[proto::Host],
    ) -> Option<proto::Hosts> {
        let (key, hosts) = (self.key.borrow(), self.hosts.borrow());
        let (key, hosts) = (key.as_ref()?, hosts.as_ref()?);
        let is_consumer = self.consumers.is_empty() || self.consumers.contains(&node.name);
        let is_used =
            |host: &&Host| host.name == node.name || (is_consumer && host.is_reached_from(domain));
        let hosts = hosts
            .iter()
            .filter(is_used)
            .map(|host| host.with_ticket(node, key, signed))
            .collect();
        let relocations = self
            .relocations
            .borrow()
            .as_ref()?
            .get(&names::host_nqn(&node.name))
            .cloned();
        Some(proto::Hosts {
            hosts,
            relocations: relocations.unwrap_or_default(),
        })
    }

    /// Sends a node its list, at once and after each change.
    async fn send_lists(&self, node: &TokenNode, domain: &str, lists: &mpsc::Sender<proto::Hosts>) {
        let (mut hosts, mut key) = (self.hosts.subscribe(), self.key.clone());
        let mut relocations = self.relocations.subscribe();
        let mut last: Option<proto::Hosts> = None;
        key.mark_unchanged();
        loop {
            let signed = last.as_ref().map_or(&[][..], |last| &last.hosts);
            if let Some(now) = self
                .hosts_for(node, domain, signed)
                .filter(|now| last.as_ref() != Some(now))
            {
                last = Some(now.clone());
                let _ = lists.send(now).await;
            }
            tokio::select! {
                _ = hosts.changed() => {}
                _ = relocations.changed() => {}
                Ok(()) = key.changed() => last = None,
            }
        }
    }
}

/// The API server accepts the token of a pod even if its Node was deleted or replaced, so we compare the UID ourselves.
fn is_member(node: &TokenNode, uids: &Mirrored<String>) -> bool {
    uids.as_ref().and_then(|uids| uids.get(&node.name)) == Some(&node.uid)
}

pub(in crate::controller) struct Service<S> {
    issuer: Arc<Issuer<S>>,
    reviews: Arc<Reviews<S>>,
}

#[tonic::async_trait]
impl<S: Cluster> Tickets for Service<S> {
    async fn follow(
        &self,
        request: Request<proto::FollowHosts>,
    ) -> Result<Response<BoxStream<proto::Hosts>>, Status> {
        let (metadata, _, wanted) = request.into_parts();
        let node = self.reviews.authenticate(&metadata).await?;
        let issuer = self.issuer.clone();
        issuer.welcome(&node).await?;
        let (lists, outgoing) = mpsc::channel(1);
        tokio::spawn(async move {
            let mut uids = issuer.node_uids.subscribe();
            let sending = issuer.send_lists(&node, &wanted.network_domain, &lists);
            tokio::select! {
                _ = timeout(connection_limit(&node.name), sending) => {}
                // The node then calls again, and sooner or later has a token for its new Node.
                _ = uids.wait_for(|uids| !is_member(&node, uids)) => {}
                () = wait_until_cut_off(&*issuer.store) => {}
                () = lists.closed() => {}
            }
        });
        Ok(Response::new(Box::pin(
            ReceiverStream::new(outgoing).map(Ok),
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::host_access::AccessStatus;
    use crate::model::storage_node::PoolStatus;

    #[test]
    fn closed_a_host_is_not_believed_about_the_pools_of_others() {
        let pool = |guid: &str, owner: &str, hosts: &[&str]| {
            let mut pool = Pool::new(guid, "b");
            pool.status.node = owner.into();
            pool.spec.hosts = hosts.iter().map(ToString::to_string).collect();
            (pool::name_of(guid), Some(pool))
        };
        let pools = BTreeMap::from([
            pool("2", "a", &[]),
            pool("3", "", &[]),
            pool("4", "b", &["a", "b"]),
            pool("5", "", &["b"]),
            (pool::name_of("6"), None),
        ]);
        let mut host = StorageNode::new("a");
        let report = |guid: &str| PoolStatus {
            guid: guid.into(),
            ..PoolStatus::default()
        };
        host.status.pools = ["1", "2", "3", "4", "04", "+4", "5", "6", "x"]
            .map(report)
            .into();
        host.status.network_domain = Some("east".into());
        assert_eq!(Host::of(&host, &pools), None);
        host.status.access = Some(AccessStatus {
            key: ServerKey::generate().unwrap().public().to_string(),
            ..AccessStatus::default()
        });
        let host = Host::of(&host, &pools).unwrap();
        assert_eq!(host.pools, [1, 2, 3]);
        assert_eq!(
            ["east", "west", ""].map(|domain| host.is_reached_from(domain)),
            [true, false, true]
        );
    }
}
