//! Zvols, and the filesystem datasets that contain them.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};

use uuid::Uuid;
use zvolt_kernel::probe::{Content, FsKind};
use zvolt_kernel::zfs::{Destroy, Error};
use zvolt_kernel::{block, format, probe};

use super::{
    HANDLE, MIB, TestPool, WAIT, assert_shown, device, get, must, write, write_and_count, zfs,
};
use crate::skip;

#[test]
fn create_sets_every_property_in_one_call() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let mut spec = pool.spec("v");
    spec.properties.extend([
        ("compression".into(), "zstd-3".into()),
        ("refreservation".into(), "67108864".into()),
        ("logbias".into(), "throughput".into()),
    ]);
    spec.user_properties
        .push(("uk.co.example.zvolt:full-name".into(), "ns/ä b=c".into()));
    zfs.create_zvol(&spec).unwrap();
    let properties = zfs.properties(&spec.dataset).unwrap();
    let expected = [
        ("type", "volume"),
        ("volsize", "67108864"),
        ("volblocksize", "16384"),
        ("volmode", "dev"),
        ("snapdev", "hidden"),
        ("compression", "zstd-3"),
        ("refreservation", "67108864"),
        ("logbias", "throughput"),
        (HANDLE, "v"),
        ("uk.co.example.zvolt:full-name", "ns/ä b=c"),
    ];
    assert_shown(&spec.dataset, expected);
    for (property, value) in expected {
        assert_eq!(
            properties.get(property).map(String::as_str),
            Some(value),
            "{property}"
        );
    }
    for property in ["guid", "used", "available", "referenced", "createtxg"] {
        let number = properties
            .get(property)
            .unwrap_or_else(|| panic!("no {property}"));
        assert!(number.parse::<u64>().is_ok(), "{property}={number}");
    }
    assert_eq!(properties["guid"], get(&spec.dataset, "guid"));
    let history = must("zpool", &["history", "-i", &pool.name]);
    let creates = history
        .lines()
        .filter(|line| line.contains("create") && line.contains(&spec.dataset));
    assert_eq!(creates.count(), 1, "{history}");
    let path = device(&spec.dataset);
    let file = File::open(&path).unwrap();
    assert!(probe::is_blank(&file, &path).unwrap());
    assert!(!block::is_held(&path).unwrap());
}

#[test]
fn a_create_that_fails_says_why_and_leaves_nothing() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let mut spec = pool.spec("missing/v");
    let parent = pool.dataset("missing");
    assert!(matches!(zfs.create_zvol(&spec), Err(Error::NotFound { name }) if name == parent));
    spec = pool.spec("v");
    for (property, value) in [
        ("compression", "zip"),
        ("volmode", "yes"),
        ("no_such", "1"),
        ("guid", "1"),
        ("recordsize", "4096"),
        ("refreservation", "auto"),
    ] {
        let mut spec = spec.clone();
        spec.properties.push((property.into(), value.into()));
        let error = zfs.create_zvol(&spec).unwrap_err();
        assert!(
            matches!(&error, Error::BadProperty { property: p, .. } if p == property),
            "{error}"
        );
        assert!(!zfs.exists(&spec.dataset).unwrap());
    }
    let mut large = spec.clone();
    large
        .properties
        .push(("refreservation".into(), (64_u64 << 30).to_string()));
    let error = zfs.create_zvol(&large).unwrap_err();
    assert!(matches!(error, Error::NoSpace { .. }), "{error}");
    assert!(!zfs.exists(&spec.dataset).unwrap());
    zfs.create_zvol(&spec).unwrap();
    assert!(matches!(zfs.create_zvol(&spec), Err(Error::Exists { name }) if name == spec.dataset));
}

