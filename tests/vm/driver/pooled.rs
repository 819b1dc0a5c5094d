//! Volumes with `attach: pooled`: a node has one connection for all volumes of a pool, and keeps it.

use std::time::Duration;

use zvolt_lab::durability::count_records;
use zvolt_lab::fleet::{Member, TICKETS, disconnect_pooled, warm};
use zvolt_lab::orchestrator::Wanted;

use crate::copies::WAIT;
use crate::fleet::{Fleet, TestVolume, lab};
use crate::has_linux;

fn pooled<'a>(fleet: &'a Fleet, name: &str) -> TestVolume<'a> {
    fleet.create(&Wanted::named(name).parameter("attach", "pooled"))
}

/// The steps of the last call of this name for the volume.
fn steps(volume: &TestVolume<'_>, node: &str, call: &str) -> Vec<String> {
    let operations = volume.fleet.nodes[node].operations(&volume.id).unwrap();
    let last = operations.iter().rfind(|o| o.name == call).unwrap();
    last.steps.iter().map(|step| step.name.clone()).collect()
}

/// The subsystem, the namespace ID and the UUID of every namespace in a pooled subsystem.
fn pooled_namespaces(fleet: &Fleet) -> String {
    let script = "cd /sys/kernel/config/nvmet/subsystems && \
        for n in *.pool:*/namespaces/*; do [ -e $n ] && echo $n $(cat $n/enable $n/device_uuid); done; true";
    fleet.vm("storage0").ok(script).unwrap()
}

fn controllers(fleet: &Fleet, node: &str) -> usize {
    let all = fleet.vm(node).ok("ls /sys/class/nvme").unwrap();
    all.lines().count()
}

