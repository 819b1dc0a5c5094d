//! Writes that a node still had in its queues when it was fenced must never reach the volume after another node has written.
//!
//! Linux keeps such writes without a time limit, and sends them as soon as it has a path again, before it checks which namespace
//! that path leads to.

use std::time::Duration;

use zvolt_bench::job::RAW;
use zvolt_lab::earlier::{EarlierDriver, runs_on};
use zvolt_lab::fleet::{Member, STORE};
use zvolt_lab::orchestrator::Wanted;

use crate::fleet::{Fleet, SOON, TestVolume, lab};
use crate::shares;

/// When the network of the node is cut, relative to the fence.
#[derive(Debug, Clone, Copy)]
enum Cut {
    Before,
    During,
    After,
}

/// What happens to the node before its network is back.
#[derive(Debug, Clone, Copy)]
enum Meanwhile {
    Nothing,
    DriverRestarts,
    MachineReboots,
}

use Cut::{After, Before, During};
use Meanwhile::{DriverRestarts, MachineReboots, Nothing};

/// The path that both nodes write: the device, or a file that is overwritten in place.
fn data_path(volume: &TestVolume<'_>) -> String {
    match volume.fs_type.as_str() {
        RAW => volume.target(),
        _ => format!("{}/data", volume.target()),
    }
}

fn write(from: &str, to: &str) -> String {
    format!("dd if={from} of={to} bs=1M count=64 conv=notrunc,fsync status=none")
}

fn checksum(volume: &TestVolume<'_>, node: &str) -> String {
    let read = format!("dd if={} bs=1M count=64 status=none", data_path(volume));
    let out = volume.fleet.vm(node).ok(&format!("{read} | sha256sum"));
    out.unwrap()
}

