//! Implements `Continuity` for the simulated host.

use std::mem;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use zvolt_kernel::zfs::{Counts, Rewinds};

use super::SimHost;
use crate::agent::host::continuity::{Activity, Continuity, FenceRecord, Replayed};
use crate::agent::host::failure::Failure;

#[derive(Debug, Default)]
pub(crate) struct SimContinuity {
    /// The pool's counter. It can be written only if a test has set it, so that the reports of other tests do not change by themselves.
    pub(crate) progress: Option<u64>,
    /// The counts that were written. A write waits while a test has this locked.
    pub(crate) disk: Arc<Mutex<Vec<u64>>>,
    pub(crate) rewinds: Rewinds,
    /// The datasets that were rolled back earlier, each with the count that was written next.
    earlier_rollbacks: Vec<(String, u64)>,
    /// The admission that a volume had when the replay of its log failed.
    pub(crate) before_failed_replay: Option<String>,
    pub(crate) activity: Activity,
    /// The nodes whose drivers are not connected.
    pub(crate) unheard: Vec<&'static str>,
    /// What becomes of the record of fences, unless it is written at once.
    pub(crate) fence_record: Option<FenceRecord>,
    /// The zvols whose local filesystems were shut down.
    pub(crate) shut_down: Vec<String>,
}

impl Continuity for SimHost {
    fn read_progress(&self, _pool: &str) -> Result<Option<u64>, Failure> {
        Ok(self.continuity.lock().unwrap().progress)
    }

    fn write_progress(&self, pool: &str, count: u64) -> Result<(), Failure> {
        self.read_progress(pool)?
            .ok_or_else(|| Failure::kernel("no counter is simulated"))?;
        self.record("write progress".into())?;
        let disk = self.continuity.lock().unwrap().disk.clone();
        disk.lock().unwrap().push(count);
        let mut continuity = self.continuity.lock().unwrap();
        continuity.progress = Some(count);
        for dataset in mem::take(&mut continuity.rewinds).of_datasets {
            continuity.earlier_rollbacks.push((dataset, count));
        }
        Ok(())
    }

    fn await_next_group(&self, _pool: &str) {
        self.run_check();
    }

    fn rewinds(&self, _pool: &str, _guid: u64, counts: Counts) -> Result<Rewinds, Failure> {
        self.run_check();
        let continuity = self.continuity.lock().unwrap();
        let mut rewinds = continuity.rewinds.clone();
        for (dataset, count) in &continuity.earlier_rollbacks {
            if *count > counts.answered {
                rewinds.of_datasets.insert(dataset.clone());
            }
        }
        Ok(rewinds)
    }

    fn skip_history(&self, _pool: &str, _guid: u64) -> Result<(), Failure> {
        Ok(())
    }

    fn predates_failed_replay(
        &self,
        _replayed: Replayed<'_>,
        admissions: &[String],
        _deadline: Instant,
    ) -> Result<bool, Failure> {
        let older = &self.continuity.lock().unwrap().before_failed_replay;
        Ok(older.as_ref().is_some_and(|old| admissions.contains(old)))
    }

    fn activity(&self, _pool: &str) -> Result<Activity, Failure> {
        Ok(self.continuity.lock().unwrap().activity)
    }

    fn skip_namespace_ids(&self, _pool: &str, _guid: u64, used: u32) -> Result<u32, Failure> {
        self.record("skip namespace IDs".into())?;
        let mut world = self.world.lock().unwrap();
        world.namespace_ids = world.namespace_ids.max(used.saturating_sub(1024));
        Ok(1025 + world.namespace_ids)
    }

    fn end_local_mount(&self, dataset: &str) {
        let mut continuity = self.continuity.lock().unwrap();
        continuity.shut_down.push(dataset.into());
    }

    fn misses_node(&self, node: &str) -> bool {
        self.continuity.lock().unwrap().unheard.contains(&node)
    }

    fn await_ended(&self, _dataset: &str, _deadline: Instant) -> FenceRecord {
        self.continuity
            .lock()
            .unwrap()
            .fence_record
            .unwrap_or(FenceRecord::Written)
    }
}
