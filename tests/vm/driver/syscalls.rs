//! The system calls of the driver on the path of a publish, by strace.

mod counts;
mod raw;

use std::time::Duration;

use zvolt_lab::Vm;
use zvolt_lab::orchestrator::Wanted;

use crate::fleet::Fleet;

/// The file to which strace writes.
const TRACE: &str = "/tmp/trace";

/// Traces the driver on a machine while `work` runs. Returns the output of strace.
fn trace_driver(vm: &Vm, work: impl FnOnce()) -> String {
    vm.ok(&format!("rm -f {TRACE}; systemd-run --quiet --collect --unit=trace strace -f -y -T -o {TRACE} -p $(pgrep -x zvolt)"))
        .unwrap();
    // Waits until strace has attached.
    vm.ok("until grep -q 'TracerPid:.[1-9]' /proc/$(pgrep -x zvolt)/status; do :; done")
        .unwrap();
    work();
    vm.ok(&format!("systemctl stop trace; cat {TRACE}"))
        .unwrap()
}

#[test]
fn stage_and_publish_fork_sleep_sync_and_scan_nothing() {
    let fleet = Fleet::fresh();
    let volume = fleet.create(&Wanted::named("pvc-trace"));
    let context = volume.attach("node0").unwrap();
    let trace = trace_driver(fleet.vm("node0"), || {
        volume.stage("node0", &context).unwrap();
        volume.publish("node0", &context, false).unwrap();
    });
    assert!(
        trace.contains("/dev/nvme-fabrics"),
        "the trace must contain the connect:\n{trace}"
    );
    assert!(
        trace.contains("move_mount("),
        "the trace must contain the mount:\n{trace}"
    );
    for banned in [
        "execve(",
        "fork(",
        "nanosleep(",
        "fsync(",
        "fdatasync(",
        "syncfs(",
        " sync(",
        "/proc/mounts",
        "/mountinfo",
        "/proc/self/mounts",
    ] {
        let lines: Vec<_> = trace.lines().filter(|l| l.contains(banned)).collect();
        assert!(
            lines.is_empty(),
            "{banned} on the publish path:\n{}",
            lines.join("\n")
        );
    }
    // New threads (CLONE_THREAD) are allowed, new processes are not.
    let forks: Vec<_> = trace
        .lines()
        .filter(|l| l.contains(" clone(") || l.contains(" clone3("))
        .filter(|l| !l.contains("CLONE_THREAD"))
        .collect();
    assert!(forks.is_empty(), "{}", forks.join("\n"));
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

/// The namespace is disabled while the node waits for it. Only its uevent may end the wait, and until then no thread of the
/// driver may wake up to poll.
#[test]
fn the_wait_for_the_namespace_is_woken_by_its_uevent() {
    let fleet = Fleet::fresh();
    let volume = fleet.create(&Wanted::named("pvc-wake").per_volume());
    let context = volume.attach("node0").unwrap();
    let enable = format!(
        "/sys/kernel/config/nvmet/subsystems/{}/namespaces/*/enable",
        context["nqn"]
    );
    fleet
        .vm("storage0")
        .ok(&format!("echo 0 > {enable}"))
        .unwrap();
    let trace = trace_driver(fleet.vm("node0"), || {
        std::thread::scope(|scope| {
            let stage = scope.spawn(|| volume.stage("node0", &context));
            // The driver has to wait for three seconds between the connect and the namespace.
            fleet
                .vm("node0")
                .ok("until grep -qs live /sys/class/nvme/nvme*/state; do :; done; sleep 3")
                .unwrap();
            assert!(!stage.is_finished(), "there is no namespace yet");
            fleet
                .vm("storage0")
                .ok(&format!("echo 1 > {enable}"))
                .unwrap();
            stage.join().unwrap().unwrap();
        });
    });
    // The wait is one futex call that takes more than two seconds.
    let waits: Vec<_> = trace
        .lines()
        .filter(|l| l.contains("futex") && duration(l) > Duration::from_secs(2))
        .collect();
    assert!(
        !waits.is_empty(),
        "one long wait is expected, and not many short ones:\n{trace}"
    );
    let woken = trace
        .lines()
        .filter(|l| l.contains("recvmsg(") || l.contains("recvfrom("))
        .any(|l| l.contains("nvme") && l.contains("add@"));
    assert!(woken, "the namespace's uevent was received:\n{trace}");
    let timed_out: Vec<_> = trace.lines().filter(|l| l.contains("ETIMEDOUT")).collect();
    assert!(
        timed_out.is_empty(),
        "a timed poll:\n{}",
        timed_out.join("\n")
    );
    volume.unstage("node0").unwrap();
    volume.detach("node0").unwrap();
    volume.delete();
    fleet.assert_clean();
}

/// The time in the `<…>` that strace -T ends a line with.
fn duration(line: &str) -> Duration {
    line.rsplit_once('<')
        .and_then(|(_, rest)| rest.strip_suffix('>'))
        .and_then(|seconds| seconds.parse().ok())
        .map_or(Duration::ZERO, Duration::from_secs_f64)
}
