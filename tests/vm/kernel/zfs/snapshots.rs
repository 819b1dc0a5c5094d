//! Snapshots of zvols.

use std::fs::File;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use nix::errno::Errno;
use zvolt_kernel::block;
use zvolt_kernel::zfs::{Destroy, Error, Snapshot, Zfs};

use super::{
    HANDLE, MIB, TestPool, WAIT, assert_shown, device, head, must, noise, number, run, write,
    write_and_count, zfs,
};

/// Creates zvols of these names.
fn create_zvols(zfs: &Zfs, pool: &TestPool, names: &[&str]) {
    for name in names {
        zfs.create_zvol(&pool.spec(name)).unwrap();
    }
}

fn snapshot_names(zfs: &Zfs, dataset: &str) -> Vec<String> {
    let found = zfs.snapshots(dataset).unwrap();
    found.into_iter().map(|found| found.snapshot.name).collect()
}

#[test]
fn snapshots_of_a_group_are_of_one_transaction_group() {
    let (zfs, pool) = (zfs(), TestPool::new());
    create_zvols(&zfs, &pool, &["a", "b", "c"]);
    let names = ["a@s", "b@s", "c@other name"].map(|name| pool.dataset(name));
    zfs.snapshot(&names, &[(HANDLE.into(), "the group".into())])
        .unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let found = names.clone().map(|name| zfs.snapshot_info(&name).unwrap());
    for (snapshot, name) in found.iter().zip(&names) {
        assert_eq!(snapshot.name, *name);
        assert_eq!(snapshot.createtxg, found[0].createtxg, "{name}");
        assert_eq!(snapshot.volsize, Some(64 * MIB));
        assert_eq!(snapshot.user_properties[HANDLE], "the group");
        assert!((now.as_secs().cast_signed() - snapshot.creation).abs() < 120);
        let numbers = [
            ("guid", snapshot.guid),
            ("createtxg", snapshot.createtxg),
            ("creation", snapshot.creation.cast_unsigned()),
            ("used", snapshot.used),
            ("referenced", snapshot.referenced),
            ("logicalreferenced", snapshot.logical),
            ("userrefs", snapshot.holds),
        ];
        let numbers = numbers.map(|(property, value)| (property, value.to_string()));
        let numbers = numbers.iter().map(|(key, value)| (*key, value.as_str()));
        assert_shown(name, numbers.chain([(HANDLE, "the group")]));
        assert!(!snapshot.is_deferred);
    }
    assert_ne!(found[0].guid, found[1].guid);
}

#[test]
fn a_group_is_taken_completely_or_not_at_all() {
    let (zfs, pool) = (zfs(), TestPool::new());
    create_zvols(&zfs, &pool, &["a", "b"]);
    let group = |names: &[&str]| {
        let names: Vec<_> = names.iter().map(|name| pool.dataset(name)).collect();
        zfs.snapshot(&names, &[])
    };
    let missing = pool.dataset("missing");
    let error = group(&["a@s", "missing@s", "b@s"]).unwrap_err();
    assert!(
        matches!(&error, Error::NotFound { name } if *name == missing),
        "{error}"
    );
    group(&["b@old"]).unwrap();
    let error = group(&["a@s", "b@old"]).unwrap_err();
    let existing = pool.dataset("b@old");
    assert!(
        matches!(&error, Error::Exists { name } if *name == existing),
        "{error}"
    );
    group(&["a@old"]).unwrap();
    let error = group(&["b@old", "a@old"]).unwrap_err();
    assert!(
        matches!(&error, Error::Exists { name } if *name == existing),
        "{error}"
    );
    assert_eq!(
        snapshot_names(&zfs, &pool.dataset("a")),
        [pool.dataset("a@old")]
    );
    assert_eq!(snapshot_names(&zfs, &pool.dataset("b")), [existing]);
    for (names, errno) in [
        (vec![pool.dataset("a@s"), "other/a@s".into()], Errno::EXDEV),
        (
            vec![pool.dataset("a@s"), pool.dataset("a@t")],
            Errno::EINVAL,
        ),
        (vec![pool.dataset("a@s+t")], Errno::EINVAL),
        (vec![], Errno::EINVAL),
    ] {
        let error = zfs.snapshot(&names, &[]).unwrap_err();
        assert!(
            matches!(&error, Error::Sys(e) if e.errno == errno),
            "{error}"
        );
    }
    let error = zfs
        .snapshot(
            &[pool.dataset("a@s")],
            &[("compression".into(), "off".into())],
        )
        .unwrap_err();
    assert!(matches!(error, Error::BadProperty { .. }), "{error}");
    assert_eq!(snapshot_names(&zfs, &pool.dataset("a")).len(), 1);
}

