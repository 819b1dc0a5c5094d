//! What a node finds out about mounts that have failed, and about mounts that only wait.

use zvolt_bench::job::RAW;
use zvolt_lab::Vm;
use zvolt_lab::fleet::Member;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::wait::{Wait, accept};
use zvolt_proto::csi;

use crate::durability::Outage;
use crate::fleet::{Fleet, SOON, TestVolume, lab, retry_while_busy};
use crate::metrics::{ADDRESS, scrape};
use crate::shares;

const NODE: &str = "node0";

fn fleet_with_metrics() -> Fleet {
    let fleet = Fleet::fresh();
    for member in [&fleet.storage, &fleet.node0] {
        member.stop().unwrap();
        member.start_with(&[("ZVOLT_METRICS", ADDRESS)]).unwrap();
    }
    Fleet::fresh()
}

fn mounted<'a>(fleet: &'a Fleet, wanted: &Wanted, node: &str) -> TestVolume<'a> {
    let volume = fleet.create(wanted);
    volume.attach_and_mount(node);
    volume
}

fn faults(vm: &Vm) -> Vec<String> {
    let text = scrape(vm);
    let samples = text
        .lines()
        .filter_map(|line| line.strip_prefix("zvolt_mount_faults"));
    samples.map(str::to_owned).collect()
}

/// Waits until this is the node's only fault, and checks that `explain` agrees.
fn wait_for_fault(volume: &TestVolume<'_>, node: &str, cause: &str) {
    let vm = volume.fleet.vm(node);
    let expected = [format!("{{volume=\"{}\",cause=\"{cause}\"}} 1", volume.id)];
    Wait::seconds(60).every_ms(500).until(&expected[0], || {
        accept(faults(vm), |found| *found == expected)
    });
    let explained = vm.run(&format!(
        "/usr/local/bin/zvolt explain {} --output json | jq -r .[0].reason",
        volume.id
    ));
    let reason = match cause {
        "FilesystemShutDown" if is_readable_after_abort(volume, node) => "FilesystemReadOnly",
        _ => cause,
    };
    assert_eq!(explained.unwrap().stdout.trim(), reason);
}

/// On recent kernels an aborted ext4 can still be read, and `explain` says so.
fn is_readable_after_abort(volume: &TestVolume<'_>, node: &str) -> bool {
    let script = format!("grep -q ' {} .*emergency_ro' /proc/mounts", volume.target());
    volume.fleet.vm(node).run(&script).unwrap().status == 0
}

fn is_inaccessible(volume: &TestVolume<'_>, node: &str) -> bool {
    let socket = &volume.fleet.nodes[node];
    let request = socket.request(csi::NodeGetVolumeHealthRequest {
        volume_id: volume.id.clone(),
        staging_target_path: volume.staging(),
        volume_publish_path: volume.target(),
    });
    let health = socket.call(socket.node().node_get_volume_health(request));
    let problems = health.unwrap().volume_health.unwrap().health_statuses;
    problems
        .iter()
        .any(|problem| problem.status() == csi::VolumeHealthErrorType::Inaccessible)
}

fn remove(volume: &TestVolume<'_>, node: &str) {
    volume.unpublish(node).unwrap();
    retry_while_busy(|| volume.unstage(node));
    volume.detach(node).unwrap();
    volume.delete();
}

#[test]
fn fault_a_filesystem_that_has_shut_down_is_told_from_one_with_errors() {
    let fleet = fleet_with_metrics();
    for node in [NODE, "storage0"] {
        let volume = mounted(&fleet, &Wanted::named(&format!("aborted-{node}")), node);
        let path = volume.staging();
        for (reaction, cause) in [
            ("continue", "FilesystemErrors"),
            ("remount-ro", "FilesystemShutDown"),
        ] {
            let error = format!(
                "mount -o remount,errors={reaction} {path} && echo test > /sys/fs/ext4/$(basename $(findmnt -no SOURCE {path}))/trigger_fs_error"
            );
            fleet.vm(node).ok(&error).unwrap();
            wait_for_fault(&volume, node, cause);
            assert_eq!(is_inaccessible(&volume, node), reaction != "continue");
        }
        // On some kernels, this replaces the last error that ext4 has recorded.
        let create = format!("! mkdir {path}/folder && sleep 1");
        fleet.vm(node).ok(&create).unwrap();
        wait_for_fault(&volume, node, "FilesystemShutDown");
        remove(&volume, node);
    }
    let volume = fleet.create(&Wanted::named("shut").fs("xfs").size(320 << 20));
    let context = volume.attach_and_mount(NODE);
    assert_eq!(faults(fleet.vm(NODE)), [""; 0]);
    fleet
        .vm(NODE)
        .ok(&format!("xfs_io -x -c shutdown {}", volume.target()))
        .unwrap();
    wait_for_fault(&volume, NODE, "FilesystemShutDown");
    // kubelet skips the unstage if the next pod already wants the volume.
    volume.unpublish(NODE).unwrap();
    volume.publish(NODE, &context, false).unwrap();
    volume.write(NODE);
    remove(&volume, NODE);
    fleet.assert_clean();
}

