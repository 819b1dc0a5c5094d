//! Deals with local users of a zvol: a consumer with local attach (rule 4), or udev, which only reads the device.

use std::path::Path;
use std::time::{Duration, Instant};

use zvolt_kernel::block::{self, CloseWatch, Stack};
use zvolt_kernel::{mount, process, users, zfs};

use super::check_guid;
use crate::agent::host::failure::{Failure, USED_HERE};
use crate::agent::host::properties::{WRITE_CACHE, WRITTEN_BY_HAND, property_name};
use crate::agent::host::real::KernelHost;
use crate::agent::host::real::zfs_errors::{succeed_if_gone, zfs_failure};
use crate::agent::host::zfs::Datasets as _;
use crate::model::names;
use crate::model::volume::{VolumeMode, reason};
use crate::zvols::{Opened, Zvols, by_hand};

/// In a container, `/proc` shows all processes of the host only if the container is in the host's PID namespace.
const PROC: &str = "/proc";
const SYS: &str = "/sys";
const DEV: &str = "/dev";
/// How long a destroy waits for readers of the device to close it.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
/// How long we wait for a close notification before retrying the destroy anyway.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Destroys the zvol with this GUID, if it exists. ZFS cannot destroy an open zvol, and udev briefly opens each device that has appeared or
/// changed. So we wait a little for the device to be closed.
pub(crate) fn destroy(
    host: &KernelHost,
    dataset: &str,
    guid: u64,
    deadline: Instant,
) -> Result<(), Failure> {
    let end = deadline.min(Instant::now() + CLOSE_LIMIT);
    let mut closings: Option<CloseWatch> = None;
    loop {
        // Check the GUID on every attempt, because another pool may have been imported under the same name, even during the wait.
        match host.dataset(dataset)? {
            Some(found) => check_guid(dataset, &found, guid)?,
            None => return Ok(()),
        }
        let busy = match succeed_if_gone(dataset, host.zfs.destroy(dataset)) {
            Ok(()) => return Ok(()),
            Err(busy @ zfs::Error::Busy { .. }) if Instant::now() < end => busy,
            Err(error) => return Err(zfs_failure(error)),
        };
        if let Some(closings) = &closings {
            closings.wait(RETRY_INTERVAL)?;
            continue;
        }
        let Ok(device) = host.zvols.device_of(dataset) else {
            return Err(zfs_failure(busy));
        };
        // Retry once before the first wait, because the device may have been closed before the watch started.
        closings = Some(CloseWatch::of(&device)?);
    }
}

/// Fails while `zvolt attach` has this raw zvol, or while something in it is mounted on this host.
pub(crate) fn check_not_used_by_hand(zvols: &Zvols, dataset: &str) -> Result<(), Failure> {
    check_not_attached_by_hand(dataset)?;
    // The zvol stays open meanwhile, because each first open makes ZFS load it.
    let Some(zvol) = zvols.find_unless_suspended(dataset)? else {
        return Ok(());
    };
    let sys = Path::new(SYS);
    let parts = block::parts(sys, &block::kernel_name(sys, zvol.id)?)?;
    let tops = parts.into_iter().filter(|part| part.is_top);
    // Nothing is mounted from a device that has just gone, or that refuses to open, as a secondary of DRBD does.
    let mut nodes = tops.map(|part| Path::new(DEV).join(part.name));
    match nodes.find(|node| block::is_held(node).unwrap_or(false)) {
        None => Ok(()),
        Some(node) => Err(mounted_here(dataset, &node)),
    }
}

/// Fails if somebody has mounted an ext4 or XFS of this zvol while it was not exported, and then has the mounts of its nodes ended. Even
/// `mount -o ro` replays the journal. Other claims do not count, because udev's helpers make them for moments after each boot (rule 17).
pub(crate) fn check_not_mounted_meanwhile(
    host: &KernelHost,
    zvol: &Opened,
    is_one_filesystem: bool,
) -> Result<(), Failure> {
    let (sys, dataset) = (Path::new(SYS), &zvol.dataset);
    let disk = block::kernel_name(sys, zvol.id)?;
    // All pods wait for this after a boot, so only a volume that may be a whole disk is searched.
    let names = match is_one_filesystem {
        true => vec![disk],
        false => Vec::from_iter(block::parts(sys, &disk)?.into_iter().map(|part| part.name)),
    };
    for name in names {
        let node = Path::new(DEV).join(&name);
        if mount::is_mounted_from(sys, &name)? && !block::is_read_only(&block::open(&node)?, &node)?
        {
            let property = property_name(WRITE_CACHE);
            let noted = host.zfs.set_property(dataset, &property, WRITTEN_BY_HAND);
            noted.map_err(zfs_failure)?;
            return Err(mounted_here(dataset, &node));
        }
    }
    Ok(())
}

