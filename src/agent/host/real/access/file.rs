//! Stores a pool's `AccessRecord` in the dataset `<pool>/csi/access`, so that the keys move with the pool and survive a power cut (rule 11).
//!
//! A ZFS property would not do: every user of the host can read properties, and the pool's history keeps them. The dataset has no mount
//! point, and we mount it only for a moment, where no other process sees it.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags, fsync, openat, renameat};
use zeroize::Zeroizing;
use zvolt_kernel::zfs::{self, FilesystemSpec, Zfs};

use crate::agent::host::access::dataset_of;
use crate::agent::host::access::record::AccessRecord;
use crate::agent::host::failure::Failure;
use crate::agent::host::real::zfs::mount_dataset;
use crate::model::volume::reason;

const FILE: &str = "record.json";
const NEW_FILE: &str = "record.new";

/// Creates the dataset if it is missing. `reserve::prepare` raises its reservation, so that keys can change in a full pool.
pub(crate) fn create_dataset(zfs: &Zfs, pool: &str) -> Result<(), zfs::Error> {
    let dataset = dataset_of(pool);
    if zfs.exists(&dataset)? {
        return Ok(());
    }
    let pair = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    let properties = [
        ("mountpoint", "legacy"),
        ("readonly", "off"),
        ("sync", "standard"),
        ("atime", "off"),
        ("refreservation", "4194304"),
    ];
    let spec = FilesystemSpec {
        dataset,
        properties: properties.map(pair).into(),
        user_properties: vec![pair(("com.sun:auto-snapshot", "false"))],
    };
    match zfs.create_filesystem(&spec) {
        Err(zfs::Error::Exists { .. }) => Ok(()),
        created => created,
    }
}

/// Reads the record. A pool that was never closed has the default one.
pub(super) fn read(zfs: &Zfs, pool: &str) -> Result<AccessRecord, Failure> {
    let dataset = dataset_of(pool);
    let failed = |error: &dyn std::fmt::Display| failure("read", &dataset, error);
    if !zfs.exists(&dataset).map_err(|e| failed(&e))? {
        return Ok(AccessRecord::default());
    }
    let tree = mount_dataset(&dataset).map_err(|e| failed(&e))?;
    let mut text = Zeroizing::new(Vec::new());
    match open(&tree, FILE, OFlags::RDONLY).and_then(|mut file| file.read_to_end(&mut text)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(AccessRecord::default()),
        Err(error) => Err(failed(&error)),
        // The parser's message could quote a key.
        Ok(_) => serde_json::from_slice(&text)
            .map_err(|_| failed(&"this version of zvolt does not know their format")),
    }
}

/// Replaces the record. It is on disk when this returns.
pub(super) fn write(zfs: &Zfs, pool: &str, record: &AccessRecord) -> Result<(), Failure> {
    let dataset = dataset_of(pool);
    let failed = |error: &dyn std::fmt::Display| failure("written", &dataset, error);
    create_dataset(zfs, pool).map_err(|e| failed(&e))?;
    let tree = mount_dataset(&dataset).map_err(|e| failed(&e))?;
    let replace = || -> io::Result<()> {
        let mut file = open(
            &tree,
            NEW_FILE,
            OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC,
        )?;
        file.write_all(&Zeroizing::new(serde_json::to_vec(record)?))?;
        file.sync_all()?;
        renameat(&tree, NEW_FILE, &tree, FILE)?;
        Ok(fsync(open(&tree, ".", OFlags::DIRECTORY)?)?)
    };
    replace().map_err(|e| failed(&e))
}

fn open(tree: &OwnedFd, name: &str, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    Ok(openat(tree, name, flags, Mode::RUSR | Mode::WUSR)?.into())
}

fn failure(verb: &str, dataset: &str, error: &dyn std::fmt::Display) -> Failure {
    let message = format!("the keys of nodes in {dataset} cannot be {verb}: {error}");
    Failure::transient(reason::NODE_SECRET, message)
}
