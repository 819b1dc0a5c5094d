//! Turns the limits of a volume off while the data of its last pod is written. Under a limit that can take many minutes, and a node that
//! is fenced or powered off in the meantime would lose the data.

use std::path::{Path, PathBuf};

use zvolt_kernel::block::{DevId, Disk};
use zvolt_kernel::mount::Shown;

use super::DiskSettings;
use crate::model::names::{self, Tag};
use crate::node::{Node, kubelet};
use crate::ops::Locked;

impl Node {
    /// Has the limits lifted until the next publish, unless a pod still uses the device. The pod of the path `ended` does not count. This
    /// need not wait for the worker, because the kernel also lets go of the requests that it holds back already.
    pub(in crate::node) fn lift_limits(&self, volume: &str, device: DevId, ended: Option<&Path>) {
        let tag = names::tag(volume);
        let Some(disk) = self.disk_settings.limited_disk(tag, device) else {
            return;
        };
        // The pods that wait for their own data have ended too.
        let mut ended_paths: Vec<PathBuf> = self.write_backs.locked().keys().cloned().collect();
        ended_paths.extend(ended.map(Path::to_path_buf));
        if self.has_running_pod(device, &ended_paths) {
            return;
        }
        self.disk_settings.change(tag, |table| {
            if table.inherited.contains_key(&disk) {
                table.publish(tag, disk, None, None).facts.is_published = false;
            }
            table.entry(tag).facts.are_limits_lifted = true;
        });
        // A write-back does not lock the volume, so a publish may have come in between.
        if self.has_running_pod(device, &ended_paths) {
            self.restore_limits(volume);
        }
    }

    /// Has the limits set again, because the volume is still in use.
    pub(in crate::node) fn restore_limits(&self, volume: &str) {
        let tag = names::tag(volume);
        self.disk_settings.change(tag, |table| {
            table.entry(tag).facts.are_limits_lifted = false;
        });
    }

    /// Mounts that cannot be read count as none, because the data matters more than the limit.
    fn has_running_pod(&self, device: DevId, ended: &[PathBuf]) -> bool {
        let observer = self.observer();
        let mut mounts = observer.binds_of(device).unwrap_or_default();
        mounts.extend(
            observer
                .other_mounts(Shown::Filesystem(device), None)
                .unwrap_or_default(),
        );
        let mut pods = mounts
            .iter()
            .filter_map(|path| kubelet::parse_path(path).pod);
        pods.any(|pod| {
            ended
                .iter()
                .all(|path| kubelet::parse_path(path).pod != Some(pod))
        })
    }
}

impl DiskSettings {
    /// The disk with this number, if it has limits, from this process or from an earlier one.
    fn limited_disk(&self, tag: Tag, device: DevId) -> Option<Disk> {
        let table = self.table.locked();
        let own = table
            .volumes
            .get(&tag)
            .and_then(|entry| Some((entry.facts.disk?, entry.facts.settings().rule)));
        let inherited = table.inherited.iter().map(|(disk, rule)| (*disk, *rule));
        let (disk, rule) = own
            .into_iter()
            .chain(inherited)
            .find(|(disk, _)| disk.id == device)?;
        (!rule.is_empty()).then_some(disk)
    }
}