/// Shuts down the ext4 or XFS that is mounted from this zvol, in any mount namespace.
pub(crate) fn shut_down(zvols: &Zvols, dataset: &str) -> Result<(), Failure> {
    // While the zvol is open, no other one can get its device number.
    let Some(zvol) = zvols.find_unless_suspended(dataset)? else {
        return Ok(());
    };
    let mut outcome = Ok(());
    for namespace in process::mount_namespaces(Path::new(PROC))? {
        let process = Path::new(PROC).join(namespace.pid.to_string());
        for mounted in namespace.mounts.iter().filter(|m| m.device == zvol.id) {
            // One mount is enough, but any of them can be hidden, or gone by now.
            outcome = mount::shut_down(&process, &mounted.path, zvol.id);
            if outcome.is_ok() {
                return Ok(());
            }
        }
    }
    Ok(outcome?)
}

fn mounted_here(dataset: &str, part: &Path) -> Failure {
    let message = format!(
        "{dataset} {USED_HERE}: {}: end that use",
        describe_hold(part)
    );
    Failure::transient(reason::BUSY, message)
}

fn describe_hold(device: &Path) -> String {
    let users = users::of_device(device);
    let users = users
        .as_deref()
        .unwrap_or("a mount that no process sees, or a part of the kernel");
    format!("{} is mounted or held by {users}", device.display())
}

fn check_not_attached_by_hand(dataset: &str) -> Result<(), Failure> {
    match names::handle_of_any_zvol(dataset) {
        Some(handle) if by_hand::is_marked(&handle)? => Err(Failure::transient(
            reason::BUSY,
            format!(
                "{dataset} {USED_HERE}: it was attached by hand; when that work is done, run there: zvolt detach {handle}"
            ),
        )),
        _ => Ok(()),
    }
}

/// Fails while somebody on this host uses the zvol.
pub(crate) fn check_unused(zvols: &Zvols, dataset: &str, mode: VolumeMode) -> Result<(), Failure> {
    let found = zvols.find(dataset)?;
    // A zvol without a device cannot be in use. Keep only the path, because our own open descriptor would look like a user.
    let Some(device) = found.map(|zvol| zvol.device) else {
        return Ok(());
    };
    let busy =
        |why: String| Failure::transient(reason::BUSY, format!("{dataset} {USED_HERE}: {why}"));
    let path = device.display();
    if block::is_held(&device)? {
        return Err(busy(format!(
            "{}: unpublish and unstage it, or end that use",
            describe_hold(&device)
        )));
    }
    if mode == VolumeMode::Filesystem {
        return Ok(());
    }
    check_not_attached_by_hand(dataset)?;
    if !process::sees_all_processes(Path::new(PROC))? {
        return Err(Failure::transient(
            reason::BUSY,
            format!(
                "whether a process has {path} open cannot be told: the agent runs in a PID namespace of its own and does not see \
                 the processes of the host (hostPID: true; on Talos also workloadIsolation: false)"
            ),
        ));
    }
    let sys = Path::new(SYS);
    let disk = block::kernel_name(sys, block::dev_id(&device)?)?;
    let stack = Stack::on(sys, Path::new(DEV), &disk)?;
    if let Some(looped) = stack.held_loop()? {
        return Err(busy(format!(
            "its loop device {} is mounted or held: see zvolt holders {path}",
            looped.display()
        )));
    }
    let openers = process::openers(Path::new(PROC), &stack.devices)?;
    match openers.first() {
        None => Ok(()),
        Some(first) => Err(busy(format!(
            "process {first} has {path} open, one of {}: stop the pod, and unpublish it (fuser -v {path})",
            openers.len()
        ))),
    }
}
