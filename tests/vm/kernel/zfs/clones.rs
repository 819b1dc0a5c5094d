//! Clones of zvols, their promotion, and the deferred destruction of snapshots.

use std::fs::File;

use nix::errno::Errno;
use zvolt_kernel::block;
use zvolt_kernel::zfs::{CloneSpec, Destroy, Error, Zfs};

use super::{
    HANDLE, MIB, TestPool, WAIT, assert_shown, device, get, head, must, noise, write, zfs,
};

/// Creates a zvol with 1 MiB of noise, and a snapshot of it. Returns the name of the snapshot.
fn origin(zfs: &Zfs, pool: &TestPool, name: &str) -> String {
    let spec = pool.spec(name);
    zfs.create_zvol(&spec).unwrap();
    write(&spec.dataset, 1, MIB);
    let snapshot = format!("{}@s", spec.dataset);
    zfs.snapshot(std::slice::from_ref(&snapshot), &[]).unwrap();
    snapshot
}

fn spec(pool: &TestPool, name: &str, origin: &str) -> CloneSpec {
    CloneSpec {
        dataset: pool.dataset(name),
        origin: origin.to_owned(),
        properties: vec![
            ("volmode".into(), "dev".into()),
            ("snapdev".into(), "hidden".into()),
        ],
        user_properties: Vec::new(),
    }
}

fn clone(zfs: &Zfs, pool: &TestPool, name: &str, origin: &str) -> String {
    let spec = spec(pool, name, origin);
    zfs.create_clone(&spec).unwrap();
    spec.dataset
}

fn is_gone(zfs: &Zfs, snapshot: &str) -> bool {
    match zfs.snapshot_info(snapshot) {
        Ok(_) => false,
        Err(Error::NotFound { name }) if name == snapshot => true,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_clone_has_the_given_properties_and_none_of_its_origin() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let snapshot = origin(&zfs, &pool, "v");
    let volume = pool.dataset("v");
    zfs.set_property(&volume, "compression", "zstd-9").unwrap();
    zfs.set_property(&volume, "uk.co.example.zvolt:other", "x")
        .unwrap();
    zfs.set_property(&volume, "refreservation", &(64 * MIB).to_string())
        .unwrap();
    write(&volume, 2, MIB);
    let mut spec = spec(&pool, "c", &snapshot);
    spec.properties.extend([
        ("volsize".into(), (128 * MIB).to_string()),
        ("logbias".into(), "throughput".into()),
        ("refreservation".into(), (32 * MIB).to_string()),
    ]);
    spec.user_properties = vec![(HANDLE.into(), "c".into())];
    zfs.create_clone(&spec).unwrap();
    let properties = zfs.properties(&spec.dataset).unwrap();
    let expected = [
        ("origin", snapshot.as_str()),
        ("type", "volume"),
        ("volsize", "134217728"),
        ("volblocksize", "16384"),
        ("logbias", "throughput"),
        ("refreservation", "33554432"),
        (HANDLE, "c"),
    ];
    assert_shown(&spec.dataset, expected);
    for (property, value) in expected {
        assert_eq!(properties[property], value, "{property}");
    }
    assert!(!properties.contains_key("uk.co.example.zvolt:other"));
    assert_ne!(get(&spec.dataset, "compression"), "zstd-9");
    assert_eq!(
        zfs.snapshot_and_clones(&snapshot).unwrap().clones,
        [spec.dataset.clone()]
    );
    assert_eq!(head(&spec.dataset, MIB as usize), noise(1, MIB as usize));
    let path = device(&spec.dataset);
    let size = || block::size_bytes(&File::open(&path).unwrap(), &path).unwrap();
    assert_eq!(size(), 128 * MIB);
    zfs.set_property(&spec.dataset, "volsize", &(192 * MIB).to_string())
        .unwrap();
    assert_eq!(size(), 192 * MIB);
    let error = zfs
        .set_property(&spec.dataset, "volsize", &(64 * MIB).to_string())
        .unwrap_err();
    assert!(matches!(error, Error::BadProperty { .. }), "{error}");
    // Without a size, a clone is as large as the snapshot.
    let plain = clone(&zfs, &pool, "plain", &snapshot);
    assert_shown(&plain, [("volsize", "67108864"), ("refreservation", "0")]);
}

#[test]
fn a_clone_that_fails_says_why_and_leaves_nothing() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let snapshot = origin(&zfs, &pool, "v");
    zfs.ensure_parent_filesystem(&pool.dataset("csi")).unwrap();
    let of_filesystem = pool.dataset("csi@s");
    zfs.snapshot(std::slice::from_ref(&of_filesystem), &[])
        .unwrap();

    let gone = pool.dataset("v@gone");
    let error = zfs.create_clone(&spec(&pool, "c", &gone)).unwrap_err();
    assert!(
        matches!(&error, Error::NotFound { name } if *name == gone),
        "{error}"
    );
    let parent = pool.dataset("missing");
    let error = zfs
        .create_clone(&spec(&pool, "missing/c", &snapshot))
        .unwrap_err();
    assert!(
        matches!(&error, Error::NotFound { name } if *name == parent),
        "{error}"
    );
    let error = zfs.create_clone(&spec(&pool, "v", &snapshot)).unwrap_err();
    assert!(
        matches!(&error, Error::Exists { name } if *name == pool.dataset("v")),
        "{error}"
    );
    let mut elsewhere = spec(&pool, "c", &snapshot);
    elsewhere.dataset = "other/c".into();
    let mut sized = spec(&pool, "c", &of_filesystem);
    sized.properties.push(("volsize".into(), "1048576".into()));
    for (spec, errno) in [
        (elsewhere, Errno::EXDEV),
        (sized, Errno::EINVAL),
        (spec(&pool, "c", &pool.dataset("v")), Errno::EINVAL),
    ] {
        let error = zfs.create_clone(&spec).unwrap_err();
        assert!(
            matches!(&error, Error::Sys(e) if e.errno == errno),
            "{error}"
        );
    }
    for (property, value) in [
        ("volsize", (32 * MIB).to_string()),
        ("volblocksize", "16384".into()),
        ("encryption", "off".into()),
        ("compression", "zip".into()),
        ("guid", "1".into()),
    ] {
        let mut spec = spec(&pool, "c", &snapshot);
        spec.properties.push((property.into(), value));
        let error = zfs.create_clone(&spec).unwrap_err();
        assert!(
            matches!(&error, Error::BadProperty { property: p, .. } if p == property),
            "{property}: {error}"
        );
    }
    let mut uneven = spec(&pool, "c", &snapshot);
    uneven
        .properties
        .push(("volsize".into(), (64 * MIB + 512).to_string()));
    let error = zfs.create_clone(&uneven).unwrap_err();
    assert!(matches!(&error, Error::BadProperty { .. }), "{error}");
    let mut large = spec(&pool, "c", &snapshot);
    large
        .properties
        .push(("refreservation".into(), (64_u64 << 30).to_string()));
    let error = zfs.create_clone(&large).unwrap_err();
    assert!(matches!(&error, Error::NoSpace { .. }), "{error}");
    assert!(!zfs.exists(&pool.dataset("c")).unwrap());
    assert!(
        zfs.snapshot_and_clones(&snapshot)
            .unwrap()
            .clones
            .is_empty()
    );
}

