//! The driver is killed after every step of every call that changes something. It is started again, and the call is repeated.
//!
//! The names of the steps come from the timelines of the driver, so a new step is covered without listing it. Steps that only
//! observe or wait are left out, because they leave the machine as it was.

mod changes;

use tonic::Status;
use zvolt_lab::fleet::{Member, disconnect_pooled};
use zvolt_lab::orchestrator::{Csi, SHARED, Wanted};
use zvolt_proto::trace::Operation;

use crate::fleet::{Fleet, TestVolume};
use crate::shares;

/// The calls of a volume's life, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Call {
    Create,
    Attach,
    Stage,
    Publish,
    Unpublish,
    Unstage,
    Detach,
    Delete,
}

use Call::{Attach, Create, Delete, Detach, Publish, Stage, Unpublish, Unstage};

const LIFE: [Call; 8] = [
    Create, Attach, Stage, Publish, Unpublish, Unstage, Detach, Delete,
];

impl Call {
    fn is_on_node(self) -> bool {
        matches!(self, Stage | Publish | Unpublish | Unstage)
    }

    /// How many calls of the first half of a volume's life come before it. A call of the second half undoes the one of the same
    /// depth.
    fn depth(self) -> usize {
        let at = self as usize;
        at.min(LIFE.len() - 1 - at)
    }
}

fn make_call(volume: &TestVolume<'_>, call: Call) -> Result<(), Status> {
    let context = || volume.attach("node0");
    match call {
        Create => volume
            .fleet
            .controller
            .create(&wanted(&volume.id, &volume.fs_type))
            .map(drop),
        Attach => context().map(drop),
        Stage => volume.stage("node0", &context()?),
        Publish => volume.publish("node0", &context()?, false),
        Unpublish => volume.unpublish("node0"),
        Unstage => volume.unstage("node0"),
        Detach => volume.detach("node0"),
        Delete => volume.fleet.controller.delete(&volume.id),
    }
}

fn wanted(id: &str, fs_type: &str) -> Wanted {
    match fs_type {
        SHARED => shares::wanted(id),
        _ => Wanted::named(id).fs(fs_type),
    }
}

fn volume<'a>(fleet: &'a Fleet, id: &str, fs_type: &str) -> TestVolume<'a> {
    TestVolume {
        fleet,
        id: id.into(),
        fs_type: fs_type.into(),
    }
}

/// The names of the steps that a call runs in the process that is to be killed, in the order in which they end.
fn steps_of(fleet: &Fleet, call: Call, fs_type: &str) -> Vec<String> {
    let volume = volume(fleet, "pvc-dry-run", fs_type);
    let socket = if call.is_on_node() {
        &fleet.nodes["node0"]
    } else {
        &fleet.controller
    };
    let needed = |c: &Call| c.depth() <= call.depth();
    for before in LIFE.into_iter().filter(|c| *c < call && needed(c)) {
        make_call(&volume, before).unwrap();
    }
    let steps = step_names(socket, &volume.id, || make_call(&volume, call).unwrap());
    for after in LIFE.into_iter().filter(|c| *c > call && needed(c)) {
        make_call(&volume, after).unwrap();
    }
    steps
}

/// The names of the steps that `act`, one or more calls, makes a driver run for a volume, in the order in which they
/// end.
fn step_names(socket: &Csi, volume: &str, act: impl FnOnce()) -> Vec<String> {
    let started = |o: &Operation| o.started_unix_nanos;
    let seen = socket.operations(volume).unwrap();
    let seen = seen.iter().map(started).max().unwrap_or(0);
    act();
    let mut ended = socket.operations(volume).unwrap();
    ended.retain(|o| started(o) > seen);
    // Operations that began before the call are left out: the agent may finish work of an earlier call after that was answered.
    let asked = ended
        .iter()
        .filter(|o| !o.name.starts_with("agent."))
        .map(started)
        .min()
        .expect("a call is an operation");
    let mut steps = Vec::new();
    for step in ended
        .iter()
        .filter(|o| started(o) >= asked)
        .flat_map(|o| &o.steps)
    {
        if !steps.contains(&step.name) {
            steps.push(step.name.clone());
        }
    }
    steps
}

/// Checks that there is at most one dataset, one controller and one staged mount.
fn assert_single(fleet: &Fleet, id: &str) {
    let mounts = format!("grep -c '/{id}/globalmount ' /proc/self/mountinfo || true");
    for (what, machine, count) in [
        (
            "datasets",
            "storage0",
            "zfs list -H -o name -r tank | grep -cE '^tank/csi/(block|fs)/' || true",
        ),
        ("controllers", "node0", "ls /sys/class/nvme | wc -l"),
        ("staged mounts", "node0", mounts.as_str()),
    ] {
        let count = fleet.vm(machine).ok(count).unwrap();
        let count: u32 = count.trim().parse().unwrap();
        assert!(count <= 1, "{count} {what}");
    }
}

/// Restarts a driver so that it dies at `point`, checks that it dies during `call`, and starts it again.
pub(crate) fn kill_during(
    member: &Member<'_>,
    point: &str,
    call: impl FnOnce() -> Result<(), Status>,
) {
    member.kill().unwrap();
    member.start_with(&[("ZVOLT_KILL_AT", point)]).unwrap();
    let outcome = call();
    if !member.ends().unwrap() {
        member.kill().unwrap(); // no later test may meet the kill point
        panic!("{point} was never reached: {outcome:?}");
    }
    member.start().unwrap();
}

