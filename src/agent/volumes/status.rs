//! Builds the statuses that the agent writes to Volumes. Pure.

use uuid::Uuid;
use zvolt_kernel::zfs::PoolState;

use super::plan::kind;
use crate::agent::host::dataset::Dataset;
use crate::agent::host::ended::entry;
use crate::agent::host::failure::{Class, Failure};
use crate::agent::host::site::Site;
use crate::model::object::{Condition, Verdict, set_condition};
use crate::model::volume::{Admission, State, Volume, VolumeStatus, WriteProtect, reason};
use crate::model::write_cache::{CONDITION as DURABLE, CacheMode, LOST_CONDITION, STALE_CONDITION};

/// The condition that says whether an object matches its spec.
pub const READY: &str = "Ready";
const APPLIED: &str = "Applied";
const ENCRYPTED: &str = "Encrypted";

/// Whether all changes of the spec are applied in ZFS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Changes {
    /// All of them are applied.
    Applied,
    /// Some still have to be applied.
    Pending,
}

/// What the status of an exported volume is made from.
#[derive(Debug)]
pub struct Exported<'a> {
    /// Its pool.
    pub pool: &'a PoolState,
    /// Its dataset.
    pub dataset: &'a Dataset,
    /// The filesystem's UUID; `None` for a raw volume.
    pub filesystem: Option<Uuid>,
    /// The host NQNs of all consumers that are admitted.
    pub published: Vec<String>,
    /// The admissions of the consumers that connect over the network.
    pub admissions: Vec<Admission>,
    /// Whether the status may report the spec's current generation as observed.
    pub changes: Changes,
}

/// The status of a volume that is exported.
pub fn ready(volume: &Volume, exported: Exported<'_>, site: &Site, now: &str) -> VolumeStatus {
    let identity = volume.identity(exported.pool.guid, exported.dataset.guid);
    let old = &volume.status;
    let mut status = VolumeStatus {
        state: State::Ready,
        portal: Some(site.portal(volume)),
        device_guid: Some(identity.nguid_hex()),
        device_uuid: Some(identity.namespace_uuid),
        dataset_path: Some(volume.dataset()),
        actual_capacity: exported.dataset.size(),
        pool_guid: Some(exported.pool.guid.to_string()),
        filesystem_uuid: exported.filesystem,
        was_ready: true,
        ..admitted(volume, exported.published, exported.admissions)
    };
    kind::of(volume).set_paths(&mut status, site);
    let generation = volume.metadata.generation;
    if exported.changes == Changes::Applied {
        status.observed_generation = generation;
        if old.was_ready && (old.observed_generation != generation || was_refused(volume)) {
            let verdict = ("True", reason::RECONCILED, "ZFS has what was changed");
            set(&mut status.conditions, APPLIED, verdict, generation, now);
        }
    }
    let reached = status.observed_generation;
    if let Some(key) = &volume.spec.encryption_key_ref {
        status.key_status = Some("Available".into());
        let message = format!("the volume is encrypted with {key}");
        let verdict = ("True", reason::RECONCILED, message.as_str());
        set(&mut status.conditions, ENCRYPTED, verdict, reached, now);
    }
    let verdict = ("True", reason::RECONCILED, "the volume is exported");
    set(&mut status.conditions, READY, verdict, reached, now);
    // Until a volume has this condition, every reconcile compares its properties with the spec.
    if exported.changes == Changes::Applied || volume.condition(DURABLE).is_some() {
        let (truth, reason, message) = match exported.dataset.cache {
            CacheMode::WriteBack => kind::of(volume).describe_write_back(site),
            mode @ CacheMode::WriteThrough => ("True", mode.reason(), mode.describe().into()),
            mode @ CacheMode::SyncDisabled => ("False", mode.reason(), mode.describe().into()),
        };
        let verdict = (truth, reason, message.as_str());
        set(&mut status.conditions, DURABLE, verdict, reached, now);
    }
    status
}

/// The status of a volume that has lost its write cache, with the admissions that its nodes get instead of their old ones.
pub fn cache_lost(
    volume: &Volume,
    admissions: Vec<Admission>,
    cause: &str,
    now: &str,
) -> VolumeStatus {
    let published = volume.status.published_initiators.clone();
    let mut status = admitted(volume, published, admissions);
    let message = format!(
        "{cause}, which was found at {now}: pods that had it then get I/O errors; delete them, so that they start again"
    );
    status.set_writes_lost(&message, volume.metadata.generation, now);
    status
}

