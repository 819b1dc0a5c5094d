//! Rule 14: everything that an fsync has confirmed is there, or the program was told of an error.
//!
//! Moves and takeovers need two storage hosts, and are in `tests/k8s/cluster/durability.rs`.

pub(crate) mod flushes;
mod from_release;
mod mixed_versions;
pub(crate) mod postgres;
mod rewinds;
mod rewound_pools;

use std::collections::HashMap;

use zvolt_bench::job::RAW;
use zvolt_lab::durability::{Case, Writer, keep_caches, write_caches_in_time};
use zvolt_lab::fleet::STORE;
use zvolt_lab::orchestrator::{SHARED, Wanted};
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::wait::Wait;
use zvolt_lab::{BOOT, Vm};
use zvolt_proto::csi;

use crate::fleet::{Fleet, TestVolume, retry_while_busy};
use crate::snapshots::make_from;

/// How the storage host goes down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outage {
    PowerCut,
    Reboot,
}

impl Outage {
    /// Takes the storage host down, and waits until it is up again, without its driver.
    pub(crate) fn happen(self, storage: &Vm) {
        match self {
            Self::PowerCut => storage.reboot_hard().unwrap(),
            Self::Reboot => {
                wait_for_shutdown_service(storage);
                storage.reboot().unwrap();
            }
        }
        storage.wait_ready(BOOT).unwrap();
    }
}

/// The agent starts the service in the background.
fn wait_for_shutdown_service(storage: &Vm) {
    let wait = "timeout 60 sh -c 'until systemctl is-active -q zvolt-shutdown; do sleep 1; done'";
    storage.ok(wait).expect("the agent installs its service");
}

/// A volume on node0 with a program that writes to it.
pub(crate) struct Used {
    case: Case,
    id: String,
    /// What ControllerPublishVolume has answered, which Kubernetes keeps as long as the volume is attached.
    context: HashMap<String, String>,
    writer: Writer<'static>,
}

fn volume_of<'a>(fleet: &'a Fleet, case: Case, id: &str) -> TestVolume<'a> {
    TestVolume {
        fleet,
        id: id.to_owned(),
        fs_type: case.fs_type.into(),
    }
}

/// Starts a writer on a new volume for each case.
fn start_writers(fleet: &Fleet, cases: &[Case]) -> Vec<Used> {
    let start = |case: &Case| {
        let volume = fleet.create(&case.wanted());
        let context = volume.attach_and_mount("node0");
        Used {
            case: *case,
            writer: Writer::start(fleet.vm("node0"), &volume.id, &volume.target()).unwrap(),
            id: volume.id,
            context,
        }
    };
    cases.iter().map(start).collect()
}

/// Starts the writers, and lets each of them have acknowledged writes that no fsync has followed.
pub(crate) fn write_without_syncing(fleet: &Fleet, cases: &[Case]) -> Vec<Used> {
    let mut used = start_writers(fleet, cases);
    keep_caches(fleet.vm("storage0")).unwrap();
    for used in &mut used {
        used.writer.stop_syncing().unwrap();
    }
    used
}

fn health(fleet: &Fleet, id: &str) -> Vec<String> {
    let request = csi::ControllerGetVolumeHealthRequest {
        volume_id: id.into(),
        ..Default::default()
    };
    let mut client = fleet.controller.controller();
    let call = client.controller_get_volume_health(fleet.controller.request(request));
    let health = fleet.controller.call(call).unwrap().volume_health.unwrap();
    let problems = health.health_statuses.into_iter();
    problems.map(|problem| problem.reason).collect()
}