/// Kills the driver at `point` during `call`, repeats the call, makes the remaining calls of the volume's life, and compares its
/// data.
fn crash_and_repeat(fleet: &Fleet, call: Call, point: &str, (id, fs_type): (&str, &str)) {
    let volume = volume(fleet, id, fs_type);
    let member = if call.is_on_node() {
        &fleet.node0
    } else {
        &fleet.storage
    };
    let mut sum = None;
    let needed = |c: &Call| call < Delete || c.depth() == 0;
    for before in LIFE.into_iter().filter(|c| *c < call && needed(c)) {
        make_call(&volume, before).unwrap();
        if before == Publish {
            sum = Some(volume.write("node0"));
        }
    }
    if call == Stage {
        // Without this, a pooled volume would use the connection that the previous round has left.
        disconnect_pooled(member.vm()).unwrap();
    }
    kill_during(member, point, || make_call(&volume, call));
    make_call(&volume, call)
        .unwrap_or_else(|s| panic!("{call:?} after a kill at {point}: {}", s.message()));
    assert_single(fleet, id);
    for after in LIFE.iter().filter(|c| **c > call && **c < Delete) {
        make_call(&volume, *after)
            .unwrap_or_else(|s| panic!("{after:?} after a kill at {point}: {}", s.message()));
        if *after == Publish {
            let written = volume.write("node0");
            assert_eq!(volume.read("node0"), written, "after a kill at {point}");
        }
    }
    // What was written before the kill is read through another node.
    if let Some(sum) = sum {
        volume.attach_and_mount("node1");
        assert_eq!(volume.read("node1"), sum, "after a kill at {point}");
        volume.unmount_and_detach("node1");
    }
    if call < Delete {
        volume.delete();
    }
    fleet.assert_clean();
}

/// Steps that change nothing. `zvol.mend` only reads the superblock.
pub(crate) const STEPS_WITHOUT_CHANGES: [&str; 17] = [
    "observe",
    "nfs.observe",
    "nfs.ask",
    "pool.turn",
    "nvmet.observe",
    "zfs.observe",
    "zvol.open",
    "zvol.appear",
    "zvol.mend",
    "controller.await",
    "namespace.await",
    "device.verify",
    "device.released",
    "volume.await-ready",
    "snapshot.await-ready",
    "volume.await-admitted",
    "volume.await-fenced",
];

fn crash_everywhere(call: Call, fs_type: &str) {
    let fleet = Fleet::fresh();
    let mut steps = steps_of(&fleet, call, fs_type);
    steps.retain(|step| !STEPS_WITHOUT_CHANGES.contains(&step.as_str()));
    assert!(!steps.is_empty(), "{call:?} has steps");
    for (number, step) in steps.iter().enumerate() {
        eprintln!("{call:?}: killed after {step}");
        crash_and_repeat(
            &fleet,
            call,
            &format!("{step}:after"),
            (&format!("pvc-{number}"), fs_type),
        );
    }
}

#[test]
fn crash_at_every_step_of_create() {
    crash_everywhere(Create, "ext4");
}

#[test]
fn crash_at_every_step_of_controller_publish() {
    crash_everywhere(Attach, "ext4");
}

#[test]
fn crash_at_every_step_of_stage() {
    crash_everywhere(Stage, "ext4");
}

#[test]
fn crash_at_every_step_of_publish() {
    crash_everywhere(Publish, "ext4");
}

#[test]
fn crash_at_every_step_of_unpublish() {
    crash_everywhere(Unpublish, "ext4");
}

#[test]
fn crash_at_every_step_of_unstage() {
    crash_everywhere(Unstage, "ext4");
}

#[test]
fn crash_at_every_step_of_controller_unpublish() {
    crash_everywhere(Detach, "ext4");
}

#[test]
fn crash_at_every_step_of_delete() {
    crash_everywhere(Delete, "ext4");
}

#[test]
fn crash_at_every_step_of_the_storage_host_for_a_filesystem_volume() {
    for call in [Create, Attach, Detach, Delete] {
        crash_everywhere(call, SHARED);
    }
}

#[test]
fn crash_at_every_step_of_the_node_for_a_filesystem_volume() {
    for call in [Stage, Publish, Unpublish, Unstage] {
        crash_everywhere(call, SHARED);
    }
}

#[test]
fn crash_rule_04_in_the_fence_of_a_volume_with_a_subsystem_of_its_own() {
    crash_in_fence(
        "per-volume",
        &[
            "nvmet.make-inaccessible:after",
            "nvmet.disallow-host:after",
            "nvmet.unlink:after",
        ],
    );
}

#[test]
fn crash_rule_04_in_the_fence_of_a_pooled_volume() {
    crash_in_fence(
        "pooled",
        &[
            "nvmet.make-inaccessible:before",
            "nvmet.make-inaccessible:after",
            "store.status:before",
        ],
    );
}

/// The agent dies in the middle of a fence while the old node still has the volume mounted. After its restart, the old node must
/// be cut off before another one is admitted.
fn crash_in_fence(attach: &str, points: &[&str]) {
    let fleet = Fleet::fresh();
    let wanted = Wanted::named("pvc-half-fenced").parameter("attach", attach);
    let volume = fleet.create(&wanted);
    for point in points {
        eprintln!("killed at {point}");
        volume.attach_and_mount("node0");
        let sum = volume.write("node0");
        kill_during(&fleet.storage, point, || volume.detach("node0"));
        volume.detach("node0").unwrap();
        volume.assert_takes_no_write("node0");
        volume.attach_and_mount("node1");
        assert_eq!(volume.read("node1"), sum, "{point}");
        volume.unmount_and_detach("node1");
        volume.unpublish("node0").unwrap();
        volume.unstage("node0").unwrap();
    }
    volume.delete();
    fleet.assert_clean();
}
