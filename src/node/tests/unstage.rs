//! Tests the plans for unstage.

use super::*;

#[test]
fn unstage_unmounts_before_it_disconnects_and_leaves_foreign_mounts() {
    let live = || vec![controller("live")];
    assert_eq!(
        unstage(
            "pvc-1",
            &unstage_state(PathState::Mount(nvme_mount("pvc-1", 1)), live())
        )
        .expect("a plan"),
        [
            UnstageStep::Unmount,
            UnstageStep::DropCopies,
            UnstageStep::CheckUnused,
            UnstageStep::Disconnect
        ]
    );
    for other in [
        PathState::Mount(foreign_mount()),
        PathState::BoundDevice(foreign_mount()),
    ] {
        assert_refused(
            unstage("pvc-1", &unstage_state(other, live())),
            ErrorKind::FailedPrecondition,
            "left alone",
        );
    }
    assert_refused(
        unstage(
            "pvc-2",
            &unstage_state(PathState::Mount(nvme_mount("pvc-1", 1)), live()),
        ),
        ErrorKind::FailedPrecondition,
        "pvc-1",
    );
}

#[test]
fn a_raw_device_is_flushed_before_its_controller_is_deleted() {
    for staging in [PathState::Directory, PathState::Missing] {
        assert_eq!(
            unstage("pvc-1", &unstage_state(staging, vec![controller("live")])).expect("a plan"),
            [
                UnstageStep::CheckUnused,
                UnstageStep::Flush,
                UnstageStep::Disconnect
            ]
        );
    }
    assert_eq!(
        unstage("pvc-1", &unstage_state(PathState::Directory, vec![])).expect("a plan"),
        [],
        "of a volume that is not here there is nothing"
    );
}

#[test]
fn unstage_makes_a_read_only_zvol_writable_again() {
    let mut observed = unstage_state(PathState::Mount(zvol_mount("pvc-1")), vec![]);
    observed.zvol = Some((ZVOL, Access::ReadOnly));
    assert_eq!(
        unstage("pvc-1", &observed).expect("a plan"),
        [
            UnstageStep::Unmount,
            UnstageStep::DropCopies,
            UnstageStep::AllowWrites(ZVOL),
            UnstageStep::FlushZvol(ZVOL)
        ]
    );
    observed.staging = PathState::Directory;
    assert_eq!(
        unstage("pvc-1", &observed).expect("a plan"),
        [UnstageStep::AllowWrites(ZVOL), UnstageStep::FlushZvol(ZVOL)]
    );
    observed.zvol = Some((ZVOL, Access::ReadWrite));
    assert_eq!(
        unstage("pvc-1", &observed).expect("a plan"),
        [UnstageStep::FlushZvol(ZVOL)],
        "what a raw zvol's users wrote is not left to be written later"
    );
}

#[test]
fn rule_10_a_filesystem_that_was_detached_lazily_keeps_its_controller() {
    let mut observed = unstage_state(PathState::Directory, vec![controller("connecting")]);
    observed.busy_devices = vec!["nvme0n1".into()];
    assert_refused(
        unstage("pvc-1", &observed),
        ErrorKind::Unavailable,
        "nvme0n1",
    );
}
