//! The lists of allocated and changed blocks, compared with what was written to the zvols.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use tonic::Code;
use zvolt_bench::job::RAW;
use zvolt_lab::fleet::Member;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::snapshots::ContentSource;

use super::Raw;
use crate::fleet::{Fleet, assert_refused, lab};
use crate::shares;

pub(crate) const MIB: u64 = 1 << 20;
pub(super) const HOLES: &str = "/var/lib/zvolt/holes";

pub(super) fn start() -> Fleet {
    forget_holes();
    Fleet::fresh().with_storage(Member::storage(lab()).with_options("--changed-blocks"))
}

pub(super) fn on_storage(script: &str) -> String {
    lab().vm("storage0").ok(script).unwrap().trim().to_owned()
}

fn forget_holes() {
    on_storage(&format!("rm -rf {HOLES}"));
}

/// Runs a script with the commands `put SOURCE OFFSET LENGTH` and `discard OFFSET LENGTH` on the zvol of a volume.
fn change(pool: &str, volume: &str, script: &str) {
    on_storage(&format!(
        "set -e; udevadm settle; device=$(readlink -e /dev/zvol/{pool}/csi/block/{volume})
        put() {{ dd if=/dev/$1 of=$device seek=$2 bs=$3 count=1 iflag=fullblock oflag=direct,seek_bytes status=none; }}
        discard() {{ blkdiscard -f -o $1 -l $2 $device; }}
        {script}
        udevadm settle"
    ));
}

/// Fills the MiB with this number, of a volume in the pool `tank`.
pub(crate) fn write_mebibyte(volume: &str, number: u64) {
    change("tank", volume, &format!("put urandom {number}M 1M"));
}

pub(crate) fn take(fleet: &Fleet, volume: &str, number: u64) -> String {
    let taken = fleet
        .controller
        .create_snapshot(&format!("snap-{number}"), volume);
    taken.unwrap().snapshot_id
}

#[track_caller]
pub(crate) fn list(fleet: &Fleet, base: Option<&str>, target: &str) -> Vec<(u64, u64)> {
    fleet
        .controller
        .changed_blocks(base, target, 0, 0)
        .unwrap()
        .1
}

/// Fails if the agent had to repeat work, which its callers would not notice.
pub(super) fn assert_no_retries(fleet: &Fleet) {
    let mut failed = fleet.controller.operations("").unwrap();
    failed.retain(|operation| operation.name.starts_with("agent.") && !operation.error.is_empty());
    assert!(failed.is_empty(), "{failed:?}");
}

fn total(extents: &[(u64, u64)]) -> u64 {
    extents.iter().map(|(start, end)| end - start).sum()
}

/// Copies the extents, as a backup tool does. The backup must then equal the image.
#[track_caller]
fn back_up(backup: &mut Vec<u8>, image: &[u8], extents: &[(u64, u64)]) {
    backup.resize(image.len(), 0);
    for &(start, end) in extents {
        let range = start as usize..end as usize;
        backup[range.clone()].copy_from_slice(&image[range]);
    }
    assert!(
        backup.as_slice() == image,
        "a change is missing in {extents:?}"
    );
}

