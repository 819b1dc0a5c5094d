//! Limits on the reads and writes of a volume, for processes in a control group like that of kubelet's pods.

use zvolt_bench::job::RAW;
use zvolt_lab::Vm;
use zvolt_lab::orchestrator::Wanted;

use crate::fleet::{Fleet, SOON, TestVolume};
use crate::metrics::{ADDRESS, scrape};

const RULES: &str = "/sys/fs/cgroup/kubepods.slice/io.max";

/// Runs a command when it is dropped, also after a failure.
struct Undo<'a>(&'a Vm, &'a str);

impl Drop for Undo<'_> {
    fn drop(&mut self) {
        drop(self.0.run(self.1));
    }
}

fn make_group_of_pods(vm: &Vm) -> Undo<'_> {
    let undo = Undo(vm, "systemctl stop kubepods.slice");
    vm.ok(
        "systemd-run --quiet --collect --slice=kubepods.slice -p IOAccounting=yes sleep infinity",
    )
    .unwrap();
    undo
}

fn wait_for_limit(vm: &Vm, iops: u32) {
    SOON.until_ok(
        vm,
        &format!("cat {RULES}; grep -q ' rbps=max wbps=max riops=max wiops={iops}$' {RULES}"),
    );
}

fn wait_for_no_limit(vm: &Vm) {
    SOON.until_ok(vm, &format!("[ -e {RULES} ] && ! grep . {RULES}"));
}

fn assert_limit_holds(vm: &Vm, volume: &TestVolume<'_>, iops: u32) {
    let fio = format!(
        "systemd-run --quiet --scope --slice=kubepods.slice fio --output-format=json --name=pod --filename={} --rw=write --bs=4k \
         --direct=1 --ioengine=libaio --iodepth=4 --time_based --ramp_time=2 --runtime=8 | jq -e '.jobs[0].write.iops'",
        volume.target()
    );
    let measured: f64 = vm.ok(&fio).unwrap().trim().parse().unwrap();
    assert!(
        (0.9..=1.1).contains(&(measured / f64::from(iops))),
        "{measured} writes a second on {}, with a limit of {iops}",
        vm.name()
    );
}

fn kill_and_start(fleet: &mut Fleet, node: &'static str, environment: &[(&str, &str)]) {
    let member = if node == "node0" {
        &fleet.node0
    } else {
        &fleet.storage
    };
    member.kill().unwrap();
    member.start_with(environment).unwrap();
    fleet.nodes.insert(node, member.csi().unwrap());
    fleet.controller = fleet.nodes["storage0"].clone();
}

#[test]
fn io_limit_holds_and_changes_in_use() {
    let mut fleet = Fleet::fresh();
    for node in ["node0", "storage0"] {
        let vm = fleet.vm(node);
        let _pods = make_group_of_pods(vm);
        kill_and_start(&mut fleet, node, &[("ZVOLT_METRICS", ADDRESS)]);
        let wanted = Wanted::named(&format!("pvc-limit-{node}")).fs(RAW);
        let volume = fleet.create(&wanted.parameter("writeIOPS", "20"));
        let old_context = volume.attach_and_mount(node);
        wait_for_limit(vm, 20);
        assert_limit_holds(vm, &volume, 20);
        let metrics = scrape(vm);
        let throttled: f64 = metrics
            .lines()
            .filter(|line| {
                line.starts_with("zvolt_volume_throttled_seconds") && line.contains("\"write\"")
            })
            .map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap())
            .sum();
        assert!(throttled >= 5.0, "{metrics}");

        volume.modify("writeIOPS", "40").unwrap();
        wait_for_limit(vm, 40);
        vm.ok("systemctl daemon-reload").unwrap();
        let TestVolume { id, fs_type, .. } = volume;
        kill_and_start(&mut fleet, node, &[]);
        let volume = TestVolume {
            fleet: &fleet,
            id,
            fs_type,
        };
        volume.publish(node, &old_context, false).unwrap();
        assert_limit_holds(vm, &volume, 40);

        volume.modify("writeIOPS", "none").unwrap();
        wait_for_no_limit(vm);
        volume.modify("writeIOPS", "1k").unwrap();
        wait_for_limit(vm, 1000);
        volume.unmount_and_detach(node);
        wait_for_no_limit(vm);
        volume.delete();
    }
    fleet.assert_clean();
}