/// The status with these consumers published. `admissions` covers only those that connect over the network.
pub fn admitted(
    volume: &Volume,
    published: Vec<String>,
    admissions: Vec<Admission>,
) -> VolumeStatus {
    let is_read_only = |host: &str| {
        let mut mapped = volume.status.mapped_initiators.iter();
        mapped.any(|m| m.initiator_id == host && m.read_only)
    };
    let all_read_only = admissions.iter().all(|a| is_read_only(a.host()));
    let (target_nqn, export_path) = match admissions.first() {
        Some(Admission::Share(first)) => {
            let server = first.portal.as_deref().and_then(|p| p.rsplit_once(':'));
            let source = server.map(|(server, _)| format!("{server}:{}", first.share.path()));
            (None, source)
        }
        Some(Admission::Namespace(first)) => (Some(first.target_nqn.clone()), None),
        None => (None, None),
    };
    let mut conditions = volume.status.conditions.clone();
    // The condition `WritesLost` ends with the last admission.
    conditions.retain(|c| c.kind != LOST_CONDITION || !admissions.is_empty());
    // The condition `MountsStale` is only about admissions that the volume had. A move changes their portals, but not their mounts.
    let is_old = |new: &Admission| {
        let is_same = |old: &Admission| old.host() == new.host() && entry(old) == entry(new);
        volume.admissions().iter().any(is_same)
    };
    conditions.retain(|c| c.kind != STALE_CONDITION || admissions.iter().any(is_old));
    // A node that gets the raw device may overwrite what the probe has found.
    let is_probe_valid = published.is_empty() || volume.filesystem_on_zvol().is_some();
    VolumeStatus {
        probe: volume.status.probe.clone().filter(|_| is_probe_valid),
        conditions,
        target_nqn,
        export_path,
        write_protect: match all_read_only && !admissions.is_empty() {
            true => WriteProtect::On,
            false => WriteProtect::Off,
        },
        published_initiators: published,
        admissions,
        ..volume.status.clone()
    }
}

/// The status after a failure. The observed generation stays unchanged, so that callers keep waiting for their change.
pub fn failed(volume: &Volume, failure: &Failure, now: &str) -> VolumeStatus {
    let mut status = volume.status.clone();
    if volume.is_deleting() {
        status.state = State::Deleting;
    } else if failure.class == Class::Permanent {
        status.state = State::Error;
    }
    if [reason::KEY_SOURCE, reason::KEY_REFUSED].contains(&failure.reason) && !volume.is_deleting()
    {
        status.key_status = Some("Unavailable".into());
    }
    let verdict = ("False", failure.reason, failure.message.as_str());
    set(
        &mut status.conditions,
        READY,
        verdict,
        volume.metadata.generation,
        now,
    );
    status
}

/// The status after ZFS has refused a change. The volume remains usable as it was.
pub fn refused(volume: &Volume, failure: &Failure, now: &str) -> VolumeStatus {
    let generation = volume.metadata.generation;
    let mut status = VolumeStatus {
        observed_generation: generation,
        ..volume.status.clone()
    };
    let verdict = ("False", failure.reason, failure.message.as_str());
    set(&mut status.conditions, APPLIED, verdict, generation, now);
    status
}

/// Whether the status says that the volume is Ready.
pub fn is_ready(volume: &Volume) -> bool {
    let status = &volume.status;
    status.was_ready
        && status.state == State::Ready
        && volume.condition(READY).is_some_and(|c| c.status == "True")
}

/// Whether the status says that the newest generation of the spec is applied.
pub fn is_current(volume: &Volume) -> bool {
    volume.status.observed_generation == volume.metadata.generation && !was_refused(volume)
}

/// Whether the status says that the last attempt to apply a change has failed.
pub fn was_refused(volume: &Volume) -> bool {
    volume
        .condition(APPLIED)
        .is_some_and(|c| c.status != "True")
}

/// Adds or replaces a condition, given as its status, its reason and its message.
pub fn set(
    conditions: &mut Vec<Condition>,
    kind: &str,
    (status, reason, message): (&str, &str, &str),
    generation: i64,
    now: &str,
) {
    let verdict = Verdict {
        kind,
        status,
        reason,
        message,
    };
    set_condition(conditions, verdict, generation, now);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::conformance::volume;

    #[test]
    fn a_repeated_failure_does_not_change_the_status() {
        let mut volume = volume("v");
        let failure = Failure::transient(reason::KERNEL, "no");
        volume.status = failed(&volume, &failure, "2026-01-01T00:00:00Z");
        assert_eq!(volume.status.state, State::Pending);
        assert_eq!(volume.why_not_ready(), Some("no"));
        assert_eq!(
            failed(&volume, &failure, "2026-01-01T00:00:01Z"),
            volume.status
        );
        let lasting = failed(
            &volume,
            &Failure::permanent(reason::NO_SPACE, "full"),
            "2026-01-01T00:00:02Z",
        );
        assert_eq!(lasting.state, State::Error);
        assert_eq!(lasting.conditions.len(), 1);
        assert_eq!(
            lasting.conditions[0].last_transition_time,
            "2026-01-01T00:00:00Z"
        );
    }

    #[test]
    fn rule_09_a_failure_keeps_the_observed_generation_and_a_refusal_does_not() {
        let mut volume = volume("v");
        volume.metadata.generation = 2;
        volume.status.observed_generation = 1;
        let failure = Failure::transient(reason::KERNEL, "no");
        assert_eq!(failed(&volume, &failure, "").observed_generation, 1);
        let refused = refused(&volume, &failure, "");
        assert_eq!(refused.observed_generation, 2);
        assert_eq!(refused.state, volume.status.state);
        volume.status = refused;
        assert_eq!(
            volume.why_not_ready(),
            None,
            "a refused change leaves the volume Ready"
        );
        assert!(!is_current(&volume));
    }
}
