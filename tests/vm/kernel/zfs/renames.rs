//! Renaming datasets.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::thread;

use nix::errno::Errno;
use zvolt_kernel::block;
use zvolt_kernel::zfs::{CloneSpec, Error};

use super::{MIB, TestPool, WAIT, device, head, must, noise, number, write, zfs};
use crate::wait::accept;

#[test]
fn a_renamed_volume_keeps_its_guid_its_snapshots_and_its_clones() {
    let (zfs, pool) = (zfs(), TestPool::new());
    zfs.ensure_parent_filesystem(&pool.dataset("trash"))
        .unwrap();
    let [from, to] = ["v", "trash/w"].map(|name| pool.dataset(name));
    zfs.create_zvol(&pool.spec("v")).unwrap();
    write(&from, 1, MIB);
    zfs.snapshot(&[format!("{from}@s")], &[]).unwrap();
    let clone = CloneSpec {
        dataset: pool.dataset("c"),
        origin: format!("{from}@s"),
        properties: Vec::new(),
        user_properties: Vec::new(),
    };
    zfs.create_clone(&clone).unwrap();
    let (guid, snapshots) = (number(&from, "guid"), zfs.snapshots(&from).unwrap());
    zfs.rename(&from, &to).unwrap();
    assert!(!zfs.exists(&from).unwrap());
    assert_eq!(number(&to, "guid"), guid);
    let after = zfs.snapshots(&to).unwrap();
    assert_eq!(after.len(), 1);
    assert_eq!(after[0].name, format!("{to}@s"));
    assert_eq!(after[0].guid, snapshots[0].guid);
    assert_eq!(after[0].clones, std::slice::from_ref(&clone.dataset));
    assert_eq!(
        zfs.properties(&clone.dataset).unwrap()["origin"],
        format!("{to}@s")
    );
    // The container takes its descendants along.
    let container = pool.dataset("old trash");
    zfs.rename(&pool.dataset("trash"), &container).unwrap();
    let to = format!("{container}/w");
    assert_eq!(zfs.children(&container).unwrap(), std::slice::from_ref(&to));
    assert_eq!(head(&to, MIB as usize), noise(1, MIB as usize));
}

#[test]
fn an_open_device_keeps_its_number_and_reports_its_new_name() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let [from, to] = ["v", "w"].map(|name| pool.dataset(name));
    zfs.create_zvol(&pool.spec("v")).unwrap();
    let path = device(&from);
    let open = File::options().read(true).write(true).open(&path).unwrap();
    let number = open.metadata().unwrap().rdev();
    zfs.rename(&from, &to).unwrap();
    // A task of ZFS renames the minor after the call has returned.
    WAIT.until("the device has the new name", || {
        accept(block::zvol_name(&open, &path).unwrap(), |now| *now == to)
    });
    open.write_all_at(&noise(3, MIB as usize), 0).unwrap();
    open.sync_all().unwrap();
    drop(open);
    assert_eq!(device(&to), path);
    assert_eq!(
        File::open(&path).unwrap().metadata().unwrap().rdev(),
        number
    );
    assert_eq!(head(&to, MIB as usize), noise(3, MIB as usize));
    // A new volume of the old name gets another device.
    zfs.create_zvol(&pool.spec("v")).unwrap();
    assert_ne!(device(&from), path);
}

#[test]
fn a_rename_that_fails_says_why_and_changes_nothing() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let [v, w, c] = ["v", "w", "c"].map(|name| pool.dataset(name));
    for name in ["v", "w"] {
        zfs.create_zvol(&pool.spec(name)).unwrap();
    }
    zfs.ensure_parent_filesystem(&c).unwrap();
    let missing = pool.dataset("missing");
    let error = zfs.rename(&v, &w).unwrap_err();
    assert!(
        matches!(&error, Error::Exists { name } if *name == w),
        "{error}"
    );
    let error = zfs.rename(&v, &v).unwrap_err();
    assert!(
        matches!(&error, Error::Exists { name } if *name == v),
        "{error}"
    );
    let error = zfs.rename(&missing, &pool.dataset("x")).unwrap_err();
    assert!(
        matches!(&error, Error::NotFound { name } if *name == missing),
        "{error}"
    );
    let error = zfs.rename(&v, &pool.dataset("missing/v")).unwrap_err();
    assert!(
        matches!(&error, Error::NotFound { name } if *name == missing),
        "{error}"
    );
    for (from, to, says) in [
        (&v, "other/v".to_owned(), "must be in pool"),
        (&v, format!("{w}/v"), "its parent is a volume"),
        (&c, format!("{c}/c"), "below itself"),
    ] {
        let error = zfs.rename(from, &to).unwrap_err();
        assert!(error.to_string().contains(says), "{to}: {error}");
    }
    assert!(zfs.exists(&v).unwrap() && zfs.exists(&c).unwrap());
}

#[test]
fn a_name_too_long_for_an_existing_snapshot_is_refused() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let v = pool.dataset("v");
    zfs.create_zvol(&pool.spec("v")).unwrap();
    zfs.snapshot(&[format!("{v}@{}", "s".repeat(200))], &[])
        .unwrap();
    let error = zfs.rename(&v, &pool.dataset(&"w".repeat(100))).unwrap_err();
    assert!(
        matches!(&error, Error::Sys(e) if e.errno == Errno::ENAMETOOLONG),
        "{error}"
    );
    // With a name of 253 bytes, a volume can still have a snapshot `@s`.
    let longest = pool.dataset(&"l".repeat(255 - pool.name.len() - 1 - 2));
    let spec = pool.spec(&longest[pool.name.len() + 1..]);
    zfs.create_zvol(&spec).unwrap();
    zfs.snapshot(&[format!("{longest}@s")], &[]).unwrap();
    assert_eq!(zfs.snapshots(&longest).unwrap().len(), 1);
    let full = format!("{longest}xx");
    assert_eq!(full.len(), 255);
    must("zfs", &["destroy", &format!("{longest}@s")]);
    WAIT.until("it is renamed", || zfs.rename(&longest, &full));
    assert!(zfs.snapshots(&full).unwrap().is_empty());
    WAIT.until("it is destroyed", || zfs.destroy(&full));
}

#[test]
fn a_listing_that_a_rename_cuts_short_is_never_returned() {
    const CHILDREN: usize = 30;
    let (zfs, pool) = (zfs(), TestPool::new());
    let mut names = ["one", "other"].map(|name| pool.dataset(name));
    zfs.ensure_parent_filesystem(&names[0]).unwrap();
    for child in 0..CHILDREN {
        zfs.ensure_parent_filesystem(&format!("{}/{child}", names[0]))
            .unwrap();
    }
    for _ in 0..5 {
        thread::scope(|scope| {
            let rename = scope.spawn(|| must("zfs", &["rename", &names[0], &names[1]]));
            while !rename.is_finished() {
                if let Ok(children) = zfs.children(&names[0]) {
                    assert!([0, CHILDREN].contains(&children.len()), "{children:?}");
                }
            }
        });
        names.reverse();
    }
}
