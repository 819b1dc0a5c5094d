//! Makes ZFS fail to replay intent logs after a power cut.
//!
//! A frozen pool writes only its logs. So it comes back with the quotas that it had before, which leave no room for them.

use anyhow::Result;

use crate::Vm;
use crate::wait::Wait;

const WAIT: Wait = Wait::retries(120).every_ms(500);

/// A frozen pool, which loses what is written below some datasets when its machine loses power.
#[derive(Debug)]
pub struct FailingReplay<'a> {
    vm: &'a Vm,
    parents: &'a str,
}

impl<'a> FailingReplay<'a> {
    /// Freezes the pool of these datasets, which are separated by spaces. Their writers must be at rest.
    pub fn prepare(vm: &'a Vm, parents: &'a str) -> Result<Self> {
        let (this, pool) = (
            Self { vm, parents },
            parents.split('/').next().unwrap_or_default(),
        );
        let thin = format!("zfs list -Ho name -r {parents} | xargs zfs set refreservation=none");
        let full = this.set_quotas("$(zfs get -Hpo value used $parent)");
        WAIT.until_ok(vm, &format!("{thin} && zpool sync {pool} && {full}"));
        vm.ok(&format!(
            "sync && zpool freeze {pool} && {}",
            this.set_quotas("none")
        ))?;
        Ok(this)
    }

    /// Waits until so many replays have failed since the boot, and then removes the quotas.
    pub fn wait_for_failures(self, count: usize) -> Result<()> {
        let test = format!("[ $(dmesg | grep -c 'ZFS replay transaction error') = {count} ]");
        WAIT.until_ok(self.vm, &test);
        self.vm.ok(&self.set_quotas("none")).map(drop)
    }

    fn set_quotas(&self, value: &str) -> String {
        format!(
            "for parent in {}; do zfs set quota={value} $parent || exit; done",
            self.parents
        )
    }
}
