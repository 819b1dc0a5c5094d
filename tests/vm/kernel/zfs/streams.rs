//! Sending and receiving, with bookmarks and holds. Source and copy share a pool, which makes no difference to a stream.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;

use zvolt_kernel::block;
use zvolt_kernel::zfs::{
    Destroy, Encryption, Error, FilesystemSpec, Properties, ResumePoint, WrappingKey, Zfs,
};

use super::{HANDLE, MIB, TestPool, WAIT, assert_shown, device, head, must, noise, write, zfs};

const DATA: usize = 2 << 20;

fn key(number: u8) -> Encryption {
    Encryption {
        key: WrappingKey::new(&[number; 32]).unwrap(),
        location: "prompt".into(),
    }
}

fn properties(pairs: &[(&str, &str)]) -> Properties {
    pairs
        .iter()
        .map(|&(name, value)| (name.into(), value.into()))
        .collect()
}

fn filesystem(dataset: &str, pairs: &[(&str, &str)]) -> FilesystemSpec {
    FilesystemSpec {
        dataset: dataset.into(),
        properties: Vec::from_iter(properties(pairs)),
        user_properties: Vec::new(),
    }
}

#[track_caller]
fn assert_fails(result: Result<(), Error>, text: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(text), "{message}");
}

/// The names of a source and its copy. The copy's parent has `volmode=none`.
struct Pair {
    zfs: Zfs,
    pool: TestPool,
    source: String,
    parent: String,
    copy: String,
}

impl Pair {
    fn new() -> Self {
        let (zfs, pool) = (zfs(), TestPool::new());
        let [source, parent, copy] = ["v", "replicas", "replicas/v"].map(|name| pool.dataset(name));
        zfs.create_filesystem(&filesystem(&parent, &[("volmode", "none")]))
            .unwrap();
        Self {
            zfs,
            pool,
            source,
            parent,
            copy,
        }
    }

    fn of_zvol(encryption: Option<&Encryption>) -> Self {
        let pair = Self::new();
        let spec = pair.pool.spec("v");
        match encryption {
            Some(encryption) => pair.zfs.create_encrypted_zvol(&spec, encryption).unwrap(),
            None => pair.zfs.create_zvol(&spec).unwrap(),
        }
        pair
    }

    /// Takes the snapshot `@number` with its bookmark, and returns its GUID.
    fn snapshot(&self, number: u64) -> u64 {
        let name = [format!("{}@{number}", self.source)];
        self.zfs.snapshot(&name, &[]).unwrap();
        self.zfs
            .bookmark(&name[0], &name[0].replace('@', "#"))
            .unwrap();
        self.zfs.snapshot_info(&name[0]).unwrap().guid
    }

    fn write_and_snapshot(&self, number: u64) -> u64 {
        write(&self.source, number, DATA as u64);
        self.snapshot(number)
    }

    /// The stream of a snapshot, from the bookmark of the one before.
    fn stream(&self, number: u64, resume: Option<&ResumePoint>) -> Vec<u8> {
        let from = (number > 1).then(|| format!("{}#{}", self.source, number - 1));
        send(
            &self.zfs,
            &format!("{}@{number}", self.source),
            from.as_deref(),
            resume,
        )
    }

    fn receive(&self, number: u64, stream: &[u8]) -> Result<(), Error> {
        receive(&self.zfs, &format!("{}@{number}", self.copy), stream)
    }

    fn transfer(&self, number: u64) -> Result<(), Error> {
        self.receive(number, &self.stream(number, None))
    }

    fn interrupt(&self, number: u64) -> ResumePoint {
        assert_fails(
            self.receive(number, &self.stream(number, None)[..DATA / 2]),
            "ended early",
        );
        self.zfs.resume_point(&self.copy).unwrap().unwrap()
    }

    fn set(&self, dataset: &str, property: &str, value: &str) {
        self.zfs
            .set_properties(dataset, &properties(&[(property, value)]))
            .unwrap();
    }

    #[track_caller]
    fn assert_copy_has(&self, number: u64) {
        self.set(&self.copy, "volmode", "dev");
        assert!(head(&self.copy, DATA) == noise(number, DATA));
    }
}