/// Backs up a volume after each round of random changes. The base of every second round is deleted first.
fn chain_of_backups(fleet: &Fleet, block: &str, compression: &str, rounds: u64) {
    let seed: u64 = rand::random();
    println!("seed {seed}, blocks of {block}");
    let (mut random, mut size) = (ChaCha8Rng::seed_from_u64(seed), 4 * MIB);
    let wanted = Wanted::named("pvc-chain").fs(RAW).size(size as i64);
    let volume = fleet.create(
        &wanted
            .parameter("volBlockSize", block)
            .parameter("compression", compression),
    );
    let file = tempfile::NamedTempFile::new().unwrap();
    let (mut backup, mut base) = (Vec::new(), None::<String>);
    for round in 0..rounds {
        if matches!(round, 4 | 7) {
            size = volume.expand((size + 10 * MIB) as i64).unwrap() as u64;
        }
        let commands = [
            "put urandom",
            "put urandom",
            "put zero",
            "discard",
            "put urandom",
            "discard",
        ]
        .map(|command| {
            let length = random.random_range(1..=256_u64) * 4096;
            let offset = random.random_range(0..=(size - length) / 4096) * 4096;
            format!("{command} {offset} {length}")
        });
        let script = match round {
            1 => format!("{}; put urandom 3M 1M", commands.join("; ")),
            // ZFS reports a discard of the last data differently from others.
            2 => "discard 2M 2M".to_owned(),
            3 => String::new(),
            _ => commands.join("; "),
        };
        println!("round {round}: {script}");
        change("tank", &volume.id, &script);
        let target = take(fleet, &volume.id, round);
        fleet
            .vm("storage0")
            .get("/dev/zvol/tank/csi/block/pvc-chain", file.path())
            .unwrap();
        let image = fs::read(file.path()).unwrap();
        if let Some(base) = base.as_ref().filter(|_| round.is_multiple_of(2)) {
            fleet.controller.delete_snapshot(base).unwrap();
        }
        if matches!(round, 6 | 9) {
            forget_holes();
        }
        let extents = list(fleet, base.as_deref(), &target);
        back_up(&mut backup, &image, &extents);
        assert!(!script.is_empty() || extents.is_empty(), "{extents:?}");

        let offset = random.random_range(1..size);
        let rest = extents.iter().filter(|extent| extent.1 > offset);
        let rest = Vec::from_iter(rest.map(|&(start, end)| (start.max(offset), end)));
        let resumed = fleet
            .controller
            .changed_blocks(base.as_deref(), &target, offset as i64, 1);
        assert_eq!(resumed.unwrap(), (size, rest), "from {offset}");
        if let Some(base) = base.replace(target) {
            fleet.controller.delete_snapshot(&base).unwrap();
        }
    }
    let last = base.unwrap();
    back_up(&mut Vec::new(), &backup, &list(fleet, None, &last));
    fleet.controller.delete_snapshot(&last).unwrap();
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn changed_blocks_base_plus_delta_is_the_target() {
    chain_of_backups(&start(), "16k", "lz4", 5);
}

#[test]
fn slow_changed_blocks_base_plus_delta_is_the_target_in_long_chains() {
    let fleet = start();
    chain_of_backups(&fleet, "4k", "lz4", 10);
    chain_of_backups(&fleet, "16k", "off", 10);
}

#[test]
fn changed_blocks_start_from_the_right_one_of_two_snapshots_with_one_name() {
    let fleet = start();
    let volume = Raw::make(&fleet, "pvc-source");
    // Tools put the volume's name into that of its snapshot.
    let take_nightly = |number: u64| {
        let name = format!("nightly-{number}-pvc-1e26b4c1-5215-4030-80c1-d3a85c563343");
        let taken = fleet.controller.create_snapshot(&name, &volume.id);
        taken.unwrap().snapshot_id
    };
    let earlier = take_nightly(0);
    fleet.controller.delete_snapshot(&earlier).unwrap();
    let [later, target] = [0, 1].map(|number| {
        write_mebibyte(&volume.id, number);
        take_nightly(number)
    });
    assert_eq!(list(&fleet, Some(&earlier), &target)[0].0, 0);
    assert_eq!(list(&fleet, Some(&later), &target), [(MIB, 2 * MIB)]);
    for snapshot in [later, target] {
        fleet.controller.delete_snapshot(&snapshot).unwrap();
    }
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn changed_blocks_outlive_promotion_and_deletion() {
    let fleet = start();
    let (controller, volume) = (&fleet.controller, Raw::make(&fleet, "pvc-source"));
    let [first, second, third, fourth] = [0, 1, 2, 3].map(|number| {
        write_mebibyte(&volume.id, number);
        take(&fleet, &volume.id, number)
    });
    assert_eq!(list(&fleet, None, &first), [(0, MIB)]);
    let clone = Raw::make_from(&fleet, "pvc-clone", ContentSource::Snapshot(&second));
    controller.delete_snapshot(&first).unwrap();
    controller.delete_snapshot(&fourth).unwrap();
    // The promotion moves the first bookmark to the clone, and the fourth is in the way of the rollback.
    volume.delete();
    assert_eq!(list(&fleet, Some(&first), &third), [(MIB, 3 * MIB)]);
    assert_eq!(list(&fleet, Some(&second), &third), [(2 * MIB, 3 * MIB)]);
    let of_clone = take(&fleet, &clone.id, 4);
    assert_eq!(list(&fleet, None, &of_clone), [(0, 2 * MIB)]);

    let files = fleet.create(&shares::wanted("pvc-files"));
    let of_files = take(&fleet, &files.id, 5);
    for (base, target, offset, code) in [
        (Some(second.as_str()), &of_clone, 0, Code::InvalidArgument),
        (Some(third.as_str()), &second, 0, Code::InvalidArgument),
        (None, &of_files, 0, Code::InvalidArgument),
        (Some("pvc-source@snap-never"), &third, 0, Code::NotFound),
        (None, &first, 0, Code::NotFound),
        (None, &third, -1, Code::OutOfRange),
        (None, &third, 5 << 20, Code::OutOfRange),
    ] {
        assert_refused(
            controller.changed_blocks(base, target, offset, 0),
            code,
            &[],
        );
    }
    for snapshot in [of_files, of_clone, third, second] {
        controller.delete_snapshot(&snapshot).unwrap();
    }
    files.delete();
    clone.delete();
    fleet.assert_clean();
}

#[test]
fn changed_blocks_are_complete_or_not_found_during_a_deletion() {
    let fleet = start();
    let controller = &fleet.controller;
    let volume = fleet.create(&Wanted::named("pvc-read").fs(RAW).size(64 << 20));
    let base = take(&fleet, &volume.id, 0);
    assert_eq!(total(&list(&fleet, None, &base)), 0);
    change(
        "tank",
        &volume.id,
        "for at in 0 8 16 24; do put urandom ${at}M 8M; done",
    );
    let target = take(&fleet, &volume.id, 1);
    for doomed in [&base, &target] {
        let call = || match controller.changed_blocks(Some(&base), &target, 0, 0) {
            Ok((_, extents)) => assert_eq!(total(&extents), 32 * MIB, "{extents:?}"),
            Err(status) => assert!(
                *doomed == target && status.code() == Code::NotFound,
                "{status}"
            ),
        };
        call();
        let is_deleted = AtomicBool::new(false);
        thread::scope(|scope| {
            // Two of these calls wait for their turn.
            for _ in 0..4 {
                scope.spawn(|| {
                    while !is_deleted.load(Ordering::Relaxed) {
                        call();
                    }
                });
            }
            on_storage("sleep 1");
            let deleted = controller.delete_snapshot(doomed);
            is_deleted.store(true, Ordering::Relaxed);
            deleted.unwrap();
        });
    }
    assert_no_retries(&fleet);
    volume.delete();
    fleet.assert_clean();
}

/// The pool `vast`, in a sparse file. Even a thin volume is not placed in a pool that is smaller than itself.
struct VastPool;

impl VastPool {
    fn create() -> Self {
        on_storage(
            "truncate -s 1200G /var/tmp/vast.img && zpool create -f -o cachefile=none -O mountpoint=none vast /var/tmp/vast.img",
        );
        Self
    }
}

impl Drop for VastPool {
    fn drop(&mut self) {
        let destroy = "udevadm settle; for _ in $(seq 20); do zpool destroy -f vast && break; sleep 0.5; done; rm /var/tmp/vast.img";
        drop(lab().vm("storage0").run(destroy));
    }
}

fn time<T>(work: impl FnOnce() -> T) -> Duration {
    let began = Instant::now();
    work();
    began.elapsed()
}

#[test]
fn slow_changed_blocks_of_a_thin_tebibyte() {
    let _pool = VastPool::create();
    let fleet = start();
    let volume = fleet.create(
        &Wanted::named("pvc-vast")
            .fs(RAW)
            .size(1 << 40)
            .parameter("pool", "vast"),
    );
    change(
        "vast",
        &volume.id,
        "for at in $(seq 8 128 904); do put urandom ${at}G 1M; done",
    );
    let base = take(&fleet, &volume.id, 0);
    assert_eq!(total(&list(&fleet, None, &base)), 8 * MIB);
    change(
        "vast",
        &volume.id,
        "for at in $(seq 0 16 944); do put urandom ${at}G 1M; done; for at in 8 136 264 392; do discard ${at}G 1M; done",
    );
    let target = take(&fleet, &volume.id, 1);
    let changed = (0..=944_u64).step_by(16).chain([8, 136, 264, 392]);
    let mut expected = Vec::from_iter(changed.map(|at| (at << 30, (at << 30) + MIB)));
    expected.sort_unstable();
    let delta = || assert_eq!(list(&fleet, Some(&base), &target), expected);

    let peak_kib = || -> u64 {
        on_storage("awk '/^VmHWM/ { print $2 }' /proc/$(pgrep -xo zvolt)/status")
            .parse()
            .unwrap()
    };
    let measure = |what: &str| {
        let pair =
            on_storage("zfs list -Ho name -t snapshot,bookmark -s createtxg -r vast/csi/block")
                .replace('\n', " ");
        let send = format!("set -o pipefail; zfs send -Lc -i {pair} | cat > /dev/null");
        on_storage("echo 5 > /proc/$(pgrep -xo zvolt)/clear_refs");
        let (before, mut ours, mut bare) = (peak_kib(), Duration::MAX, Duration::MAX);
        for _ in 0..5 {
            ours = ours.min(time(delta));
            bare = bare.min(time(|| on_storage(&send)));
        }
        let growth = peak_kib().saturating_sub(before);
        // `println!` would show nothing if the test passes.
        writeln!(
            io::stderr(),
            "{what}: {ours:?}, zfs send {bare:?}, {growth} KiB more memory"
        )
        .unwrap();
        ours <= bare.mul_f64(1.2) && growth < (32 << 10)
    };
    let from_snapshot = measure("from a snapshot");
    forget_holes();
    writeln!(
        io::stderr(),
        "from a snapshot that was never listed: {:?}",
        time(delta)
    )
    .unwrap();
    fleet.controller.delete_snapshot(&base).unwrap();
    let from_bookmark = measure("from a deleted snapshot");
    fleet.controller.delete_snapshot(&target).unwrap();
    volume.delete();
    fleet.assert_clean();
    assert!(
        from_snapshot && from_bookmark,
        "a delta may take 1.2 times as long as zfs send, and 32 MiB"
    );
}
