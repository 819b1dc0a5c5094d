//! Kubernetes' own objects. The test changes them without latency, also while the server is away.

use std::sync::Arc;

use tokio::sim;

use super::table::Table;
use super::{ApiServer, NAMESPACE, new_uid};
use crate::model::workload::{Claim, Deletion, Node, PersistentVolume, Pod, PodClaim, PodRef};
use crate::ops::clock;
use crate::store::{TokenNode, time};
use crate::tests::simulation::safety;

#[derive(Default)]
pub(super) struct Workloads {
    pub(super) pods: Table<Pod>,
    pub(super) claims: Table<Claim>,
    pub(super) persistent_volumes: Table<PersistentVolume>,
    pub(super) nodes: Table<Node>,
    pub(super) node_uids: Table<String>,
}

impl Workloads {
    pub(super) fn compact(&self) {
        self.pods.compact();
        self.claims.compact();
        self.persistent_volumes.compact();
        self.nodes.compact();
        self.node_uids.compact();
    }
}

fn key_of(name: &str) -> String {
    format!("{NAMESPACE}/{name}")
}

impl ApiServer {
    pub(crate) fn put_node(&self, name: &str, is_ready: bool, is_out_of_service: bool) {
        let old = self.workloads.nodes.get(name).as_deref().copied();
        if old.is_none() {
            let uid = new_uid();
            self.workloads.node_uids.set(name, Some(uid.clone()));
            self.channel.issue_token(TokenNode {
                name: name.to_owned(),
                uid,
                pod: None,
            });
        }
        let ready_changed = match old {
            Some(old) if old.is_ready == is_ready => old.ready_changed,
            _ => Some(clock::timestamp().as_second()),
        };
        let new = Some(Node {
            is_ready,
            ready_changed,
            is_out_of_service,
        });
        if new != old {
            self.workloads.nodes.set(name, new);
        }
    }

    /// Creates a claim and its PersistentVolume, which takes its modes and options from `template`.
    pub(crate) fn bind_claim(&self, claim: &str, handle: &str, template: PersistentVolume) {
        let uid = new_uid();
        let volume = PersistentVolume {
            handle: handle.to_owned(),
            claim: key_of(claim),
            claim_uid: uid.clone(),
            ..template
        };
        self.workloads.persistent_volumes.set(handle, Some(volume));
        let bound = Claim {
            uid,
            volume: handle.to_owned(),
            owner: None,
        };
        self.workloads.claims.set(&key_of(claim), Some(bound));
    }

    /// Removes a claim and its PersistentVolume.
    pub(crate) fn remove_claim(&self, claim: &str) {
        if let Some(bound) = self.workloads.claims.get(&key_of(claim)) {
            self.workloads.claims.set(&key_of(claim), None);
            self.workloads.persistent_volumes.set(&bound.volume, None);
        }
    }

    /// Creates a pod of a StatefulSet, and returns its UID.
    pub(crate) fn create_pod(&self, name: &str, node: &str, claim: &str) -> String {
        assert!(self.pod(name).is_none(), "pod {name} exists");
        let uid = new_uid();
        let pod = Pod {
            id: PodRef {
                namespace: NAMESPACE.into(),
                name: name.to_owned(),
                uid: uid.clone(),
            },
            node: node.to_owned(),
            created: time::now(),
            owner_kind: Some("StatefulSet.apps".into()),
            claims: vec![PodClaim {
                key: key_of(claim),
                is_ephemeral: false,
                is_mounted: true,
            }],
            ..Pod::default()
        };
        self.workloads.pods.set(&key_of(name), Some(pod));
        uid
    }

    /// The pod is terminating from now until [`Self::remove_pod`].
    pub(crate) fn delete_pod(&self, name: &str) {
        if let Some(pod) = self.pod(name).filter(|pod| !pod.is_terminating) {
            let pod = Pod {
                is_terminating: true,
                ..Pod::clone(&pod)
            };
            self.workloads.pods.set(&key_of(name), Some(pod));
        }
    }

    pub(crate) fn remove_pod(&self, name: &str) {
        self.workloads.pods.set(&key_of(name), None);
    }

    pub(crate) fn pod(&self, name: &str) -> Option<Arc<Pod>> {
        self.workloads.pods.get(&key_of(name))
    }

    pub(super) fn pod_by_id(&self, id: &PodRef) -> Option<Arc<Pod>> {
        self.pod(&id.name).filter(|pod| pod.id == *id)
    }

    pub(super) fn delete_pod_by_id(&self, id: &PodRef, deletion: Deletion) -> bool {
        if self.pod_by_id(id).is_none() {
            return false;
        }
        sim::note(format_args!("store: pod {id} is deleted ({deletion:?})"));
        safety::check_pod_deletion(&id.name);
        match deletion {
            Deletion::Graceful => self.delete_pod(&id.name),
            Deletion::Forced => self.remove_pod(&id.name),
        }
        true
    }
}
