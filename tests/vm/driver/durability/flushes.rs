//! Nodes skip the flushes of a volume only on request, and only while it is write-through.

use std::time::Duration;

use zvolt_bench::job::RAW;
use zvolt_lab::Vm;
use zvolt_lab::durability::{Case, Writer, keep_caches};
use zvolt_lab::fleet::{Member, STORE};

use super::{Outage, Used, check_and_delete, volume_of};
use crate::fleet::{Fleet, SOON, lab, retry_while_busy};
use crate::{has_linux, skip};

/// How the kernel describes a disk whose flushes it skips, and one whose flushes it sends.
const SKIPPING: &str = "write through";
const FLUSHING: &str = "write back";

fn can_skip_flushes(node: &Vm) -> bool {
    let is_new_enough = has_linux(node, [6, 12]);
    if !is_new_enough {
        skip("before Linux 6.12, nodes always flush");
    }
    is_new_enough
}

/// Waits until the node's only NVMe disk is in this mode.
fn wait_for_mode(node: &Vm, mode: &str) {
    SOON.until_ok(
        node,
        &format!("grep -x '{mode}' /sys/block/nvme?n*/queue/write_cache"),
    );
}

/// How many flushes the node sends to the storage host for ten commits.
fn count_flushes(node: &Vm, folder: &str) -> u64 {
    let count = "$(awk '{ sum += $16 } END { print sum }' /sys/class/nvme/nvme*/nvme*c*n*/stat)";
    let script = format!(
        "before={count} && dd if=/dev/zero of={folder}/commits bs=4k count=10 oflag=sync status=none && echo $(({count} - before))"
    );
    node.ok(&script).unwrap().trim().parse().unwrap()
}

/// A fleet whose nodes skip flushes where they may.
pub(crate) fn skipping_fleet() -> Fleet {
    let mut fleet = Fleet::fresh();
    let skipping = |name| Member::node(lab(), name).with_options("--skip-flushes");
    for name in ["node0", "node1"] {
        let node = skipping(name);
        node.stop().unwrap();
        node.start().unwrap();
        fleet.nodes.insert(name, node.csi().unwrap());
    }
    fleet.node0 = skipping("node0");
    fleet
}

fn start_node(fleet: &mut Fleet) {
    fleet.node0.start().unwrap();
    fleet.nodes.insert("node0", fleet.node0.csi().unwrap());
}

#[test]
fn slow_rule_14_flushes_return_before_sync_changes() {
    let mut fleet = skipping_fleet();
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    if !can_skip_flushes(node) {
        return;
    }
    // The case describes the volume as it is at the last power cut.
    let case = Case::new("ext4", "standard", "pooled");
    let volume = fleet.create(&case.wanted().parameter("sync", "always"));
    let (context, target) = (volume.attach_and_mount("node0"), volume.target());
    let id = volume.id;
    let get_sync = format!("zfs get -Ho value sync tank/csi/block/{id}");
    let mut writer = Writer::start(node, &id, &target).unwrap();
    wait_for_mode(node, SKIPPING);
    assert_eq!(count_flushes(node, &target), 0);

    // Now only the pool remembers that the node may be skipping.
    fleet.node0.kill().unwrap();
    fleet.storage.stop().unwrap();
    fleet.start_storage();
    fleet.controller = fleet.controller.within(Duration::from_secs(5));
    volume_of(&fleet, case, &id)
        .modify("sync", "standard")
        .unwrap_err();
    SOON.until_ok(
        storage,
        &format!("grep 'node0 has not turned its flushes on' {STORE}/volumes/{id}.json"),
    );

    // While the change waits, a power cut loses nothing, so the program goes on. The volume can also grow.
    storage.ok(&format!("sync -f {STORE}")).unwrap();
    Outage::PowerCut.happen(storage);
    fleet.start_storage();
    assert!(writer.advance(Duration::from_secs(180)).unwrap());
    let size = storage
        .ok(&format!("zfs get -Hpo value volsize tank/csi/block/{id}"))
        .unwrap();
    let larger = size.trim().parse::<i64>().unwrap() + (16 << 20);
    retry_while_busy(|| volume_of(&fleet, case, &id).expand(larger).map(drop));
    assert_eq!(storage.ok(&get_sync).unwrap(), "always\n");

    // A driver that does not skip flushes answers for the one before it.
    fleet
        .node0
        .start_with(&[("ZVOLT_KEEP_FLUSHES", "true")])
        .unwrap();
    fleet.nodes.insert("node0", fleet.node0.csi().unwrap());
    retry_while_busy(|| volume_of(&fleet, case, &id).modify("sync", "standard"));
    assert_eq!(storage.ok(&get_sync).unwrap(), "standard\n");
    assert!(count_flushes(node, &target) >= 10);

    keep_caches(storage).unwrap();
    assert!(writer.advance(Duration::from_secs(120)).unwrap());
    writer.stop_syncing().unwrap();
    Outage::PowerCut.happen(storage);
    fleet.start_storage();
    check_and_delete(
        &fleet,
        vec![Used {
            case,
            id,
            context,
            writer,
        }],
        Outage::PowerCut,
    );
    fleet.assert_clean();
}

