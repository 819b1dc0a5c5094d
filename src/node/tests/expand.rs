//! Tests the plans for NodeExpandVolume.

use super::*;

#[test]
fn rule_09_expand_waits_for_the_device_and_grows_only_a_writable_filesystem() {
    let request = ExpandRequest {
        volume: "pvc-1".into(),
        path: "/var/lib/kubelet/t".into(),
        staging_path: None,
        required_bytes: 2 << 30,
        limit_bytes: None,
    };
    let plan = |at, access| expand(&request, &expand_state(at, access));
    for mounted in [nvme_mount("pvc-1", 1), zvol_mount("pvc-1")] {
        assert_eq!(
            plan(PathState::Mount(mounted.clone()), Access::ReadWrite).expect("a plan"),
            [ExpandStep::AwaitSize, ExpandStep::Grow]
        );
        assert_eq!(
            plan(PathState::Mount(mounted), Access::ReadOnly).expect("a plan"),
            [ExpandStep::AwaitSize]
        );
    }
    let raw = |mounted| plan(PathState::BoundDevice(mounted), Access::ReadWrite).expect("a plan");
    assert_eq!(raw(zvol_mount("pvc-1")), [ExpandStep::AwaitSize]);
    assert_eq!(
        raw(nvme_mount("pvc-1", 1)),
        [ExpandStep::AwaitSize, ExpandStep::GrowLayer]
    );
    assert_refused(
        plan(PathState::Directory, Access::ReadWrite),
        ErrorKind::NotFound,
        "pvc-1",
    );
    assert_refused(
        plan(PathState::Mount(gone_mount()), Access::ReadWrite),
        ErrorKind::FailedPrecondition,
        "gone",
    );
    let mut dead = expand_state(PathState::Mount(nvme_mount("pvc-1", 1)), Access::ReadWrite);
    if let Some(AttachedVolume {
        attachment: Attachment::Nvme { controllers, .. },
        ..
    }) = &mut dead.volume
    {
        controllers.clear();
    }
    assert_refused(expand(&request, &dead), ErrorKind::Unavailable, "live");
}
