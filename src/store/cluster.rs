//! What controllers and agents need from Kubernetes beyond the store: workloads, the channel's key and tokens, and Leases.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch::{self, Sender};
use tokio::time::{sleep_until, timeout_at};
use zeroize::Zeroizing;

use super::agents::{Agents, RENEWAL_PERIOD, Renewals};
use super::connections::{Findings, Renewal, Reports};
use super::{Error, Store};
use crate::model::host_access::Members;
use crate::model::pool::Pool;
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::model::workload::{ClusterUpdate, Deletion, Node, Pod, PodRef};
use crate::ops::clock;

/// The node that a token names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenNode {
    /// The name of the Node.
    pub name: String,
    /// The UID that the Node had when the token was made. It is empty if there was no such Node then.
    pub uid: String,
    /// The driver's pod, to which the token is bound.
    pub pod: Option<PodRef>,
}

/// A value for each object of a list, by name; `None` until the list was read completely.
pub type Mirrored<T> = Option<BTreeMap<String, T>>;

/// Stores a value, and wakes the receivers only if it differs from the last one.
pub fn send_if_changed<T: PartialEq>(sender: &Sender<T>, now: T) {
    sender.send_if_modified(|value| std::mem::replace(value, now) != *value);
}

/// A store in a cluster. The methods that follow or mirror something do so for as long as their futures run.
pub trait Cluster: Store {
    /// Reports all pods, claims, PersistentVolumes, Nodes and Volumes to `receive`, and then their changes.
    fn follow_workloads(
        &self,
        receive: impl Fn(ClusterUpdate) + Send + Sync + 'static,
    ) -> impl Future<Output = ()> + Send;
    /// Reads the newest state of a pod; `None` if it is gone or has ended.
    fn pod(&self, id: &PodRef) -> impl Future<Output = Result<Option<Pod>, Error>> + Send;
    /// Deletes the pod with this uid. Returns false if it was already gone.
    fn delete_pod(
        &self,
        id: &PodRef,
        deletion: Deletion,
    ) -> impl Future<Output = Result<bool, Error>> + Send;
    /// Reads the newest state of a Node; `None` if it is gone.
    fn node(&self, name: &str) -> impl Future<Output = Result<Option<Node>, Error>> + Send;
    /// Like `node`, for its UID.
    fn node_uid(&self, name: &str) -> impl Future<Output = Result<Option<String>, Error>> + Send;
    /// The private key that all controllers share. If there is none yet, `offer` becomes that key.
    fn channel_key(
        &self,
        offer: &[u8],
    ) -> impl Future<Output = Result<Zeroizing<Vec<u8>>, Error>> + Send;
    /// Tells nodes and agents the channel's address and public key.
    fn publish_channel(&self, public_key: &str) -> impl Future<Output = Result<(), Error>> + Send;
    /// Verifies the token of a node plugin. The inner error says why it was rejected.
    fn node_of_token(
        &self,
        token: &str,
    ) -> impl Future<Output = Result<Result<TokenNode, String>, Error>> + Send;
    /// Mirrors the controllers' public key. The map has at most one entry.
    fn mirror_issuer(&self, key: &Sender<Mirrored<String>>) -> impl Future<Output = ()> + Send;
    /// Mirrors the UID of each Node.
    fn mirror_node_uids(&self, uids: &Sender<Mirrored<String>>) -> impl Future<Output = ()> + Send;
    /// Mirrors the StorageNodes and the Pools. An object that cannot be parsed is `None`.
    fn mirror_storage(
        &self,
        hosts: &Sender<Mirrored<Option<StorageNode>>>,
        pools: &Sender<Mirrored<Option<Pool>>>,
    ) -> impl Future<Output = ()> + Send;
    /// Mirrors what `extract` takes from each Volume that moves, has moved, has failed over or is forgotten. Others get the default value.
    fn mirror_moved_volumes<T: Default + PartialEq + Send + Sync>(
        &self,
        extract: fn(&Volume) -> T,
        copy: &Sender<Mirrored<T>>,
    ) -> impl Future<Output = ()> + Send;
    /// The time of each agent's last renewal, by the agent's own clock. The keys are node IDs.
    fn renewals(&self) -> impl Future<Output = Result<BTreeMap<String, String>, Error>> + Send;
    /// Like `renewals`, but includes each agent's connection report.
    fn connection_reports(
        &self,
    ) -> impl Future<Output = Result<BTreeMap<String, Renewal>, Error>> + Send;
    /// Renews or creates an agent's Lease, with the report of `findings`. Returns the [`Findings::seen`] that the Lease has now.
    fn renew_and_report(
        &self,
        node: &str,
        findings: Option<Findings>,
    ) -> impl Future<Output = Result<BTreeSet<String>, Error>> + Send;
    /// Sets what [`Store::agents`] shows.
    fn set_agents(&self, agents: Agents);

