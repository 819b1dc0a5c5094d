//! Health, errors, events and space of pools.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use zvolt_kernel::zfs::{CloneSpec, Error, LastHost, Pool, PoolEvent, Vdev};

use super::{MIB, TestPool, WAIT, device, must, noise, number, run, write, write_and_count, zfs};
use crate::wait::accept;

fn pool_number(pool: &str, property: &str) -> u64 {
    must("zpool", &["get", "-Hp", "-o", "value", property, pool])
        .parse()
        .unwrap()
}

/// The name and the state of every device of the pool.
fn lines(vdevs: &[Vdev]) -> Vec<String> {
    let mut lines = Vec::new();
    for vdev in vdevs {
        lines.push(format!("{} {}", vdev.name, vdev.state));
        lines.extend(self::lines(&vdev.children));
    }
    lines
}

/// The same lines by `zpool status`.
fn status(pool: &Pool) -> Vec<String> {
    must("zpool", &["status", "-pP", &pool.name])
        .lines()
        .map(|line| line.split_whitespace().take(2).collect::<Vec<_>>())
        .skip_while(|words| words.first() != Some(&"NAME"))
        .skip(2)
        .take_while(|words| !words.is_empty())
        .map(|words| words.join(" "))
        .collect()
}

#[test]
fn a_pool_reports_guid_health_and_space() {
    let (zfs, pool) = (zfs(), TestPool::new());
    zfs.create_zvol(&pool.spec("v")).unwrap();
    write_and_count(&pool.dataset("v"), 1, 4 * MIB);
    let found = zfs.pool(&pool.name).unwrap();
    assert_eq!(found.name, pool.name);
    assert_eq!(found.guid, pool_number(&pool.name, "guid"));
    assert_eq!(found.health, "ONLINE");
    assert!(!found.has_errors && !found.is_read_only);
    assert_eq!(found.size, pool_number(&pool.name, "size"));
    assert_eq!(found.size, found.allocated + found.free);
    assert!(found.allocated >= 4 * MIB, "{}", found.allocated);
    assert_eq!(lines(&found.vdevs), status(&found));
    assert_eq!(
        found.vdevs[0].name,
        pool.file(0).to_str().unwrap(),
        "{found:?}"
    );
    assert!(matches!(
        zfs.pool("no-such-pool"),
        Err(Error::NotFound { .. })
    ));
    let names: Vec<_> = zfs.pools().unwrap().into_iter().map(|p| p.name).collect();
    let mut listed: Vec<_> = must("zpool", &["list", "-H", "-o", "name"])
        .lines()
        .map(str::to_owned)
        .collect();
    listed.sort();
    assert!(names.contains(&pool.name));
    assert_eq!(names, listed);
}

#[test]
fn pool_events_are_received() {
    let (zfs, pool) = (zfs(), TestPool::of(&["mirror"], 2, 256 * MIB));
    let (sender, events) = mpsc::channel();
    zfs.on_pool_event(move |event| sender.send(event).is_ok())
        .unwrap();
    let assert_causes = |event: PoolEvent, act: &dyn Fn()| {
        events.try_iter().for_each(drop);
        act();
        let end = Instant::now() + Duration::from_secs(20);
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let received = events.recv_timeout(left).expect("an event").unwrap();
            if received == event {
                return;
            }
        }
    };
    assert_causes(PoolEvent::History, &|| {
        zfs.create_zvol(&pool.spec("v")).unwrap();
    });
    let leg = pool.file(1);
    let leg = leg.to_str().unwrap();
    assert_causes(PoolEvent::State, &|| {
        must("zpool", &["offline", &pool.name, leg]);
    });
    must("zpool", &["online", &pool.name, leg]);
    WAIT.until("the pool is online", || {
        accept(zfs.pool(&pool.name).unwrap().health, |now| *now == "ONLINE")
    });
    assert_causes(PoolEvent::Presence, &|| pool.export());
    assert_causes(PoolEvent::Presence, &|| pool.import());
}

