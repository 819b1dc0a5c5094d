//! The copies of a volume in other pools: its replica, the destination of a move, and what a move or a failover has left behind.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Admission, NamespaceAdmission, Tuning, Volume, is_default};
use crate::model::names;
use crate::model::subsystem::pool_with_keys;

/// The interval of a replica whose class names none.
pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(300);
/// The shortest interval of a replica.
pub const SHORTEST_INTERVAL: Duration = Duration::from_secs(30);

/// A pool of a storage host, or a dataset in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Place {
    /// The CSI node ID of the storage host.
    #[cfg_attr(test, schemars(length(min = 1, max = 256)))]
    pub node: String,
    /// The pool or the dataset, as in the parameter `pool`.
    #[serde(rename = "pool")]
    #[cfg_attr(test, schemars(length(min = 1, max = names::BASE_MAX)))]
    pub base: String,
}

impl Place {
    /// The name of the pool.
    pub fn pool(&self) -> &str {
        names::pool_of(&self.base)
    }

    /// Whether both are in the same pool of the same host.
    pub fn shares_pool_with(&self, other: &Self) -> bool {
        self.node == other.node && self.pool() == other.pool()
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.base, self.node)
    }
}

/// How a volume came to its pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum ArrivalKind {
    /// With all its data.
    Move,
    /// With the data that its replica had.
    Failover,
}

/// The last move or failover of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct Arrival {
    /// Counts the moves and failovers of the volume. The new host serves the volume once `status.arrival` has this number.
    pub number: u64,
    /// Whether it was a move or a failover.
    pub kind: ArrivalKind,
    /// The places that may have served the volume before. Each must have stopped before the new host begins.
    #[cfg_attr(test, schemars(length(max = 16)))]
    pub from: Vec<Place>,
    /// The hosts that the administrator has declared to be off. They are not asked for their confirmation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 16), inner(length(max = 256))))]
    pub hosts_off: Vec<String>,
    /// The moment to which the replica is rolled back, so that it matches the others of its group. If absent, it keeps all that it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub as_of: Option<String>,
    /// Whether the Snapshots that came along name the new pool. The former copy is kept until then.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_snapshots: bool,
    /// The admissions that the volume had when it left. Their nodes have to be told of the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 8192)))]
    pub former_admissions: Vec<Admission>,
}

/// The last move or failover that the volume's agent has completed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ArrivalStatus {
    /// Its number in `spec.arrival`.
    pub number: u64,
    /// The GUIDs of the ZFS snapshots that came along. The list is emptied once their Snapshots name the new pool.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 16384), inner(length(max = 20))))]
    pub snapshots: Vec<String>,
}

/// The stages of a move.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum MovePhase {
    /// The data is being copied.
    #[default]
    Copying,
    /// The data is copied ahead, but the volume cannot move in use. It moves when its last node is detached.
    AwaitingDetach,
    /// The last increment is being copied. The move cannot be cancelled now, but it goes back to `Copying` if that fails.
    Switching,
    /// The old pool has recorded that it never serves the volume again.
    Released,
}

/// How far a move has come.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct MoveStatus {
    /// The destination.
    pub to: Place,
    /// The stage of the move.
    pub phase: MovePhase,
    /// What the move is waiting for, or why its last attempt has failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 2048)))]
    pub message: String,
    /// How the attached nodes reach the volume at the destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 8192)))]
    pub admissions: Vec<NamespaceAdmission>,
}

/// What a copy is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum CopyState {
    /// It receives the volume's changes, as its replica or as the destination of its move.
    #[default]
    Following,
    /// The volume has moved away from it. It is about to be destroyed, or to become the replica.
    MovedAway,
    /// The volume has failed over from it, and its host has not been told yet.
    FailedOver,
    /// It may have data that the volume lacks, so it receives nothing. It is about to go to the trash.
    Diverged,
    /// It is being destroyed.
    Discarded,
}

/// A copy of the volume in another pool. It is never served.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct CopyStatus {
    /// Where it is.
    #[serde(flatten)]
    pub place: Place,
    /// What it is for.
    pub state: CopyState,
    /// It has everything that was written before this time, by the clock of the volume's host. Absent until the first copy is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub as_of: Option<String>,
    /// The group whose volumes were all copied as of that time.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 63)))]
    pub group: String,
    /// How far the transfer that is under way has come.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// The bytes that were sent to it in all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sent_bytes: u64,
    /// The space that it takes. Absent until its first transfer is tried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space: Option<CopySpace>,
    /// The oldest version of the encryption key that it may need. If absent, all versions are kept for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_version: Option<u64>,
    /// Whether nodes may have an inaccessible NVMe path to it, because of a move in use.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_paths: bool,
    /// Why the host of a replica could not serve it, as of the last round.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 2048)))]
    pub obstacle: String,
    /// Why the last attempt to update or to destroy it has failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(test, schemars(length(max = 2048)))]
    pub message: String,
}

