//! The record of who may connect to a pool, and the plan that updates it. Pure.
//!
//! A node that the target refuses stops reconnecting, and loses its mounts. So a login stays valid until its node says that it no longer uses
//! it, or until the node has been removed and has no admission left.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::model::authentication::pool_secret_name;
use crate::model::host_access::AccessLevel;
use crate::model::login::{Login, Secret};
use crate::ops::fault::{Planted, is_planted};

/// What a pool stores about its nodes. Here a node is always named by its `node_label`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AccessRecord {
    /// While this is false, every admitted node may also connect by its name alone.
    pub(crate) is_closed: bool,
    /// The secrets from which the keys for classes with `authentication` are derived, by name. No node ever gets them.
    pub(crate) secrets: BTreeMap<String, Secret>,
    pub(crate) nodes: BTreeMap<String, NodeRecord>,
    /// How many times logins were revoked, and up to which of these times their connections are known to have ended.
    pub(crate) revocations: u64,
    pub(crate) revocations_enforced: u64,
    /// The GUID that the pool had when this was written.
    pub(crate) guid: Option<u64>,
    /// The last record under each earlier GUID. After `zpool reguid`, attached volumes keep their subsystems and the logins of those.
    pub(crate) former: BTreeMap<u64, AccessRecord>,
    /// The nodes that may have been allowed to skip flushes. They are asked before one of their volumes gets a write cache (rule 14).
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) skipping: BTreeSet<String>,
}

/// What a pool stores about one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NodeRecord {
    /// The member that may get `login`; `None` if nobody has got it yet.
    pub(crate) member: Option<String>,
    /// The login for new connections.
    pub(crate) login: Login,
    /// The value of `--access-rotation` with which that was made.
    pub(crate) rotation: String,
    /// Earlier logins that the node may still use.
    pub(crate) older: Vec<Login>,
    /// What the node last said about itself.
    pub(crate) hello: Option<Hello>,
}

/// What a node says about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The highest level that its kernel supports.
    pub(crate) highest: AccessLevel,
    /// The addresses from which it may mount filesystem volumes.
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// What the plan needs to know.
#[derive(Debug, Clone, Default)]
pub(crate) struct Facts {
    pub(crate) guid: u64,
    /// Whether the agent hands out keys at all.
    pub(crate) serves_keys: bool,
    /// The level that the administrator has asked for.
    pub(crate) mode: AccessLevel,
    /// The highest level that this host's kernel supports.
    pub(crate) highest: AccessLevel,
    pub(crate) rotation: String,
    /// The ID of each member; `None` while they are not known.
    pub(crate) members: Option<BTreeMap<String, String>>,
    /// What the connected nodes have said about themselves.
    pub(crate) hellos: BTreeMap<String, Hello>,
    /// The connected nodes whose drivers can skip flushes.
    pub(crate) skipping: BTreeSet<String>,
    /// For connected nodes, the host NQN of the only login that they still use.
    pub(crate) switched: BTreeMap<String, String>,
    /// The nodes that a subsystem of the pool allows, or is about to allow.
    pub(crate) exported: BTreeSet<String>,
    /// The nodes that a subsystem of the pool allows by their names alone.
    pub(crate) allowed_by_name: BTreeSet<String>,
    /// The nodes that are admitted to a volume of the pool; `None` if that is not known.
    pub(crate) admitted: Option<BTreeSet<String>>,
}

impl Facts {
    fn member(&self, node: &str) -> Option<&String> {
        self.members.as_ref()?.get(node)
    }
}

impl NodeRecord {
    pub(crate) fn logins(&self) -> impl Iterator<Item = &Login> {
        self.older.iter().chain([&self.login])
    }

    /// Whether a machine that is not a member can connect with one of these logins.
    fn is_left_behind(&self, node: &str, facts: &Facts) -> bool {
        facts.members.is_some()
            && match (&self.member, facts.member(node)) {
                (Some(holder), member) => Some(holder) != member,
                (None, member) => member.is_none() && !self.older.is_empty(),
            }
    }

    fn replace_login(&mut self, login: Login) {
        self.older.push(std::mem::replace(&mut self.login, login));
        self.older.retain(|older| *older != self.login);
    }
}

impl AccessRecord {
    /// The logins that the target accepts from a node.
    pub(crate) fn logins_of(&self, node: &str) -> Vec<Login> {
        let recorded = self
            .nodes
            .get(node)
            .into_iter()
            .flat_map(NodeRecord::logins);
        let mut logins: Vec<Login> = recorded.cloned().collect();
        if !self.is_closed && !logins.contains(&Login::Open) {
            logins.push(Login::Open);
        }
        logins
    }

    /// The login that this member gets; `None` if it has none yet.
    pub(crate) fn login_for(&self, node: &str, member: &str) -> Option<Login> {
        match self.nodes.get(node) {
            _ if !self.is_closed => Some(Login::Open),
            Some(entry) if entry.member.as_deref() == Some(member) => Some(entry.login.clone()),
            _ => None,
        }
    }

