//! The checker. The mount that wrote a record would answer from its page cache, so records are always checked on another one.

use anyhow::{Result, ensure};

use super::{PROGRAM, run_program};
use crate::{Lab, Vm};

/// What a writer was told.
#[derive(Debug, Clone)]
pub struct Written {
    /// How many records an fsync has confirmed.
    pub confirmed: u64,
    /// The error that ended it.
    pub error: Option<String>,
}

impl Written {
    /// Fails unless `target`, which must have been mounted after the writes, has all records that were confirmed.
    pub fn check(&self, vm: &Vm, target: &str) -> Result<()> {
        self.compare(count_records(vm, target)?)
    }

    /// The same for a volume that stays mounted. The machine that has its dataset mounts a snapshot of it. For that, `zfs` runs
    /// `exportfs`, which empties the caches of the NFS server.
    pub fn check_in_pool(&self, lab: &Lab, handle: &str) -> Result<()> {
        // The dataset that a volume has moved away from keeps its name if it becomes the replica.
        let find = format!(
            "[ -e /sys/module/zfs ] && timeout 60 zfs list -Ho name,zfs.csi.randomvariable.co.uk:copy | \
             grep -vF '\"role\":\"Replica\"' | cut -f1 | grep -E '/(block|fs)/{handle}$'"
        );
        let mut places = Vec::new();
        for vm in lab.vms() {
            // A machine may be off.
            let datasets = vm.ok(&find).unwrap_or_default();
            places.extend(datasets.lines().map(|dataset| (vm, dataset.to_owned())));
        }
        ensure!(places.len() == 1, "the datasets of {handle}: {places:?}");
        let (host, dataset) = &places[0];
        let script = include_str!("snapshot.sh");
        let script = format!("dataset={dataset} count='perl {PROGRAM} count'\n{script}");
        self.compare(run_program(host, &script)?)
    }

    fn compare(&self, found: u64) -> Result<()> {
        let confirmed = self.confirmed;
        ensure!(
            found >= confirmed,
            "record {found} is lost, although fsync has confirmed {confirmed} records"
        );
        Ok(())
    }
}

/// How many records `target` has before the first one that is wrong or missing.
pub fn count_records(vm: &Vm, target: &str) -> Result<u64> {
    run_program(vm, &format!("perl {PROGRAM} count {target}"))
}
