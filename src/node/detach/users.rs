//! Finds what still uses a volume after its pods have gone. Any use counts, whoever owns it: KubeVirt, for example, hands a claim of one
//! pod to a process of another.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use zvolt_kernel::block::{self, CloseWatch, Stack};
use zvolt_kernel::{mount, process};

use crate::node::holders::{self, Holder};
use crate::node::observe::{Attachment, MountedDevice};
use crate::node::{Error, Node};
use crate::ops::Locked as _;
use crate::ops::bounded::bounded;

/// How long we wait for a process to close a device. udev opens a device for a moment after each writer has closed it.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
/// How long we search for the names of a volume's users.
const NAMING_LIMIT: Duration = Duration::from_secs(10);
/// How many users a message names.
const MOST_NAMED: usize = 3;
/// How long after an unmount we expect the volume's release.
const RELEASE_EXPECTED: Duration = Duration::from_secs(60);

/// The volumes whose filesystem was unmounted a moment ago. They are not raw, so their release can skip the search through all open files
/// of the machine, for which the next pod would have to wait.
#[derive(Debug, Default)]
pub(in crate::node) struct RecentFilesystems(Mutex<HashMap<String, Instant>>);

impl RecentFilesystems {
    pub(super) fn add(&self, volume: &str) {
        let mut recent = self.0.locked();
        recent.retain(|_, unmounted| unmounted.elapsed() < RELEASE_EXPECTED);
        recent.insert(volume.to_owned(), Instant::now());
    }

    pub(in crate::node) fn has(&self, volume: &str) -> bool {
        let unmounted = self.0.locked().get(volume).copied();
        unmounted.is_some_and(|at| at.elapsed() < RELEASE_EXPECTED)
    }
}

impl Node {
    /// Whether the kernel may still have the filesystem of a mount that we have removed.
    pub(super) fn may_outlive_unmount(
        &self,
        volume: &str,
        mounted: &MountedDevice,
    ) -> Result<bool, Error> {
        Ok(match mounted.of_volume(volume) {
            Some(found) if found.attachment == Attachment::Share => {
                self.observer().share_of(volume)?.is_some()
            }
            // A device that is gone cannot be asked.
            Some(found) => {
                block::is_held(&self.config.roots.dev.join(&found.block)).unwrap_or(true)
            }
            None => true,
        })
    }

    /// Fails while another process has one of these disks open, through any device node, or while a loop device on it is in use. Only
    /// processes in our PID namespace are seen.
    pub(in crate::node) fn check_closed(
        &self,
        disks: impl IntoIterator<Item = String>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let roots = &self.config.roots;
        let end = deadline.min(Instant::now() + CLOSE_LIMIT);
        for disk in disks {
            let path = roots.dev.join(&disk);
            let stack = Stack::on(&roots.sys, &roots.dev, &disk)?;
            // An idle loop device is no use, because kubelet makes one for each raw volume and sometimes forgets it.
            if let Some(looped) = stack.held_loop()? {
                return Err(Error::failed_precondition(format!(
                    "{} is still in use: its loop device {} is mounted or held",
                    path.display(),
                    looped.display()
                )));
            }
            let mut closings: Option<CloseWatch> = None;
            while !process::openers(&roots.proc, &stack.devices)?.is_empty() {
                match (&closings, end.checked_duration_since(Instant::now())) {
                    // Look again before the first wait, because the device may have been closed before the watch began.
                    (None, _) => closings = Some(CloseWatch::of(&path)?),
                    (Some(closings), Some(left)) => closings.wait(left)?,
                    (Some(_), None) => {
                        return Err(Error::failed_precondition(format!(
                            "{} is still in use: a process has it open, and has to close it first",
                            path.display()
                        )));
                    }
                }
            }
        }
        Ok(())
    }

    /// Fails while another process has the volume's zvol open, or while it is mounted, if that zvol is on this machine.
    pub fn check_zvol_closed(&self, volume: &str, deadline: Instant) -> Result<(), Error> {
        let Some((zvol, _)) = self.observer().find_zvol(volume)? else {
            return Ok(());
        };
        let sys = &self.config.roots.sys;
        let name = block::kernel_name(sys, zvol)?;
        if mount::is_mounted_from(sys, &name)? {
            return Err(Error::failed_precondition(format!(
                "/dev/{name} is still mounted: unmount it"
            )));
        }
        self.check_closed([name], deadline)
    }

    /// Names what uses the volume on this machine; `None` if nothing is found in time. This reads the files, mappings and mounts of every
    /// process, so it is only for a volume that is known to be stuck.
    pub fn name_users(&self, volume: &str, deadline: Instant) -> Option<String> {
        // A process that waits for a dead disk can block the search. The lock keeps such threads from piling up.
        let lock = self.user_searches.take(volume)?;
        let mut devices = self.observer().devices_of(volume).ok()?;
        devices.extend(self.observer().share_of(volume).ok()?);
        let roots = self.config.roots.clone();
        let end = deadline.min(Instant::now() + NAMING_LIMIT);
        // The helper of a trim is nobody to blame.
        self.trims.stop(volume, end).ok()?;
        let search = bounded("users", end, move || {
            let _lock = lock;
            holders::holders_of(&roots, devices)
        });
        list(search.ok()??.ok()?)
    }
}

fn list(mut users: Vec<Holder>) -> Option<String> {
    // Processes come first, because they are what somebody can stop.
    users.sort_by_key(|user| !matches!(user, Holder::Process { .. }));
    // A pod can have many copies of one mount.
    let mut pods = HashSet::new();
    users.retain(|user| match user {
        Holder::Mount { pod: Some(pod), .. } => pods.insert(pod.uid.clone()),
        _ => true,
    });
    let described = users.iter().take(MOST_NAMED).map(Holder::describe);
    let mut named: Vec<_> = described
        .map(|[who, what]| format!("{who} ({what})"))
        .collect();
    if users.len() > MOST_NAMED {
        named.push(format!("{} more", users.len() - MOST_NAMED));
    }
    (!named.is_empty()).then(|| named.join(" and "))
}