/// The kernel cannot destroy the unfinished clone while its new device is open.
#[test]
fn rule_07_a_clone_that_fails_late_is_destroyed_or_reported() {
    let zfs = zfs();
    let pool = TestPool::of(&["-o", "feature@zstd_compress=disabled"], 1, 256 * MIB);
    let snapshot = origin(&zfs, &pool, "v");
    let mut spec = spec(&pool, "c", &snapshot);
    spec.properties.push(("compression".into(), "zstd".into()));
    let error = zfs.create_clone(&spec).unwrap_err();
    assert!(
        matches!(&error, Error::BadProperty { detail, .. } if detail.contains("zpool upgrade")),
        "{error}"
    );
    let is_reported = error.to_string().contains("could not be destroyed again");
    assert_eq!(zfs.exists(&spec.dataset).unwrap(), is_reported, "{error}");
    // A clone that already existed is not taken for an unfinished one.
    WAIT.until("it is destroyed", || match zfs.destroy(&spec.dataset) {
        Ok(()) | Err(Error::NotFound { .. }) => Some(()),
        Err(_) => None,
    });
    let existing = clone(&zfs, &pool, "c", &snapshot);
    let error = zfs.create_clone(&spec).unwrap_err();
    assert!(
        matches!(&error, Error::Exists { name } if *name == existing),
        "{error}"
    );
    assert!(zfs.exists(&existing).unwrap());
}

#[test]
fn a_promotion_takes_the_origin_and_all_older_snapshots() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let [volume, first, second, third] =
        ["v", "v@first", "v@second", "v@third"].map(|name| pool.dataset(name));
    zfs.create_zvol(&pool.spec("v")).unwrap();
    for (seed, snapshot) in [&first, &second, &third].into_iter().enumerate() {
        write(&volume, seed as u64, MIB);
        zfs.snapshot(std::slice::from_ref(snapshot), &[]).unwrap();
    }
    zfs.set_property(&second, HANDLE, "kept").unwrap_err();
    must("zfs", &["set", &format!("{HANDLE}=kept"), &second]);
    let before = zfs.snapshots(&volume).unwrap();
    let dataset = clone(&zfs, &pool, "c", &second);
    zfs.promote(&dataset).unwrap();

    let moved = zfs.snapshots(&dataset).unwrap();
    let names: Vec<_> = moved
        .iter()
        .map(|snapshot| snapshot.name.as_str())
        .collect();
    assert_eq!(
        names,
        [format!("{dataset}@first"), format!("{dataset}@second")]
    );
    for (old, new) in before.iter().zip(&moved) {
        assert_eq!(old.guid, new.guid);
        assert_eq!((old.createtxg, old.creation), (new.createtxg, new.creation));
        assert_eq!(old.volsize, new.volsize);
    }
    assert_eq!(moved[1].clones, std::slice::from_ref(&volume));
    assert_eq!(moved[1].user_properties[HANDLE], "kept");
    let left = zfs.snapshots(&volume).unwrap();
    assert_eq!(left.len(), 1);
    assert_eq!((&left[0].name, left[0].guid), (&third, before[2].guid));
    assert_eq!(
        zfs.properties(&volume).unwrap()["origin"],
        format!("{dataset}@second")
    );
    assert!(!zfs.properties(&dataset).unwrap().contains_key("origin"));
    assert_eq!(head(&dataset, MIB as usize), noise(1, MIB as usize));
    assert_eq!(head(&volume, MIB as usize), noise(2, MIB as usize));
}

