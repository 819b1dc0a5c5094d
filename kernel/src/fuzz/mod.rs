//! What the fuzzer calls (`tests/fuzz/README.md`): a function for each kind of data that the kernel or another machine writes.
//! It gives the input to the function that the driver calls, and panics if the result is wrong.
//!
//! Only builds with debug assertions have this module, and those of the fuzzer are such.

mod files;
mod messages;

use std::fs;
use std::path::Path;

pub use files::{mountinfo, nfs_upcall, procfs, sysfs};
pub use messages::{connections, discovery, fabrics, nfs_requests, superblock, uevent, zfs_label};

/// A target of the fuzzer: its name, which is also that of its folder of seeds, and its function.
pub type Target = (&'static str, fn(&[u8]));

/// The targets of this crate whose seeds any machine can replay. That of [`zfs_label`] needs the libraries of ZFS.
pub const TARGETS: [Target; 10] = [
    ("connections", connections),
    ("discovery", discovery),
    ("fabrics", fabrics),
    ("mountinfo", mountinfo),
    ("nfs_requests", nfs_requests),
    ("nfs_upcall", nfs_upcall),
    ("procfs", procfs),
    ("superblock", superblock),
    ("sysfs", sysfs),
    ("uevent", uevent),
];

/// Gives every seed to its target. `root` is the folder `tests/fuzz`.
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
