//! Derives a volume's health from the status of the volume and its pool.
//!
//! | problem | health |
//! | --- | --- |
//! | the dataset is missing, although the right pool is imported | DATA_LOSS |
//! | the pool is missing, replaced, or suspended; any other permanent error | INACCESSIBLE |
//! | the pool is degraded, or is full and the volume thin; the agent's last attempt failed; a change was not applied | DEGRADED |
//! | a write cache was lost while nodes were using the volume, or ZFS ignores the volume's flushes | DEGRADED |
//! | a failover is not complete | INACCESSIBLE |
//! | the replica has no place, or is not updated | DEGRADED |

use std::collections::BTreeMap;

use crate::controller::placement::plan::pool_in;
use crate::model::event::reason::REPLICA_FAILING;
use crate::model::storage_node::StorageNode;
use crate::model::volume::copies::{ArrivalKind, CopyState};
use crate::model::volume::{Condition, State, Volume, reason};
use crate::model::write_cache;

/// How bad a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    Degraded,
    Inaccessible,
    DataLoss,
}

/// Message by status and reason, so that each pair is reported once.
pub type Problems = BTreeMap<(Health, String), String>;

pub fn volume_health(volume: &Volume, nodes: &[StorageNode]) -> Problems {
    let mut problems = Problems::new();
    // Report no problems for a volume that was never ready, or is being deleted.
    if volume.status.was_ready && !volume.is_deleting() {
        add_conditions(volume, &mut problems);
        add_copy_problems(volume, &mut problems);
        add_pool_problems(volume, nodes, &mut problems);
    }
    problems
}

fn add_conditions(volume: &Volume, problems: &mut Problems) {
    let failed = volume.condition("Ready").filter(|c| c.status != "True");
    match failed {
        Some(condition) => add(problems, severity(volume, condition), condition),
        None if volume.status.state == State::Error => {
            let message = "its agent does not say why".to_owned();
            problems.insert((Health::Inaccessible, "Error".into()), message);
        }
        None => {}
    }
    let unsafe_cache = volume.condition(write_cache::CONDITION);
    let unsafe_cache = unsafe_cache.filter(|c| c.reason == reason::FLUSH_IGNORED);
    let lost_cache = volume.condition(write_cache::LOST_CONDITION);
    for condition in [volume.refusal(), unsafe_cache, lost_cache]
        .into_iter()
        .flatten()
    {
        add(problems, Health::Degraded, condition);
    }
}

fn add_copy_problems(volume: &Volume, problems: &mut Problems) {
    if volume
        .pending_arrival()
        .is_some_and(|a| a.kind == ArrivalKind::Failover)
    {
        let message = format!("its copy in {} is not served yet", volume.place());
        problems.insert((Health::Inaccessible, "FailingOver".into()), message);
    }
    let why = match volume.replica() {
        Some(copy) if matches!(copy.state, CopyState::Diverged | CopyState::FailedOver) => {
            "it is kept as it is until its host has put it into the trash, or until `zvolt volume resync`"
        }
        Some(copy) if !copy.message.is_empty() => copy.message.as_str(),
        None if volume.spec.replica.is_none() && !volume.spec.tuning.replica_pool.is_empty() => {
            "no storage host that fits replicaPool and replicaHost can take it"
        }
        _ => return,
    };
    let message = format!("the replica is not updated: {why}");
    problems.insert((Health::Degraded, REPLICA_FAILING.into()), message);
}

fn severity(volume: &Volume, condition: &Condition) -> Health {
    match condition.reason.as_str() {
        reason::DATASET_MISSING => Health::DataLoss,
        reason::POOL_NOT_FOUND | reason::POOL_REPLACED | reason::DATASET_FOREIGN => {
            Health::Inaccessible
        }
        _ if volume.status.state == State::Error => Health::Inaccessible,
        _ => Health::Degraded,
    }
}

fn add(problems: &mut Problems, status: Health, condition: &Condition) {
    let key = (status, condition.reason.clone());
    problems.insert(key, condition.message.clone());
}

fn add_pool_problems(volume: &Volume, nodes: &[StorageNode], problems: &mut Problems) {
    let owner = &volume.spec.owner_node;
    // Nothing is known about the pool until its host has reported.
    if !nodes.iter().any(|node| node.spec.node_name == *owner) {
        return;
    }
    let mut report = |status: Health, reason: String, message: String| {
        problems.insert((status, reason), message);
    };
    let Some(pool) = pool_in(nodes, volume) else {
        let message = format!("pool {} is not imported on {owner}", volume.spec.pool);
        return report(
            Health::Inaccessible,
            reason::POOL_NOT_FOUND.to_owned(),
            message,
        );
    };
    if pool.health != "ONLINE" {
        let status = match pool.is_usable() {
            true => Health::Degraded,
            false => Health::Inaccessible,
        };
        let message = format!("pool {} on {owner} {}", pool.name, pool.describe_health());
        report(status, pool.health_reason(), message);
    }
    let base = volume.spec.base_dataset.as_ref().unwrap_or(&pool.name);
    let (available, _) = pool.space_below(base);
    if available == 0 {
        let message = format!(
            "pool {base} on {owner} is full: writes to new blocks fail until some space is freed"
        );
        report(Health::Degraded, "PoolFull".to_owned(), message);
    }
}
