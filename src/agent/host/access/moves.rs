//! Lets a node follow a volume that moves to this host in use.

use std::sync::mpsc;
use std::time::Instant;

use super::Access;
use super::sessions::Notice;
use crate::agent::host::failure::Failure;
use crate::model::authentication::{Authentication, Guest, Method};
use crate::model::host_access::AccessLevel;
use crate::model::names;
use crate::model::subsystem::Subsystem;
use crate::model::volume::{NamespaceAdmission, Volume, reason};
use crate::ops::Locked as _;
use crate::ops::threads;

/// Asks a node for a path to this host.
#[derive(Debug)]
pub(crate) struct PathQuestion {
    pub(crate) volume: String,
    pub(crate) admission: NamespaceAdmission,
    pub(crate) deadline: Instant,
    /// Gets `false` if the node has no disk for the namespace.
    pub(crate) answer: mpsc::Sender<Result<bool, String>>,
}

impl Access {
    /// The admission with which the pool `pool_guid` of this host continues `old`. A permanent failure means that the volume cannot
    /// move here in use. The pool's keys must be loaded.
    pub(crate) fn admission_for_move(
        &self,
        pool_guid: u64,
        volume: &Volume,
        old: &NamespaceAdmission,
        portal: String,
    ) -> Result<NamespaceAdmission, Failure> {
        let refusal = |why: &str| Failure::permanent(reason::BUSY, why);
        if self.settings.mode.is_none() {
            return Err(refusal(
                "the agent of the destination runs without --access",
            ));
        }
        let home = match Subsystem::parse(&old.target_nqn) {
            Some(Subsystem::Pool { pool, .. }) if pool != pool_guid && self.has_pool(pool) => {
                return Err(refusal(
                    "the volume's connection belongs to another pool of the destination",
                ));
            }
            Some(Subsystem::Pool { pool, .. } | Subsystem::Volume { pool, .. }) => pool,
            Some(Subsystem::Readers { .. }) => {
                return Err(refusal("the volume is attached read-only"));
            }
            _ => return Err(refusal("an early version of zvolt has attached the volume")),
        };
        let mut admission = NamespaceAdmission {
            portal: Some(portal),
            authentication: None,
            guest: None,
            ..old.clone()
        };
        if home == pool_guid && volume.spec.authentication.is_none() {
            return Ok(admission);
        }
        let of_class = match volume.spec.authentication {
            None => AccessLevel::Open,
            Some(Method::Chap | Method::MutualChap) => AccessLevel::Closed,
            Some(Method::Tls) => AccessLevel::Tls,
        };
        if of_class > self.highest {
            return Err(refusal(
                "the kernel of the destination lacks the authentication of the volume's class",
            ));
        }
        let (record, node) = (self.record(pool_guid)?, names::node_of(&old.initiator_id));
        let (of_node, member) = match record.nodes.get(node).filter(|entry| entry.hello.is_some()) {
            _ if !record.is_closed => (AccessLevel::Open, None),
            Some(entry) => (entry.login.level(), entry.member.as_deref()),
            None => return Err(self.no_path(node, NOT_CONNECTED)),
        };
        let method = match of_class.max(of_node) {
            AccessLevel::Open => None,
            AccessLevel::Closed => Some(Method::MutualChap),
            AccessLevel::Tls => Some(Method::Tls),
        };
        admission.guest = Some(Guest { pool: pool_guid });
        admission.authentication = method.map(|method| {
            Authentication::for_guest(method, &self.settings.rotation, member.unwrap_or_default())
        });
        Ok(admission)
    }

    /// Whether a pool of this host has this GUID, or has had it.
    fn has_pool(&self, guid: u64) -> bool {
        let state = self.state.locked();
        state.new_guids.contains_key(&guid)
            || state
                .pools
                .get(&guid)
                .is_some_and(|pool| pool.record.is_some())
    }

    /// Makes sure that the node's disk has a live path to this host's namespace, which may be paused. Blocks.
    pub(crate) fn confirm_path(
        &self,
        volume: &Volume,
        admission: &NamespaceAdmission,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let node = names::node_of(&admission.initiator_id);
        // To the node, a fenced namespace looks like a paused one.
        let found = self
            .kernel
            .observe_one(&admission.target_nqn, admission.nsid)?;
        if !found.is_some_and(|s| s.namespaces.iter().any(|n| n.enabled && !n.is_inaccessible)) {
            return Err(self.no_path(node, "the volume is not exported to it there"));
        }
        let (answer, answered) = mpsc::channel();
        let question = PathQuestion {
            volume: volume.metadata.name.clone(),
            admission: admission.clone(),
            deadline,
            answer,
        };
        self.tell_driver(node, Notice::ConfirmPath(Box::new(question)));
        let moving = volume.relocation().move_status();
        let is_destination =
            moving.is_some_and(|moving| names::node_label(&moving.to.node) == self.node);
        let why = match threads::receive(&answered, deadline) {
            // It could stage the volume at any moment, and would then have only the old path.
            Ok(Ok(false)) if is_destination => "it has not staged the volume".to_owned(),
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(problem)) => problem,
            Err(mpsc::RecvTimeoutError::Timeout) => {
                "its driver has not answered in time".to_owned()
            }
            Err(mpsc::RecvTimeoutError::Disconnected) => NOT_CONNECTED.to_owned(),
        };
        Err(self.no_path(node, &why))
    }

    fn no_path(&self, node: &str, why: &str) -> Failure {
        Failure::transient(
            reason::BUSY,
            format!(
                "node {node} has no path to storage host {}: {why}",
                self.node
            ),
        )
    }
}

const NOT_CONNECTED: &str = "its driver is not connected to the agent there";
