//! Tests the plans for pooled volumes. They share a subsystem and its controller, which stays connected after an unstage.

use super::*;
use crate::model::names::Identity;

pub(super) fn request(content: Content) -> StageRequest {
    let mut request = super::request(content);
    request.target.nqn = pooled_nqn();
    request.target.nguid = Identity::new(1, 2).tagged("pvc-1").nguid;
    request
}

pub(super) fn mounted() -> MountedDevice {
    let mut mounted = nvme_mount("pvc-1", 1);
    if let Source::Volume(volume) = &mut mounted.source {
        volume.owner = Owner::Tag(names::tag("pvc-1"));
    }
    mounted
}

#[test]
fn a_live_controller_is_reused_and_a_missing_one_is_connected() {
    let attached = [
        Device(NvmeStep::AwaitNamespace),
        Device(NvmeStep::Verify),
        Device(NvmeStep::LimitRequestSize),
        StageStep::Mount,
        StageStep::Grow,
    ];
    let with = |states: &[&str]| {
        let controllers = states.iter().map(|s| controller(s)).collect();
        Nvme::plan(
            &request(ext4()),
            &stage_state(PathState::Directory, controllers),
        )
        .expect("a plan")
    };
    assert_eq!(with(&["live"]), attached, "no write to /dev/nvme-fabrics");
    assert_eq!(with(&["connecting", "live"]), attached);
    for (states, first) in [
        (&[][..], Device(NvmeStep::Connect)),
        (&["connecting"], Device(NvmeStep::AwaitController)),
    ] {
        let plan = with(states);
        assert_eq!((&plan[0], &plan[1..]), (&first, &attached[..]));
    }
    // The storage host's address has changed. The node connects to the new address, unless the old one still answers.
    for (state, first) in [
        ("connecting", Device(NvmeStep::Connect)),
        ("live", Device(NvmeStep::AskController)),
    ] {
        let mut moved = controller(state);
        moved.address = "traddr=10.0.0.9,trsvcid=4420".into();
        let observed = stage_state(PathState::Directory, vec![moved]);
        assert_eq!(Nvme::plan(&request(ext4()), &observed).unwrap()[0], first);
    }
}

#[test]
fn rule_03_a_context_with_the_namespace_of_another_volume_is_refused() {
    let refuse = |change: &dyn Fn(&mut Target), word: &str| {
        let mut wrong = request(ext4());
        change(&mut wrong.target);
        let outcome = Nvme::plan(&wrong, &stage_state(PathState::Directory, vec![]));
        assert_refused(outcome, ErrorKind::InvalidArgument, word);
    };
    refuse(&|target| target.nqn.push('x'), "\"nqn\"");
    let other = Identity::new(1, 2).tagged("pvc-2").nguid;
    refuse(&|target| target.nguid = other, "\"nguid\"");
    refuse(&|target| target.nguid = [1; 16], "\"nguid\"");
}

#[test]
fn rule_04_unstage_keeps_a_shared_controller() {
    let observed = |staging| UnstageState {
        staging_access: Access::ReadWrite,
        is_pooled: true,
        ..unstage_state(staging, vec![])
    };
    let released = UnstageStep::CheckUnused;
    assert_eq!(
        unstage("pvc-1", &observed(PathState::Mount(mounted()))).expect("a plan"),
        [
            UnstageStep::Unmount,
            UnstageStep::DropCopies,
            released.clone()
        ]
    );
    assert_eq!(
        unstage("pvc-1", &observed(PathState::Directory)).expect("a plan"),
        [released, UnstageStep::Flush],
        "a raw one is written out"
    );
    let mut held = observed(PathState::Directory);
    held.busy_devices = vec!["nvme0n7".into()];
    assert_refused(
        unstage("pvc-1", &held),
        ErrorKind::Unavailable,
        "/dev/nvme0n7",
    );
    let mut other = mounted();
    if let Source::Volume(volume) = &mut other.source {
        volume.owner = Owner::Tag(names::tag("pvc-2"));
    }
    assert_refused(
        unstage("pvc-1", &observed(PathState::Mount(other))),
        ErrorKind::FailedPrecondition,
        "pooled volume of tag",
    );
}

#[test]
fn a_raw_volume_is_cut_off_when_its_shared_controller_is() {
    let with = |state| UnstageState {
        is_pooled: true,
        pooled_controllers: vec![controller(state)],
        ..unstage_state(PathState::Directory, vec![])
    };
    assert!(with("connecting").has_no_live_controller());
    assert!(!with("live").has_no_live_controller());
}
