//! A pool whose disk fails or hangs must not hold up calls on a healthy pool.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use zvolt_kernel::zfs::{Error, Zfs, ZvolSpec};

use super::{MIB, TestPool, WAIT, must, run, zfs};
use crate::wait::accept;

/// How long a call on a healthy pool may take on a slow machine.
const HEALTHY_CALL: Duration = Duration::from_secs(10);
/// How long a caller waits for a pool that does not answer.
const CALLER_TIMEOUT: Duration = Duration::from_secs(2);

/// A pool on files of its own filesystem. Filling that filesystem makes the writes of the pool fail, and freezing it makes
/// them hang.
struct FaultyPool {
    pool: Option<TestPool>,
    mounted: PathBuf,
}

impl FaultyPool {
    fn new(healthy: &TestPool) -> Self {
        let (image, mounted) = (healthy.file(8), healthy.file(9));
        let (image, at) = (image.to_str().unwrap(), mounted.to_str().unwrap());
        File::create(image).unwrap().set_len(256 * MIB).unwrap();
        must("mke2fs", &["-q", "-t", "ext4", "-m", "0", image]);
        std::fs::create_dir(at).unwrap();
        must("mount", &["-o", "loop", image, at]);
        let directory = tempfile::tempdir_in(at).unwrap();
        Self {
            pool: Some(TestPool::at(directory, None, &[], 1, 128 * MIB)),
            mounted,
        }
    }

    fn name(&self) -> &str {
        &self.pool.as_ref().unwrap().name
    }

    fn spec(&self, name: &str) -> ZvolSpec {
        self.pool.as_ref().unwrap().spec(name)
    }

    /// Makes every write of the pool to a new block of its file fail. The pool has nothing to write before, so the next
    /// change is what suspends it.
    fn fill(&self) {
        must("zpool", &["sync", self.name()]);
        let mut file = File::create(self.mounted.join("filler")).unwrap();
        for size in [MIB as usize, 4096] {
            while file.write_all(&vec![1; size]).is_ok() {}
        }
    }

    fn empty(&self) {
        drop(std::fs::remove_file(self.mounted.join("filler")));
    }

    fn freeze(&self) {
        must("fsfreeze", &["-f", self.mounted.to_str().unwrap()]);
    }

    fn thaw(&self) {
        run("fsfreeze", &["-u", self.mounted.to_str().unwrap()]);
    }
}

impl Drop for FaultyPool {
    fn drop(&mut self) {
        self.thaw();
        self.empty();
        run("zpool", &["clear", self.name()]);
        self.pool = None;
        run("umount", &[self.mounted.to_str().unwrap()]);
    }
}

/// Returns what `act` returns, and fails if that takes longer than `limit`.
fn within<T>(limit: Duration, what: &str, act: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let outcome = act();
    let took = start.elapsed();
    assert!(took < limit, "{what} took {took:?}");
    outcome
}

/// The usual calls of the agent succeed in time.
fn assert_works(zfs: &Zfs, pool: &TestPool, name: &str) {
    let spec = pool.spec(name);
    let snapshot = format!("{}@s", spec.dataset);
    within(HEALTHY_CALL, "create", || zfs.create_zvol(&spec).unwrap());
    within(HEALTHY_CALL, "snapshot", || {
        zfs.snapshot(std::slice::from_ref(&snapshot), &[]).unwrap();
    });
    within(HEALTHY_CALL, "set", || {
        zfs.set_property(&spec.dataset, "uk:x", "1").unwrap();
    });
    within(HEALTHY_CALL, "look", || {
        assert!(
            zfs.look_up(&spec.dataset)
                .unwrap()
                .unwrap()
                .dataset
                .is_some()
        );
    });
    must("zfs", &["destroy", &snapshot]);
    within(2 * HEALTHY_CALL, "destroy", || {
        WAIT.until("it is destroyed", || zfs.destroy(&spec.dataset));
    });
}

fn health(zfs: &Zfs, pool: &str) -> String {
    let pools = within(HEALTHY_CALL, "list", || zfs.pools().unwrap());
    let found = pools.into_iter().find(|found| found.name == pool);
    found.expect("the pool is imported").health
}