pub(super) fn send(
    zfs: &Zfs,
    snapshot: &str,
    from: Option<&str>,
    resume: Option<&ResumePoint>,
) -> Vec<u8> {
    let ((mut reader, writer), mut stream) = (io::pipe().unwrap(), Vec::new());
    thread::scope(|scope| {
        scope.spawn(move || zfs.send(snapshot, from, resume, writer.as_fd()).unwrap());
        reader.read_to_end(&mut stream).unwrap();
    });
    stream
}

pub(super) fn receive(zfs: &Zfs, snapshot: &str, stream: &[u8]) -> Result<(), Error> {
    thread::scope(|scope| {
        let (reader, mut writer) = io::pipe().unwrap();
        scope.spawn(move || writer.write_all(stream));
        zfs.receive(snapshot, reader.as_fd())
    })
}

#[test]
fn replica_of_a_zvol_gets_a_device_when_asked_and_receives_while_it_is_open() {
    for encryption in [None, Some(key(1))] {
        let mut pair = Pair::of_zvol(encryption.as_ref());
        pair.write_and_snapshot(1);
        let devices = || block::list(Path::new("/sys"), "zd").unwrap();
        let before = devices();
        pair.transfer(1).unwrap();
        assert!(matches!(pair.transfer(1), Err(Error::Exists { .. })));
        let mut own = pair.zfs.properties_and_sources(&pair.copy).unwrap().own;
        if let Some(encryption) = encryption {
            assert_eq!(own.remove("keylocation").unwrap(), "prompt");
            pair.zfs.load_key(&pair.copy, encryption.key).unwrap();
        }
        assert_eq!((own, devices()), (Properties::new(), before));
        let served = pair.pool.dataset("served");
        pair.zfs.rename(&pair.copy, &served).unwrap();
        pair.copy = served;
        pair.assert_copy_has(1);

        let open = File::options()
            .read(true)
            .write(true)
            .open(device(&pair.copy))
            .unwrap();
        let [first, base, second] = ["@1", "#1", "@2"].map(|end| format!("{}{end}", pair.source));
        pair.zfs.destroy_snapshot(&first, Destroy::Now).unwrap();
        pair.write_and_snapshot(2);
        let estimate = pair.zfs.send_size(&second, Some(&base)).unwrap();
        assert!(estimate.abs_diff(DATA as u64) < MIB / 4, "{estimate}");
        pair.transfer(2).unwrap();
        // A receive leaves the device's page cache as it is.
        must(
            "blockdev",
            &["--flushbufs", device(&pair.copy).to_str().unwrap()],
        );
        let mut found = vec![0; DATA];
        open.read_exact_at(&mut found, 0).unwrap();
        assert!(found == noise(2, DATA));
        open.write_all_at(&noise(3, DATA), 0).unwrap();
        open.sync_all().unwrap();
    }
}

