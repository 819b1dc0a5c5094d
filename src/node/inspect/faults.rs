//! Finds the mounts that have failed. Only an error from the kernel counts: nothing is known of a mount that does not answer.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{cmp, fmt};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use zvolt_kernel::error::Errno;
use zvolt_kernel::mount::{self, Mount};
use zvolt_kernel::{block, kmsg, nfs};

use crate::model::healing::{Cause, MountState};
use crate::node::kubelet::{self, Role};
use crate::node::observe::server_and_share;
use crate::node::paths::MountPoint;
use crate::node::{Error, Node};
use crate::ops::Locked as _;
use crate::ops::bounded::bounded;
use crate::ops::locks::Locks;
use crate::telemetry::metrics::encode_gauges;

/// How long a filesystem has to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What the searches for faults share.
#[derive(Debug, Default)]
pub(in crate::node) struct Probes {
    /// The volume that this process has put on each path, relative to kubelet's directory. A disk that is gone no longer says whose it was,
    /// and only kubelet keeps a record of that.
    volumes: Mutex<HashMap<PathBuf, String>>,
    /// The disks and NFS servers that have not answered a probe yet. They get no second one, so an outage costs one thread.
    unanswered: Locks,
    /// Held while a probe is awaited, so that another caller does not take its filesystem for one that hangs.
    turn: Mutex<()>,
    log: Mutex<kmsg::Log>,
    /// The disks whose journal was aborted according to that log. It is only a hint, because the names of disks are used again.
    suspects: Mutex<HashSet<String>>,
}

impl Node {
    /// Records which volume a path is for; `None` when its mount is removed.
    pub(crate) fn note_path(&self, path: &Path, volume: Option<&str>) {
        let Some(path) = self.kubelet_dir().below(path) else {
            return;
        };
        let mut volumes = self.probes.volumes.locked();
        match volume {
            Some(volume) => volumes.insert(path.to_owned(), volume.to_owned()),
            None => volumes.remove(path),
        };
    }

