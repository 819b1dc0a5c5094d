//! Tests of request validation.

use std::path::{Path, PathBuf};

use uuid::Uuid;
use zvolt_proto::csi;

use super::*;
use crate::model::access::ReadOnly;
use crate::model::error::{Error, ErrorKind};
use crate::model::publish::{Content, Published, Target};
use crate::model::volume::FsType;
use crate::node::{KubeletDir, PublishRequest, StageRequest};

fn stage(
    message: &csi::NodeStageVolumeRequest,
    kubelet_dir: &KubeletDir,
) -> Result<StageRequest<Published>, Error> {
    stage_call(message, kubelet_dir)?.with_context(&message.publish_context, &message.secrets)
}

fn publish(
    message: &csi::NodePublishVolumeRequest,
    kubelet_dir: &KubeletDir,
) -> Result<PublishRequest<Published>, Error> {
    publish_call(message, kubelet_dir)?.with_context(&message.publish_context, &message.secrets)
}

fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, Error>, word: &str) {
    let refusal = outcome.expect_err(word);
    assert_eq!(refusal.kind, ErrorKind::InvalidArgument);
    assert!(
        refusal.message.contains(word),
        "{word} is missing from {}",
        refusal.message
    );
    assert!(
        !refusal.message.contains(char::is_control),
        "{:?}",
        refusal.message
    );
    assert!(refusal.message.len() < 400, "{}", refusal.message);
}

const MALFORMED: [&str; 8] = ["", "a/b", "/", "..", ".", "../../etc", "a\0b", "a\u{85}b"];

#[test]
fn malformed_volume_ids_are_refused() {
    for id in MALFORMED {
        assert_refused(volume_id(id), "volume_id");
        assert_refused(handle(id), "volume_id");
    }
    assert_refused(volume_id(&"x".repeat(129)), "volume_id");
    assert_refused(volume_id(&"é".repeat(70)), "volume_id");
}

#[test]
fn a_volume_id_that_is_not_a_handle_is_foreign() {
    assert_eq!(volume_id("pvc-1"), Ok(VolumeId::Handle("pvc-1".into())));
    for id in ["Vol_1", "a b", &"x".repeat(64), "tank:vol@1"] {
        assert_eq!(volume_id(id), Ok(VolumeId::Foreign(id.into())));
        assert_refused(handle(id), "volume_id");
    }
}

#[test]
fn malformed_names_and_node_ids_are_refused() {
    for bad in ["", "a\0b", "a\u{85}b", &"x".repeat(129)] {
        assert_refused(string("name", bad), "name");
    }
    for bad in ["", "a\0b", "a\nb", "a\u{85}b", &"x".repeat(257)] {
        assert_refused(node_id(bad), "node_id");
    }
    for any in ["Any Thing/.. at all", "two\nlines\tand white space"] {
        assert_eq!(string("name", any), Ok(()));
    }
    for any in ["node0.example.org", "a/b, c", &"x".repeat(253)] {
        assert_eq!(node_id(any), Ok(()));
    }
}

#[test]
fn rule_12_paths_lie_below_the_kubelet_directory() {
    let kubelet_dir = &KubeletDir::at(Path::new("/var/lib/kubelet"));
    for bad in [
        "",
        "relative",
        "/",
        "/etc/passwd",
        "/var/lib/kubelet",
        "/var/lib/kubelet/",
        "/var/lib/kubelet2/x",
        "/var/lib/kubelet/..",
        "/var/lib/kubelet/../../../srv",
        "/var/lib/kubelet/pods/../../x",
        "/var/lib/kubelet/a\0b",
        "/var/lib/kubelet/a\nb",
        &format!("/var/lib/kubelet/{}", "x".repeat(4096)),
    ] {
        assert_refused(kubelet_path("target_path", bad, kubelet_dir), "target_path");
    }
    let fine = "/var/lib/kubelet/pods/1/volumes/kubernetes.io~csi/pvc-1/mount";
    assert_eq!(
        kubelet_path("target_path", fine, kubelet_dir),
        Ok(PathBuf::from(fine))
    );
}

fn single_writer(fs_type: &str) -> csi::VolumeCapability {
    use csi::volume_capability::access_mode::Mode;
    use csi::volume_capability::{AccessMode, AccessType, MountVolume};
    csi::VolumeCapability {
        access_mode: Some(AccessMode {
            mode: Mode::SingleNodeWriter.into(),
        }),
        access_type: Some(AccessType::Mount(MountVolume {
            fs_type: fs_type.into(),
            ..MountVolume::default()
        })),
    }
}