#[test]
fn replica_of_a_filesystem_has_its_files_also_below_an_encrypted_parent() {
    for (is_encrypted, has_encrypted_parent) in [(false, false), (true, false), (false, true)] {
        let pair = Pair::new();
        let Pair {
            zfs,
            source,
            parent,
            copy,
            ..
        } = &pair;
        let spec = filesystem(
            source,
            &[
                ("mountpoint", "legacy"),
                ("recordsize", "1M"),
                ("compression", "zstd"),
            ],
        );
        match is_encrypted {
            true => zfs.create_encrypted_filesystem(&spec, &key(1)).unwrap(),
            false => zfs.create_filesystem(&spec).unwrap(),
        }
        if has_encrypted_parent {
            zfs.destroy(parent).unwrap();
            zfs.create_encrypted_filesystem(&filesystem(parent, &[]), &key(2))
                .unwrap();
        }
        let folder = pair.pool.file(9);
        fs::create_dir(&folder).unwrap();
        let path = folder.to_str().unwrap();
        // ZFS compresses the first file, and embeds the second in its block pointer.
        let files = [(1, noise(1, DATA)), (2, b"small".to_vec())];
        must("mount", &["-t", "zfs", source, path]);
        for (number, content) in &files {
            fs::write(folder.join(number.to_string()), content).unwrap();
            pair.snapshot(*number);
        }
        must("umount", &[path]);
        assert!(pair.stream(1, None).len() < DATA / 2);
        pair.transfer(1).unwrap();
        pair.transfer(2).unwrap();
        if is_encrypted {
            zfs.load_key(copy, key(1).key).unwrap();
        }
        assert_fails(
            zfs.set_properties(copy, &properties(&[("mountpoint", path)])),
            "would mount",
        );
        pair.set(copy, "mountpoint", "legacy");
        must("mount", &["-t", "zfs", copy, path]);
        let found =
            [1, 2].map(|number| (number, fs::read(folder.join(number.to_string())).unwrap()));
        must("umount", &[path]);
        assert!(found == files);
        if has_encrypted_parent {
            assert_eq!(&zfs.properties(copy).unwrap()["encryptionroot"], parent);
            zfs.snapshot(&[format!("{copy}@3")], &[]).unwrap();
            let back = send(zfs, &format!("{copy}@3"), Some(&format!("{copy}@2")), None);
            assert_fails(
                receive(zfs, &format!("{source}@3"), &back),
                "diverged from its source: it is not encrypted",
            );
        }
    }
}

#[test]
fn replica_streams_that_are_interrupted_can_be_aborted_or_resumed() {
    for encryption in [None, Some(key(1))] {
        let pair = Pair::of_zvol(encryption.as_ref());
        let Pair { zfs, copy, .. } = &pair;
        let mut base = None;
        for number in [1, 2] {
            let guid = pair.write_and_snapshot(number);
            pair.interrupt(number);
            assert!(matches!(pair.transfer(number), Err(Error::Busy { .. })));
            for _ in 0..2 {
                zfs.abort_receive(copy).unwrap();
                assert_eq!(zfs.resume_point(copy).unwrap(), None);
                assert_eq!(zfs.exists(copy).unwrap(), number > 1);
            }
            let point = pair.interrupt(number);
            assert_eq!((point.guid, point.from_guid), (guid, base.replace(guid)));
            assert!((MIB / 2..=MIB).contains(&point.bytes), "{point:?}");
            let found = zfs.properties_and_sources(copy).unwrap();
            assert_eq!(found.properties["type"], "volume");
            assert_eq!(found.properties.contains_key("volsize"), number > 1);
            assert_eq!(zfs.snapshots(copy).unwrap().len() as u64, number - 1);
            assert_eq!(zfs.children(&pair.parent).unwrap(), [copy.as_str()]);
            assert!(zfs.children(copy).unwrap().is_empty());
            pair.set(copy, HANDLE, "partial");
            assert_eq!(
                zfs.key_users(&pair.pool.name, HANDLE, "partial")
                    .unwrap()
                    .len(),
                1
            );
            let rest = pair.stream(number, Some(&point));
            assert!(rest.len() < DATA);
            pair.receive(number, &rest).unwrap();
        }
        if let Some(encryption) = encryption {
            zfs.load_key(copy, encryption.key).unwrap();
        }
        pair.assert_copy_has(2);
        // Neither call may take a dataset that is in use for a partial one, or an exported pool for an empty one.
        let plain = pair.pool.spec("plain");
        zfs.create_zvol(&plain).unwrap();
        zfs.abort_receive(&plain.dataset).unwrap();
        assert!(zfs.exists(&plain.dataset).unwrap());
        assert_fails(zfs.abort_receive("absent/v"), "absent does not exist");
    }
}

