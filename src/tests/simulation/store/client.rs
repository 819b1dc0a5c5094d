//! What a process has in the place of a `KubeStore`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sim::{self, Process};
use tokio::sync::watch::{Receiver, Sender};
use zeroize::Zeroizing;

use super::ApiServer;
use super::link::Link;
use super::table::Table;
use crate::model::event::Event;
use crate::model::forgotten::Forgettable as _;
use crate::model::pool::Pool;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::volume_import::VolumeImport;
use crate::model::workload::{ClusterUpdate, Deletion, Node, Pod, PodRef, Update};
use crate::ops::clock;
use crate::store::agents::Agents;
use crate::store::connections::{self, Findings, Renewal};
use crate::store::kube::summary_of;
use crate::store::{Cluster, Error, Mirrored, Objects, Store, TokenNode, send_if_changed, time};

/// The UID of zvolt's namespace.
const IDENTITY: &str = "00000000-0000-4000-8000-000000000001";

pub(crate) struct SimStore {
    pub(super) link: Arc<Link>,
    /// Dropping it ends all watches.
    pub(super) open: Sender<()>,
    agents: Sender<Agents>,
}

impl SimStore {
    pub(super) fn new(server: Arc<ApiServer>, machine: &str) -> Self {
        Self {
            link: Arc::new(Link::new(server, machine)),
            open: Sender::default(),
            agents: Sender::default(),
        }
    }

    async fn follow<T, U>(
        &self,
        table: &Table<T>,
        extract: impl Fn(&T) -> U,
        receive: impl Fn(Update<U>),
    ) {
        let report = move |update: Update<Arc<T>>| {
            receive(match update {
                Update::All(all) => Update::All(
                    all.into_iter()
                        .map(|(name, one)| (name, extract(&one)))
                        .collect(),
                ),
                Update::One(name, one) => Update::One(name, one.as_deref().map(&extract)),
            });
        };
        self.link.follow(table, None, report).await;
    }

    async fn mirror<T, U: PartialEq>(
        &self,
        table: &Table<T>,
        extract: impl Fn(&T) -> U,
        copy: &Sender<Mirrored<U>>,
    ) {
        let apply = |update: Update<U>| match update {
            Update::All(all) => send_if_changed(copy, Some(BTreeMap::from_iter(all))),
            Update::One(name, one) => {
                copy.send_if_modified(|all| {
                    let all = all.as_mut().unwrap();
                    let old = match one {
                        Some(one) => all.insert(name.clone(), one),
                        None => all.remove(&name),
                    };
                    old.as_ref() != all.get(&name)
                });
            }
        };
        self.follow(table, extract, apply).await;
    }
}

impl Store for SimStore {
    fn volumes(&self) -> &impl Objects<Volume> {
        self
    }

    fn snapshots(&self) -> &impl Objects<Snapshot> {
        self
    }

    fn storage_nodes(&self) -> &impl Objects<StorageNode> {
        self
    }

    fn pools(&self) -> &impl Objects<Pool> {
        self
    }

    fn imports(&self) -> &impl Objects<VolumeImport> {
        self
    }

    async fn identity(&self) -> Result<String, Error> {
        self.link.request(|_| IDENTITY.to_owned()).await
    }

    fn agents(&self) -> Receiver<Agents> {
        self.agents.subscribe()
    }

    fn publish_event(&self, event: Event) {
        if Process::current().is_alive() && self.link.is_up() {
            let Event {
                reason,
                subject,
                note,
                ..
            } = &event;
            sim::note(format_args!("event {reason} on {}: {note}", subject.name));
        }
    }
}

impl Cluster for SimStore {
    async fn follow_workloads(&self, receive: impl Fn(ClusterUpdate) + Send + Sync + 'static) {
        use ClusterUpdate::{Claims, Nodes, PersistentVolumes, Pods, Volumes};
        let ApiServer {
            workloads, volumes, ..
        } = &*self.link.server;
        tokio::join!(
            self.follow(&workloads.pods, Clone::clone, |u| receive(Pods(u))),
            self.follow(&workloads.claims, Clone::clone, |u| receive(Claims(u))),
            self.follow(&workloads.persistent_volumes, Clone::clone, |u| receive(
                PersistentVolumes(u)
            )),
            self.follow(&workloads.nodes, Clone::clone, |u| receive(Nodes(u))),
            self.follow(volumes, summary_of, |u| receive(Volumes(u))),
        );
    }

