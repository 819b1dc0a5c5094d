//! Tier `vm`, inside one machine with ZFS and nvmet: every module of the kernel crate against the real kernel.

#![allow(clippy::unwrap_used, reason = "a fixture that fails ends the test")]

mod authentication;
mod block;
mod fabric;
mod format;
mod net;
mod nvme;
mod nvmet;
mod reservation;
mod uevent;
#[allow(dead_code, unreachable_pub, reason = "it is a part of the lab")]
#[allow(clippy::disallowed_methods, reason = "a test may poll")]
#[path = "../../../vagrant/lab/src/wait.rs"]
mod wait;
mod zfs;

use std::io::Write;
use std::path::Path;

use zvolt_kernel::module;

use crate::wait::Wait;

/// For changes that the kernel sends no event of, and for devices that udev or the task queue of a zvol keep open for a moment.
const WAIT: Wait = Wait::seconds(30).every_ms(50);

/// Says why a test ends early: this machine's kernel lacks what it tests. The test then counts as skipped. `println!` would show
/// nothing, because the test passes.
fn skip(reason: &str) {
    let mut output = std::io::stdout();
    writeln!(output, "skipped: {reason}").unwrap();
}

/// Whether this machine's Linux is at least this version.
fn has_linux(major: u32, minor: u32) -> bool {
    let release = module::release(Path::new("/proc")).unwrap();
    let mut numbers = release.split('.').map(|n| n.parse::<u32>().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap()) >= (major, minor)
}

/// Whether this machine's kernel has a module.
fn has_module(name: &str) -> bool {
    let release = module::release(Path::new("/proc")).unwrap();
    module::is_installed(&Path::new("/lib/modules").join(release), name).unwrap()
}