#[test]
fn rule_02_a_dataset_counts_as_missing_only_while_its_pool_is_imported() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let spec = pool.spec("v");
    assert!(!zfs.exists(&spec.dataset).unwrap());
    zfs.create_zvol(&spec).unwrap();
    assert!(zfs.exists(&spec.dataset).unwrap());
    let snapshot = pool.dataset("v@s");
    zfs.snapshot(std::slice::from_ref(&snapshot), &[]).unwrap();
    // A name that is too long is refused: cut short, it would name a dataset that is missing.
    let long = pool.dataset(&"x".repeat(300));
    assert!(matches!(zfs.exists(&long), Err(Error::Sys(_))));

    let look = zfs
        .look_up(&spec.dataset)
        .unwrap()
        .expect("the pool is imported");
    assert_eq!(
        look.pool.guid.to_string(),
        must("zpool", &["get", "-Hpo", "value", "guid", &pool.name]).trim()
    );
    assert_eq!(
        (look.pool.name.as_str(), look.pool.health.as_str()),
        (pool.name.as_str(), "ONLINE")
    );
    let found = look.dataset.expect("the zvol exists");
    assert_eq!(found, zfs.properties_and_sources(&spec.dataset).unwrap());
    assert_eq!(found.properties["guid"], get(&spec.dataset, "guid"));
    assert_eq!(found.own[HANDLE], "v");
    assert!(!found.own.contains_key("guid"), "{:?}", found.own);
    let look = zfs.look_up(&pool.dataset("none")).unwrap();
    assert_eq!(look.expect("the pool is imported").dataset, None);

    pool.export();
    assert_eq!(zfs.look_up(&spec.dataset).unwrap(), None);
    assert_eq!(zfs.pool_state(&pool.name).unwrap(), None);
    let errors = [
        zfs.exists(&spec.dataset).map(drop),
        zfs.children(&pool.dataset("csi")).map(drop),
        zfs.snapshots_called(&pool.dataset("csi"), "s").map(drop),
        zfs.pool(&pool.name).map(drop),
        zfs.snapshots(&spec.dataset).map(drop),
        zfs.snapshot_info(&snapshot).map(drop),
        zfs.destroy_snapshot(&snapshot, Destroy::Now),
        zfs.destroy_snapshot(&snapshot, Destroy::Deferred),
        zfs.rollback_to(&snapshot),
        zfs.snapshot(&[pool.dataset("v@t")], &[]),
        zfs.promote(&spec.dataset),
        zfs.rename(&spec.dataset, &pool.dataset("w")),
        zfs.destroy(&spec.dataset),
    ];
    for (at, result) in errors.into_iter().enumerate() {
        assert!(
            matches!(&result, Err(Error::NotFound { name }) if *name == pool.name),
            "{at}: {result:?}"
        );
    }
    pool.import();
    assert!(zfs.exists(&spec.dataset).unwrap());
    assert_eq!(zfs.snapshot_info(&snapshot).unwrap().name, snapshot);
}

#[test]
fn rule_06_destroy_is_never_recursive_and_spares_an_open_volume() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let spec = pool.spec("v");
    zfs.create_zvol(&spec).unwrap();
    let snapshot = format!("{}@s", spec.dataset);
    must("zfs", &["snapshot", &snapshot]);
    let error = match zfs.destroy(&spec.dataset) {
        Err(Error::Busy { detail, .. }) => detail,
        other => panic!("{other:?}"),
    };
    assert_eq!(error, format!("it has snapshots: {snapshot}"));
    must("zfs", &["list", "-t", "snapshot", &snapshot]);
    zfs.ensure_parent_filesystem(&pool.dataset("c/d")).unwrap();
    let error = zfs.destroy(&pool.dataset("c")).unwrap_err();
    assert!(matches!(error, Error::Busy { .. }), "{error}");
    assert!(zfs.exists(&pool.dataset("c/d")).unwrap());
    must("zfs", &["destroy", &snapshot]);
    let open = File::open(device(&spec.dataset)).unwrap();
    let error = zfs.destroy(&spec.dataset).unwrap_err();
    assert!(
        matches!(&error, Error::Busy { detail, .. } if detail.contains("open")),
        "{error}"
    );
    drop(open);
    WAIT.until("it is destroyed", || zfs.destroy(&spec.dataset));
    assert!(!zfs.exists(&spec.dataset).unwrap());
    assert!(matches!(
        zfs.destroy(&spec.dataset),
        Err(Error::NotFound { .. })
    ));
}

