//! Implements [`Cluster`] with the requests of the other modules.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch::Sender;
use zeroize::Zeroizing;

use super::KubeStore;
use super::api::WRITE;
use crate::model::pool::Pool;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::workload::{ClusterUpdate, Deletion, Node, Pod, PodRef};
use crate::store::agents::Agents;
use crate::store::connections::{self, Findings, Renewal};
use crate::store::{Cluster, Error, Mirrored, TokenNode, send_if_changed};

impl Cluster for KubeStore {
    fn follow_workloads(
        &self,
        receive: impl Fn(ClusterUpdate) + Send + Sync + 'static,
    ) -> impl Future<Output = ()> {
        Self::follow_workloads(self, receive)
    }

    fn pod(&self, id: &PodRef) -> impl Future<Output = Result<Option<Pod>, Error>> {
        Self::pod(self, id)
    }

    fn delete_pod(
        &self,
        id: &PodRef,
        deletion: Deletion,
    ) -> impl Future<Output = Result<bool, Error>> {
        Self::delete_pod(self, id, deletion)
    }

    fn node(&self, name: &str) -> impl Future<Output = Result<Option<Node>, Error>> {
        Self::node(self, name)
    }

    fn channel_key(&self, offer: &[u8]) -> impl Future<Output = Result<Zeroizing<Vec<u8>>, Error>> {
        Self::channel_key(self, offer)
    }

    fn publish_channel(&self, public_key: &str) -> impl Future<Output = Result<(), Error>> {
        Self::publish_channel(self, public_key)
    }

    fn node_of_token(
        &self,
        token: &str,
    ) -> impl Future<Output = Result<Result<TokenNode, String>, Error>> {
        Self::node_of_token(self, token)
    }

    fn mirror_issuer(&self, key: &Sender<Mirrored<String>>) -> impl Future<Output = ()> {
        Self::mirror_issuer(self, key)
    }

    fn node_uid(&self, name: &str) -> impl Future<Output = Result<Option<String>, Error>> {
        Self::node_uid(self, name)
    }

    fn mirror_node_uids(&self, uids: &Sender<Mirrored<String>>) -> impl Future<Output = ()> {
        Self::mirror_node_uids(self, uids)
    }

    fn mirror_storage(
        &self,
        hosts: &Sender<Mirrored<Option<StorageNode>>>,
        pools: &Sender<Mirrored<Option<Pool>>>,
    ) -> impl Future<Output = ()> {
        Self::mirror_storage(self, hosts, pools)
    }

    fn mirror_moved_volumes<T: Default + PartialEq + Send + Sync>(
        &self,
        extract: fn(&Volume) -> T,
        copy: &Sender<Mirrored<T>>,
    ) -> impl Future<Output = ()> {
        Self::mirror_moved_volumes(self, extract, copy)
    }

    fn renewals(&self) -> impl Future<Output = Result<BTreeMap<String, String>, Error>> {
        Self::renewals(self)
    }

    fn connection_reports(&self) -> impl Future<Output = Result<BTreeMap<String, Renewal>, Error>> {
        Self::connection_reports(self)
    }

    async fn renew_and_report(
        &self,
        node: &str,
        findings: Option<Findings>,
    ) -> Result<BTreeSet<String>, Error> {
        let lease = self.renew_with(node, findings, WRITE).await?;
        Ok(connections::seen_in(&lease))
    }

    fn set_agents(&self, agents: Agents) {
        send_if_changed(&self.agents, agents);
    }
}