    async fn pod(&self, id: &PodRef) -> Result<Option<Pod>, Error> {
        let found = self.link.request(|server| server.pod_by_id(id)).await?;
        Ok(found.as_deref().cloned())
    }

    async fn delete_pod(&self, id: &PodRef, deletion: Deletion) -> Result<bool, Error> {
        self.link
            .write(|server| server.delete_pod_by_id(id, deletion))
            .await
    }

    async fn node(&self, name: &str) -> Result<Option<Node>, Error> {
        let found = self.link.request(|server| server.workloads.nodes.get(name));
        Ok(found.await?.as_deref().copied())
    }

    async fn node_uid(&self, name: &str) -> Result<Option<String>, Error> {
        let found = self
            .link
            .request(|server| server.workloads.node_uids.get(name));
        Ok(found.await?.as_deref().cloned())
    }

    async fn channel_key(&self, offer: &[u8]) -> Result<Zeroizing<Vec<u8>>, Error> {
        let key = |server: &ApiServer| server.channel.secret.get_or_init(|| offer.to_vec()).clone();
        self.link.request(key).await.map(Zeroizing::new)
    }

    async fn publish_channel(&self, public_key: &str) -> Result<(), Error> {
        self.link
            .request(|server| server.channel.publish(public_key))
            .await
    }

    async fn node_of_token(&self, token: &str) -> Result<Result<TokenNode, String>, Error> {
        self.link
            .request(|server| server.channel.review(token))
            .await
    }

    async fn mirror_issuer(&self, key: &Sender<Mirrored<String>>) {
        let table = &self.link.server.channel.config_maps;
        self.mirror(table, Clone::clone, key).await;
    }

    async fn mirror_node_uids(&self, uids: &Sender<Mirrored<String>>) {
        let table = &self.link.server.workloads.node_uids;
        self.mirror(table, Clone::clone, uids).await;
    }

    async fn mirror_storage(
        &self,
        hosts: &Sender<Mirrored<Option<StorageNode>>>,
        pools: &Sender<Mirrored<Option<Pool>>>,
    ) {
        let server = &self.link.server;
        tokio::join!(
            self.mirror(&server.storage_nodes, |host| Some(host.clone()), hosts),
            self.mirror(&server.pools, |pool| Some(pool.clone()), pools),
        );
    }

    async fn mirror_moved_volumes<T: Default + PartialEq + Send + Sync>(
        &self,
        extract: fn(&Volume) -> T,
        copy: &Sender<Mirrored<T>>,
    ) {
        let of_moved = |volume: &Volume| match (&volume.spec.move_to, &volume.spec.arrival) {
            (None, None) if !volume.is_forgotten() => T::default(),
            _ => extract(volume),
        };
        self.mirror(&self.link.server.volumes, of_moved, copy).await;
    }

    async fn renewals(&self) -> Result<BTreeMap<String, String>, Error> {
        let all = self.connection_reports().await?.into_iter();
        Ok(all.map(|(node, renewal)| (node, renewal.time)).collect())
    }

    async fn connection_reports(&self) -> Result<BTreeMap<String, Renewal>, Error> {
        self.link.request(ApiServer::renewals).await
    }

    async fn renew_and_report(
        &self,
        node: &str,
        findings: Option<Findings>,
    ) -> Result<BTreeSet<String>, Error> {
        let time = time::micros(clock::wall());
        let annotations = connections::annotations(findings.as_ref(), &time, clock::now());
        self.link
            .request(|server| server.renew(node, time, annotations))
            .await
    }

    fn set_agents(&self, agents: Agents) {
        send_if_changed(&self.agents, agents);
    }
}
