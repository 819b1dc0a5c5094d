//! The model passes the conformance cases, and loses in a power cut what ZFS would lose.

use std::cell::RefCell;

use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs::{Bookmark, DatasetProperties, ResumePoint, SnapshotAndClones};

use super::conformance::{Subject, Transfer};
use super::*;

fn new_pool() -> Pool {
    Pool::new("tank", 1024 * BLOCK, 1)
}

impl Subject for RefCell<Pool> {
    fn name(&self) -> &str {
        "tank"
    }

    fn apply(&self, change: Change) -> Result<(), Error> {
        self.borrow_mut().apply(&change)
    }

    fn apply_while_open(&self, zvol: &str, change: Change) -> Result<(), Error> {
        let handle = self.borrow_mut().open_device(zvol).unwrap();
        let outcome = self.apply(change);
        self.borrow_mut().close(&handle);
        outcome
    }

    fn properties(&self, dataset: &str) -> Result<DatasetProperties, Error> {
        self.borrow().properties(dataset)
    }

    fn snapshots(&self, dataset: &str) -> Vec<SnapshotAndClones> {
        self.borrow().snapshots(dataset).unwrap()
    }

    fn bookmarks(&self, dataset: &str) -> Vec<Bookmark> {
        self.borrow().bookmarks(dataset).unwrap()
    }

    fn resume_point(&self, dataset: &str) -> Option<ResumePoint> {
        self.borrow().resume_point(dataset)
    }

    fn write(&self, zvol: &str, blocks: &Blocks) -> Result<(), Error> {
        let mut pool = self.borrow_mut();
        let handle = pool.open_device(zvol).unwrap();
        let outcome = pool.write(&handle, blocks);
        pool.close(&handle);
        outcome
    }

    fn read(&self, zvol: &str) -> Blocks {
        assert!(self.borrow().has_device(zvol));
        self.borrow().read(zvol).unwrap()
    }

    fn transfer(&self, transfer: &Transfer) -> Result<(), Error> {
        let Transfer {
            snapshot,
            from,
            to,
            resume,
            is_cut,
        } = transfer;
        let mut pool = self.borrow_mut();
        let stream = pool
            .stream(snapshot, from.as_deref(), resume.as_ref())
            .unwrap();
        let handle = pool.begin_receive(to, &stream)?;
        let count = stream.blocks.len() / if *is_cut { 2 } else { 1 };
        let arrived = stream.blocks[..count]
            .iter()
            .try_for_each(|block| pool.receive_block(&handle, *block));
        let outcome = arrived.and_then(|()| match is_cut {
            true => Err(errors::refused(to, Errno::EPIPE, "")),
            false => pool.end_receive(&handle, to, &stream),
        });
        pool.close(&handle);
        outcome
    }
}

#[test]
fn the_model_passes_the_conformance_cases() {
    conformance::run(|| RefCell::new(new_pool()));
}

/// A pool that has lost its power after a write and `then`.
fn after_power_cut(sync: &str, then: fn(&mut Pool, &Handle)) -> Pool {
    let mut pool = new_pool();
    pool.apply(&Change::set("tank", "sync", sync)).unwrap();
    let handle = pool.mount("tank").unwrap();
    pool.write(&handle, &[(0, 1)].into()).unwrap();
    then(&mut pool, &handle);
    pool.power_cut();
    pool.import();
    assert!(pool.flush(&handle).is_err());
    pool
}

#[test]
fn a_write_survives_a_power_cut_only_if_it_was_synced_or_logged() {
    let survives = |sync, then| !after_power_cut(sync, then).read("tank").unwrap().is_empty();
    assert!(!survives("standard", |pool, _| pool
        .advance_to(Duration::from_secs(4))));
    assert!(survives("standard", |pool, _| pool
        .advance_to(Duration::from_secs(5))));
    assert!(survives("standard", |pool, _| pool
        .apply(&Change::set("tank", "a:b", "c"))
        .unwrap()));
    assert!(survives("standard", |pool, handle| pool
        .flush(handle)
        .unwrap()));
    assert!(!survives("disabled", |pool, handle| pool
        .flush(handle)
        .unwrap()));
    assert!(survives("always", |_, _| ()));
}

#[test]
fn a_snapshot_lacks_the_intent_log_until_a_mount_has_replayed_it() {
    let mut pool = after_power_cut("always", |_, _| ());
    for (snapshot, blocks) in [("tank@before", 0), ("tank@after", 1)] {
        pool.apply(&Change::Snapshot(vec![snapshot.into()], Vec::new()))
            .unwrap();
        assert_eq!(pool.read(snapshot).unwrap().len(), blocks);
        pool.mount("tank").unwrap();
    }
}