#[test]
fn fault_a_suspended_pool_holds_up_no_other_and_goes_on_when_it_is_cleared() {
    let (zfs, healthy) = (zfs(), TestPool::new());
    let faulty = FaultyPool::new(&healthy);
    assert_works(&zfs, &healthy, "before");
    let guid = zfs.pool(faulty.name()).unwrap().guid;
    faulty.fill();
    let spec = faulty.spec("v");
    // The call is in the kernel when the pool is suspended.
    let error = zfs
        .with_deadline(Instant::now() + CALLER_TIMEOUT)
        .create_zvol(&spec)
        .unwrap_err();
    assert!(
        matches!(&error, Error::Stuck { call, .. } if call.contains(&spec.dataset)),
        "{error}"
    );
    WAIT.until("the pool is suspended", || {
        accept(health(&zfs, faulty.name()), |now| *now == "SUSPENDED")
    });
    assert_eq!(zfs.pool(faulty.name()).unwrap().guid, guid);
    assert_works(&zfs, &healthy, "meanwhile");
    within(CALLER_TIMEOUT, "refusal", || {
        let (reader, writer) = std::io::pipe().unwrap();
        let snapshot = format!("{}@s", spec.dataset);
        for error in [
            zfs.send(&snapshot, None, None, writer.as_fd()),
            zfs.receive(&snapshot, reader.as_fd()),
            zfs.exists(&spec.dataset).map(drop),
            zfs.properties(faulty.name()).map(drop),
            zfs.create_zvol(&spec),
            zfs.snapshot(&[format!("{}@s", spec.dataset)], &[]),
            zfs.destroy(&spec.dataset),
        ] {
            let error = error.unwrap_err();
            assert!(
                matches!(&error, Error::Suspended { pool } if pool == faulty.name()),
                "{error}"
            );
        }
        let look = zfs.look_up(&spec.dataset).unwrap().unwrap();
        assert_eq!((look.pool.guid, look.dataset), (guid, None));
    });
    faulty.empty();
    must("zpool", &["clear", faulty.name()]);
    // The kernel finishes the call whose caller has given up, and the next caller sees the result.
    WAIT.until("the dataset exists", || {
        zfs.exists(&spec.dataset).ok()?.then_some(())
    });
    assert_eq!(health(&zfs, faulty.name()), "ONLINE");
    assert_works(&zfs, faulty.pool.as_ref().unwrap(), "after");
}

#[test]
fn fault_a_pool_whose_disk_does_not_answer_holds_up_no_other() {
    let (zfs, healthy) = (zfs(), TestPool::new());
    let faulty = FaultyPool::new(&healthy);
    let spec = faulty.spec("v");
    faulty.freeze();
    let assert_names_the_call = |error: Error| {
        let is_named = matches!(&error, Error::Stuck { pool, call, .. }
            if pool == faulty.name() && *call == format!("lzc_create {}", spec.dataset));
        assert!(is_named, "{error}");
    };
    let impatient = || zfs.with_deadline(Instant::now() + CALLER_TIMEOUT);
    assert_names_the_call(impatient().create_zvol(&spec).unwrap_err());
    assert_names_the_call(within(2 * CALLER_TIMEOUT, "the next", || {
        impatient().properties(faulty.name()).unwrap_err()
    }));
    assert_works(&zfs, &healthy, "meanwhile");
    assert_eq!(health(&zfs, faulty.name()), "ONLINE");
    // Once the stuck call has run for long enough, the next callers are refused without waiting.
    assert_names_the_call(WAIT.until("a call is refused at once", || {
        let start = Instant::now();
        let error = impatient().exists(&spec.dataset).unwrap_err();
        (start.elapsed() < CALLER_TIMEOUT / 2).then_some(error)
    }));
    faulty.thaw();
    WAIT.until("the dataset exists", || {
        zfs.exists(&spec.dataset).ok()?.then_some(())
    });
    assert_works(&zfs, faulty.pool.as_ref().unwrap(), "after");
}
