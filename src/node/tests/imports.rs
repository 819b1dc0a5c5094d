//! Tests that only NodeExpandVolume grows the filesystem of an imported zvol.

use super::*;

const DATASET: &str = "tank/old";

fn handle() -> String {
    names::import_handle(DATASET).expect("a dataset that can be imported")
}

#[test]
fn no_stage_grows_an_import() {
    let mut request = request(ext4());
    request.volume = handle();
    request.target.nqn = own_nqn(&handle());
    request.target.dataset = DATASET.into();
    let first = Nvme::plan(&request, &stage_state(PathState::Directory, Vec::new()));
    assert_eq!(first.expect("a plan").last(), Some(&StageStep::Mount));

    let mut mounted = zvol_mount(&handle());
    if let Source::Volume(volume) = &mut mounted.source {
        volume.attachment = Attachment::Zvol {
            dataset: DATASET.into(),
        };
    }
    let again = stage_state(PathState::Mount(mounted), Vec::new());
    assert_eq!(Zvol::plan(&request, &again).expect("a plan"), []);
}

#[test]
fn expanding_an_import_first_checks_for_data_past_its_filesystem() {
    let request = ExpandRequest {
        volume: handle(),
        path: "/var/lib/kubelet/t".into(),
        staging_path: None,
        required_bytes: 2 << 30,
        limit_bytes: None,
    };
    let mounted = || PathState::Mount(nvme_mount(&handle(), 1));
    let plan = |access| expand(&request, &expand_state(mounted(), access));
    assert_eq!(
        plan(Access::ReadWrite).expect("a plan"),
        [
            ExpandStep::AwaitSize,
            ExpandStep::CheckRoom,
            ExpandStep::Grow
        ]
    );
    let refused = plan(Access::ReadOnly);
    assert_refused(refused, ErrorKind::FailedPrecondition, "read-only");
}
