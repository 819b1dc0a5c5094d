//! Lets go of volumes. Mirrors `node/detach/`, `node/write_back.rs` and `node/release.rs`.

use std::time::{Duration, Instant};

use super::Driver;
use crate::model::subsystem::Subsystem;
use crate::node::decisions::detach_plan::{self, UnstageState, UnstageStep};
use crate::node::decisions::gates::Purpose;
use crate::node::{AWAITS_UNPUBLISH, Error, StagingMount};
use crate::ops::clock;
use crate::tests::simulation::io::{Answer, Request};
use crate::tests::simulation::node::kernel::mounts::{Backing, STAGING, reaches_server};
use crate::tests::simulation::node::kernel::nvme::number_of;

/// How long a write-back waits for the data, or for the end of an outage.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(10);

impl Driver {
    pub(super) fn write_back(&self, volume: &str, pod: &str) -> Result<(), Error> {
        let is_clean_share = self
            .kernel
            .state()
            .mounted(volume, pod)
            .is_some_and(|(_, found)| found.disk().is_none() && !found.is_dirty);
        if is_clean_share || self.is_lost_share(volume, pod) {
            return Ok(());
        }
        let flushed = self.wait_for(
            "the pod's data",
            clock::now() + WRITE_BACK_TIMEOUT,
            |state| (state.request(volume, pod, &Request::Flush) != Answer::Waits).then_some(()),
        );
        flushed.or_else(|error| {
            let state = self.kernel.state();
            let is_reachable =
                state
                    .mounted(volume, pod)
                    .is_some_and(|(_, found)| match &found.backing {
                        Backing::Disk(disk) | Backing::RawDisk(disk) => {
                            state.identify(*disk).is_some_and(|disk| disk.is_live())
                        }
                        Backing::Share(target) => reaches_server(self.kernel.node, target),
                    });
            if is_reachable { Err(error) } else { Ok(()) }
        })
    }

    pub(super) fn unmount(
        &self,
        volume: &str,
        place: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Some(number) = self.kernel.change(|state| state.detach(volume, place)) else {
            return Ok(());
        };
        self.wait_for(
            "a detached filesystem to write its data",
            deadline,
            |state| {
                state
                    .filesystems
                    .get(&number)
                    .is_none_or(|left| !left.mounts.is_empty())
                    .then_some(())
            },
        )
    }

    pub(super) fn release(
        &self,
        volume: &str,
        staging: StagingMount,
        deadline: Instant,
    ) -> Result<(), Error> {
        let places = Vec::from_iter(self.kernel.state().mounts_of(volume).cloned());
        if let Some(pod) = places.iter().find(|place| *place != STAGING) {
            return Err(Error::failed_precondition(format!(
                "volume {volume} is still mounted for {pod}, {AWAITS_UNPUBLISH}"
            )));
        }
        if !places.is_empty() && staging == StagingMount::Keep {
            return Err(Error::failed_precondition(format!(
                "volume {volume} is still staged"
            )));
        }
        self.unstage(volume, deadline)?;
        match places.is_empty() {
            true => Ok(()),
            false => self.release(volume, StagingMount::Keep, deadline),
        }
    }

    pub(super) fn unstage(&self, volume: &str, deadline: Instant) -> Result<(), Error> {
        let observed = self.observe_unstage(volume);
        for step in detach_plan::unstage(volume, &observed)? {
            match step {
                UnstageStep::Unmount => self.unmount(volume, STAGING, deadline)?,
                UnstageStep::CheckUnused => {
                    let state = self.kernel.state();
                    if state
                        .filesystems_of(volume)
                        .filter_map(|found| found.disk())
                        .any(|disk| state.nvme.disks.contains_key(&disk))
                    {
                        return Err(Error::failed_precondition("the disk is still in use"));
                    }
                }
                UnstageStep::Flush => {
                    let disks = self.kernel.state().disks_of(volume);
                    for disk in disks.into_keys() {
                        self.complete("the flush of the disk", deadline, |state| {
                            state.nvme.request(disk, volume, &Request::Flush)
                        })?;
                    }
                }
                UnstageStep::Disconnect => {
                    for nqn in observed.controllers.iter().map(|c| &c.subsystem_nqn) {
                        let _alone = self.gates.enter(nqn, Purpose::Replace, deadline)?;
                        let all = self.kernel.state().nvme.controllers_of(nqn);
                        self.disconnect(all.iter().map(number_of), "its volume is unstaged");
                    }
                }
                UnstageStep::DropCopies
                | UnstageStep::AllowWrites(_)
                | UnstageStep::FlushZvol(_)
                | UnstageStep::RemoveLayer(_) => {}
            }
        }
        Ok(())
    }

    fn observe_unstage(&self, volume: &str) -> UnstageState {
        let state = self.kernel.state();
        let disks = state.disks_of(volume);
        let pooled = || disks.values().filter(|disk| disk.is_pooled());
        let has_share = state
            .filesystems_of(volume)
            .any(|found| found.disk().is_none());
        let held = state
            .filesystems_of(volume)
            .filter_map(|found| match &found.backing {
                Backing::Disk(disk) => Some(disks.get(disk)?.block.clone()),
                _ => None,
            });
        UnstageState {
            staging: state.path_state(volume, STAGING),
            staging_access: state.access_at(volume, STAGING),
            controllers: state
                .nvme
                .show(|nqn| Subsystem::parse(nqn).and_then(|s| s.handle()) == Some(volume)),
            is_pooled: pooled().next().is_some(),
            pooled_controllers: pooled()
                .flat_map(|disk| disk.controllers())
                .cloned()
                .collect(),
            busy_devices: held.collect(),
            is_nfs_busy: has_share,
            nfs_published_at: match has_share {
                true => state.published_at(volume),
                false => Vec::new(),
            },
            zvol: None,
            layers: Vec::new(),
        }
    }

    pub(super) fn disconnect(&self, controllers: impl IntoIterator<Item = u32>, why: &str) {
        for number in controllers {
            self.kernel.change(|state| {
                state
                    .nvme
                    .delete(number, &format!("deleted by the driver: {why}"))
            });
        }
    }
}