    /// The state of the mount of each wanted volume, if it is known. This reads the whole mount table.
    pub(crate) fn mount_states(
        &self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, MountState>, Error> {
        let mut groups = BTreeMap::<_, Vec<Mount>>::new();
        for mounted in mount::mounts(&self.config.roots.proc.join("self"))? {
            if let Some(volume) = self.volume_on(&mounted.path).filter(|v| is_wanted(v)) {
                // The root tells the nodes of raw devices apart, which are all on one filesystem.
                let key = (volume, mounted.device, mounted.root.clone());
                groups.entry(key).or_default().push(mounted);
            }
        }
        let aborted = self.probes.log.locked().aborted_journals();
        self.probes.suspects.locked().extend(aborted);
        let mut states = BTreeMap::<String, MountState>::new();
        for ((volume, ..), mounts) in groups {
            let state = self.state_of(&mounts).unwrap_or_else(|error| {
                tracing::debug!(volume, %error, "nothing is known of the volume's mount");
                None
            });
            if let Some(state) = state {
                let known = states.remove(&volume);
                states.insert(volume, known.into_iter().fold(state, merge));
            }
        }
        Ok(states)
    }

    fn volume_on(&self, path: &Path) -> Option<String> {
        let relative = self.kubelet_dir().below(path)?;
        let known = self.probes.volumes.locked().get(relative).cloned();
        let parsed = kubelet::parse_path(path);
        known.or_else(|| match parsed.role {
            Role::Other => None,
            // kubelet keeps one record for all pods of a raw volume, which is found from the staging path.
            Role::Target if !path.ends_with("mount") => {
                kubelet::saved_handle(&path.ancestors().nth(3)?.join("staging").join(parsed.name?))
            }
            _ => kubelet::saved_handle(path),
        })
    }

    /// The state of one filesystem or raw device, from all its mounts.
    fn state_of(&self, mounts: &[Mount]) -> Result<Option<MountState>, Error> {
        let is_staging = |m: &Mount| kubelet::parse_path(&m.path).role == Role::Staging;
        // A probe keeps its mount busy for a moment, so it takes the one that is removed last.
        let Some(probed) = mounts.iter().min_by_key(|m| !is_staging(m)) else {
            return Ok(None);
        };
        let at = self.paths.resolve(&probed.path)?;
        let cause = self.cause_of(probed, &at)?;
        // If the volume was detached since the table was read, it is no fault that its disk is gone.
        if mount::mount_id_at(&at.parent, &at.name) != Some(probed.id) {
            return Ok(None);
        }
        // Without a pod, only a damaged filesystem matters.
        if mounts.iter().all(is_staging) && !cause.is_some_and(Cause::is_of_filesystem) {
            return Ok(None);
        }
        let pods = mounts.iter().filter_map(|m| kubelet::pod_of_path(&m.path));
        let pods = pods.map(str::to_owned).collect();
        Ok(Some(MountState { cause, pods }))
    }

    fn cause_of(&self, mounted: &Mount, at: &MountPoint) -> Result<Option<Cause>, Error> {
        if let Some((server, _)) = server_and_share(mounted) {
            // After a failover, this node shuts down what it had mounted from a host that is off.
            let is_stale = nfs::is_shut_down(&self.config.roots.sys, mounted.device)?
                || self.is_stale(server, at)?;
            return Ok(is_stale.then_some(Cause::StaleRoot));
        }
        if mounted.device.major == 0 {
            // This is the node of a raw device. To identify a zvol would open it, which waits while its pool hangs.
            let node = mounted.root.to_string_lossy();
            let is_gone = node.ends_with("//deleted")
                || (!node.starts_with("/zd") && self.observer().path_state(at)?.is_gone());
            return Ok(is_gone.then_some(Cause::DeviceGone));
        }
        let sys = &self.config.roots.sys;
        let disk = match block::kernel_name(sys, mounted.device) {
            Err(error) if error.errno == Errno::ENOENT => return Ok(Some(Cause::DeviceGone)),
            found => found?,
        };
        // If the pod has given up after its first error, nothing else makes ext4 notice the abort.
        let is_suspect = self.probes.suspects.locked().contains(&disk);
        if is_suspect && mount::ext4_errors(sys, &disk)?.is_some() {
            self.probe(&disk, at, |at| {
                Ok(mount::try_ext4_journal_at(at.parent.as_fd(), &at.name)?)
            })?;
            self.probes.suspects.locked().remove(&disk);
        }
        let errors = mount::ext4_errors(sys, &disk)?.unwrap_or(0);
        if has_aborted(&mounted.options, errors) || self.has_shut_down(&disk, at)? {
            return Ok(Some(Cause::FilesystemShutDown));
        }
        Ok((errors > 0).then_some(Cause::FilesystemErrors))
    }

    /// Whether the filesystem of `disk` says that it has shut down. `Unavailable` if it does not answer.
    pub(super) fn has_shut_down(&self, disk: &str, at: &MountPoint) -> Result<bool, Error> {
        if mount::ext4_errors(&self.config.roots.sys, disk)?.is_none() {
            return Ok(mount::has_xfs_shut_down_at(at.parent.as_fd(), &at.name)?);
        }
        let (sys, block) = (self.config.roots.sys.clone(), disk.to_owned());
        self.probe(disk, at, move |at| {
            let parent = at.parent.as_fd();
            Ok(mount::has_ext4_shut_down_at(
                &sys, &block, parent, &at.name,
            )?)
        })
    }

    /// Whether `server` says that the root of its mount is stale. `Unavailable` if it does not answer.
    pub(super) fn is_stale(&self, server: IpAddr, at: &MountPoint) -> Result<bool, Error> {
        self.probe(&server.to_string(), at, |at| {
            Ok(mount::is_stale_at(at.parent.as_fd(), &at.name)?)
        })
    }

    /// Runs `ask` on a thread that may stay behind. `source` is the disk or the server for which it would wait.
    fn probe<T: Send + 'static>(
        &self,
        source: &str,
        at: &MountPoint,
        ask: impl FnOnce(&MountPoint) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let silent = || Error::unavailable(format!("{source} does not answer"));
        let _turn = self.probes.turn.locked();
        let lock = self.probes.unanswered.take(source).ok_or_else(silent)?;
        let at = self.paths.resolve(&at.path)?;
        let answer = bounded("mount-probe", Instant::now() + ANSWER_TIMEOUT, move || {
            let _lock = lock;
            ask(&at)
        })?;
        answer.ok_or_else(silent)?
    }
}

