//! Begins and ends faults and conditions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sim;

use super::cluster::{Cluster, number_in};
use super::history::{Fault, Kind};
use super::io::BLOCK;
use super::network::{self, CONTROLLERS, HOSTS, NODES};
use super::{restores, safety};
use crate::model::volume::Volume;
use crate::ops::Locked as _;
use crate::ops::fault::Side;

/// How long portals wait for a late volume before they may give it up (rule 17).
const AWAIT_POOLS: Duration = Duration::from_secs(75);

/// The faults that have not ended.
#[derive(Default)]
pub(super) struct Active {
    /// The faults that wait for a step, with their durations.
    pub traps: Vec<(Fault, Duration)>,
    /// The step at which the store is backed up, and how much later it is restored.
    pub backup_at: Option<(&'static str, Duration)>,
    /// When the last one ends.
    pub end: Duration,
    /// For each host with a nearly full pool, the size at which its copies have taken all the rest.
    pub nearly_full: BTreeMap<usize, u64>,
    pub has_foreign_snapshots: bool,
    /// Whether a volume of a pooled class was failed over with `--host-is-off`.
    pub has_ended_pooled: bool,
    /// Until when each host lacks keys.
    sealed_until: [Duration; 3],
}

pub(super) fn later(
    cluster: &Arc<Cluster>,
    time: Duration,
    work: impl FnOnce(&Arc<Cluster>) + Send + 'static,
) {
    let end = &mut cluster.faults.locked().end;
    *end = (sim::elapsed() + time).max(*end);
    let this = cluster.clone();
    cluster.test.spawn(async move {
        sim::delay(time).await;
        work(&this);
    });
}

pub(super) fn begin(cluster: &Arc<Cluster>, fault: Fault, lasts: Duration) {
    let api = &cluster.api;
    if let Fault::KeyMissing(host) = fault {
        cluster.faults.locked().sealed_until[host] = sim::elapsed() + lasts;
    }
    match fault {
        Fault::KillAt(..) | Fault::PowerCutAt(..) => {
            return cluster.faults.locked().traps.push((fault, lasts));
        }
        Fault::StoreRestored => return restores::back_up(cluster, lasts),
        Fault::StoreRestoredTo(step) => {
            return cluster.faults.locked().backup_at = Some((step, lasts));
        }
        Fault::PowerCut(machine, _) if !network::has_power(machine) => return,
        Fault::PowerCut(machine, _) => cut_power(cluster, machine),
        Fault::Kill(machine) => cluster.kill(machine),
        Fault::Cut(from, to) => network::cut(from, to),
        Fault::StoreAway => api.set_away(true),
        Fault::StoreLags(machine) => api.set_lag(machine, lasts / 2),
        Fault::StoreLosesAnswers(machine) => api.lose_answers(machine, 2),
        Fault::NearlyFull(host, blocks) => {
            let disks = &cluster.hosts[host].disks;
            disks.leave_free(Some(blocks * BLOCK));
            cluster
                .faults
                .locked()
                .nearly_full
                .insert(host, disks.bytes_of_copies() + blocks.max(1) * BLOCK);
        }
        Fault::Hung(host) => cluster.hosts[host].disks.set_hung(true),
        Fault::ForeignSnapshots(host) => {
            cluster.faults.locked().has_foreign_snapshots = true;
            return cluster.hosts[host].disks.snapshot_recursively("hourly");
        }
        Fault::SnapshotTool {
            seconds,
            is_allowed,
        } => {
            cluster.faults.locked().has_foreign_snapshots = true;
            for round in 0..lasts.as_secs() / seconds {
                later(
                    cluster,
                    Duration::from_secs(round * seconds),
                    move |cluster| {
                        for disks in cluster.hosts.iter().map(|host| &host.disks) {
                            if is_allowed {
                                disks.allow_destroying_foreign_snapshots();
                            }
                            disks.snapshot_recursively(&format!("hourly-{}", round + 2));
                            disks.prune_foreign_snapshots(&format!("@hourly-{round}"));
                        }
                    },
                );
            }
        }
        Fault::KeyMissing(host) => cluster.keys.set_sealed_for(HOSTS[host], true),
        Fault::NfsTaken(host) => cluster.hosts[host].is_nfs_taken.store(true, Relaxed),
    }
    later(cluster, lasts, move |cluster| end(cluster, fault));
}

fn end(cluster: &Arc<Cluster>, fault: Fault) {
    sim::note(format_args!("* end of {fault:?}"));
    match fault {
        Fault::Kill(machine) => cluster.start(machine),
        Fault::PowerCut(machine, lateness) => boot(cluster, machine, lateness),
        Fault::Cut(from, to) => network::mend(from, to),
        Fault::StoreAway => cluster.api.set_away(false),
        Fault::StoreLags(machine) => cluster.api.set_lag(machine, Duration::ZERO),
        Fault::NearlyFull(host, _) => {
            safety::check_space(cluster, host);
            cluster.hosts[host].disks.leave_free(None);
            cluster.faults.locked().nearly_full.remove(&host);
        }
        Fault::Hung(host) => cluster.hosts[host].disks.set_hung(false),
        Fault::KeyMissing(host) => cluster.keys.set_sealed_for(HOSTS[host], false),
        Fault::NfsTaken(host) => cluster.hosts[host].is_nfs_taken.store(false, Relaxed),
        _ => {}
    }
}

/// Returns whether a fault was waiting for this step.
pub(super) fn spring_trap(
    cluster: &Arc<Cluster>,
    step: &str,
    side: Side,
    machines: &[&str],
) -> bool {
    let is_due = |(fault, _): &mut (Fault, Duration)| matches!(*fault, Fault::KillAt(at, when) | Fault::PowerCutAt(at, when) if step.starts_with(at) && when == side);
    let Some((trap, lasts)) = cluster.faults.locked().traps.extract_if(.., is_due).next() else {
        return false;
    };
    for machine in HOSTS
        .into_iter()
        .chain(NODES)
        .chain(CONTROLLERS)
        .filter(|name| machines.contains(name))
    {
        let fault = match trap {
            Fault::KillAt(..) => Fault::Kill(machine),
            _ => Fault::PowerCut(machine, Duration::ZERO),
        };
        sim::note(format_args!("* {fault:?} {side:?} {step}"));
        cluster.test.enter(|| begin(cluster, fault, lasts));
    }
    true
}

fn is_served_by(volume: &Volume, host: &str) -> bool {
    volume.spec.owner_node == host || volume.switch().is_some_and(|switch| switch.to.node == host)
}

fn cut_power(cluster: &Cluster, machine: &'static str) {
    cluster.kill(machine);
    network::switch_off(machine);
    if let Some(node) = number_in(&NODES, machine) {
        cluster.nodes[node].power_cut();
        cluster.api.put_node(machine, false, false);
    }
    if let Some(host) = number_in(&HOSTS, machine) {
        cluster.hosts[host].power_cut();
    }
}

fn boot(cluster: &Arc<Cluster>, machine: &'static str, lateness: Duration) {
    network::switch_on(machine);
    if let Some(node) = number_in(&NODES, machine) {
        cluster.nodes[node].boot();
        cluster.api.put_node(machine, true, false);
    }
    if let Some(host) = number_in(&HOSTS, machine) {
        cluster.hosts[host].boot();
        let is_too_late = lateness > AWAIT_POOLS
            || cluster.faults.locked().sealed_until[host] > sim::elapsed() + AWAIT_POOLS;
        for volume in cluster
            .api
            .volumes()
            .iter()
            .filter(|volume| is_served_by(volume, machine))
        {
            let claim = cluster.claim(&volume.metadata.name).unwrap();
            // Portals do not wait for the pool of a volume that is only on its way there. Rule 17 leaves that to healing.
            if !lateness.is_zero()
                && volume
                    .as_incoming()
                    .is_some_and(|v| v.spec.owner_node == machine)
            {
                claim.allow_failure(lateness);
            }
            if is_too_late || (claim.class.is_write_back && claim.class.kind != Kind::Nfs) {
                claim.allow_failure(lateness);
            }
        }
        later(cluster, lateness, move |cluster| {
            if network::has_power(machine) {
                cluster.hosts[host].disks.import();
            }
        });
    }
    cluster.start(machine);
}