#[test]
fn a_promotion_that_fails_names_the_conflicting_snapshot() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let snapshot = origin(&zfs, &pool, "v");
    let dataset = clone(&zfs, &pool, "c", &snapshot);
    let conflict = format!("{dataset}@s");
    zfs.snapshot(std::slice::from_ref(&conflict), &[]).unwrap();
    let error = zfs.promote(&dataset).unwrap_err();
    assert!(
        matches!(&error, Error::Exists { name } if *name == conflict),
        "{error}"
    );
    zfs.destroy_snapshot(&conflict, Destroy::Now).unwrap();
    let open = [pool.dataset("v"), dataset.clone()].map(|name| File::open(device(&name)).unwrap());
    zfs.promote(&dataset)
        .expect("both volumes may be open meanwhile");
    drop(open);
    assert!(is_gone(&zfs, &snapshot));
    for _ in 0..2 {
        let error = zfs.promote(&dataset).unwrap_err();
        assert!(error.to_string().contains("not a clone"), "{error}");
    }
    let missing = pool.dataset("missing");
    assert!(matches!(zfs.promote(&missing), Err(Error::NotFound { name }) if name == missing));
}

#[test]
fn a_deferred_snapshot_can_be_cloned_and_goes_with_its_last_clone() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let snapshot = origin(&zfs, &pool, "v");
    let clones = ["c", "d"].map(|name| clone(&zfs, &pool, name, &snapshot));
    for _ in 0..2 {
        zfs.destroy_snapshot(&snapshot, Destroy::Deferred).unwrap();
    }
    let deferred = zfs.snapshot_and_clones(&snapshot).unwrap();
    assert!(deferred.is_deferred);
    assert_eq!(deferred.clones.len(), 2);
    // The snapshot still exists, and so its dataset cannot be destroyed.
    assert!(matches!(
        WAIT.until("the zvol is closed", || match zfs.destroy(&pool.dataset("v")) {
            Err(Error::Busy { detail, .. }) if detail.contains("open") => None,
            other => Some(other),
        }),
        Err(Error::Busy { detail, .. }) if detail.contains(&snapshot)
    ));
    let error = zfs
        .snapshot(std::slice::from_ref(&snapshot), &[])
        .unwrap_err();
    assert!(matches!(error, Error::Exists { .. }), "{error}");
    let late = clone(&zfs, &pool, "e", &snapshot);
    for dataset in &clones {
        WAIT.until("it is destroyed", || zfs.destroy(dataset));
    }
    assert_eq!(
        zfs.snapshot_and_clones(&snapshot).unwrap().clones,
        std::slice::from_ref(&late)
    );
    assert_eq!(head(&late, MIB as usize), noise(1, MIB as usize));
    WAIT.until("it is destroyed", || zfs.destroy(&late));
    assert!(is_gone(&zfs, &snapshot));
    WAIT.until("it is destroyed", || zfs.destroy(&pool.dataset("v")));
}

#[test]
fn a_deferred_snapshot_is_still_deferred_after_a_promotion() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let (volume, snapshot) = (pool.dataset("v"), origin(&zfs, &pool, "v"));
    let dataset = clone(&zfs, &pool, "c", &snapshot);
    zfs.destroy_snapshot(&snapshot, Destroy::Deferred).unwrap();
    zfs.promote(&dataset).unwrap();
    assert!(is_gone(&zfs, &snapshot));
    let moved = format!("{dataset}@s");
    let deferred = zfs.snapshot_and_clones(&moved).unwrap();
    assert!(deferred.is_deferred);
    assert_eq!(deferred.clones, std::slice::from_ref(&volume));
    WAIT.until("it is destroyed", || zfs.destroy(&volume));
    assert!(is_gone(&zfs, &moved));
    assert_eq!(head(&dataset, MIB as usize), noise(1, MIB as usize));
    WAIT.until("it is destroyed", || zfs.destroy(&dataset));
    assert!(zfs.children(&pool.name).unwrap().is_empty());
}