#[test]
fn replica_that_has_diverged_is_never_overwritten() {
    let mut pair = Pair::of_zvol(Some(&key(1)));
    let diverged =
        |result, why| assert_fails(result, &format!("has diverged from its source: {why}"));
    for number in 1..=3 {
        pair.write_and_snapshot(number);
    }
    diverged(pair.transfer(2), "it does not exist");
    pair.transfer(1).unwrap();
    diverged(pair.receive(9, &pair.stream(1, None)), "it exists");
    diverged(pair.transfer(3), "it lacks");
    let (point, between) = (pair.interrupt(2), [format!("{}@between", pair.copy)]);
    pair.zfs.snapshot(&between, &[]).unwrap();
    diverged(
        pair.receive(2, &pair.stream(2, Some(&point))),
        "it got another snapshot",
    );
    pair.zfs.abort_receive(&pair.copy).unwrap();
    diverged(pair.transfer(2), "it was modified, or has a snapshot");
    pair.zfs
        .destroy_snapshot(&between[0], Destroy::Now)
        .unwrap();
    pair.zfs.load_key(&pair.copy, key(1).key).unwrap();
    pair.assert_copy_has(1);
    write(&pair.copy, 7, DATA as u64);
    diverged(pair.transfer(2), "it was modified");
    pair.assert_copy_has(7);

    pair.copy.push('2');
    pair.transfer(1).unwrap();
    pair.zfs.load_key(&pair.copy, key(1).key).unwrap();
    must(
        "sh",
        &[
            "-c",
            &format!(
                "zfs send -i @1 {}@2 | zfs receive {}",
                pair.source, pair.copy
            ),
        ],
    );
    diverged(pair.transfer(3), "its snapshot was encrypted separately");
}

#[test]
fn replica_streams_that_fail_say_why() {
    let pair = Pair::of_zvol(None);
    let (zfs, snapshot) = (&pair.zfs, format!("{}@1", pair.source));
    pair.set(&pair.source, "compression", "zstd");
    pair.write_and_snapshot(1);
    for length in [1, DATA / 2] {
        let (mut reader, writer) = io::pipe().unwrap();
        thread::spawn(move || reader.read_exact(&mut vec![0; length]));
        assert_fails(
            zfs.send(&snapshot, None, None, writer.as_fd()),
            "closed before its end",
        );
        let base = format!("{}#0", pair.source);
        assert_fails(
            zfs.send(&snapshot, Some(&base), None, writer.as_fd()),
            "#0 does not exist",
        );
    }
    let mut stream = pair.stream(1, None);
    assert_fails(pair.receive(1, &[]), "ended early");
    assert_fails(pair.receive(1, &[255; 4096]), "not valid");
    assert_fails(
        receive(zfs, &pair.pool.dataset("absent/v@1"), &stream),
        "absent does not exist",
    );
    let old = TestPool::at(
        tempfile::tempdir_in("/var/tmp").unwrap(),
        None,
        &["-d"],
        1,
        128 * MIB,
    );
    assert_fails(
        receive(zfs, &old.dataset("v@1"), &stream),
        "lacks a feature",
    );
    stream[DATA / 2] ^= 1;
    assert_fails(pair.receive(1, &stream), "damaged");
    zfs.abort_receive(&pair.copy).unwrap();
    pair.transfer(1).unwrap();
    pair.set(&pair.parent, "quota", "3M");
    write(&pair.source, 2, 16 * MIB);
    pair.snapshot(2);
    assert_fails(pair.transfer(2), "no space left");
}

#[test]
fn replica_is_current_until_the_source_is_written_or_discarded() {
    for encryption in [None, Some(key(1))] {
        let pair = Pair::of_zvol(encryption.as_ref());
        let Pair { zfs, source, .. } = &pair;
        let written = |base: &str| {
            zfs.sync_pool(&pair.pool.name).unwrap();
            zfs.written_since(source, base).unwrap()
        };
        write(source, 1, DATA as u64);
        let path = device(source);
        let _open = File::open(&path).unwrap();
        for (number, length) in [(1, "16K"), (2, "64M")] {
            pair.snapshot(number);
            let [snapshot, bookmark] = ['@', '#'].map(|sign| format!("{source}{sign}{number}"));
            assert_eq!(written(&snapshot), 0);
            zfs.destroy_snapshot(&snapshot, Destroy::Now).unwrap();
            pair.set(source, HANDLE, length);
            head(source, DATA);
            assert_eq!(written(&bookmark), 0);
            must("blkdiscard", &["-f", "-l", length, path.to_str().unwrap()]);
            assert_ne!(written(&bookmark), 0);
        }
        pair.snapshot(3);
        pair.snapshot(4);
        let between = |base: &str| {
            zfs.written_since(&format!("{source}@4"), &format!("{source}{base}"))
                .unwrap()
        };
        assert_eq!(between("@3"), 0);
        assert_ne!(between("#2"), 0);
        assert_fails(
            zfs.written_since(source, &format!("{source}#0")).map(drop),
            "#0 does not exist",
        );
    }
}