#[test]
fn fault_a_degraded_pool_serves_and_names_the_failed_device() {
    let (zfs, pool) = (zfs(), TestPool::of(&["mirror"], 2, 256 * MIB));
    let leg = pool.file(1);
    must("zpool", &["offline", &pool.name, leg.to_str().unwrap()]);
    let found = zfs.pool(&pool.name).unwrap();
    assert_eq!(found.health, "DEGRADED");
    assert!(!found.has_errors, "no data is lost");
    let states: Vec<_> = found.vdevs[0]
        .children
        .iter()
        .map(|vdev| vdev.state.as_str())
        .collect();
    assert_eq!(found.vdevs[0].name, "mirror-0");
    assert_eq!(found.vdevs[0].state, "DEGRADED");
    assert_eq!(states, ["ONLINE", "OFFLINE"]);
    assert_eq!(lines(&found.vdevs), status(&found));
    // A degraded pool accepts everything that a healthy one accepts.
    zfs.create_zvol(&pool.spec("v")).unwrap();
    write(&pool.dataset("v"), 1, MIB);
    let snapshot = pool.dataset("v@s");
    zfs.snapshot(std::slice::from_ref(&snapshot), &[]).unwrap();
    let clone = CloneSpec {
        dataset: pool.dataset("c"),
        origin: snapshot,
        properties: Vec::new(),
        user_properties: Vec::new(),
    };
    zfs.create_clone(&clone).unwrap();
    must("zpool", &["online", &pool.name, leg.to_str().unwrap()]);
    WAIT.until("the pool is online", || {
        accept(zfs.pool(&pool.name).unwrap().health, |now| *now == "ONLINE")
    });
}

#[test]
fn fault_a_pool_that_lost_data_reports_errors() {
    let (zfs, pool) = (zfs(), TestPool::of(&[], 1, 256 * MIB));
    let mut spec = pool.spec("v");
    spec.properties.push(("compression".into(), "off".into()));
    zfs.create_zvol(&spec).unwrap();
    write_and_count(&spec.dataset, 7, 16384);
    overwrite(&pool, &noise(7, 16384));
    must("zpool", &["scrub", "-w", &pool.name]);
    let found = zfs.pool(&pool.name).unwrap();
    assert!(found.has_errors, "{found:?}");
    assert_eq!(lines(&found.vdevs), status(&found));
}

/// Finds the block in the file of the pool, and overwrites it.
fn overwrite(pool: &TestPool, block: &[u8]) {
    let path = pool.file(0);
    let file = File::options().read(true).write(true).open(&path).unwrap();
    let mut bytes = vec![0; MIB as usize];
    let at = (0..file.metadata().unwrap().len() / MIB)
        .find_map(|piece| {
            file.read_exact_at(&mut bytes, piece * MIB).unwrap();
            let mut sectors = bytes.chunks(512);
            let found = sectors.position(|sector| *sector == block[..512])?;
            Some(piece * MIB + found as u64 * 512)
        })
        .unwrap_or_else(|| panic!("the block is not in {}", path.display()));
    file.write_all_at(&noise(8, block.len()), at).unwrap();
    file.sync_all().unwrap();
}

#[test]
fn fault_a_read_only_pool_is_reported_and_refuses_writes() {
    let (zfs, pool) = (zfs(), TestPool::new());
    zfs.create_zvol(&pool.spec("v")).unwrap();
    zfs.snapshot(&[pool.dataset("v@s")], &[]).unwrap();
    pool.export();
    pool.import_with(&["-o", "readonly=on"]);
    let found = zfs.pool(&pool.name).unwrap();
    assert!(found.is_read_only);
    assert_eq!(found.health, "ONLINE");
    for result in [
        zfs.create_zvol(&pool.spec("w")),
        zfs.snapshot(&[pool.dataset("v@t")], &[]),
        zfs.rename(&pool.dataset("v"), &pool.dataset("w")),
        zfs.rollback_to(&pool.dataset("v@s")),
    ] {
        assert!(
            matches!(&result, Err(Error::Sys(e)) if e.errno == Errno::EROFS),
            "{result:?}"
        );
    }
    pool.export();
    pool.import();
    assert!(!zfs.pool(&pool.name).unwrap().is_read_only);
}

