//! The records of the pool as a whole: its claim and its progress.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use zvolt_kernel::zfs::{Counts, Error, Rewinds};
use zvolt_sim_zfs::Change;

use super::DiskHost;
use crate::agent::host::claim::ClaimedPools;
use crate::agent::host::continuity::{Activity, Continuity, FenceRecord, Replayed};
use crate::agent::host::copies::CopyHost as _;
use crate::agent::host::dataset::volume_parents;
use crate::agent::host::failure::Failure;
use crate::agent::host::machine::HostEvent;
use crate::agent::host::pools::PoolHost;
use crate::agent::host::properties::property_name;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::model::names;
use crate::model::volume::Volume;
use crate::ops::clock;
use crate::tests::simulation::storage::SimHost;

const CLAIM: &str = "owner";
const PROGRESS: &str = "progress";
/// How long a write of the progress waits for a pool that hangs.
const GROUP_LIMIT: Duration = Duration::from_secs(20);

impl DiskHost {
    fn property_of_container(&self, pool: &str, key: &str) -> Result<Option<String>, Failure> {
        match self.disks.look(pool) {
            Ok(state) => Ok(state
                .pool
                .local(&names::container(pool), &property_name(key))
                .map(str::to_owned)),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(Failure::kernel(error)),
        }
    }
}

impl ClaimedPools for SimHost {
    fn has_container(&self, pool: &str) -> Result<bool, Failure> {
        Ok(self
            .zfs
            .disks
            .look(pool)
            .map_err(zfs_failure)?
            .pool
            .exists(&names::container(pool)))
    }

    fn has_volumes(&self, pool: &str) -> Result<bool, Failure> {
        let state = self.zfs.disks.look(pool).map_err(zfs_failure)?;
        Ok(volume_parents(pool)
            .iter()
            .any(|parent| !state.pool.children(parent).is_empty()))
    }

    fn read_claim(&self, pool: &str) -> Result<Option<String>, Failure> {
        self.zfs.property_of_container(pool, CLAIM)
    }

    fn write_claim(&self, pool: &str, claim: &str) -> Result<(), Failure> {
        self.zfs
            .set(&names::container(pool), &property_name(CLAIM), claim)
    }
}

impl Continuity for SimHost {
    fn read_progress(&self, pool: &str) -> Result<Option<u64>, Failure> {
        Ok(self
            .zfs
            .property_of_container(pool, PROGRESS)?
            .and_then(|text| text.parse().ok()))
    }

    fn write_progress(&self, pool: &str, count: u64) -> Result<(), Failure> {
        let change = Change::set(
            &names::container(pool),
            &property_name(PROGRESS),
            &count.to_string(),
        );
        let mut state = self
            .zfs
            .disks
            .when_ready(pool, Some(clock::now() + GROUP_LIMIT))
            .map_err(zfs_failure)?;
        state.apply(&change).map_err(zfs_failure)?;
        state.events.send(HostEvent::Progress);
        Ok(())
    }

    fn await_next_group(&self, _pool: &str) {}

    /// A simulated pool goes back by its disks, of which its host sees nothing.
    fn rewinds(&self, _pool: &str, _guid: u64, _counts: Counts) -> Result<Rewinds, Failure> {
        Ok(Rewinds::default())
    }

    fn skip_history(&self, _pool: &str, _guid: u64) -> Result<(), Failure> {
        Ok(())
    }

    fn predates_failed_replay(
        &self,
        _replayed: Replayed<'_>,
        _admissions: &[String],
        _deadline: Instant,
    ) -> Result<bool, Failure> {
        Ok(false)
    }

    fn activity(&self, pool: &str) -> Result<Activity, Failure> {
        let written = self
            .zfs
            .disks
            .imported(pool)
            .map_err(Failure::kernel)?
            .pool
            .written();
        Ok(Activity {
            written,
            ..Activity::default()
        })
    }

    fn skip_namespace_ids(&self, pool: &str, guid: u64, used: u32) -> Result<u32, Failure> {
        self.zfs.namespace_ids.skip_past(pool, guid, used)
    }

    /// Only zvolt rolls a simulated zvol back, and never one that is open.
    fn end_local_mount(&self, _dataset: &str) {}

    fn misses_node(&self, node: &str) -> bool {
        self.access().misses_driver(node)
    }

    fn await_ended(&self, dataset: &str, deadline: Instant) -> FenceRecord {
        self.zfs.ended_admissions.wait_for(dataset, deadline)
    }
}

#[track_caller]
fn never_moves() -> ! {
    unreachable!("no simulated pool has an address, or moves to another host")
}

impl PoolHost for SimHost {
    fn pools_on_disks(&self, name: &str) -> Result<Vec<u64>, Failure> {
        let disks = &self.zfs.disks;
        Ok(Vec::from_iter((name == disks.name).then_some(disks.guid)))
    }

    fn has_own_labels(&self, name: &str, guid: u64) -> bool {
        let disks = &self.zfs.disks;
        name == disks.name && guid == disks.guid && !disks.is_hung()
    }

    fn check_importable(&self, _: &str, _: u64) -> Result<(), Failure> {
        never_moves()
    }

    fn import_pool(&self, _: &str, _: u64, _: Instant) -> Result<(), Failure> {
        never_moves()
    }

    fn export_pool(&self, _: &str, _: Instant) -> Result<(), Failure> {
        never_moves()
    }

    fn restore_devices(&self, _: &str, _: &[String]) -> Result<(), Failure> {
        never_moves()
    }

    fn check_pool_unused(&self, _: &str) -> Result<(), Failure> {
        never_moves()
    }

    fn has_address(&self, _: &str) -> Result<bool, Failure> {
        never_moves()
    }

    fn is_answering(&self, _: SocketAddr) -> bool {
        never_moves()
    }

    fn take_address(&self, _: &str) -> Result<(), Failure> {
        never_moves()
    }

    fn announce_address(&self, _: &str) -> Result<(), Failure> {
        never_moves()
    }

    fn drop_address(&self, _: &str) -> Result<(), Failure> {
        never_moves()
    }

    fn note_lost(&self, _: &str) {
        never_moves()
    }

    fn expect_shares(&self, _: &[&Volume]) {
        never_moves()
    }

    fn remove_exports(&self, _: &str, _: u64, _: Instant) -> Result<(), Failure> {
        never_moves()
    }
}