#[test]
fn snapshots_are_listed_for_one_dataset_with_the_oldest_first() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let container = pool.dataset("csi");
    zfs.ensure_parent_filesystem(&container).unwrap();
    create_zvols(&zfs, &pool, &["csi/v"]);
    let volume = pool.dataset("csi/v");
    assert!(zfs.snapshots(&volume).unwrap().is_empty());
    let mut made = Vec::new();
    for name in ["z", "m", "a"] {
        let snapshot = format!("{volume}@{name}");
        zfs.snapshot(std::slice::from_ref(&snapshot), &[]).unwrap();
        write(&volume, 1, MIB);
        made.push(snapshot);
    }
    zfs.snapshot(&[format!("{container}@c")], &[]).unwrap();
    assert_eq!(snapshot_names(&zfs, &volume), made);
    assert_eq!(snapshot_names(&zfs, &container), [format!("{container}@c")]);
    let of_container = zfs.snapshot_info(&format!("{container}@c")).unwrap();
    assert_eq!(of_container.volsize, None);
    // The snapshot does not report the user properties of its volume.
    assert!(
        zfs.snapshots(&volume).unwrap()[0]
            .user_properties
            .is_empty()
    );
    let (missing, gone) = (pool.dataset("missing"), format!("{volume}@gone"));
    assert!(matches!(zfs.snapshots(&missing), Err(Error::NotFound { name }) if name == missing));
    assert!(matches!(zfs.snapshot_info(&gone), Err(Error::NotFound { name }) if name == gone));
}

#[test]
fn a_snapshot_reports_the_space_that_it_really_takes() {
    let (zfs, pool) = (zfs(), TestPool::new());
    create_zvols(&zfs, &pool, &["v"]);
    let (volume, snapshot) = (pool.dataset("v"), pool.dataset("v@s"));
    write(&volume, 1, 2 * MIB);
    zfs.snapshot(std::slice::from_ref(&snapshot), &[]).unwrap();
    let before = zfs.snapshot_info(&snapshot).unwrap();
    assert!(before.referenced >= 2 * MIB, "{}", before.referenced);
    assert!(before.used < MIB, "{}", before.used);
    write_and_count(&volume, 2, 2 * MIB);
    let after = zfs.snapshot_info(&snapshot).unwrap();
    assert!(after.used >= 2 * MIB, "{}", after.used);
    // The snapshot keeps the size that the volume had when it was taken.
    zfs.set_property(&volume, "volsize", &(122 * MIB).to_string())
        .unwrap();
    assert_eq!(
        zfs.snapshot_info(&snapshot).unwrap().volsize,
        Some(64 * MIB)
    );
}

#[test]
fn a_snapshot_fails_without_space_for_the_refreservation_of_its_volume() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let csi = pool.dataset("csi");
    zfs.ensure_parent_filesystem(&csi).unwrap();
    let mut spec = pool.spec("csi/v");
    spec.properties
        .push(("refreservation".into(), (64 * MIB).to_string()));
    zfs.create_zvol(&spec).unwrap();
    create_zvols(&zfs, &pool, &["csi/w"]);
    write_and_count(&spec.dataset, 1, 8 * MIB);
    // With a snapshot, 8 MiB more have to be reserved.
    let quota = number(&csi, "used") + 4 * MIB;
    zfs.set_property(&csi, "quota", &quota.to_string()).unwrap();
    let names = ["csi/w@s", "csi/v@s"].map(|name| pool.dataset(name));
    let error = zfs.snapshot(&names, &[]).unwrap_err();
    assert!(
        matches!(&error, Error::NoSpace { name, .. } if *name == names[1]),
        "{error}"
    );
    assert!(zfs.snapshots(&pool.dataset("csi/w")).unwrap().is_empty());
    zfs.set_property(&csi, "quota", "none").unwrap();
    zfs.snapshot(&names, &[]).unwrap();
}