    /// Renews the Lease of this host's agent for as long as the future runs. Each renewal carries the newest findings from `reports`.
    /// If the agent lacks the permission, as with the RBAC rules of an older chart, it keeps working without a Lease.
    fn hold_lease(
        &self,
        node: &str,
        mut reports: Option<Reports>,
    ) -> impl Future<Output = ()> + Send {
        async move {
            let mut has_warned = false;
            loop {
                let next = (clock::now() + RENEWAL_PERIOD).into();
                let findings = reports
                    .as_mut()
                    .map(|r| r.findings.borrow_and_update().clone());
                match timeout_at(next, self.renew_and_report(node, findings.flatten())).await {
                    Ok(Ok(seen)) => {
                        if let Some(inherited) = reports.as_mut().and_then(|r| r.inherited.take()) {
                            // Ignore a send error: the agent may have stopped.
                            drop(inherited.send(seen));
                        }
                        has_warned = false;
                    }
                    Ok(Err(error)) if !has_warned => {
                        tracing::warn!(%error, "the Lease of this agent was not renewed, so controllers cannot tell that it runs: this is tried again");
                        has_warned = true;
                    }
                    _ => {}
                }
                // Renew at once when the set of silent nodes changes, so that a node that is back does not stay in the report for another
                // period.
                let news = async { reports.as_mut()?.findings.changed().await.ok() };
                tokio::select! {
                    Some(()) = news => {}
                    () = sleep_until(next) => {}
                }
            }
        }
    }

    /// Keeps [`Store::agents`] up to date for as long as the future runs.
    ///
    /// It lists the Leases instead of watching them. With a watch, an unreachable API server would look as if all agents were down.
    fn follow_leases(&self) -> impl Future<Output = ()> + Send {
        async move {
            let mut renewals = Renewals::default();
            loop {
                let now = clock::now();
                let next = (now + RENEWAL_PERIOD).into();
                let seen = match timeout_at(next, self.renewals()).await {
                    Ok(Ok(seen)) => Some(seen),
                    Ok(Err(error)) => {
                        tracing::debug!(%error, "the Leases of the agents cannot be read");
                        None
                    }
                    Err(_) => None,
                };
                self.set_agents(renewals.observe(seen, now));
                sleep_until(next).await;
            }
        }
    }

    /// Keeps `members` up to date, for as long as the future runs. It stays `None` until the Nodes and the issuer's key were read.
    fn follow_members(&self, members: Sender<Option<Members>>) -> impl Future<Output = ()> + Send {
        async move {
            let (node_sender, mut nodes) = watch::channel(None);
            let (key_sender, mut keys) = watch::channel(None);
            tokio::join!(
                self.mirror_node_uids(&node_sender),
                self.mirror_issuer(&key_sender),
                async {
                    loop {
                        tokio::select! {
                            _ = nodes.changed() => {}
                            _ = keys.changed() => {}
                        }
                        let both = nodes.borrow().clone().zip(keys.borrow().clone());
                        let now = both.map(|(nodes, keys)| Members {
                            issuer: keys.into_values().next().unwrap_or_default(),
                            nodes,
                        });
                        send_if_changed(&members, now);
                    }
                },
            );
        }
    }
}