#[test]
fn rule_14_flushes_are_skipped_only_while_the_agent_says_so() {
    let mut fleet = skipping_fleet();
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    if !can_skip_flushes(node) {
        return;
    }
    let case = Case::new("ext4", "", "pooled");
    let id = fleet.create(&case.wanted()).id;
    volume_of(&fleet, case, &id).attach_and_mount("node0");
    wait_for_mode(node, SKIPPING);

    fleet.node0.stop().unwrap();
    wait_for_mode(node, FLUSHING);
    start_node(&mut fleet);
    wait_for_mode(node, SKIPPING);

    fleet.storage.stop().unwrap();
    wait_for_mode(node, FLUSHING);
    fleet.start_storage();
    wait_for_mode(node, SKIPPING);

    // An administrator sets properties by hand. Only the second command concerns flushes.
    let zvol = format!("tank/csi/block/{id}");
    storage
        .ok(&format!(
            "zfs set sync=always compression=lz4 {zvol} && sleep 3"
        ))
        .unwrap();
    wait_for_mode(node, SKIPPING);
    storage
        .ok(&format!("zfs set sync=standard {zvol}"))
        .unwrap();
    wait_for_mode(node, FLUSHING);

    let volume = volume_of(&fleet, case, &id);
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn rule_14_sync_changes_in_one_call_and_raw_volumes_always_flush() {
    let mut fleet = skipping_fleet();
    let node = fleet.vm("node1");
    if !can_skip_flushes(node) {
        return;
    }
    let case = Case::new(RAW, "", "pooled");
    let id = fleet.create(&case.wanted()).id;
    volume_of(&fleet, case, &id).attach_and_mount("node0");

    let mounted = fleet.create(&Case::new("ext4", "", "pooled").wanted());
    mounted.attach_and_mount("node1");
    wait_for_mode(node, SKIPPING);
    mounted.modify("sync", "standard").unwrap();
    assert!(count_flushes(node, &mounted.target()) >= 10);
    mounted.unmount_and_detach("node1");
    mounted.delete();

    // The raw volume was attached first, so it would be skipping by now. Its change needs no answer from the node.
    wait_for_mode(fleet.vm("node0"), FLUSHING);
    fleet.node0.kill().unwrap();
    volume_of(&fleet, case, &id)
        .modify("sync", "standard")
        .unwrap();
    start_node(&mut fleet);
    let raw = volume_of(&fleet, case, &id);
    raw.unmount_and_detach("node0");
    raw.delete();
    fleet.assert_clean();
}

#[test]
fn slow_rule_14_fsync_holds_with_a_killed_driver_and_sync_changed_by_hand() {
    let mut fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    // The case describes the volume as it is at the power cut.
    let case = Case::new("ext4", "standard", "pooled");
    let volume = fleet.create(&case.wanted().parameter("sync", "always"));
    let context = volume.attach_and_mount("node0");
    let mut writer = Writer::start(fleet.vm("node0"), &volume.id, &volume.target()).unwrap();
    let id = volume.id;
    let relax = format!("zfs set sync=standard tank/csi/block/{id}");
    let is_set_back = format!("zfs get -Ho value sync tank/csi/block/{id} | grep always");
    assert!(writer.advance(Duration::from_secs(120)).unwrap());

    storage.ok(&relax).unwrap();
    SOON.until_ok(storage, &is_set_back);

    fleet.node0.kill().unwrap();
    fleet.storage.stop().unwrap();
    storage.ok(&format!("{relax} && sync -f {STORE}")).unwrap();
    keep_caches(storage).unwrap();
    assert!(writer.advance(Duration::from_secs(120)).unwrap());
    writer.stop_syncing().unwrap();
    Outage::PowerCut.happen(storage);
    fleet.start_storage();
    start_node(&mut fleet);
    SOON.until_ok(storage, &is_set_back);
    let used = Used {
        case,
        id,
        context,
        writer,
    };
    check_and_delete(&fleet, vec![used], Outage::PowerCut);
    fleet.assert_clean();
}