#[test]
fn capabilities_are_required_and_must_agree() {
    assert_refused(capability(None), "volume_capability");
    assert_refused(capabilities(&[]), "volume_capabilities");
    let both = capabilities(&[single_writer("ext4"), single_writer("xfs")]).unwrap();
    assert_refused(both.check_form().map_err(Error::from), "one filesystem");
    let mixed = capabilities(&[single_writer(""), single_writer("xfs")]).unwrap();
    assert_eq!(mixed.fs_type().map(|f| f.as_str()), Some("xfs"));
    let mut unknown = single_writer("");
    unknown.access_mode.as_mut().unwrap().mode = 77;
    assert_refused(capability(Some(&unknown)), "77");
    assert_refused(
        capability(Some(&csi::VolumeCapability::default())),
        "access_mode",
    );
}

#[test]
fn errors_of_node_calls_name_the_field_that_is_wrong() {
    let kubelet_dir = &KubeletDir::at(Path::new("/k"));
    let mut request = csi::NodeStageVolumeRequest {
        volume_id: "pvc-1".into(),
        staging_target_path: "/k/staging".into(),
        volume_capability: Some(single_writer("ext4")),
        ..Default::default()
    };
    assert_refused(stage(&request, kubelet_dir), "publish_context");
    request.volume_capability = None;
    assert_refused(stage(&request, kubelet_dir), "volume_capability");
    request.staging_target_path = "/etc".into();
    assert_refused(stage(&request, kubelet_dir), "staging_target_path");
    let mut request = csi::NodePublishVolumeRequest {
        volume_id: "pvc-1".into(),
        staging_target_path: "/k/staging".into(),
        target_path: "/k/target".into(),
        volume_capability: Some(single_writer("ext4")),
        readonly: true,
        ..Default::default()
    };
    assert_refused(publish(&request, kubelet_dir), "publish_context");
    request.staging_target_path = "/etc".into();
    assert_refused(publish(&request, kubelet_dir), "staging_target_path");
    request.target_path = "/k/../etc".into();
    assert_refused(publish(&request, kubelet_dir), "target_path");
}

/// As the table "NodePublishVolume Errors" in CSI 1.13 requires.
#[test]
fn a_publish_without_a_staging_path_is_a_failed_precondition_unless_it_is_malformed() {
    let kubelet_dir = &KubeletDir::at(Path::new("/k"));
    let mut request = csi::NodePublishVolumeRequest {
        volume_id: "pvc-1".into(),
        target_path: "/k/target".into(),
        volume_capability: Some(single_writer("ext4")),
        ..Default::default()
    };
    let refusal = publish(&request, kubelet_dir).unwrap_err();
    assert_eq!(refusal.kind, ErrorKind::FailedPrecondition);
    assert!(refusal.message.contains("staging_target_path"), "{refusal}");
    request.volume_capability = None;
    assert_refused(publish(&request, kubelet_dir), "volume_capability");
}

#[test]
fn a_volume_of_the_other_mode_is_a_failed_precondition() {
    use csi::volume_capability::{AccessType, BlockVolume};
    let kubelet_dir = &KubeletDir::at(Path::new("/k"));
    let mount = single_writer("ext4");
    let block = csi::VolumeCapability {
        access_type: Some(AccessType::Block(BlockVolume {})),
        ..mount.clone()
    };
    let filesystem = Content::Filesystem {
        fs_type: FsType::Ext4,
        uuid: Uuid::nil(),
    };
    for (capability, content, word) in [
        (mount, Content::Raw, "raw device"),
        (block, filesystem, "filesystem"),
    ] {
        let target = Target {
            nqn: crate::model::subsystem::format1("pvc-1"),
            portal: "10.0.0.1:4420".parse().unwrap(),
            other_portals: Vec::new(),
            must_stay_open: false,
            io_limits: Default::default(),
            trim_interval: None,
            namespace_uuid: Uuid::nil(),
            nguid: [1; 16],
            size_bytes: 1 << 30,
            content,
            read_only: ReadOnly::No,
            owner_node: "storage0".into(),
            authentication: None,
            guest: None,
            dataset: "tank/csi/block/pvc-1".into(),
        };
        let (context, capability) = (target.to_context(), Some(capability));
        let refusals = [
            stage(
                &csi::NodeStageVolumeRequest {
                    volume_id: "pvc-1".into(),
                    staging_target_path: "/k/staging".into(),
                    volume_capability: capability.clone(),
                    publish_context: context.clone(),
                    ..Default::default()
                },
                kubelet_dir,
            )
            .unwrap_err(),
            publish(
                &csi::NodePublishVolumeRequest {
                    volume_id: "pvc-1".into(),
                    staging_target_path: "/k/staging".into(),
                    target_path: "/k/target".into(),
                    volume_capability: capability,
                    publish_context: context,
                    ..Default::default()
                },
                kubelet_dir,
            )
            .unwrap_err(),
        ];
        for refusal in refusals {
            assert_eq!(refusal.kind, ErrorKind::FailedPrecondition, "{refusal}");
            assert!(refusal.message.contains(word), "{refusal}");
        }
    }
}