#[test]
fn replica_opens_with_the_new_key_after_the_next_increment() {
    let pair = Pair::of_zvol(Some(&key(1)));
    let Pair { zfs, copy, .. } = &pair;
    pair.write_and_snapshot(1);
    pair.transfer(1).unwrap();
    let settings = [
        ("keylocation", "file:///key"),
        ("sync", "always"),
        (HANDLE, "v"),
    ];
    zfs.set_properties(copy, &properties(&settings)).unwrap();
    zfs.load_key(copy, key(1).key).unwrap();
    pair.assert_copy_has(1);
    let open = File::open(device(copy)).unwrap();
    assert!(matches!(zfs.unload_key(copy), Err(Error::Busy { .. })));
    drop(open);
    WAIT.until("the key is unloaded", || zfs.unload_key(copy));
    zfs.unload_key(copy).unwrap();
    zfs.change_key(&pair.source, &key(2)).unwrap();
    pair.snapshot(2);
    pair.transfer(2).unwrap();
    assert!(matches!(
        zfs.load_key(copy, key(1).key),
        Err(Error::WrongKey { .. })
    ));
    zfs.load_key(copy, key(2).key).unwrap();
    pair.assert_copy_has(1);
    assert_shown(copy, settings);
}

#[test]
fn replica_bookmarks_holds_and_properties_can_be_repeated() {
    let pair = Pair::of_zvol(None);
    let Pair { zfs, source, .. } = &pair;
    let [first, second, one, two] = ["@1", "@2", "#1", "#2"].map(|end| format!("{source}{end}"));
    let expected = [
        (one.clone(), pair.snapshot(1)),
        (two.clone(), pair.snapshot(2)),
    ];
    for _ in 0..2 {
        zfs.bookmark(&first, &one).unwrap();
        zfs.hold(&first, "copy").unwrap();
        pair.set(&first, HANDLE, "s");
    }
    assert!(matches!(
        zfs.bookmark(&second, &one),
        Err(Error::Exists { .. })
    ));
    let found = zfs.bookmarks(source).unwrap().into_iter();
    assert_eq!(Vec::from_iter(found.map(|it| (it.name, it.guid))), expected);
    assert_shown(&first, [("userrefs", "1"), (HANDLE, "s")]);
    for _ in 0..2 {
        zfs.release(&first, "copy").unwrap();
        zfs.destroy_bookmarks(&[one.clone(), two.clone()]).unwrap();
    }
    assert_eq!(zfs.bookmarks(source).unwrap(), []);
    zfs.destroy_snapshot(&first, Destroy::Now).unwrap();
    zfs.release(&first, "copy").unwrap();
    assert_fails(zfs.hold(&first, "copy"), "@1 does not exist");
    assert_fails(
        zfs.set_properties(source, &properties(&[("volsize", "16384")])),
        "shrinking",
    );
}

#[test]
fn replica_gets_a_deleted_snapshot_whose_temporary_hold_ends_with_its_file() {
    let pair = Pair::of_zvol(None);
    let Pair { zfs, source, .. } = &pair;
    let snapshot = format!("{source}@1");
    pair.write_and_snapshot(1);
    let hold = zfs.hold_temporarily(&snapshot, "send").unwrap();
    zfs.destroy_snapshot(&snapshot, Destroy::Deferred).unwrap();
    pair.transfer(1).unwrap();
    drop(hold);
    crate::WAIT.until("the snapshot is gone", || {
        zfs.snapshots(source).unwrap().is_empty()
    });
}
