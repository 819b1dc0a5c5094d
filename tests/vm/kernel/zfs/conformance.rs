//! ZFS passes the same cases as the model on which the simulation runs.

use std::fs::File;
use std::os::unix::fs::FileExt;

use zvolt_kernel::zfs::{
    Bookmark, DatasetProperties, Encryption, Error, ResumePoint, SnapshotAndClones, WrappingKey,
    Zfs,
};
use zvolt_kernel::{SysError, block};
use zvolt_sim_zfs::conformance::{self, Subject, Transfer, ZVOL_BLOCKS};
use zvolt_sim_zfs::{BLOCK, Blocks, Change, Key};

use super::streams::{receive, send};
use super::{TestPool, WAIT, device, noise, zfs};

struct RealPool {
    zfs: Zfs,
    pool: TestPool,
}

fn encryption(key: &Key) -> Encryption {
    Encryption {
        key: WrappingKey::new(format!("{:32}", key.secret).as_bytes()).unwrap(),
        location: key.location.clone(),
    }
}

impl RealPool {
    fn call(&self, change: &Change) -> Result<(), Error> {
        let zfs = &self.zfs;
        match change {
            Change::CreateZvol(spec, None) => zfs.create_zvol(spec),
            Change::CreateZvol(spec, Some(key)) => {
                zfs.create_encrypted_zvol(spec, &encryption(key))
            }
            Change::CreateFilesystem(spec, None) => zfs.create_filesystem(spec),
            Change::CreateFilesystem(spec, Some(key)) => {
                zfs.create_encrypted_filesystem(spec, &encryption(key))
            }
            Change::Clone(spec) => zfs.create_clone(spec),
            Change::Set(name, properties) => zfs.set_properties(name, properties),
            Change::Inherit(name, property) => zfs.inherit_property(name, property),
            Change::Rename(from, to) => zfs.rename(from, to),
            Change::Destroy(name) => zfs.destroy(name),
            Change::Promote(name) => zfs.promote(name),
            Change::Snapshot(names, properties) => zfs.snapshot(names, properties),
            Change::DestroySnapshot(name, when) => zfs.destroy_snapshot(name, *when),
            Change::Rollback(name) => zfs.rollback_to(name),
            Change::Hold(name, tag) => zfs.hold(name, tag),
            Change::Release(name, tag) => zfs.release(name, tag),
            Change::Bookmark(snapshot, bookmark) => zfs.bookmark(snapshot, bookmark),
            Change::DestroyBookmarks(names) => zfs.destroy_bookmarks(names),
            Change::AbortReceive(name) => zfs.abort_receive(name),
            Change::LoadKey(root, key) => zfs.load_key(root, encryption(key).key),
            Change::UnloadKey(root) => zfs.unload_key(root),
            Change::ChangeKey(root, key) => zfs.change_key(root, &encryption(key)),
            Change::Sync => zfs.sync_pool(self.name()),
        }
    }
}

impl Subject for RealPool {
    fn name(&self) -> &str {
        &self.pool.name
    }

    /// udev opens a device for a moment after each change.
    fn apply(&self, change: Change) -> Result<(), Error> {
        WAIT.repeat(|| self.call(&change), |outcome| matches!(outcome, Err(Error::Busy { detail, .. }) if detail.contains("open or mounted")))
    }

    fn apply_while_open(&self, zvol: &str, change: Change) -> Result<(), Error> {
        let _open = File::open(device(zvol)).unwrap();
        self.call(&change)
    }

    fn properties(&self, dataset: &str) -> Result<DatasetProperties, Error> {
        self.zfs.properties_and_sources(dataset)
    }

    fn snapshots(&self, dataset: &str) -> Vec<SnapshotAndClones> {
        self.zfs.snapshots(dataset).unwrap()
    }

    fn bookmarks(&self, dataset: &str) -> Vec<Bookmark> {
        self.zfs.bookmarks(dataset).unwrap()
    }

    fn resume_point(&self, dataset: &str) -> Option<ResumePoint> {
        self.zfs.resume_point(dataset).unwrap()
    }

    /// A block begins with the number of its write, and does not compress.
    fn write(&self, zvol: &str, blocks: &Blocks) -> Result<(), Error> {
        let path = device(zvol);
        let file = File::options().write(true).open(&path).unwrap();
        let written = blocks.iter().try_for_each(|(at, write)| {
            let mut bytes = noise(*write, BLOCK as usize);
            bytes[..8].copy_from_slice(&write.to_le_bytes());
            file.write_all_at(&bytes, at * BLOCK)
        });
        let flushed = written.and_then(|()| file.sync_all());
        self.call(&Change::Sync).unwrap();
        flushed.map_err(|error| SysError::io("write", &path, &error).into())
    }

    fn read(&self, zvol: &str) -> Blocks {
        let path = device(zvol);
        let file = File::open(&path).unwrap();
        // A receive leaves the device's page cache as it is.
        block::flush(&file, &path).unwrap();
        let read = |at| {
            let mut number = [0; 8];
            file.read_exact_at(&mut number, at * BLOCK).unwrap();
            (at, u64::from_le_bytes(number))
        };
        (0..ZVOL_BLOCKS)
            .map(read)
            .filter(|(_, write)| *write != 0)
            .collect()
    }

    fn transfer(&self, transfer: &Transfer) -> Result<(), Error> {
        let mut stream = send(
            &self.zfs,
            &transfer.snapshot,
            transfer.from.as_deref(),
            transfer.resume.as_ref(),
        );
        if transfer.is_cut {
            stream.truncate(stream.len() / 2);
        }
        receive(&self.zfs, &transfer.to, &stream)
    }
}

#[test]
fn zfs_passes_the_conformance_cases_of_its_model() {
    conformance::run(|| RealPool {
        zfs: zfs(),
        pool: TestPool::new(),
    });
}