#[test]
fn fault_a_full_pool_refuses_reservations() {
    let (zfs, pool) = (zfs(), TestPool::of(&[], 1, 256 * MIB));
    let mut spec = pool.spec("v");
    spec.volsize = 256 * MIB;
    spec.properties.push(("compression".into(), "off".into()));
    zfs.create_zvol(&spec).unwrap();
    // Another dataset reserves all but 4 MiB.
    let reserved = number(&pool.name, "available") - 4 * MIB;
    zfs.ensure_parent_filesystem(&pool.dataset("others"))
        .unwrap();
    zfs.set_property(
        &pool.dataset("others"),
        "reservation",
        &reserved.to_string(),
    )
    .unwrap();
    // Direct I/O: the page cache would accept the data, and then retry the failing writes for minutes.
    let of = format!("of={}", device(&spec.dataset).display());
    let wrote = run(
        "dd",
        &["if=/dev/urandom", &of, "bs=1M", "count=16", "oflag=direct"],
    );
    assert!(!wrote.status.success(), "16 MiB went into 4 MiB");
    must("zpool", &["sync", &pool.name]);
    let found = zfs.pool(&pool.name).unwrap();
    assert_eq!(found.health, "ONLINE");
    assert_eq!(found.free, pool_number(&pool.name, "free"));
    let available = number(&pool.name, "available");
    assert!(available < 2 * MIB, "{available}");
    let mut thick = pool.spec("w");
    thick
        .properties
        .push(("refreservation".into(), (64 * MIB).to_string()));
    for result in [
        zfs.create_zvol(&thick),
        zfs.set_property(&spec.dataset, "refreservation", &(256 * MIB).to_string()),
    ] {
        assert!(matches!(result, Err(Error::NoSpace { .. })), "{result:?}");
    }
    WAIT.until("it is destroyed", || zfs.destroy(&spec.dataset));
    WAIT.until("the space is free", || {
        accept(number(&pool.name, "available"), |now| *now > 3 * MIB)
    });
}

#[test]
fn the_space_of_a_full_volume_is_known_beforehand() {
    const SIZE: u64 = 16 * MIB;
    let zfs = zfs();
    let mut costs = Vec::new();
    for (layout, files) in [(&[][..], 1), (&["mirror"], 2), (&["raidz"], 3)] {
        let pool = TestPool::of(&[&["-o", "ashift=12"], layout].concat(), files, 256 * MIB);
        let cost = |block| zfs.reservation_for(&pool.name, SIZE, block).unwrap();
        costs.push((cost(4096), cost(16384)));
        // ZFS reserves the same for a volume that is not sparse.
        let name = pool.dataset("v");
        let size = SIZE.to_string();
        let options = ["-o", "compression=off", "-b", "4096", "-V", &size];
        must("zfs", &[&["create"], &options[..], &[&name]].concat());
        assert_eq!(number(&name, "refreservation"), cost(4096), "{layout:?}");
        write_and_count(&name, 1, SIZE);
        let referenced = number(&name, "referenced");
        assert!(
            referenced >= SIZE && referenced <= cost(4096),
            "{layout:?}: {referenced} of {}",
            cost(4096)
        );
    }
    let [(single, _), (mirror, _), (raidz, raidz_large)] = costs[..] else {
        panic!("{costs:?}");
    };
    assert_eq!(single, mirror);
    assert!(single > SIZE && single < SIZE * 5 / 4, "{single}");
    assert!(raidz > SIZE * 5 / 4, "{raidz}");
    assert!(raidz_large < raidz, "{raidz_large}");
    for (volsize, block, property) in [
        (0, 16384, "volsize"),
        (SIZE, 0, "volblocksize"),
        (1 << 61, 16384, "volsize"),
    ] {
        let error = zfs
            .reservation_for("no-such-pool", volsize, block)
            .unwrap_err();
        assert!(matches!(&error, Error::BadProperty { property: p, .. } if p == property));
    }
    assert!(matches!(
        zfs.reservation_for("no-such-pool", MIB, 16384),
        Err(Error::NotFound { name }) if name == "no-such-pool"
    ));
}