#[test]
fn fault_an_aborted_journal_is_noticed_although_nobody_writes_again() {
    let fleet = fleet_with_metrics();
    let volume = mounted(&fleet, &Wanted::named("given-up"), NODE);
    let set_read_only = |value| {
        let script = format!("zfs set readonly={value} tank/csi/block/{}", volume.id);
        fleet.vm("storage0").ok(&script).unwrap();
    };
    set_read_only("on");
    let script = format!(
        "cd {} && : > file && ! sync file && grep -x 0 /sys/fs/ext4/nvme*/errors_count",
        volume.target()
    );
    fleet
        .vm(NODE)
        .ok(&script)
        .expect("the commit fails, and ext4 knows of no error");
    wait_for_fault(&volume, NODE, "FilesystemShutDown");
    set_read_only("off");
    remove(&volume, NODE);
    fleet.assert_clean();
}

#[test]
fn fault_a_mount_that_waits_is_not_dead_but_a_fenced_one_is() {
    let fleet = fleet_with_metrics();
    let vm = fleet.vm(NODE);
    let volumes = [
        (Wanted::named("gone"), "DeviceGone"),
        (Wanted::named("gone-raw").fs(RAW), "DeviceGone"),
        (shares::wanted("stale-1"), "StaleRoot"),
        (shares::wanted("stale-2"), "StaleRoot"),
    ];
    let volumes = volumes.map(|(wanted, cause)| (mounted(&fleet, &wanted, NODE), cause));
    vm.cut_network().unwrap();
    SOON.until_ok(vm, "grep -q connecting /sys/class/nvme/*/state");
    for _ in 0..3 {
        assert_eq!(faults(vm), [""; 0]);
    }
    let probes = vm.ok("cat /proc/$(pgrep -xo zvolt)/task/*/comm | grep -c mount-probe");
    assert_eq!(probes.unwrap().trim(), "1", "one waits for the NFS server");
    vm.restore_network().unwrap();
    for (volume, cause) in &volumes {
        let data = format!(
            r#"{{"driverName":"{}","volumeHandle":"{}"}}"#,
            zvolt::model::DRIVER_NAME,
            volume.id
        );
        vm.ok(&format!(
            "echo '{data}' > $(dirname {})/vol_data.json",
            volume.target()
        ))
        .unwrap();
        volume.detach(NODE).unwrap();
        wait_for_fault(volume, NODE, cause);
        vm.ok(&format!("rm $(dirname {})/vol_data.json", volume.target()))
            .unwrap();
        remove(volume, NODE);
    }
    fleet.assert_clean();
}

#[test]
fn slow_a_path_that_stays_down_does_not_keep_a_disk_whose_cache_was_lost() {
    let mut fleet = Fleet::fresh().with_storage(Member::storage(lab()).with_multipath());
    let vm = fleet.vm(NODE);
    let both_live = "[ $(cat /sys/class/nvme/*/state | grep -c live) = 2 ]";
    let pooled = |name| Wanted::named(name).parameter("attach", "pooled");
    let [lost, kept] = [
        pooled("cached").parameter("sync", "standard"),
        pooled("neighbour"),
    ]
    .map(|wanted| {
        let volume = fleet.create(&wanted);
        let context = volume.attach_and_mount(NODE);
        (volume.write(NODE), context, volume.id)
    });
    SOON.until_ok(vm, both_live);
    let route = format!("blackhole {}", fleet.vm("storage0").ipv4());
    vm.ok(&format!("ip route add {route}")).unwrap();
    Outage::PowerCut.happen(fleet.vm("storage0"));
    fleet.start_storage();
    let volume_of = |id| TestVolume {
        fleet: &fleet,
        id,
        fs_type: "ext4".into(),
    };
    let (written, context, id) = lost;
    let lost = volume_of(id);
    let kept = volume_of(kept.2);
    let gone = vm.ok(&format!(
        "disk=$(grep -F ' {} ' /proc/self/mountinfo | cut -d' ' -f3); \
         for _ in $(seq 100); do [ -e /sys/dev/block/$disk ] || exit 0; sleep 1; done; exit 1",
        lost.staging()
    ));
    vm.ok(&format!("ip route del {route}")).unwrap();
    gone.expect("the old disk is removed");
    lost.unpublish(NODE).unwrap();
    lost.publish(NODE, &context, false).unwrap();
    assert_eq!(lost.read(NODE), written);
    kept.write(NODE);
    vm.ok(&format!(
        "for _ in $(seq 100); do {both_live} && exit; sleep 1; done; exit 1"
    ))
    .unwrap();
    for volume in [&lost, &kept] {
        remove(volume, NODE);
    }
    fleet.assert_clean();
}

/// Each scrape has the node probe the staging mount.
#[test]
fn slow_an_unstage_succeeds_while_the_node_looks_for_dead_mounts() {
    let fleet = fleet_with_metrics();
    let (volume, vm) = (fleet.create(&Wanted::named("watched")), fleet.vm(NODE));
    let context = volume.attach(NODE).unwrap();
    let scrapes = format!(
        "for _ in $(seq 50); do exec 3<>/dev/tcp/{}; printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3; \
         read -r -d '' <&3; [[ $REPLY == *' 200 OK'* ]] || exit; done",
        ADDRESS.replace(':', "/")
    );
    std::thread::scope(|scope| {
        let pods = scope.spawn(|| {
            for _ in 0..100 {
                volume.stage(NODE, &context).unwrap();
                volume.publish(NODE, &context, false).unwrap();
                volume.unpublish(NODE).unwrap();
                volume.unstage(NODE).unwrap();
            }
        });
        while !pods.is_finished() {
            vm.ok(&scrapes).unwrap();
        }
    });
    volume.detach(NODE).unwrap();
    volume.delete();
}
