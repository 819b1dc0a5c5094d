//! Installs and starts services in the host's systemd (systemd.unit(5), systemctl(1)). This also works from a container that shares the
//! host's PID namespace.
//!
//! Units go to `/run/systemd/system`, and are gone after a reboot. Needs `CAP_SYS_PTRACE` to reach the host's root, and
//! `CAP_SYS_CHROOT`.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Stdio;

use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};

use crate::error::SysError;
use crate::format::FORK_LOCK;

/// The root directory of the host. A container has a `/run` of its own.
pub const HOST_ROOT: &str = "/proc/1/root";

/// Exists where systemd runs (sd_booted(3)).
const UNITS: &str = "run/systemd/system";

/// Whether process 1 is systemd.
pub fn is_running() -> bool {
    Path::new(HOST_ROOT).join(UNITS).is_dir()
}

/// Writes a unit file, unless it already has this content. If the file existed with other content, also runs `systemctl daemon-reload`.
pub fn write_unit(name: &str, text: &str) -> Result<(), SysError> {
    let path = Path::new(HOST_ROOT).join(UNITS).join(name);
    match fs::read(&path) {
        Ok(old) if old == text.as_bytes() => Ok(()),
        Ok(_) => replace_file(&path, text).and_then(|()| systemctl(&["daemon-reload"]).map(drop)),
        Err(_) => replace_file(&path, text),
    }
}

/// Adds settings to a unit, which need not be installed yet. Runs `systemctl daemon-reload` if systemd has loaded it without them.
pub fn write_drop_in(unit: &str, text: &str) -> Result<(), SysError> {
    let folder = Path::new(HOST_ROOT).join(UNITS).join(format!("{unit}.d"));
    let path = folder.join("zvolt.conf");
    if fs::read(&path).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }
    fs::create_dir_all(&folder).map_err(|error| SysError::io("mkdir", &folder, &error))?;
    replace_file(&path, text)?;
    if systemctl(&["show", "--value", "--property=NeedDaemonReload", unit])?.starts_with(b"yes") {
        systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

/// Replaces a file atomically, so that systemd never reads a partial file.
pub fn replace_file(path: &Path, text: &str) -> Result<(), SysError> {
    let partial = path.with_extension("partial");
    let replaced = fs::write(&partial, text).and_then(|()| fs::rename(&partial, path));
    replaced.map_err(|error| SysError::io("write", path, &error))
}

/// Starts a unit, and waits until it is active.
pub fn start(name: &str) -> Result<(), SysError> {
    systemctl(&["start", name]).map(drop)
}

/// Runs the host's own `systemctl`, and returns its output. We need it only after a boot, which does not justify a D-Bus client.
fn systemctl(arguments: &[&str]) -> Result<Vec<u8>, SysError> {
    let subject = format!("systemctl {}", arguments.join(" "));
    let failed = |error: io::Error| SysError::os("execve", &subject, error);
    // Use a throwaway thread, because `run_on_host` changes the thread's root directory.
    let ended = std::thread::scope(|scope| scope.spawn(|| run_on_host(arguments)).join());
    let output = ended
        .unwrap_or_else(|_| Err(io::Error::other("its thread has failed")))
        .map_err(failed)?;
    match output.status.success() {
        true => Ok(output.stdout),
        false => {
            let message = String::from_utf8_lossy(&output.stderr).replace('\n', " ");
            Err(SysError::new("execve", &subject, Errno::ECHILD).with_detail(message.trim()))
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the agent runs it once when it starts, off the publish path"
)]
fn run_on_host(arguments: &[&str]) -> io::Result<std::process::Output> {
    unshare(CloneFlags::CLONE_FS)?;
    std::os::unix::fs::chroot(HOST_ROOT)?;
    std::env::set_current_dir("/")?;
    let no_exclusive_open = FORK_LOCK.wait_to_fork();
    let child = std::process::Command::new("/bin/systemctl")
        .args(arguments)
        .env_clear()
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    drop(no_exclusive_open);
    child.wait_with_output()
}