#[test]
fn a_pool_is_exported_and_imported_again() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let folder = pool.file(0).parent().unwrap().to_owned();
    zfs.create_zvol(&pool.spec("v")).unwrap();
    write(&pool.dataset("v"), 1, MIB);
    let guid = zfs.pool_state(&pool.name).unwrap().unwrap().guid;
    zfs.export(&pool.name).unwrap();
    assert_eq!(zfs.pool_state(&pool.name).unwrap(), None);
    let other = zfs.import(&pool.name, guid + 1, std::slice::from_ref(&folder), |_| {
        Ok(())
    });
    assert!(matches!(other, Err(Error::NotFound { .. })), "{other:?}");
    let fail = |last| Err(format!("{last:?}"));
    let unfenced = zfs.import(&pool.name, guid, std::slice::from_ref(&folder), fail);
    assert!(
        matches!(&unfenced, Err(Error::InUse { detail, .. }) if detail == "This"),
        "{unfenced:?}"
    );
    for _ in 0..2 {
        zfs.import(&pool.name, guid, std::slice::from_ref(&folder), |_| Ok(()))
            .unwrap();
    }
    assert_eq!(zfs.pool_state(&pool.name).unwrap().unwrap().guid, guid);
    assert_eq!(super::head(&pool.dataset("v"), 4096), noise(1, 4096));
    let cache = must(
        "zpool",
        &["get", "-H", "-o", "value", "cachefile", &pool.name],
    );
    assert_eq!(cache, "none", "the next boot does not import it");
}

/// The pool's files are copied while it is imported, so that the copy looks as if another machine had it.
#[test]
fn rule_04_a_pool_that_another_machine_may_have_is_not_imported() {
    let zfs = zfs();
    let parameter = "/sys/module/spl/parameters/spl_hostid";
    let own = std::fs::read_to_string(parameter).unwrap();
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let set_host = |id: &str, name: &str| {
        std::fs::write(parameter, id).unwrap();
        std::fs::write("/proc/sys/kernel/hostname", name).unwrap();
    };
    // The second pair of machines was cloned with its host ID.
    for (last, now, words) in [
        (("77", "other"), ("78", "this"), "multihost=on"),
        (("77", "other"), ("77", "this"), "same host ID"),
    ] {
        set_host(last.0, last.1);
        let pool = TestPool::new();
        let guid = zfs.pool_state(&pool.name).unwrap().unwrap().guid;
        must("zpool", &["sync", &pool.name]);
        let copy = tempfile::tempdir_in("/var/tmp").unwrap();
        std::fs::copy(pool.file(0), copy.path().join("vdev0")).unwrap();
        pool.export();
        set_host(now.0, now.1);
        let fence = |_| Err("the other machine was fenced".to_owned());
        let refused = zfs.import(&pool.name, guid, &[copy.path().to_owned()], fence);
        set_host(own.trim(), name.trim());
        pool.import();
        let Err(Error::InUse { detail, .. }) = refused else {
            panic!("{refused:?}");
        };
        assert!(detail.contains(words), "{detail}");
    }
}

/// The copy looks like a mirror of a machine that has stopped, of which this one sees only two of three sides.
#[test]
fn rule_04_a_takeover_is_told_of_the_disks_that_only_the_last_machine_may_have() {
    let parameters = [
        "spl/parameters/spl_hostid",
        "zfs/parameters/zfs_multihost_interval",
    ];
    let parameters = parameters.map(|name| format!("/sys/module/{name}"));
    let before = parameters
        .each_ref()
        .map(|file| std::fs::read_to_string(file).unwrap());
    let set = |values: [&str; 2]| {
        for (file, value) in parameters.iter().zip(values) {
            std::fs::write(file, value.trim()).unwrap();
        }
    };
    let (zfs, folder) = (zfs(), tempfile::tempdir_in("/var/tmp").unwrap());
    let script = format!(
        "cd {}; truncate -s 64M a b c; zpool create -o multihost=on -o cachefile=none -m none three mirror $PWD/a $PWD/b $PWD/c && \
         mkdir copy && cp a b copy && zpool get -Ho value guid three; zpool destroy three; rm a b c",
        folder.path().display()
    );
    set(["77", "300"]);
    let guid = must("sh", &["-c", &script]).parse().unwrap();
    set(["78", "300"]);
    let refused = zfs.import("three", guid, &[folder.path().join("copy")], |last| {
        Err(format!("{last:?}"))
    });
    set([&before[0], &before[1]]);
    let unseen = vec![folder.path().join("c").display().to_string()];
    let expected = format!("{:?}", LastHost::Other { unseen });
    assert!(
        matches!(&refused, Err(Error::InUse { detail, .. }) if *detail == expected),
        "{refused:?}"
    );
}