fn check_old_writes(attach: &str, fs_type: &str, cut: Cut, meanwhile: Meanwhile) {
    eprintln!("{attach}, {fs_type}: the link goes {cut:?} the fence, then {meanwhile:?}");
    let mut fleet = Fleet::fresh();
    let wanted = Wanted::named("pvc-fenced").fs(fs_type);
    let volume = fleet.create(&wanted.parameter("attach", attach));
    let (node, file) = (fleet.vm("node0"), data_path(&volume));
    volume.attach_and_mount("node0");
    node.ok(&write("/dev/zero", &file)).unwrap();
    if matches!(cut, Before) {
        node.cut_network().unwrap();
    }
    let old = node
        .spawn(&format!("while {}; do :; done", write("/dev/zero", &file)))
        .unwrap();
    // Now the kernel is writing back, and has requests in its queues.
    node.ok("until grep -q '^Writeback: *[1-9][0-9]* kB' /proc/meminfo; do :; done")
        .unwrap();
    std::thread::scope(|scope| {
        let fence = scope.spawn(|| volume.detach("node0"));
        if matches!(cut, During) {
            node.cut_network().unwrap();
        }
        fence.join().unwrap().unwrap();
    });
    if matches!(cut, After) {
        node.cut_network().unwrap();
    }

    volume.attach_and_mount("node1");
    let new = write("/dev/urandom", &file);
    fleet.vm("node1").ok(&new).unwrap();
    let written = checksum(&volume, "node1");
    volume.unmount_and_detach("node1");
    let context = volume.attach("node0").unwrap();
    let id = volume.id;
    match meanwhile {
        Nothing => {}
        DriverRestarts => {
            fleet.node0.kill().unwrap();
            fleet.node0.start().unwrap();
        }
        MachineReboots => {
            node.reboot_hard().unwrap();
            node.wait_ready(Duration::from_secs(300)).unwrap();
            fleet.node0.start().unwrap();
            fleet.nodes.insert("node0", fleet.node0.csi().unwrap());
        }
    }
    node.restore_network().unwrap();

    let volume = TestVolume {
        fleet: &fleet,
        id,
        fs_type: fs_type.into(),
    };
    if !matches!(meanwhile, MachineReboots) {
        old.wait().unwrap();
        let late = node.run(&write("/dev/zero", &file)).unwrap();
        assert_ne!(late.status, 0, "the old device must not take writes");
    }
    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();
    volume.stage("node0", &context).unwrap();
    volume.publish("node0", &context, false).unwrap();
    assert_eq!(
        checksum(&volume, "node0"),
        written,
        "{cut:?}, {meanwhile:?}"
    );
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

/// All cases together take a quarter of an hour. The first four cover every value; the others run only with
/// `ZVOLT_FENCES=all`.
const CASES: [(&str, &str, Cut, Meanwhile); 12] = [
    ("pooled", "ext4", Before, Nothing),
    ("pooled", RAW, During, DriverRestarts),
    ("per-volume", "ext4", After, MachineReboots),
    ("per-volume", RAW, Before, Nothing),
    ("pooled", "ext4", During, MachineReboots),
    ("pooled", "ext4", After, DriverRestarts),
    ("pooled", RAW, Before, MachineReboots),
    ("pooled", RAW, After, Nothing),
    ("per-volume", "ext4", Before, DriverRestarts),
    ("per-volume", "ext4", During, Nothing),
    ("per-volume", RAW, During, MachineReboots),
    ("per-volume", RAW, After, DriverRestarts),
];

#[test]
fn rule_04_old_writes_never_land_on_new_ones() {
    let all = std::env::var("ZVOLT_FENCES").is_ok_and(|which| which == "all");
    let cases = if all { CASES.len() } else { 4 };
    for (attach, fs_type, cut, meanwhile) in &CASES[..cases] {
        check_old_writes(attach, fs_type, *cut, *meanwhile);
    }
}

/// The store has node0's admission again, which has ended since the backup. The agent knows that only from the pool.
#[test]
fn rule_04_old_writes_do_not_land_after_the_store_is_restored() {
    let block = |attach| {
        Wanted::named("pvc-fenced")
            .fs(RAW)
            .parameter("attach", attach)
    };
    for wanted in [
        block("pooled"),
        block("per-volume"),
        shares::wanted("pvc-fenced"),
    ] {
        check_restored_store(Fleet::fresh(), &wanted, |_| {});
    }
}

/// Without keys, no driver is connected to the agent, which so cannot tell a node that has let go from one that is away.
#[test]
fn rule_04_a_fence_outlasts_its_agent_and_a_restore_on_a_host_without_keys() {
    let mut fleet = Fleet::fresh().with_storage(Member::storage(lab()).with_access(None));
    for name in ["node0", "node1"] {
        let without_ticket = Member::node(lab(), name).with_access(None);
        without_ticket.stop().unwrap();
        without_ticket.start().unwrap();
        fleet.nodes.insert(name, without_ticket.csi().unwrap());
    }
    check_restored_store(fleet, &Wanted::named("pvc-fenced").fs(RAW), lose_the_record);
}

/// The agent still has the node's session then.
#[test]
fn rule_04_a_fence_right_after_a_cut_link_outlasts_its_agent_and_a_restore() {
    check_restored_store(
        Fleet::fresh(),
        &Wanted::named("pvc-fenced").fs(RAW),
        lose_the_record,
    );
}

#[test]
fn rule_04_a_fence_outlasts_a_full_record_and_a_restore() {
    check_restored_store(
        Fleet::fresh(),
        &Wanted::named("pvc-fenced").fs(RAW),
        fill_the_record,
    );
}

#[test]
fn slow_upgrade_an_older_agent_finds_a_pinned_fence() {
    let mut earlier = None;
    let wanted = Wanted::named("pvc-fenced").fs(RAW);
    check_restored_store(Fleet::fresh(), &wanted, |fleet| {
        let storage = fleet.vm("storage0");
        SOON.until_ok(storage, &format!("{GET_RECORD} | grep -F '!'"));
        fleet.storage.stop().unwrap();
        // Only the pinned entry is left, as after many detaches.
        let pinned = format!("$({GET_RECORD} | grep -oE '[0-9a-f]+!')");
        storage
            .ok(&format!("zfs set {RECORD}={pinned} {DATASET}"))
            .unwrap();
        earlier = Some(EarlierDriver::install(lab(), "ab42570").unwrap());
        fleet.storage.start().unwrap();
        assert!(runs_on(storage).unwrap());
    });
}

/// The older agent does not read the later pages of the record, but leaves them alone.
#[test]
fn slow_upgrade_a_long_record_of_fences_outlasts_an_older_agent() {
    let wanted = Wanted::named("pvc-fenced").fs(RAW);
    check_restored_store(Fleet::fresh(), &wanted, |fleet| {
        let volume = TestVolume {
            fleet,
            id: "pvc-fenced".into(),
            fs_type: RAW.into(),
        };
        let use_and_stop = || {
            volume.attach_and_mount("node1");
            volume.unmount_and_detach("node1");
            fleet.storage.stop().unwrap();
        };
        fill_the_record(fleet);
        use_and_stop();
        let earlier = EarlierDriver::install(lab(), "ab42570").unwrap();
        fleet.storage.start().unwrap();
        assert!(runs_on(fleet.vm("storage0")).unwrap());
        use_and_stop();
        drop(earlier);
        fleet.storage.start().unwrap();
    });
}

const DATASET: &str = "tank/csi/block/pvc-fenced";
const RECORD: &str = "zfs.csi.randomvariable.co.uk:ended";
const GET_RECORD: &str =
    "zfs get -Ho value zfs.csi.randomvariable.co.uk:ended tank/csi/block/pvc-fenced";

/// Leaves the pool as if 500 more nodes had been fenced while they were unreachable.
fn fill_the_record(fleet: &Fleet) {
    fleet.storage.stop().unwrap();
    let fill =
        format!("zfs set {RECORD}=\"$(seq -s ' ' -f %012g! 500) $({GET_RECORD})\" {DATASET}");
    fleet.vm("storage0").ok(&fill).unwrap();
    fleet.storage.start().unwrap();
}

/// Leaves the pool as if the agent had died before it could record the fence.
fn lose_the_record(fleet: &Fleet) {
    fleet.storage.kill().unwrap();
    let forget = format!("zpool sync tank; zfs inherit {RECORD} {DATASET}");
    fleet.vm("storage0").ok(&forget).unwrap();
    fleet.storage.start().unwrap();
}

fn check_restored_store(mut fleet: Fleet, wanted: &Wanted, after_fence: impl FnOnce(&Fleet)) {
    let volume = fleet.create(wanted);
    let (node, storage) = (fleet.vm("node0"), fleet.vm("storage0"));
    let file = data_path(&volume);
    let write = |from| {
        format!("dd if={from} of={file} bs=64k count=1 oflag=direct conv=notrunc status=none")
    };
    let read = format!("dd if={file} bs=64k count=1 iflag=direct status=none | sha256sum");
    volume.attach_and_mount("node0");
    node.ok(&write("/dev/zero")).unwrap();
    storage
        .ok(&format!("cp -aT {STORE} /var/tmp/backup"))
        .unwrap();
    node.cut_network().unwrap();
    let old = node.spawn(&write("/dev/zero")).unwrap();
    volume.detach("node0").unwrap();
    after_fence(&fleet);
    volume.attach_and_mount("node1");
    fleet.vm("node1").ok(&write("/dev/urandom")).unwrap();
    let written = fleet.vm("node1").ok(&read).unwrap();
    volume.unmount_and_detach("node1");

    let id = volume.id;
    fleet.storage.stop().unwrap();
    let restore = format!("rm -r {STORE} && mv /var/tmp/backup {STORE}");
    storage.ok(&restore).unwrap();
    if wanted.parameters.contains_key("nfsExportCIDRs") {
        // Until then, the NFS server would refuse the old share from its cache.
        storage.ok("sync").unwrap();
        storage.reboot_hard().unwrap();
        storage.wait_ready(Duration::from_secs(300)).unwrap();
        let import = "systemctl start zvolt-lab-pool && udevadm settle";
        storage.ok(import).unwrap();
    }
    fleet.start_storage();
    node.restore_network().unwrap();
    let late = old.wait().unwrap();
    assert_ne!(late.status, 0, "{wanted:?}: the old write has landed");
    let volume = TestVolume {
        fleet: &fleet,
        id,
        fs_type: wanted.fs_type.clone(),
    };
    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();
    volume.attach_and_mount("node0");
    assert_eq!(node.ok(&read).unwrap(), written, "{wanted:?}");
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}