#[test]
fn rule_05_readonly_applies_at_once_to_a_volume_that_is_open() {
    let (zfs, pool) = (zfs(), TestPool::new());
    if zfs.version().unwrap().module.starts_with("2.1") {
        return skip("ZFS 2.1 leaves a zvol writable that is open");
    }
    let spec = pool.spec("v");
    zfs.create_zvol(&spec).unwrap();
    let path = device(&spec.dataset);
    let open = File::options().write(true).open(&path).unwrap();
    open.write_all_at(&[1; 4096], 0).unwrap();
    open.sync_all().unwrap();
    zfs.set_property(&spec.dataset, "readonly", "on").unwrap();
    assert!(block::is_read_only(&open, &path).unwrap());
    let error = open.write_all_at(&[2; 4096], 0).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(nix::libc::EPERM), "{error}");
    let error = File::options().write(true).open(&path).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(nix::libc::EROFS), "{error}");
    zfs.set_property(&spec.dataset, "readonly", "off").unwrap();
    open.write_all_at(&[2; 4096], 0).unwrap();
}

#[test]
fn parent_filesystems_are_created_and_list_their_children() {
    const AUTO_SNAPSHOT: &str = "com.sun:auto-snapshot";
    let (zfs, pool) = (zfs(), TestPool::new());
    let (csi, block) = (pool.dataset("csi"), pool.dataset("csi/block"));
    for _ in 0..2 {
        zfs.ensure_parent_filesystem(&block).unwrap();
    }
    for dataset in [&csi, &block] {
        let never_mounted = [
            ("canmount", "off"),
            ("mountpoint", "none"),
            ("mounted", "no"),
        ];
        assert_shown(dataset, never_mounted);
    }
    assert!(matches!(
        zfs.ensure_parent_filesystem("no-such-pool/csi"),
        Err(Error::NotFound { name }) if name == "no-such-pool"
    ));

    assert!(zfs.children(&block).unwrap().is_empty());
    assert!(zfs.children(&pool.dataset("missing")).unwrap().is_empty());
    zfs.set_property(&csi, AUTO_SNAPSHOT, "false").unwrap();
    for name in ["csi/block/a", "csi/block/b"] {
        zfs.create_zvol(&pool.spec(name)).unwrap();
    }
    let volumes = [format!("{block}/a"), format!("{block}/b")];
    must("zfs", &["snapshot", &format!("{}@s", volumes[0])]);
    let mut children = zfs.children(&block).unwrap();
    children.sort();
    assert_eq!(children, volumes);
    assert_eq!(zfs.children(&csi).unwrap(), [block]);
    assert_eq!(get(&volumes[0], AUTO_SNAPSHOT), "false", "inherited");
    assert_eq!(zfs.properties(&csi).unwrap()[AUTO_SNAPSHOT], "false");
}

#[test]
fn inherited_and_received_user_properties_are_ignored() {
    let (zfs, pool) = (zfs(), TestPool::new());
    zfs.ensure_parent_filesystem(&pool.dataset("csi")).unwrap();
    zfs.set_property(&pool.dataset("csi"), HANDLE, "above")
        .unwrap();
    let mut spec = pool.spec("csi/v");
    spec.user_properties.clear();
    zfs.create_zvol(&spec).unwrap();
    assert_eq!(get(&spec.dataset, HANDLE), "above", "inherited");
    assert!(!zfs.properties(&spec.dataset).unwrap().contains_key(HANDLE));
    zfs.set_property(&spec.dataset, HANDLE, "own").unwrap();
    assert_eq!(zfs.properties(&spec.dataset).unwrap()[HANDLE], "own");
    // A property that was received with a stream marks a copy, and not the volume itself.
    let snapshot = format!("{}@s", spec.dataset);
    must("zfs", &["snapshot", &snapshot]);
    let copy = pool.dataset("copy");
    let mut send = Command::new("zfs")
        .args(["send", "-p", &snapshot])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let stream = send.stdout.take().unwrap();
    let received = Command::new("zfs")
        .args(["receive", &copy])
        .stdin(stream)
        .status()
        .unwrap();
    assert!(received.success() && send.wait().unwrap().success());
    assert_eq!(get(&copy, HANDLE), "own", "received");
    assert!(!zfs.properties(&copy).unwrap().contains_key(HANDLE));
}