/// The state of a volume that has two mounts, because a dead one was left beside its successor. The worse one counts. If both are dead,
/// the pods of both are reported, since those of the leftover may be long gone.
pub(crate) fn merge(one: MountState, other: MountState) -> MountState {
    let milder = one.cause.min(other.cause);
    match milder.is_some_and(Cause::is_dead) {
        // Only the successor can still have a disk, and so the milder cause.
        true => MountState {
            cause: milder,
            pods: [one.pods, other.pods].concat(),
        },
        false => cmp::max_by_key(one, other, |state| state.cause),
    }
}

/// Whether the kernel has made an ext4 read-only after an error. Without an error, a person has done it.
pub(super) fn has_aborted(options: &mount::Options, errors: u64) -> bool {
    errors > 0 && options.filesystem_is_read_only() && !options.mount_is_read_only()
}

/// The metric of failed mounts. Each scrape asks the kernel, so it needs no controller.
#[derive(Debug)]
pub enum FaultMetrics {
    /// Those of this node.
    Of(Arc<Node>),
    /// A made-up one, for the reference.
    #[cfg(test)]
    Example,
}

impl Collector for FaultMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let faults: Vec<(String, Cause)> = match self {
            Self::Of(node) => {
                let states = node.mount_states(|_| true).unwrap_or_default().into_iter();
                states
                    .filter_map(|(volume, state)| Some((volume, state.cause?)))
                    .collect()
            }
            #[cfg(test)]
            Self::Example => vec![("pvc-1".into(), Cause::DeviceGone)],
        };
        let help =
            "From a node: 1 for each volume whose mount is dead, or whose ext4 has met errors";
        let sample = |(volume, cause): (String, Cause)| {
            ([("volume", volume), ("cause", cause.name().to_owned())], 1)
        };
        encode_gauges(
            &mut encoder,
            ("mount_faults", help, None),
            faults.into_iter().map(sample),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leftover_mount_hides_no_dead_one_and_blames_no_live_one() {
        let state = |cause, pods: &[&str]| MountState {
            cause,
            pods: pods.iter().map(ToString::to_string).collect(),
        };
        let leftover = state(Some(Cause::DeviceGone), &["old"]);
        let beside = |cause| merge(leftover.clone(), state(cause, &["new"]));
        for dead in [Cause::FilesystemShutDown, Cause::DeviceGone].map(Some) {
            assert_eq!(beside(dead), state(dead, &["old", "new"]));
        }
        for alive in [None, Some(Cause::FilesystemErrors)] {
            assert_eq!(beside(alive), leftover);
        }
    }

    #[test]
    fn a_read_only_filesystem_is_dead_only_if_an_error_has_made_it_so() {
        for (own, filesystem, errors, is_dead) in [
            ("rw", "ro", 1, true),
            ("rw", "rw,emergency_ro", 1, true),
            ("rw", "rw,errors=remount-ro", 1, false),
            ("rw", "ro", 0, false),
            ("ro", "ro", 1, false),
        ] {
            let options = mount::Options {
                mount: own.into(),
                filesystem: filesystem.into(),
            };
            assert_eq!(has_aborted(&options, errors), is_dead, "{options:?}");
        }
    }
}