/// The space that a copy takes, as of the last attempt to update it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct CopySpace {
    /// The bytes of the volume's data, without its snapshots.
    pub data_bytes: u64,
    /// The bytes that must be freed in the copy's pool before it can be updated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub missing_bytes: u64,
}

/// How far a transfer has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// The bytes that are sent.
    pub done_bytes: u64,
    /// ZFS's estimate of the whole transfer, in bytes.
    pub total_bytes: u64,
}

/// How a message of the reason `NotServed` names the place that serves the volume. A failover looks for these words, because older
/// agents say it in no other way.
pub fn gone_to(place: impl fmt::Display) -> String {
    format!("the volume has gone to {place}")
}

/// Parses an interval as the API stores it: a number, and `s`, `m`, `h` or `d`.
pub fn parse_interval(text: &str) -> Option<Duration> {
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)];
    units.into_iter().find_map(|(unit, seconds)| {
        let number: u32 = text.strip_suffix(unit)?.parse().ok()?;
        Some(Duration::from_secs(u64::from(number) * seconds))
    })
}

/// Parses a time in `asOf` into milliseconds since the Unix epoch.
pub fn parse_moment(text: &str) -> Option<i64> {
    Some(text.parse::<jiff::Timestamp>().ok()?.as_millisecond())
}

/// The inverse of [`parse_moment`].
pub fn format_moment(millis: i64) -> String {
    format!(
        "{:.3}",
        jiff::Timestamp::from_millisecond(millis).unwrap_or_default()
    )
}

impl Tuning {
    /// How often the replica is updated.
    pub fn interval(&self) -> Duration {
        parse_interval(&self.replica_interval)
            .map_or(DEFAULT_INTERVAL, |i| i.max(SHORTEST_INTERVAL))
    }
}

impl Volume {
    /// Where the volume is served.
    pub fn place(&self) -> Place {
        Place {
            node: self.spec.owner_node.clone(),
            base: self.spec.base().to_owned(),
        }
    }

    /// What the status says about the copy in this place.
    pub fn copy_at(&self, place: &Place) -> Option<&CopyStatus> {
        self.status.copies.iter().find(|copy| copy.place == *place)
    }

    /// The bytes that the copy in this place waits for; `None` if it does not lack space.
    pub fn missing_space(&self, place: &Place) -> Option<u64> {
        Some(self.copy_at(place)?.space?.missing_bytes).filter(|bytes| *bytes > 0)
    }

    /// What the status says about the replica.
    pub fn replica(&self) -> Option<&CopyStatus> {
        self.copy_at(self.spec.replica.as_ref()?)
    }

    /// The number of its last failover, unless it has moved or was resynced since. A repeated command must not fail it back.
    pub fn failover_since_resync(&self) -> Option<u64> {
        let number = self.last_arrival(ArrivalKind::Failover)?.number;
        (self.spec.resyncs < number).then_some(number)
    }

    /// What the volumes that are copied as of one moment have in common: host, pool, the claim's namespace, and the group's name.
    pub fn replica_group(&self) -> Option<[&str; 4]> {
        let (spec, group) = (&self.spec, &self.spec.tuning.replica_group);
        let namespace = spec.claim.as_ref().map_or("", |claim| &claim.namespace);
        (!group.is_empty()).then_some([&spec.owner_node, &spec.pool, namespace, group])
    }

    /// The volume as the destination of its move exports it, from the switch until the arrival is complete. `None` at other times, and
    /// if no node uses it. The result is never stored.
    pub fn as_incoming(&self) -> Option<Self> {
        let is_move = self
            .pending_arrival()
            .is_none_or(|arrival| arrival.kind == ArrivalKind::Move);
        let moving = self.switch().filter(|_| is_move)?;
        let (first, mut incoming) = (moving.admissions.first()?, self.clone());
        let Self { spec, status, .. } = &mut incoming;
        (spec.owner_node, spec.arrival) = (moving.to.node.clone(), None);
        spec.set_base(&moving.to.base);
        status.pool_guid =
            pool_with_keys(&first.target_nqn, first.guest).map(|guid| guid.to_string());
        status
            .mapped_initiators
            .retain(|mapped| self.is_published(&mapped.initiator_id));
        status.admissions = moving
            .admissions
            .iter()
            .cloned()
            .map(Admission::Namespace)
            .collect();
        Some(incoming)
    }

    /// [`Self::as_incoming`], if the move leads to this pool of this host.
    pub fn as_incoming_to(&self, node: &str, pool: &str) -> Option<Self> {
        self.as_incoming()
            .filter(|v| v.spec.owner_node == node && v.spec.pool == pool)
    }

    /// Whether this is a result of [`Self::as_incoming`].
    pub fn is_incoming(&self) -> bool {
        self.spec.arrival.is_none()
            && self
                .status
                .moving
                .as_ref()
                .is_some_and(|moving| moving.to == self.place())
    }
}