#[test]
fn destroying_a_snapshot_says_what_holds_it_or_waits_for_that() {
    let (zfs, pool) = (zfs(), TestPool::new());
    create_zvols(&zfs, &pool, &["v"]);
    let snapshot = pool.dataset("v@s");
    let busy_detail = |when| match zfs.destroy_snapshot(&snapshot, when) {
        Err(Error::Busy { name, detail }) if name == snapshot => detail,
        other => panic!("{other:?}"),
    };
    let is_missing = |when| matches!(zfs.destroy_snapshot(&snapshot, when), Err(Error::NotFound { name }) if name == snapshot);
    assert!(is_missing(Destroy::Now) && is_missing(Destroy::Deferred));

    let snapshot_again = || zfs.snapshot(std::slice::from_ref(&snapshot), &[]).unwrap();
    snapshot_again();
    must("zfs", &["hold", "keep", &snapshot]);
    assert_eq!(zfs.snapshot_info(&snapshot).unwrap().holds, 1);
    assert_eq!(busy_detail(Destroy::Now), "it has 1 holds (zfs holds)");
    for _ in 0..2 {
        zfs.destroy_snapshot(&snapshot, Destroy::Deferred).unwrap();
        assert!(zfs.snapshot_info(&snapshot).unwrap().is_deferred);
    }
    must("zfs", &["release", "keep", &snapshot]);
    assert!(is_missing(Destroy::Now), "it goes with its last hold");
    // Without a hold or a clone, a deferred destruction happens at once.
    snapshot_again();
    zfs.destroy_snapshot(&snapshot, Destroy::Deferred).unwrap();
    assert!(zfs.snapshots(&pool.dataset("v")).unwrap().is_empty());

    snapshot_again();
    let clone = pool.dataset("c");
    must("zfs", &["clone", &snapshot, &clone]);
    assert_eq!(
        zfs.snapshot_and_clones(&snapshot).unwrap().clones,
        std::slice::from_ref(&clone)
    );
    assert_eq!(busy_detail(Destroy::Now), format!("it has clones: {clone}"));
    WAIT.until("it is destroyed", || zfs.destroy(&clone));

    must("zfs", &["set", "snapdev=visible", &pool.dataset("v")]);
    let open = File::open(device(&snapshot)).unwrap();
    for when in [Destroy::Now, Destroy::Deferred] {
        let detail = busy_detail(when);
        assert!(detail.contains("open"), "{detail}");
    }
    drop(open);
    WAIT.until("it is destroyed", || {
        zfs.destroy_snapshot(&snapshot, Destroy::Now)
    });
    assert!(is_missing(Destroy::Now) && is_missing(Destroy::Deferred));
}

#[test]
fn a_rollback_goes_to_the_newest_snapshot_of_a_volume_that_nobody_uses() {
    let (zfs, pool) = (zfs(), TestPool::new());
    create_zvols(&zfs, &pool, &["v"]);
    let volume = pool.dataset("v");
    let [old, new] = ["v@old", "v@new"].map(|name| pool.dataset(name));
    zfs.snapshot(std::slice::from_ref(&old), &[]).unwrap();
    write(&volume, 1, MIB);
    zfs.snapshot(std::slice::from_ref(&new), &[]).unwrap();
    write_and_count(&volume, 2, MIB);
    zfs.set_property(&volume, "volsize", &(128 * MIB).to_string())
        .unwrap();

    let error = zfs.rollback_to(&old).unwrap_err();
    assert!(
        matches!(&error, Error::Sys(e) if e.errno == Errno::EEXIST && e.subject == old),
        "{error}"
    );
    let gone = pool.dataset("v@gone");
    assert!(matches!(zfs.rollback_to(&gone), Err(Error::NotFound { name }) if name == gone));
    let missing = pool.dataset("missing");
    assert!(matches!(
        zfs.rollback_to(&format!("{missing}@s")),
        Err(Error::NotFound { name }) if name == missing
    ));

    let open = File::open(device(&volume)).unwrap();
    let error = zfs.rollback_to(&new).unwrap_err();
    assert!(
        matches!(&error, Error::Busy { name, .. } if *name == volume),
        "{error}"
    );
    drop(open);
    assert_eq!(head(&volume, MIB as usize), noise(2, MIB as usize));

    WAIT.until("it is rolled back", || zfs.rollback_to(&new));
    assert_eq!(head(&volume, MIB as usize), noise(1, MIB as usize));
    let Snapshot { volsize, .. } = zfs.snapshot_info(&new).unwrap();
    assert_eq!(volsize, Some(64 * MIB));
    assert_eq!(
        zfs.properties(&volume).unwrap()["volsize"],
        (64 * MIB).to_string()
    );
    let path = device(&volume);
    let size = block::size_bytes(&File::open(&path).unwrap(), Path::new(&path)).unwrap();
    assert_eq!(size, 64 * MIB);
    // This is why `rollback_to` is a channel program, which refuses to roll back a volume that is open.
    let open = File::open(path).unwrap();
    assert!(run("zfs", &["rollback", &new]).status.success());
    drop(open);
}
