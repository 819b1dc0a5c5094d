//! The cycle of a backup tool, on a volume that is being written to.

use std::thread;

use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::snapshots::ContentSource;

use super::changed::{HOLES, assert_no_retries, list, on_storage, start, take};
use super::{Counter, last_number, make_from};

fn run_cycles(cycles: u64) {
    let fleet = start();
    let small = |name: &str| Wanted::named(name).size(64 << 20);
    let source = fleet.create(&small("pvc-source"));
    source.attach_and_mount("node0");
    let files = [format!("{}/log", source.target())];
    let start_counter = || Counter::start_with_pause(fleet.vm("node0"), &files, "sleep 0.2");
    let mut counter = start_counter();
    let mut base: Option<String> = None;
    for cycle in 0..cycles {
        println!("cycle {cycle}");
        // The lab ends a command after 15 minutes, and all cycles can take longer.
        if cycle % 50 == 49 {
            counter.finish();
            fleet.vm("node0").ok(&format!("rm {}", files[0])).unwrap();
            counter = start_counter();
        }
        let synced = counter.counted();
        let snapshot = take(&fleet, &source.id, cycle);
        assert!(!list(&fleet, base.as_deref(), &snapshot).is_empty());
        let restored = make_from(
            &fleet,
            &small(&format!("pvc-backup-{cycle}")),
            ContentSource::Snapshot(&snapshot),
        );
        restored.attach_and_mount("node1");
        assert!(last_number(&restored, "node1") >= synced);
        restored.unmount_and_detach("node1");
        let delete_snapshot = || fleet.controller.delete_snapshot(&snapshot).unwrap();
        match cycle % 3 {
            0 => {
                restored.delete();
                delete_snapshot();
            }
            1 => {
                delete_snapshot();
                restored.delete();
            }
            _ => thread::scope(|scope| {
                scope.spawn(delete_snapshot);
                restored.delete();
            }),
        }
        assert_no_retries(&fleet);
        base = Some(snapshot);
    }
    counter.finish();
    let kept = on_storage("zfs list -Ho type -t snapshot,bookmark -r tank/csi/block");
    assert_eq!(Vec::from_iter(kept.lines()), ["bookmark"; 4]);
    source.unmount_and_detach("node0");
    source.delete();
    assert_eq!(on_storage(&format!("ls {HOLES}")), "");
    fleet.assert_clean();
}

#[test]
fn changed_blocks_6_backup_cycles() {
    run_cycles(6);
}

#[test]
fn slow_changed_blocks_200_backup_cycles() {
    run_cycles(200);
}
