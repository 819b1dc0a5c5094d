//! The fuzz targets (`tests/fuzz/README.md`), one for each kind of data that the kernel or another machine produces. Each target passes its
//! input to the driver's own parser, and panics if the result is wrong.
//!
//! This module is only compiled with debug assertions, which the fuzzer's builds enable.

mod files;
mod messages;

use std::fs;
use std::path::Path;

pub use files::{mountinfo, nfs_upcall, procfs, sysfs};
pub use messages::{
    connections, discovery, fabrics, kmsg, nfs_requests, superblock, uevent, zfs_label,
};

/// A fuzz target's name and function. Its folder of seeds has the same name.
pub type Target = (&'static str, fn(&[u8]));

/// The targets of this crate that any machine can replay. [`zfs_label`] is left out, because it needs the ZFS libraries.
pub const TARGETS: [Target; 11] = [
    ("connections", connections),
    ("discovery", discovery),
    ("fabrics", fabrics),
    ("kmsg", kmsg),
    ("mountinfo", mountinfo),
    ("nfs_requests", nfs_requests),
    ("nfs_upcall", nfs_upcall),
    ("procfs", procfs),
    ("superblock", superblock),
    ("sysfs", sysfs),
    ("uevent", uevent),
];

/// Runs each target on all its seeds. `root` is the folder `tests/fuzz`.
///
/// # Panics
///
/// If a seed fails, or a target has no seeds or cannot be run by the fuzzer.
pub fn replay(root: &Path, targets: &[Target]) {
    for (name, run) in targets {
        let program = root.join(format!("targets/{name}.rs"));
        assert!(program.exists(), "{} is missing", program.display());
        let folder = root.join("seeds").join(name);
        let seeds = fs::read_dir(&folder).into_iter().flatten().flatten();
        let mut count = 0;
        for seed in seeds.map(|entry| entry.path()) {
            let input = fs::read(&seed).unwrap_or_default();
            // A test prints this only when it fails.
            println!("{}", seed.display());
            run(&input);
            count += 1;
        }
        assert!(count > 0, "{} has no seeds", folder.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_seed_fails() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz");
        replay(&root, &TARGETS);
    }
}