#[test]
fn rule_09_volsize_grows_reads_back_and_never_shrinks() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let spec = pool.spec("v");
    zfs.create_zvol(&spec).unwrap();
    let path = device(&spec.dataset);
    let size = || block::size_bytes(&File::open(&path).unwrap(), &path).unwrap();
    assert_eq!(size(), 64 * MIB);
    zfs.set_property(&spec.dataset, "volsize", &(128 * MIB).to_string())
        .unwrap();
    assert_eq!(
        zfs.properties(&spec.dataset).unwrap()["volsize"],
        (128 * MIB).to_string()
    );
    assert_eq!(size(), 128 * MIB);
    for (value, why) in [
        (64 * MIB, "shrinks"),
        (128 * MIB + 512, "is no multiple of volblocksize"),
    ] {
        let error = zfs
            .set_property(&spec.dataset, "volsize", &value.to_string())
            .unwrap_err();
        assert!(
            matches!(&error, Error::BadProperty { property, .. } if property == "volsize"),
            "{why}: {error}"
        );
    }
    assert_eq!(size(), 128 * MIB);
}

#[test]
fn space_is_reported_in_plain_bytes() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let mut spec = pool.spec("v");
    spec.properties
        .push(("refreservation".into(), (64 * MIB).to_string()));
    zfs.create_zvol(&spec).unwrap();
    write(&spec.dataset, 1, 4 * MIB);
    zfs.snapshot(&[format!("{}@s", spec.dataset)], &[]).unwrap();
    write_and_count(&spec.dataset, 2, 2 * MIB);
    let properties = zfs.properties(&spec.dataset).unwrap();
    let names = [
        "available",
        "logicalused",
        "referenced",
        "refreservation",
        "used",
        "usedbydataset",
        "usedbyrefreservation",
        "usedbysnapshots",
        "written",
    ];
    let found = names.map(|name| (name, properties[name].as_str()));
    assert_shown(&spec.dataset, found);
    for (name, value) in found {
        assert!(value.parse::<u64>().unwrap() >= MIB, "{name}={value}");
    }
    // `available` must respect the quota, not only the free space of the pool.
    must("zfs", &["set", "quota=200M", &pool.name]);
    let available: u64 = zfs.properties(&pool.name).unwrap()["available"]
        .parse()
        .unwrap();
    assert!(available < 200 * MIB - 64 * MIB, "{available}");
    must("zfs", &["set", "quota=none", &pool.name]);
}

#[test]
fn a_property_is_set_and_reset_and_an_invalid_one_is_named() {
    let (zfs, pool) = (zfs(), TestPool::new());
    must("zfs", &["set", "compression=gzip-2", &pool.name]);
    let spec = pool.spec("v");
    zfs.create_zvol(&spec).unwrap();
    zfs.set_property(&spec.dataset, "compression", "off")
        .unwrap();
    assert_eq!(get(&spec.dataset, "compression"), "off");
    for _ in 0..2 {
        for property in ["compression", HANDLE] {
            zfs.inherit_property(&spec.dataset, property).unwrap();
        }
    }
    assert_shown(&spec.dataset, [("compression", "gzip-2"), (HANDLE, "-")]);
    assert!(!zfs.properties(&spec.dataset).unwrap().contains_key(HANDLE));

    let assert_named = |outcome: Result<(), Error>, property: &str| {
        let error = outcome.unwrap_err();
        assert!(
            matches!(&error, Error::BadProperty { property: p, .. } if p == property),
            "{property}: {error}"
        );
    };
    for (property, value) in [
        ("compression", "zip"),
        ("volblocksize", "8192"),
        ("no_such", "1"),
        ("uk:X", "1"),
    ] {
        assert_named(zfs.set_property(&spec.dataset, property, value), property);
    }
    for property in ["volsize", "refreservation", "guid", "no_such", "uk:X"] {
        assert_named(zfs.inherit_property(&spec.dataset, property), property);
    }
    let huge = (64_u64 << 30).to_string();
    let error = zfs
        .set_property(&spec.dataset, "refreservation", &huge)
        .unwrap_err();
    assert!(
        matches!(error, Error::NoSpace { .. } | Error::BadProperty { .. }),
        "{error}"
    );
    let missing = pool.dataset("missing");
    for outcome in [
        zfs.set_property(&missing, HANDLE, "x"),
        zfs.inherit_property(&missing, HANDLE),
    ] {
        assert!(matches!(outcome, Err(Error::NotFound { name }) if name == missing));
    }
}

