//! What an agent is asked before volumes fail over to it, and what it reports. Both are in its StorageNode, because an agent may write no
//! Volume of another host.

use serde::{Deserialize, Serialize};

use super::volume::copies::Place;
use super::volume::{Volume, is_default};

/// Asks whether volumes could fail over to this host now. It changes none of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Check {
    /// Its result has the same ID.
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub id: String,
    /// When it was asked for.
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub requested_at: String,
    /// Whether no failover follows.
    #[serde(skip_serializing_if = "is_default")]
    pub is_dry_run: bool,
    /// The volumes.
    #[cfg_attr(test, schemars(length(max = Check::MOST_VOLUMES)))]
    pub volumes: Vec<Candidate>,
}

impl Check {
    /// How many a host can have at once.
    pub const MOST: usize = 16;
    /// The maximum number of volumes in one.
    pub const MOST_VOLUMES: usize = 256;
}

/// A volume, and the `spec.arrival` that its failover would give it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Candidate {
    /// The name of its Volume.
    #[cfg_attr(test, schemars(length(max = 63)))]
    pub name: String,
    /// The pool or dataset with the copy.
    #[cfg_attr(test, schemars(length(max = 255)))]
    pub pool: String,
    /// The number of the arrival.
    pub arrival: u64,
    /// The places that must stop serving it.
    #[cfg_attr(test, schemars(length(max = 16)))]
    pub from: Vec<Place>,
    /// The hosts that are declared to be off.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 256), inner(length(max = 256))))]
    pub hosts_off: Vec<String>,
    /// The moment of its group.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub as_of: Option<String>,
    /// The Volume in JSON, if the store has none.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 65536)))]
    pub rebuilt: String,
}

/// What an agent reports for failovers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct FailoverReport {
    /// The results of `spec.failoverChecks`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = Check::MOST)))]
    pub results: Vec<CheckResult>,
    /// The volumes that have come to this host, which a restored store has forgotten. Their former hosts do not serve them again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 8192)))]
    pub forgotten: Vec<Forgotten>,
    /// The ID of the present boot, on a standalone host with peers.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub boot: String,
    /// The UIDs of the volumes whose replicas have not answered since that boot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 8192), inner(length(max = 64))))]
    pub unconfirmed: Vec<String>,
}

/// What a check has found.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct CheckResult {
    /// The ID of the check.
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub id: String,
    /// The volumes that cannot fail over.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = Check::MOST_VOLUMES)))]
    pub obstacles: Vec<Obstacle>,
}

/// Why a volume cannot fail over.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Obstacle {
    /// The name of its Volume.
    #[cfg_attr(test, schemars(length(max = 63)))]
    pub name: String,
    /// What is missing, and what to do.
    #[cfg_attr(test, schemars(length(max = 2048)))]
    pub message: String,
}

/// A volume that this host has, although the store names another.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Forgotten {
    /// The name of its Volume.
    #[cfg_attr(test, schemars(length(max = 63)))]
    pub name: String,
    /// The UID of its Volume.
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub uid: String,
    /// The pool or dataset that has it.
    #[cfg_attr(test, schemars(length(max = 255)))]
    pub pool: String,
    /// The number in `spec.arrival` that the store has gone back to. The entry is void once that changes.
    pub arrival: u64,
}

impl Forgotten {
    /// The entry of the host that was serving `before`, if `after` is an earlier state of that Volume on another host.
    pub fn between(before: &Volume, after: &Volume) -> Option<Self> {
        let has_gone_back = before.metadata.uid == after.metadata.uid
            && before.spec.owner_node != after.spec.owner_node
            && before.pending_arrival().is_none()
            && last_arrival(after) < last_arrival(before);
        has_gone_back.then(|| Self {
            name: after.metadata.name.clone(),
            uid: after.metadata.uid.clone(),
            pool: before.place().base,
            arrival: last_arrival(after),
        })
    }

    /// Whether it is about this state of a Volume.
    pub fn applies_to(&self, volume: &Volume) -> bool {
        self.uid == volume.metadata.uid && self.arrival == last_arrival(volume)
    }
}

fn last_arrival(volume: &Volume) -> u64 {
    volume.spec.arrival.as_ref().map_or(0, |last| last.number)
}
