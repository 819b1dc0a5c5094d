//! Flushes write-back volumes when the storage host shuts down (rule 14). At a power-off, nodes get some time to unmount first.
//!
//! The agent cannot do this itself: SIGTERM may mean an upgrade rather than a shutdown, and kubelet may have stopped the agent's pod long
//! before. So the agent installs a systemd service on the host that does nothing until it is stopped. The service then runs a shell script
//! with the host's own tools, because the agent's binary may be in a container that is gone by then.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd;
use std::path::Path;

use zvolt_kernel::SysError;
use zvolt_kernel::systemd::{self, HOST_ROOT};

use super::nfs::rival::keep_rivals_out;
use crate::agent::host::properties::{FLUSHED, WRITE_CACHE, property_name};
use crate::model::names::NQN_PREFIX;

/// The name of the service.
pub const SERVICE: &str = "zvolt-shutdown.service";
/// The folder of the script and the lock, below the host's root.
const FOLDER: &str = "run/zvolt";
/// The folder with one file for each pool that the script must not write to.
const LOST: &str = "run/zvolt/lost";
/// Exists while the service is active: its `RuntimeDirectory`.
const ACTIVE: &str = "run/zvolt-shutdown";

/// Whether write-back volumes will be flushed when this host shuts down.
pub fn is_installed() -> bool {
    Path::new(HOST_ROOT).join(ACTIVE).is_dir()
}

/// Keeps the script from writing to a pool that another host has taken over.
pub(crate) fn exclude(pool: &str) {
    let folder = Path::new(HOST_ROOT).join(LOST);
    let written = fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join(pool), ""));
    if let Some(error) = written.err().filter(|_| is_installed()) {
        tracing::warn!(%error, pool, "{SERVICE} would write to this pool: cut the power of this machine, and do not shut it down");
    }
}

/// Undoes [`exclude`]. If this fails, the pool is not flushed at shutdown, so a reboot is treated like a power cut.
pub(crate) fn include(pool: &str) {
    let _ = fs::remove_file(Path::new(HOST_ROOT).join(LOST).join(pool));
}

/// A lock file that tells the script which process to kill before it cuts the nodes off. It is held for as long as the agent runs.
#[derive(Debug)]
pub(crate) struct AgentLock {
    _file: File,
}

/// Installs the service; `None` where that is not possible. Waits while the script runs.
pub(crate) fn install() -> Option<AgentLock> {
    if !systemd::is_running() {
        tracing::info!("this host has no systemd, or the agent does not see it: {CONSEQUENCE}");
        return None;
    }
    let folder = Path::new(HOST_ROOT).join(FOLDER);
    let prepared = lock(&folder).and_then(|lock| {
        systemd::replace_file(&folder.join("shutdown.sh"), &script())?;
        Ok(lock)
    });
    let lock = prepared.inspect_err(warn).ok()?;
    // Start the service in the background, because systemd may be busy booting, and the exports must not wait for it.
    let start = || {
        let unit = include_str!("zvolt-shutdown.service");
        let installed = systemd::write_unit(SERVICE, unit).and_then(|()| match is_installed() {
            true => Ok(()),
            false => systemd::start(SERVICE),
        });
        drop(installed.inspect_err(warn));
        keep_rivals_out();
    };
    let thread = std::thread::Builder::new().name("shutdown-hook".into());
    if let Err(error) = thread.spawn(start) {
        warn(&SysError::io("clone", SERVICE.as_ref(), &error));
    }
    Some(lock)
}

const CONSEQUENCE: &str = "for write-back volumes, a reboot counts as a power cut";

fn warn(error: &SysError) {
    tracing::warn!(%error, "{SERVICE} could not be installed: {CONSEQUENCE}");
}

fn lock(folder: &Path) -> Result<AgentLock, SysError> {
    let path = folder.join("agent.lock");
    let take = || {
        fs::create_dir_all(folder)?;
        let mut file = File::create(&path)?;
        // Use a shared lock, so that a new agent waits only for the script, and not for an old agent that hangs in the kernel.
        file.lock_shared()?;
        let holder = format!("{} {}\n", std::process::id(), file.as_raw_fd());
        file.write_all(holder.as_bytes())?;
        Ok(AgentLock { _file: file })
    };
    take().map_err(|error| SysError::io("flock", &path, &error))
}

fn script() -> String {
    include_str!("shutdown.sh")
        .replace("@RECORD@", &property_name(WRITE_CACHE))
        .replace("@FLUSHED@", FLUSHED)
        .replace("@NQN_PREFIX@", NQN_PREFIX)
}