/// Two of three volumes on a node share a connection, and ControllerUnpublishVolume detaches one of these two while the node
/// writes to it.
#[test]
fn rule_04_a_node_that_kept_its_mount_is_fenced_and_keeps_its_other_volumes() {
    let fleet = Fleet::fresh();
    let (one, two) = (
        pooled(&fleet, "pvc-pooled-1"),
        pooled(&fleet, "pvc-pooled-2"),
    );
    let alone = fleet.create(&Wanted::named("pvc-alone").per_volume());
    one.attach_and_mount("node0");
    assert!(steps(&one, "node0", "NodeStageVolume").contains(&"fabrics.connect".to_owned()));
    two.attach_and_mount("node0");
    let warm_steps = steps(&two, "node0", "NodeStageVolume");
    assert!(
        !warm_steps.iter().any(|s| s.starts_with("fabrics.")),
        "{warm_steps:?}"
    );
    alone.attach_and_mount("node0");
    assert_eq!(controllers(&fleet, "node0"), 2);
    let bounds = fleet
        .vm("node0")
        .ok("cat /sys/class/nvme/nvme*/nvme*/queue/max_sectors_kb | sort -u")
        .unwrap();
    // Linux before 6.3 sets it back to its default, 1280, at each scan. A target refuses over 4096.
    let is_bounded = match has_linux(fleet.vm("node0"), [6, 3]) {
        true => bounds.trim() == "1024",
        false => bounds.lines().all(|kib| matches!(kib, "1024" | "1280")),
    };
    assert!(is_bounded, "a path has another bound: {bounds}");
    let sum = one.write("node0");
    let writers = [&two, &alone].map(|volume| volume.start_writer("node0"));
    let fenced = one.start_writer("node0");
    one.detach("node0").unwrap();
    let written = fenced.written().unwrap();
    one.assert_takes_no_write("node0");
    one.attach_and_mount("node1");
    assert_eq!(one.read("node1"), sum);
    let no_late_write = format!("[ ! -e {}/late ]", one.target());
    fleet.vm("node1").ok(&no_late_write).unwrap();
    let confirmed = fenced.wait_for_failure().unwrap().confirmed;
    let kept = count_records(fleet.vm("node1"), &one.target()).unwrap();
    assert!(
        (confirmed..=written + 1).contains(&kept),
        "what was confirmed is there, and nothing came later: {confirmed}, {written}, {kept}"
    );
    for writer in writers {
        writer.finish_and_check(lab()).unwrap();
    }
    one.unmount_and_detach("node1");
    one.unpublish("node0").unwrap();
    one.unstage("node0").unwrap();
    for volume in [&two, &alone] {
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    one.delete();
    fleet.assert_clean();
    assert_eq!(
        controllers(&fleet, "node0"),
        1,
        "the connection is kept for the next volume"
    );
}

#[test]
fn a_node_with_many_hosts_runs_discovery_only_where_it_has_a_subsystem() {
    let fleet = Fleet::fresh();
    // The agent has to forget the subsystems of earlier tests.
    let fleet = fleet.with_storage(Member::storage(lab()));
    let vm = fleet.vm("node0");
    let volume = pooled(&fleet, "pvc-later");
    let address = fleet.vm("storage0").ipv4();
    fleet.node0.stop().unwrap();
    let node0 = Member::node(lab(), "node0").discovering(&[format!("{address}:4420")]);
    node0.start().unwrap();
    let sockets = || {
        vm.ok("ss -Htn state established dport = :4420")
            .unwrap()
            .lines()
            .count()
    };
    WAIT.until("discovery runs", || sockets() == 1);

    // With one of storage0's addresses, they would get its logins.
    let address6 = fleet.vm("storage0").ipv6();
    vm.ok(&format!(
        "cd {TICKETS}; for n in 1 2 3 4; do sed \"s/storage0/other$n/; s/{address}/127.0.0.1/; s/{address6}/::1/\" storage0 > other$n; done"
    ))
    .unwrap();
    WAIT.until("discovery has ended", || sockets() == 0);
    volume.attach("node0").unwrap();
    WAIT.until("the node connects by itself", || vm.ok("ls /dev/nvme*n1"));

    vm.ok(&format!("rm {TICKETS}/other?")).unwrap();
    volume.detach("node0").unwrap();
    volume.delete();
    node0.stop().unwrap();
    fleet.node0.start().unwrap();
    fleet.assert_clean();
}

/// A node that knows the portal is connected before kubelet calls: as soon as it has a subsystem, and when its driver starts. A
/// portal where nobody answers holds up nothing, and a list of portals may change.
#[test]
fn a_node_that_discovers_its_subsystems_connects_before_a_stage() {
    const FOLDER: &str = "/run/portals";
    let fleet = Fleet::fresh();
    let (storage, vm) = (fleet.vm("storage0"), fleet.vm("node0"));
    fleet.node0.stop().unwrap();
    let unanswered = format!("mkdir -p {FOLDER}; echo 10.77.0.99:4420 > {FOLDER}/everywhere");
    vm.ok(&unanswered).unwrap();
    let node0 = Member::node(lab(), "node0").discovering_from(FOLDER);
    node0.start().unwrap();
    let both = format!(
        "echo {}:4420 | cat {FOLDER}/everywhere - > {FOLDER}/new; mv {FOLDER}/new {FOLDER}/everywhere",
        storage.ipv4()
    );
    vm.ok(&both).unwrap();
    let mut nodes = fleet.nodes.clone();
    nodes.insert("node0", node0.csi().unwrap());
    let fleet = Fleet { nodes, ..fleet };
    let volume = pooled(&fleet, "pvc-early");
    let context = volume.attach("node0").unwrap();
    let wait_for_device = || {
        let device = "timeout 30 sh -c 'until [ -e /dev/nvme*n1 ]; do sleep 0.1; done'";
        vm.ok(device).expect("the node connects by itself");
    };
    wait_for_device();
    volume.stage("node0", &context).unwrap();
    let first = steps(&volume, "node0", "NodeStageVolume");
    assert!(
        !first.iter().any(|s| s.starts_with("fabrics.")),
        "{first:?}"
    );
    volume.unstage("node0").unwrap();
    // A boot leaves no connection either.
    node0.stop().unwrap();
    disconnect_pooled(vm).unwrap();
    node0.start().unwrap();
    wait_for_device();
    volume.detach("node0").unwrap();
    volume.delete();
    node0.stop().unwrap();
    fleet.assert_clean();
}

/// The storage host gets another address. The next volume of the pool is connected there, and those that are mounted already
/// continue on the new connection. The writes that they had queued must not be larger than the target takes.
#[test]
fn outage_mounted_volumes_continue_at_another_address() {
    let fleet = Fleet::fresh();
    let mounted = ["pvc-moved-1", "pvc-moved-2"].map(|name| pooled(&fleet, name));
    for volume in &mounted {
        volume.attach_and_mount("node0");
    }
    let next = pooled(&fleet, "pvc-moved-3");
    let mut context = next.attach("node0").unwrap();
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    let address = format!("{}/24 dev lan0", storage.ipv4());
    let lost = "dmesg | grep -c 'nvmet: .* keep-alive timer .* expired' || true";
    let before = storage.ok(lost).unwrap();
    storage.ok(&format!("ip address del {address}")).unwrap();
    // Direct I/O reaches the kernel in one piece. It waits for a path.
    for volume in &mounted {
        let write = format!(
            "(dd if=/dev/zero of={0}/large bs=32M count=1 oflag=direct; echo $? > /run/{1}.status) >/dev/null 2>&1 &",
            volume.target(),
            volume.id
        );
        node.ok(&write).unwrap();
    }
    // The target then gives the lost controller's ID to others. Linux refuses a new controller with the ID of one that it still
    // tries to reconnect.
    let until_lost = format!(
        "timeout 120 sh -c \"until [ \\$({lost}) -gt {} ]; do sleep 0.2; done\"",
        before.trim()
    );
    storage.ok(&until_lost).unwrap();
    context.insert("portal".into(), format!("[{}]:4420", storage.ipv6()));
    next.stage("node0", &context).unwrap();
    for volume in &mounted {
        let status = format!(
            "timeout 120 sh -c 'until [ -s /run/{0}.status ]; do sleep 0.1; done'; cat /run/{0}.status",
            volume.id
        );
        assert_eq!(node.ok(&status).unwrap(), "0\n", "{}", volume.id);
    }
    let limits = node
        .ok("cat /sys/class/nvme/nvme*/nvme*/queue/max_sectors_kb | sort -u")
        .unwrap();
    assert_eq!(limits.trim(), "1024", "every path has the limit");
    storage.ok(&format!("ip address add {address}")).unwrap();
    // The lost connection comes back. Until then it keeps the devices of namespaces that the target removes.
    let until_live =
        "timeout 120 sh -c 'while grep -qv live /sys/class/nvme/*/state; do sleep 0.1; done'";
    node.ok(until_live).unwrap();
    next.unstage("node0").unwrap();
    next.detach("node0").unwrap();
    next.delete();
    for volume in &mounted {
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    fleet.assert_clean();
}

/// Subsystems are limited to one namespace, so that two volumes have two. Both keep their namespaces when the agent, the node's
/// driver and the storage host restart. An agent that starts removes empty subsystems.
#[test]
fn outage_pooled_volumes_come_back_where_they_were() {
    let fleet = Fleet::fresh();
    fleet.storage.stop().unwrap();
    let storage = Member::storage(lab()).with_namespaces(1);
    storage.start().unwrap();
    let fleet = Fleet {
        controller: storage.csi().unwrap(),
        ..fleet
    };
    let (one, two) = (
        pooled(&fleet, "pvc-pooled-3"),
        pooled(&fleet, "pvc-pooled-4"),
    );
    one.attach_and_mount("node0");
    two.attach_and_mount("node0");
    assert_eq!(
        controllers(&fleet, "node0"),
        2,
        "a full subsystem is followed by another"
    );
    let writers = [&one, &two].map(|volume| volume.start_writer("node0"));
    let were = pooled_namespaces(&fleet);
    assert_eq!(were.lines().count(), 2, "{were}");
    // Both drivers restart, and the agent then has the usual limit of namespaces.
    storage.kill().unwrap();
    fleet.node0.kill().unwrap();
    fleet.storage.start().unwrap();
    fleet.node0.start().unwrap();
    assert_eq!(pooled_namespaces(&fleet), were);
    for writer in &writers {
        writer.wait_for_progress().unwrap();
    }
    let vm = fleet.vm("storage0");
    vm.reboot_hard().unwrap();
    vm.wait_ready(Duration::from_secs(300)).unwrap();
    vm.ok("zpool list tank >/dev/null 2>&1 || zpool import -f tank")
        .unwrap();
    fleet.storage.start().unwrap();
    assert_eq!(
        pooled_namespaces(&fleet),
        were,
        "the namespace IDs and UUIDs must be the same"
    );
    for writer in writers {
        writer.finish_and_check(lab()).unwrap();
    }
    // The connection to the old process ended with the reboot.
    let controller = fleet.storage.csi().unwrap();
    for volume in [&one, &two] {
        volume.unmount_and_delete_by(&controller, "node0");
    }
    fleet.assert_clean();
    fleet.storage.kill().unwrap();
    fleet.storage.start().unwrap();
    let left = warm(vm).unwrap();
    assert!(
        left.is_empty(),
        "an agent that starts must remove empty subsystems: {left:?}"
    );
}

/// The device of a volume exists for a moment after its namespace was removed, but fails every request.
#[test]
fn rule_03_a_pooled_volume_that_comes_back_at_once_gets_a_device_that_works() {
    let fleet = Fleet::fresh();
    let neighbour = pooled(&fleet, "pvc-stays");
    neighbour.attach_and_mount("node0");
    let volume = pooled(&fleet, "pvc-returns");
    let (socket, staging) = (&fleet.nodes["node0"], volume.staging());
    fleet
        .vm("node0")
        .ok(&format!("mkdir -p {staging}"))
        .unwrap();
    for _ in 0..10 {
        let context = volume.attach("node0").unwrap();
        socket
            .stage(&volume.id, &context, &staging, "ext4")
            .unwrap();
        socket.unstage(&volume.id, &staging).unwrap();
        volume.detach("node0").unwrap();
    }
    volume.delete();
    neighbour.unmount_and_detach("node0");
    neighbour.delete();
    fleet.assert_clean();
}