/// After an outage, lets the writers call fsync, checks what they were told and what their volumes have, and deletes these.
pub(crate) fn check_and_delete(fleet: &Fleet, all: Vec<Used>, outage: Outage) {
    let [storage, node0, node1] = ["storage0", "node0", "node1"].map(|name| fleet.vm(name));
    let stop = |mut used: Used| {
        used.writer.sync().unwrap();
        (
            used.case,
            used.id,
            used.context,
            used.writer.stop().unwrap(),
        )
    };
    for (case, id, context, written) in all.into_iter().map(stop).collect::<Vec<_>>() {
        let volume = volume_of(fleet, case, &id);
        let is_lost = outage == Outage::PowerCut && case.loses_its_cache();
        eprintln!("{id}: {written:?}");
        if is_lost && written.error.is_some() {
            check_pod_gets_it_again(&volume, &context, node0);
            written.check(node0, &volume.target()).unwrap();
        }
        assert_eq!(health(fleet, &id) == ["WriteCacheLost"], is_lost, "{id}");
        volume.unmount_and_detach("node0");
        assert_eq!(health(fleet, &id), [""; 0], "{id}");
        volume.attach_and_mount("node1");
        written.check(node1, &volume.target()).unwrap();
        assert_eq!(written.error.is_some(), is_lost, "{id}: {written:?}");
        volume.unmount_and_detach("node1");
        case.check_filesystem(storage, "tank").unwrap();
        volume.delete();
    }
}

/// The old pod cannot use its volume again, and a new one on the same node can, without a new ControllerPublishVolume.
fn check_pod_gets_it_again(volume: &TestVolume<'_>, context: &HashMap<String, String>, node: &Vm) {
    let explain = format!("zvolt explain {}", volume.id);
    let explained = volume.fleet.vm("storage0").ok(&explain).unwrap();
    let explained = explained.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(explained.contains("cache was lost"), "{explained}");
    let path = match volume.fs_type.as_str() {
        RAW => volume.target(),
        _ => format!("{}/records", volume.target()),
    };
    let reopen = format!("dd if=/dev/zero of={path} bs=4k count=1 conv=notrunc,fsync");
    assert_ne!(node.run(&reopen).unwrap().status, 0, "{}", volume.id);
    volume.unpublish("node0").unwrap();
    // kubelet leaves this out if the next pod is there already.
    if volume.fs_type == "xfs" {
        retry_while_busy(|| volume.unstage("node0"));
        volume.stage("node0", context).unwrap();
    }
    volume.publish("node0", context, false).unwrap();
}

fn check_all_cases(outage: Outage) {
    let mut fleet = Fleet::fresh();
    let used = write_without_syncing(&fleet, &Case::ALL);
    outage.happen(fleet.vm("storage0"));
    fleet.start_storage();
    check_and_delete(&fleet, used, outage);
    fleet.assert_clean();
}

#[test]
fn slow_durable_through_a_power_cut() {
    check_all_cases(Outage::PowerCut);
}

#[test]
fn slow_durable_through_a_reboot() {
    check_all_cases(Outage::Reboot);
}

#[test]
fn slow_a_host_that_is_switched_off_serves_until_its_nodes_have_unmounted() {
    let mut fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let node = fleet.vm("node0");
    let cases = [
        Case::new("ext4", "standard", "pooled"),
        Case::new(SHARED, "", ""),
    ];
    let volumes = cases.map(|case| fleet.create(&case.wanted()));
    for volume in &volumes {
        volume.attach_and_mount("node0");
    }
    wait_for_shutdown_service(storage);
    // The connection may end before the command's status arrives.
    drop(storage.run("systemctl poweroff"));
    // A database takes its time to stop.
    node.ok("sleep 40").unwrap();
    let written = volumes.map(|volume| {
        let sum = volume.write("node0");
        volume.unpublish("node0").unwrap();
        volume.unstage("node0").unwrap();
        (volume.id, sum)
    });
    Wait::seconds(150).until("the host is off", || {
        storage.console_tail(20).contains("Power down")
    });
    Outage::PowerCut.happen(storage);
    fleet.start_storage();
    for (case, (id, sum)) in cases.into_iter().zip(written) {
        let volume = volume_of(&fleet, case, &id);
        volume.attach_and_mount("node0");
        assert_eq!(volume.read("node0"), sum);
        volume.unmount_and_delete_by(&fleet.controller, "node0");
    }
    fleet.assert_clean();
}