/// The volume has no limit at first, because only the first rule for a disk freezes its queue.
#[test]
fn io_limit_changes_while_the_path_is_lost() {
    let fleet = Fleet::fresh();
    let node = fleet.vm("node0");
    let _pods = make_group_of_pods(node);
    let volume = fleet.create(&Wanted::named("pvc-limit-lost").fs(RAW));
    volume.attach_and_mount("node0");
    // The node still reaches the agent, which has another port.
    node.ok("ip rule add priority 1 ipproto tcp dport 4420 blackhole")
        .unwrap();
    let outage = Undo(node, "ip rule del priority 1");
    let write = format!(
        "dd if=/dev/zero of={} bs=4k count=1 oflag=direct",
        volume.target()
    );
    let mut write = node.spawn(&write).unwrap();
    SOON.until_ok(node, "grep -q connecting /sys/class/nvme/nvme*/state");
    volume.modify("writeIOPS", "50").unwrap();
    wait_for_limit(node, 50);
    assert!(!write.is_done().unwrap(), "the write waits for the path");
    drop(outage);
    let written = write.wait().unwrap();
    assert_eq!(written.status, 0, "{}", written.stderr);
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

/// These machines have no memory controller, so no unwritten data waits for the limit. `pods::limits` in tier `k8s` tests that.
#[test]
fn io_limit_returns_if_the_unmount_fails() {
    let fleet = Fleet::fresh();
    let node = fleet.vm("node0");
    let _pods = make_group_of_pods(node);
    let volume =
        fleet.create(&Wanted::named("pvc-limit-dirty").parameter("writeBandwidth", "64Ki"));
    let is_limited = format!("grep wbps=65536 {RULES}");
    volume.attach_and_mount("node0");
    SOON.until_ok(node, &is_limited);
    volume.unpublish("node0").unwrap();
    // A mount inside the volume makes the unmount fail, so the limit has to return.
    let inner = format!("{}/inner", volume.staging());
    node.ok(&format!("mkdir {inner} && mount -t tmpfs none {inner}"))
        .unwrap();
    let refused = volume.unstage("node0");
    node.ok(&format!("umount {inner}; sleep 2")).unwrap();
    refused.unwrap_err();
    SOON.until_ok(node, &is_limited);
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn io_limit_stays_removed_after_a_restart_without_the_agent() {
    let mut fleet = Fleet::fresh();
    let node = fleet.vm("node0");
    let _pods = make_group_of_pods(node);
    let wanted = Wanted::named("pvc-limit-removed").fs(RAW);
    let volume = fleet.create(&wanted.parameter("writeIOPS", "20"));
    let old_context = volume.attach_and_mount("node0");
    wait_for_limit(node, 20);
    volume.modify("writeIOPS", "none").unwrap();
    wait_for_no_limit(node);

    let TestVolume { id, fs_type, .. } = volume;
    // The agent would correct a wrong limit at once.
    node.ok("ip rule add priority 1 ipproto tcp dport 4419 blackhole")
        .unwrap();
    let outage = Undo(node, "ip rule del priority 1");
    kill_and_start(&mut fleet, "node0", &[]);
    let volume = TestVolume {
        fleet: &fleet,
        id,
        fs_type,
    };
    volume.publish("node0", &old_context, false).unwrap();
    assert_eq!(
        node.ok(&format!("sleep 5; cat {RULES}")).unwrap().trim(),
        ""
    );
    drop(outage);
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn io_limit_of_a_billion_requests_does_not_hang_a_write_that_waits_for_bandwidth() {
    let fleet = Fleet::fresh();
    let vm = fleet.vm("node0");
    let _pods = make_group_of_pods(vm);
    let wanted = Wanted::named("pvc-billion")
        .fs(RAW)
        .parameter("writeIOPS", "1000000000");
    let volume = fleet.create(&wanted.parameter("writeBandwidth", "64Ki"));
    volume.attach_and_mount("node0");
    SOON.until_ok(
        vm,
        &format!("grep 'wbps=65536 riops=max wiops=max' {RULES}"),
    );
    vm.ok(&format!("systemd-run --quiet --scope --slice=kubepods.slice dd if=/dev/zero of={} bs=256k count=1 oflag=direct", volume.target())).unwrap();
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}
