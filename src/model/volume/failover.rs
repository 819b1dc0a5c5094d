//! The record of a failover that an administrator has asked for.
//!
//! The store cannot write several objects at once. So one Volume holds the intent for all that fail over with it, and that one write
//! decides for all of them.

use serde::{Deserialize, Serialize};

use super::copies::{Arrival, ArrivalKind, Place};
use super::{Volume, is_default};
use crate::model::workload::PodRef;

/// A failover of one or more volumes that is not finished.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct FailoverIntent {
    /// When it was asked for. A failover that has not begun 2 minutes later is dropped, or 15 minutes later if its old hosts are off.
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub requested_at: String,
    /// The volumes, in the order in which they get their new owners.
    #[cfg_attr(test, schemars(length(max = FailoverIntent::MOST_ENTRIES)))]
    pub members: Vec<Member>,
    /// The hosts that the administrator has declared to be off.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 256), inner(length(max = 256))))]
    pub hosts_off: Vec<String>,
    /// For each of `hostsOff`, its `status.observedAt` at the time of the request. A host with another one has come back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 256), inner(length(max = 64))))]
    pub last_reports: Vec<String>,
    /// Whether it goes ahead without a check by the agents of the new places.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_forced: bool,
    /// Whether the volumes have got their new owners, so that only the pods are left.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_reassigned: bool,
    /// The pods that had the volumes before, and are yet to be deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = FailoverIntent::MOST_ENTRIES)))]
    pub pods: Vec<PodRestart>,
}

impl FailoverIntent {
    /// The maximum number of volumes, and of pods.
    pub const MOST_ENTRIES: usize = 8192;
    /// How many intents one Volume can hold.
    pub const MOST: usize = 16;
}

/// One volume of a failover. The entry is void once the volume has moved or failed over in another way.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// The name of its Volume.
    #[cfg_attr(test, schemars(length(min = 1, max = 63)))]
    pub name: String,
    /// The UID of its Volume. Absent if the failover creates that.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub uid: String,
    /// Where it was served.
    pub from: Place,
    /// The copy that is to be served.
    pub to: Place,
    /// The number that this failover has in its `spec.arrival`.
    pub arrival: u64,
    /// The `asOf` of that copy at the time of the request, if it was following the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub as_of: Option<String>,
    /// The Volume to create, in JSON, if the store has none. It was rebuilt from the properties of the copy.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 65536)))]
    pub rebuilt: String,
}

impl Member {
    /// Whether this is its volume, still with the owner and the arrival for which the failover was asked.
    pub fn is_due(&self, volume: &Volume) -> bool {
        volume.metadata.name == self.name
            && volume.metadata.uid == self.uid
            && volume.place() == self.from
            && volume.next_arrival_in(&self.to) == self.arrival
    }

    /// The arrival of this failover, if it is the volume's last one.
    pub fn arrival_in<'a>(&self, volume: &'a Volume) -> Option<&'a Arrival> {
        let arrival = volume.last_arrival(ArrivalKind::Failover)?;
        let is_same = self.uid.is_empty() || volume.metadata.uid == self.uid;
        (is_same && arrival.number == self.arrival && volume.place() == self.to).then_some(arrival)
    }
}

/// A pod whose mounts and caches belong to data that a failover gives up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PodRestart {
    /// Which pod it is.
    pub pod: PodRef,
    /// When and how it is deleted.
    pub turn: Turn,
    /// The handles of its volumes that fail over.
    #[cfg_attr(test, schemars(length(max = 1024), inner(length(max = 63))))]
    pub volumes: Vec<String>,
}

/// When and how a pod is deleted. If its volumes differ in that, the first of these counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Turn {
    /// At once and without a grace period, because its node is off.
    Forced,
    /// At once. It has the zvol open, so the old host cannot confirm before the pod is gone.
    First,
    /// When its volumes are served again.
    Afterwards,
}
