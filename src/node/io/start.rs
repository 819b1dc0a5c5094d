//! Takes the settings of disks over from the previous process. Limits stay as they are. Flushes are on until an agent speaks again.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use zvolt_kernel::block::{self, Disk};
use zvolt_kernel::{cgroup, nvme, zfs};

use super::worker::all_rules;
use super::{DiskSettings, FlushPolicy};
use crate::model::names;
use crate::node::Error;
use crate::node::devices::{Owner, layer};
use crate::node::relocations::NamespaceName;
use crate::node::survey::{self, Link, State};
use crate::ops::Locked;

/// The pause before the volumes in use are listed again, if that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Turns all flushes on when it is dropped, because the next process may be of a version that does not know of them.
#[derive(Debug)]
pub(crate) struct FlushGuard(Arc<DiskSettings>);

impl Drop for FlushGuard {
    fn drop(&mut self) {
        self.0.table.locked().policy = FlushPolicy::Keep;
        self.0.keep_all_flushes();
    }
}

impl DiskSettings {
    /// Begins to apply settings. Call it on a blocking thread of the runtime, before any call is served or any agent is connected.
    pub(crate) fn start(self: &Arc<Self>, policy: FlushPolicy, kubelet_dir: PathBuf) -> FlushGuard {
        self.keep_all_flushes();
        let sys = &self.roots.sys;
        let rules = all_rules(sys).inspect_err(
            |error| tracing::warn!(%error, "the limits that are in force cannot be read"),
        );
        let unlimited = cgroup::marked_unlimited(sys).unwrap_or_default();
        // If a disk has both a mark and a rule, the rule counts.
        let rules = unlimited
            .into_iter()
            .map(|id| (id, cgroup::Amounts::default()))
            .chain(rules.unwrap_or_default().into_iter().flatten());
        let mut table = self.table.locked();
        table.inherited = rules
            .filter_map(|(id, rule)| Some((Disk::find(sys, id)?, rule)))
            .collect();
        table.unstaged_early = Some(HashSet::new());
        table.policy = policy;
        tokio::spawn(self.clone().run());
        tokio::spawn(self.clone().keep_read_ahead());
        tokio::spawn(self.devices.clone().keep_timeouts());
        tokio::spawn(self.clone().adopt_in_background(kubelet_dir));
        FlushGuard(self.clone())
    }

    async fn adopt_in_background(self: Arc<Self>, kubelet_dir: PathBuf) {
        let mut has_warned = false;
        loop {
            let (this, dir) = (self.clone(), kubelet_dir.clone());
            let Ok(Err(error)) = spawn_blocking(move || this.adopt_all(&dir)).await else {
                break;
            };
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%error, "the volumes in use cannot be listed, so their limits cannot change; this is tried again");
            }
            sleep_until(Instant::now() + RETRY_PAUSE).await;
        }
        let mut table = self.table.locked();
        table.unstaged_early = None;
        self.devices
            .disks_changed
            .add(table.volumes.keys().copied());
        self.has_work.notify_one();
    }

    /// Treats all mounted volumes as published, and removes the rules of zvols that are no longer mounted.
    fn adopt_all(&self, kubelet_dir: &Path) -> Result<(), Error> {
        // Opening a zvol of a suspended pool can make all pools hang.
        if let Some(pool) = zfs::suspended_pools(&self.roots.proc)?.into_iter().next() {
            return Err(Error::unavailable(format!(
                "pool {pool} is suspended: zpool clear {pool}, unless another host has the pool"
            )));
        }
        for volume in survey::survey(&self.roots, kubelet_dir, &[])?.volumes {
            if volume
                .places
                .iter()
                .any(|place| place.state != State::Empty)
            {
                self.adopt(volume)?;
            }
        }
        let left: Vec<Disk> = self.table.locked().inherited.keys().copied().collect();
        for disk in left {
            if let Some(name) = disk.name(&self.roots.sys)
                && let Some(zvol) = self.devices.zvols().identify(&name)?
                && let Some(tag) = names::handle_of_zvol(&zvol.dataset).map(names::tag)
            {
                self.change(tag, |table| {
                    if table.entry(tag).facts.disk.is_none() {
                        table.publish(tag, disk, None, None).facts.is_published = false;
                    }
                });
            }
        }
        Ok(())
    }

    fn adopt(&self, volume: survey::Volume) -> Result<(), Error> {
        let (sys, handle) = (&self.roots.sys, volume.volume);
        let Some(device) = volume.device else {
            return Ok(());
        };
        let top = layer::above(sys, &device.name)?.unwrap_or_else(|| device.name.clone());
        let disk = block::number(sys, &top)?.and_then(|id| Disk::find(sys, id));
        let (owner, namespace) = match device.link {
            Link::Zvol { .. } => (handle.clone().map(Owner::Handle), None),
            Link::Tcp { nqn, uuid, .. } => {
                let found = nvme::namespace(sys, &device.name)?.filter(|found| found.uuid == uuid);
                let owner = found.and_then(|found| Owner::of_namespace(&found, &nqn));
                (
                    owner,
                    Some(NamespaceName {
                        nqn,
                        uuid: uuid.unwrap_or_default(),
                    }),
                )
            }
        };
        let (Some(disk), Some(owner)) = (disk, owner) else {
            return Ok(());
        };
        let tag = owner.tag();
        self.change(tag, |table| {
            // What a call has said in the meantime is newer than the list.
            let is_unstaged = table
                .unstaged_early
                .as_ref()
                .is_some_and(|all| all.contains(&tag));
            if !is_unstaged && table.entry(tag).facts.disk.is_none() {
                let entry = table.publish(tag, disk, namespace, None);
                entry.handle = entry.handle.take().or(handle);
            }
        });
        Ok(())
    }
}
