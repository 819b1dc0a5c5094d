//! What happens to transfers in a pool: holds that end with their process, damage, and the setting for foreign snapshots.

use std::sync::{Arc, Weak};

use tokio::sim::{self, Process};
use zvolt_kernel::zfs::{Destroy, Snapshot};
use zvolt_sim_zfs::Change;

use super::{Disks, State};
use crate::agent::host::aside::ASIDE;
use crate::agent::host::copies::HoldGuard;
use crate::agent::host::copy_record::Role;
use crate::agent::host::dataset::is_deleted;
use crate::agent::host::properties::property_name;
use crate::model::names;
use crate::tests::simulation::cluster::Cluster;
use crate::tests::simulation::io::Blocks;

const SETTING: &str = "foreign-snapshots";

pub(super) struct TemporaryHold {
    tag: String,
    process: Process,
    guard: Weak<()>,
}

impl State {
    pub(super) fn guard_hold(&mut self, tag: &str) -> HoldGuard {
        let guard = Arc::new(());
        self.temporary_holds.push(TemporaryHold {
            tag: tag.into(),
            process: Process::current(),
            guard: Arc::downgrade(&guard),
        });
        guard
    }

    pub(super) fn end_temporary_holds(&mut self) {
        let pool = &mut self.pool;
        self.temporary_holds.retain(|hold| {
            if !pool.is_imported() || hold.process.is_alive() && hold.guard.strong_count() > 0 {
                return true;
            }
            let all = pool
                .datasets()
                .flat_map(|name| pool.snapshots(name).unwrap());
            let releases =
                Vec::from_iter(all.map(|it| Change::Release(it.snapshot.name, hold.tag.clone())));
            releases.iter().any(|release| pool.apply(release).is_err())
        });
    }

    /// Whether a dataset is only a copy, or was deleted. That of a moving volume is a copy from the pause of its switch.
    pub(super) fn is_copy(&self, name: &str) -> bool {
        let volume = || sim::get::<Cluster>()?.api.volume(name.rsplit('/').next()?);
        matches!(self.role(name), Role::Replica | Role::Released)
            || is_deleted(name)
            || self.pool.local(name, &property_name(ASIDE)).is_some()
            || volume().is_some_and(|volume| volume.switch().is_some())
    }

    /// Whether a person has let zvolt destroy this foreign snapshot.
    pub(super) fn may_lose(&self, snapshot: &Snapshot) -> bool {
        let pool = names::pool_of(names::split_snapshot(&snapshot.name).0);
        self.snapshots_of_copies.contains(&snapshot.guid)
            && self.pool.local(pool, &property_name(SETTING)) == Some("destroy")
    }
}

impl Disks {
    /// It does nothing if the pool is absent or hung.
    pub(crate) fn allow_destroying_foreign_snapshots(&self) {
        let mut state = self.state();
        if state.is_working() {
            drop(state.apply(&Change::set(&self.name, &property_name(SETTING), "destroy")));
        }
    }

    pub(crate) fn change_by_hand(&self, change: &Change) {
        self.state().pool.apply(change).unwrap();
    }

    /// Makes a block unreadable for sends until it is overwritten.
    pub(crate) fn damage(&self, dataset: &str, block: u64) {
        let write = self.blocks(dataset).unwrap()[&block];
        self.state().unreadable = Some((block, write));
    }

    /// Gives a replica a device, and writes to it.
    pub(crate) fn write_by_hand(&self, dataset: &str, blocks: &Blocks) {
        let pool = &mut self.state().pool;
        pool.apply(&Change::set(dataset, "volmode", "dev")).unwrap();
        let device = pool.open_device(dataset).unwrap();
        pool.write(&device, blocks).unwrap();
        pool.close(&device);
        pool.apply(&Change::Sync).unwrap();
    }

    pub(crate) fn destroy_replica(&self, dataset: &str) {
        let changes = self.snapshots_of(dataset).into_iter().flat_map(|name| {
            [
                Change::Release(name.clone(), "zvolt-copy".into()),
                Change::DestroySnapshot(name, Destroy::Now),
            ]
        });
        for change in changes.chain([Change::Destroy(dataset.into())]) {
            self.change_by_hand(&change);
        }
    }

    /// The bytes of an unfinished receive.
    pub(crate) fn partial_bytes(&self, dataset: &str) -> u64 {
        self.state()
            .pool
            .resume_point(dataset)
            .map_or(0, |point| point.bytes)
    }
}