/// Nobody has the device open during the outage, so the kernel could give its number to the new namespace.
#[test]
fn slow_durable_fsync_fails_for_a_program_that_opens_its_raw_volume_again() {
    let mut fleet = Fleet::fresh();
    let case = Case::new(RAW, "standard", "pooled");
    let id = fleet.create(&case.wanted()).id;
    let volume = volume_of(&fleet, case, &id);
    let (context, target) = (volume.attach_and_mount("node0"), volume.target());
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    keep_caches(storage).unwrap();
    let write = format!("dd if=/dev/urandom of={target} bs=1M count=2 oflag=direct");
    node.ok(&write).unwrap();
    let old_nsid = node.ok("cat /sys/block/nvme?n*/nsid").unwrap();
    Outage::PowerCut.happen(storage);
    fleet.start_storage();
    // Whatever makes the node scan again shows it the new namespace.
    node.ok(&format!(
        "for n in $(seq 120); do now=$(cat /sys/block/nvme?n*/nsid) && [ $now != {} ] && exit; \
         echo 1 | tee /sys/class/nvme/*/rescan_controller; sleep 1; done; exit 1",
        old_nsid.trim()
    ))
    .unwrap();
    assert_ne!(node.run(&format!("sync {target}")).unwrap().status, 0);
    let volume = volume_of(&fleet, case, &id);
    volume.unpublish("node0").unwrap();
    volume.publish("node0", &context, false).unwrap();
    node.ok(&format!("{write} conv=fsync")).unwrap();
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

/// What happens at a shutdown, without the minutes of a reboot. The agent still runs, as it may in a pod.
#[test]
fn rule_14_a_shutdown_cuts_nodes_off_and_then_flushes() {
    let mut fleet = Fleet::fresh();
    let used = write_without_syncing(&fleet, &[Case::new(RAW, "standard", "pooled")]);
    let storage = fleet.vm("storage0");
    let record = || {
        let get = "zfs get -Ho value zfs.csi.randomvariable.co.uk:write-cache tank/csi/block/";
        storage.ok(&format!("{get}{}", used[0].id)).unwrap()
    };
    let boot_id = storage.ok("cat /proc/sys/kernel/random/boot_id").unwrap();
    assert_eq!(record(), boot_id);
    wait_for_shutdown_service(storage);
    let as_lost =
        "cd /run/zvolt; mkdir -p lost; touch lost/tank; sh shutdown.sh flush; rm lost/tank";
    storage.ok(as_lost).unwrap();
    assert_eq!(
        record(),
        boot_id,
        "a pool that another host has is left alone"
    );
    storage.ok("systemctl stop zvolt-shutdown").unwrap();
    fleet.storage.wait_dead().unwrap();
    assert_eq!(record(), "flushed\n");
    let open = storage.ok("ss -Htn state established sport = :4420; ss -Hltn sport = :4420");
    assert_eq!(open.unwrap(), "", "no node can write");
    let doctor = storage.run("zvolt doctor").unwrap().stdout;
    assert!(doctor.contains("write-cache.shutdown"), "{doctor}");
    write_caches_in_time(storage).unwrap();
    fleet.start_storage();
    assert_eq!(record(), boot_id, "the next power cut must count");
    check_and_delete(&fleet, used, Outage::Reboot);
    fleet.assert_clean();
}

#[test]
fn rule_14_no_volume_inherits_what_would_surprise_a_pod() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    storage
        .ok("truncate -s 2G /var/tmp/odd.img && zpool create -f -O mountpoint=none -O sync=disabled -O readonly=on \
             -O snapdir=visible -O casesensitivity=insensitive -O normalization=formD odd /var/tmp/odd.img")
        .unwrap();
    let in_pool = |wanted: Wanted| wanted.size(64 << 20).parameter("pool", "odd");
    let cached = fleet.create(&in_pool(Case::new(RAW, "standard", "pooled").wanted()));
    let source = ContentSource::Volume(&cached.id);
    let clone = make_from(&fleet, &in_pool(Wanted::named("pvc-clone").fs(RAW)), source);
    let shared = fleet.create(&in_pool(Case::new(SHARED, "", "").wanted()));
    let get = |properties: &str, dataset: String| {
        let values = storage.ok(&format!("zfs list -Ho {properties} odd/csi/{dataset}"));
        values
            .unwrap()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(
        get("sync,readonly", format!("block/{}", cached.id)),
        "standard off"
    );
    assert_eq!(
        get("sync,readonly", format!("block/{}", clone.id)),
        "always off"
    );
    let properties = "sync,readonly,snapdir,casesensitivity,normalization,utf8only";
    let found = get(properties, format!("fs/{}", shared.id));
    assert_eq!(found, "standard off hidden sensitive none off");
    for volume in [clone, cached, shared] {
        volume.delete();
    }
    storage
        .ok("udevadm settle; zpool destroy odd; rm /var/tmp/odd.img")
        .unwrap();
    fleet.assert_clean();
}

/// The target waits for the data of a write whose command it has accepted, also after the fence.
#[test]
fn rule_04_a_fenced_node_that_writes_slowly_holds_up_no_other() {
    let fleet = Fleet::fresh();
    let [slow, other] = ["pvc-slow", "pvc-other"]
        .map(|name| fleet.create(&Wanted::named(name).fs(RAW).parameter("attach", "pooled")));
    slow.attach_and_mount("node0");
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    node.ok("tc qdisc add dev lan0 root tbf rate 400kbit burst 16k latency 400ms")
        .unwrap();
    let write = format!(
        "dd if=/dev/urandom of={} bs=1200k count=1 oflag=direct",
        slow.target()
    );
    let mut write = node.spawn(&write).unwrap();
    node.ok("timeout 20 sh -c 'until tc -s qdisc show dev lan0 | grep -qE \"Sent [0-9]{6}\"; do :; done'")
        .unwrap();
    slow.detach("node0").unwrap();
    other.attach_and_mount("node1");
    let was_still_writing = !write.is_done().unwrap();
    node.ok("tc qdisc del dev lan0 root").unwrap();
    write.wait().unwrap();
    assert!(was_still_writing, "{}", storage.kernel_log().unwrap());
    slow.unmount_and_detach("node0");
    other.unmount_and_detach("node1");
    slow.delete();
    other.delete();
    fleet.assert_clean();
}

/// Nobody has mounted the dataset since the power cut, so ZFS has not replayed its intent log.
#[test]
fn slow_durable_in_a_clone_that_is_made_right_after_a_power_cut() {
    let mut fleet = Fleet::fresh();
    let case = Case::new(SHARED, "", "");
    let mut used = write_without_syncing(&fleet, &[case]).remove(0);
    used.writer.sync().unwrap();
    let written = used.writer.stop().unwrap();
    volume_of(&fleet, case, &used.id)
        .unpublish("node0")
        .unwrap();
    volume_of(&fleet, case, &used.id).unstage("node0").unwrap();
    // As if the node had been fenced while the storage host was down.
    fleet.storage.kill().unwrap();
    let storage = fleet.vm("storage0");
    storage
        .ok(&format!(
            "cd {STORE}/volumes && jq '.status |= (.mappedInitiators = [] | .publishedInitiators = [] | del(.placements))' \
             {0}.json > /run/volume && cp /run/volume {0}.json && sync {0}.json .",
            used.id
        ))
        .unwrap();
    Outage::PowerCut.happen(storage);
    fleet.start_storage();
    let wanted = Wanted {
        name: "pvc-clone".into(),
        ..case.wanted()
    };
    let clone = make_from(&fleet, &wanted, ContentSource::Volume(&used.id));
    clone.attach_and_mount("node1");
    written.check(fleet.vm("node1"), &clone.target()).unwrap();
    clone.unmount_and_detach("node1");
    clone.delete();
    volume_of(&fleet, case, &used.id).delete();
    fleet.assert_clean();
}