#[test]
fn the_versions_of_userland_and_module_are_reported() {
    let version = zfs().version().unwrap();
    let shown = must("zfs", &["version"]);
    let lines: Vec<_> = shown.lines().collect();
    assert_eq!(
        lines,
        [
            format!("zfs-{}", version.userland),
            format!("zfs-kmod-{}", version.module)
        ]
    );
    assert!(version.agree());
}

#[test]
fn many_threads_can_share_one_zfs_object() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let zfs = &zfs;
    std::thread::scope(|scope| {
        for number in 0..4 {
            let pool = &pool;
            scope.spawn(move || {
                let spec = pool.spec(&format!("v{number}"));
                zfs.create_zvol(&spec).unwrap();
                for round in 0..2 {
                    let value = format!("{number}-{round}");
                    zfs.set_property(&spec.dataset, HANDLE, &value).unwrap();
                    assert_eq!(zfs.properties(&spec.dataset).unwrap()[HANDLE], value);
                }
                WAIT.until("it is destroyed", || zfs.destroy(&spec.dataset));
            });
        }
    });
    assert!(zfs.children(&pool.name).unwrap().is_empty());
}

#[test]
fn a_new_zvol_is_formatted_and_grows_while_mounted() {
    let (zfs, pool) = (zfs(), TestPool::new());
    for kind in [FsKind::Ext4, FsKind::Xfs] {
        let mut spec = pool.spec(kind.name());
        spec.volsize = 400 * MIB;
        zfs.create_zvol(&spec).unwrap();
        let path = device(&spec.dataset);
        let uuid = Uuid::new_v4();
        format::make(kind, &path, uuid).unwrap();
        let used: u64 = zfs.properties(&spec.dataset).unwrap()["used"]
            .parse()
            .unwrap();
        // Zvols of ZFS 2.1 store the zeros with which mkfs.xfs clears its log; newer ones free the space.
        let is_log_stored = kind == FsKind::Xfs && zfs.version().unwrap().module.starts_with("2.1");
        let most = if is_log_stored { 80 } else { 16 };
        assert!(used < most * MIB, "{kind:?} took {used} bytes of the pool");
        let at = pool.directory.path().join(kind.name());
        std::fs::create_dir(&at).unwrap();
        must(
            "mount",
            &[
                "-t",
                kind.name(),
                path.to_str().unwrap(),
                at.to_str().unwrap(),
            ],
        );
        zfs.set_property(&spec.dataset, "volsize", &(800 * MIB).to_string())
            .unwrap();
        let root = File::open(&at).unwrap();
        let size = block::size_bytes(&File::open(&path).unwrap(), &path).unwrap();
        assert_eq!(size, 800 * MIB);
        let grown = format::grow(kind, std::os::fd::AsFd::as_fd(&root), &path, size).unwrap();
        assert_eq!(grown, 800 * MIB, "{kind:?}");
        drop(root);
        must("umount", &[at.to_str().unwrap()]);
        let file = File::open(&path).unwrap();
        let Content::Filesystem(found) = probe::superblock(&file, &path).unwrap() else {
            panic!("no filesystem");
        };
        assert_eq!(
            (found.kind, found.uuid, found.size_bytes),
            (kind, uuid, 800 * MIB)
        );
        drop(file);
        WAIT.until("it is destroyed", || zfs.destroy(&spec.dataset));
    }
}