    /// Whether the plan depends on [`Facts::admitted`], which takes a list of all volumes.
    pub(crate) fn needs_admissions(&self, facts: &Facts) -> bool {
        let mut nodes = self.nodes.iter();
        (facts.mode != AccessLevel::Open && !self.is_closed)
            || nodes.any(|(node, entry)| entry.is_left_behind(node, facts))
    }

    /// Closes the record if the mode asks for that. Nodes that may be connected by their names alone keep that login. This gives no node a
    /// login that it did not have, so the result can be used even if it cannot be stored.
    pub(crate) fn closed_as_needed(&self, facts: &Facts) -> Self {
        let mut next = self.clone();
        if let Some(old) = next.guid.take_if(|old| *old != facts.guid) {
            next.former.insert(
                old,
                Self {
                    former: BTreeMap::new(),
                    ..self.clone()
                },
            );
        }
        next.is_closed |= facts.mode != AccessLevel::Open;
        let from_before = facts.admitted.iter().flatten().filter(|_| !self.is_closed);
        if next.is_closed {
            for node in from_before.chain(&facts.allowed_by_name) {
                let entry = next.nodes.entry(node.clone()).or_default();
                if entry.logins().all(|login| *login != Login::Open) {
                    entry.older.push(Login::Open);
                }
            }
        }
        next
    }

    /// The record as it should be. New keys are derived from `seed`, which must be random.
    pub(crate) fn plan(&self, facts: &Facts, seed: &Secret) -> Self {
        let mut next = self.closed_as_needed(facts);
        next.is_closed = facts.mode != AccessLevel::Open;
        if facts.serves_keys {
            next.guid = Some(facts.guid);
            let secret = next.secrets.entry(pool_secret_name(&facts.rotation));
            secret.or_insert_with(|| seed.derive(&["pool"]));
        }
        // Only for a closed pool is the list of admissions known to be complete.
        if self.is_closed
            && let (Some(members), Some(admitted)) = (&facts.members, &facts.admitted)
        {
            next.skipping
                .retain(|node| members.contains_key(node) || admitted.contains(node));
        }
        next.skipping.extend(facts.skipping.iter().cloned());
        let mut nodes: BTreeSet<String> = next.nodes.keys().cloned().collect();
        if next.is_closed {
            nodes.extend(facts.hellos.keys().chain(&facts.exported).cloned());
        }
        for node in nodes {
            let before = next.logins_of(&node);
            let entry = plan_node(&node, next.nodes.remove(&node), facts, seed);
            if next.is_closed
                && before
                    .iter()
                    .any(|old| entry.logins().all(|new| new != old))
            {
                next.revocations = self.revocations.wrapping_add(1);
            }
            let is_needed = next.is_closed
                && (entry.member.is_some()
                    || facts.exported.contains(&node)
                    || entry.login == Login::Open);
            if is_needed || !entry.older.is_empty() {
                next.nodes.insert(node, entry);
            }
        }
        next
    }
}

fn plan_node(node: &str, entry: Option<NodeRecord>, facts: &Facts, seed: &Secret) -> NodeRecord {
    let is_idle = facts
        .admitted
        .as_ref()
        .is_some_and(|all| !all.contains(node));
    let entry = entry.filter(|entry| !(is_idle && entry.is_left_behind(node, facts)));
    let hello = facts.hellos.get(node).cloned();
    let hello = hello.or_else(|| entry.as_ref()?.hello.clone());
    // Until a node says otherwise, we assume that its kernel supports everything.
    let of_node = hello.as_ref().map_or(facts.mode, |hello| hello.highest);
    let level = facts.mode.min(facts.highest).min(of_node);
    let new_login = || Login::new(level, seed.derive(&["node", node]));
    let mut entry = entry.unwrap_or_else(|| NodeRecord {
        login: new_login(),
        rotation: facts.rotation.clone(),
        ..NodeRecord::default()
    });
    // A Node that was deleted and created again can be the same machine, with running pods. So it switches as in any other change of keys.
    let member = facts.member(node);
    let has_successor = entry
        .member
        .as_ref()
        .zip(member)
        .is_some_and(|(old, new)| old != new);
    if has_successor || entry.login.level() != level || entry.rotation != facts.rotation {
        entry.replace_login(new_login());
    }
    if is_planted(Planted::LoginInUseRevoked) && entry.rotation != facts.rotation {
        entry.older.clear();
    }
    if !entry.older.is_empty() && facts.switched.get(node) == Some(&entry.login.host_nqn(node)) {
        entry.older.clear();
    }
    NodeRecord {
        member: member.cloned().or(entry.member),
        rotation: facts.rotation.clone(),
        hello,
        ..entry
    }
}
