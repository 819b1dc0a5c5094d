//! Checks every request before anything is done with it: what arrives by RPC is data (rule 12).

use std::collections::HashMap;
use std::path::{Component, Path, PathBuf};

use zvolt_kernel::mount::Access;
use zvolt_proto::csi;

use super::status::{Kind, Refusal};
use crate::model::access::ReadOnly;
use crate::model::authentication::{Authentication, NodeSecret};
use crate::model::capability::{self, Capability, Form};
use crate::model::capacity::Range;
use crate::model::names::{CSI_STRING_MAX, NODE_ID_MAX, is_handle, is_node_id};
use crate::model::publish::{Content, Published, SharedTarget, Target};
use crate::model::quote;
use crate::model::volume::{VolumeMode, VolumeType};
use crate::node::{
    ExpandRequest, KubeletDir, PublishRequest, PublishShare, StageRequest, StageShare,
};

/// Longest path that the kernel takes, in bytes (PATH_MAX with its NUL).
const PATH_MAX: usize = 4096;

/// A volume ID that is well formed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum VolumeId {
    /// A handle, which is the form that this driver uses: the volume may exist.
    Handle(String),
    /// A valid CSI string that is not a handle: no such volume exists.
    Foreign(String),
}

pub(super) fn volume_id(id: &str) -> Result<VolumeId, Refusal> {
    self::id("volume_id", id)
}

/// Checks the ID in `field`, which is a volume's or a group snapshot's.
pub(super) fn id(field: &str, id: &str) -> Result<VolumeId, Refusal> {
    string(field, id)?;
    if id.contains('/') || id == "." || id == ".." {
        return Err(Refusal::invalid(format!(
            "{field} is {}: an ID must not be a path",
            quote(id)
        )));
    }
    Ok(if is_handle(id) {
        VolumeId::Handle(id.to_owned())
    } else {
        VolumeId::Foreign(id.to_owned())
    })
}

/// The volume ID of a node call that changes something. The orchestrator only sends IDs that CreateVolume has returned.
pub(super) fn handle(id: &str) -> Result<String, Refusal> {
    match volume_id(id)? {
        VolumeId::Handle(handle) => Ok(handle),
        VolumeId::Foreign(id) => Err(Refusal::invalid(format!(
            "volume_id is {}, which CreateVolume of this driver never gives",
            quote(&id)
        ))),
    }
}

/// The volume ID of a node call that looks a volume up. An ID that this driver never assigns is NotFound.
pub(super) fn handle_or_not_found(id: &str) -> Result<String, Refusal> {
    match volume_id(id)? {
        VolumeId::Handle(handle) => Ok(handle),
        VolumeId::Foreign(id) => Err(Refusal::new(
            Kind::NotFound,
            format!("no volume {} is on this node", quote(&id)),
        )),
    }
}

pub(super) fn node_id(id: &str) -> Result<(), Refusal> {
    if is_node_id(id) {
        return Ok(());
    }
    let problem = match id {
        "" => "is missing".to_owned(),
        _ => format!(
            "is {}, which NodeGetInfo of this driver never gives: 1 to {NODE_ID_MAX} bytes without control characters",
            quote(id)
        ),
    };
    Err(Refusal::invalid(format!("node_id {problem}")))
}

/// Control characters other than white space are forbidden (CSI spec, "Size Limits" and the fields' comments).
fn is_forbidden(c: char) -> bool {
    c.is_control() && !matches!(c, '\t' | '\n' | '\r')
}

/// Checks a required string: at most 128 bytes, without forbidden characters.
pub(super) fn string(field: &str, text: &str) -> Result<(), Refusal> {
    let problem = match text {
        "" => "is missing".to_owned(),
        text if text.len() > CSI_STRING_MAX => {
            format!(
                "is {}: at most {CSI_STRING_MAX} bytes are allowed",
                quote(text)
            )
        }
        text if text.contains(is_forbidden) => {
            format!("is {}: control characters are not allowed", quote(text))
        }
        _ => return Ok(()),
    };
    Err(Refusal::invalid(format!("{field} {problem}")))
}

pub(super) fn capability(given: Option<&csi::VolumeCapability>) -> Result<Capability, Refusal> {
    use csi::volume_capability::AccessType;
    use csi::volume_capability::access_mode::Mode;

    let given = given.ok_or_else(|| Refusal::invalid("volume_capability is missing"))?;
    let number = given.access_mode.as_ref().map_or(0, |mode| mode.mode);
    let mode = Mode::try_from(number)
        .map_or_else(|_| number.to_string(), |mode| mode.as_str_name().to_owned());
    let form = match &given.access_type {
        Some(AccessType::Mount(mount)) => Form::Mount {
            fs_type: &mount.fs_type,
            flags: &mount.mount_flags,
            group: &mount.volume_mount_group,
        },
        Some(AccessType::Block(_)) => Form::Block,
        None => Form::Unknown,
    };
    Ok(capability::check(&mode, form)?)
}

/// Checks that there is at least one capability, and that all agree on mount or block and on the filesystem. A
/// filesystem that only some of them name is in the result.
pub(super) fn capabilities(given: &[csi::VolumeCapability]) -> Result<Capability, Refusal> {
    let mut all = given.iter().map(|one| capability(Some(one)));
    let mut first = all.next().ok_or_else(|| {
        Refusal::invalid("volume_capabilities is missing: name what the volume is for")
    })??;
    for other in all {
        let other = other?;
        if first.volume_mode != other.volume_mode {
            return Err(Refusal::invalid(
                "volume_capabilities ask for mount and block: a volume can only be one of them",
            ));
        }
        match (first.fs_type, other.fs_type) {
            (Some(one), Some(other)) if one != other => {
                return Err(Refusal::invalid(
                    "volume_capabilities ask for ext4 and xfs: a volume has only one filesystem",
                ));
            }
            (one, other) => first.fs_type = one.or(other),
        }
    }
    Ok(first)
}

/// A request for a device or for a filesystem of NFS, by its publish context.
#[derive(Debug, Clone)]
pub(super) enum Either<D, S> {
    Device(D),
    Share(S),
}

/// Checks what can be checked before the node is admitted. Returns the handle, the staging path and the capability.
pub(super) fn stage_without_context(
    request: &csi::NodeStageVolumeRequest,
    kubelet_dir: &KubeletDir,
) -> Result<(String, PathBuf, Capability), Refusal> {
    let volume = handle(&request.volume_id)?;
    let staging_path = kubelet_path(
        "staging_target_path",
        &request.staging_target_path,
        kubelet_dir,
    )?;
    let capability = capability(request.volume_capability.as_ref())?;
    Ok((volume, staging_path, capability))
}

pub(super) fn stage(
    request: &csi::NodeStageVolumeRequest,
    kubelet_dir: &KubeletDir,
) -> Result<Either<StageRequest, StageShare>, Refusal> {
    let (volume, staging_path, capability) = stage_without_context(request, kubelet_dir)?;
    let target = match Published::from_context(&request.publish_context)? {
        Published::Device(target) => target,
        Published::Share(target) => {
            let share = stage_share(volume, staging_path, capability, target)?;
            return Ok(Either::Share(share));
        }
    };
    check_volume_mode(&capability, &target)?;
    Ok(Either::Device(StageRequest {
        volume,
        staging_path,
        access: access(&capability, target.read_only, false),
        mount_flags: mount_flags(capability),
        secret: node_secret(&target, &request.secrets)?,
        target,
    }))
}

/// The secret from which the node's keys are derived, if the volume asks for one and the call has it.
fn node_secret(
    target: &Target,
    secrets: &HashMap<String, String>,
) -> Result<Option<NodeSecret>, Refusal> {
    let name = target.authentication.as_ref().map(Authentication::secret);
    let Some((name, content)) = name.and_then(|name| secrets.get_key_value(name)) else {
        return Ok(None);
    };
    let secret = NodeSecret::new(name, content.as_bytes());
    secret.map(Some).map_err(Refusal::invalid)
}

fn stage_share(
    volume: String,
    staging_path: PathBuf,
    capability: Capability,
    target: SharedTarget,
) -> Result<StageShare, Refusal> {
    capability.check_type(VolumeType::Filesystem)?;
    Ok(StageShare {
        volume,
        staging_path,
        access: access(&capability, target.read_only, false),
        mount_flags: mount_flags(capability),
        target,
    })
}

/// The mount flags without `ro` and `rw`, which are in the request's `access`.
fn mount_flags(capability: Capability) -> Vec<String> {
    let mut flags = capability.mount_flags;
    flags.retain(|flag| flag != "ro" && flag != "rw");
    flags
}

/// Checks what can be checked before the node is admitted. Returns the handle, the staging and the target path, and the capability.
pub(super) fn publish_without_context(
    request: &csi::NodePublishVolumeRequest,
    kubelet_dir: &KubeletDir,
) -> Result<(String, [PathBuf; 2], Capability), Refusal> {
    let volume = handle(&request.volume_id)?;
    let target_path = kubelet_path("target_path", &request.target_path, kubelet_dir)?;
    let capability = capability(request.volume_capability.as_ref())?;
    // CSI as such has this field optional; a driver that stages needs it. FailedPrecondition tells this case from a
    // malformed call.
    if request.staging_target_path.is_empty() {
        return Err(Refusal::new(
            Kind::FailedPrecondition,
            "staging_target_path is missing: call NodeStageVolume first, and name the path that it was given",
        ));
    }
    let staging_path = kubelet_path(
        "staging_target_path",
        &request.staging_target_path,
        kubelet_dir,
    )?;
    Ok((volume, [staging_path, target_path], capability))
}

pub(super) fn publish(
    request: &csi::NodePublishVolumeRequest,
    kubelet_dir: &KubeletDir,
) -> Result<Either<PublishRequest, PublishShare>, Refusal> {
    let (volume, [staging_path, target_path], capability) =
        publish_without_context(request, kubelet_dir)?;
    let target = match Published::from_context(&request.publish_context)? {
        Published::Device(target) => target,
        Published::Share(target) => {
            return Ok(Either::Share(PublishShare {
                target_path,
                mode: capability.mode,
                access: access(&capability, target.read_only, request.readonly),
                stage: stage_share(volume, staging_path, capability, target)?,
            }));
        }
    };
    check_volume_mode(&capability, &target)?;
    Ok(Either::Device(PublishRequest {
        target_path,
        mode: capability.mode,
        access: access(&capability, target.read_only, request.readonly),
        stage: StageRequest {
            volume,
            staging_path,
            access: access(&capability, target.read_only, false),
            mount_flags: mount_flags(capability),
            secret: node_secret(&target, &request.secrets)?,
            target,
        },
    }))
}

/// Checks that the volume has the requested mode. A call for the other mode is well formed, but not possible for this
/// volume.
fn check_volume_mode(capability: &Capability, target: &Target) -> Result<(), Refusal> {
    capability.check_type(VolumeType::Block)?;
    let problem = match (capability.volume_mode, target.content) {
        (VolumeMode::Filesystem, Content::Filesystem { .. })
        | (VolumeMode::Block, Content::Raw) => return Ok(()),
        (VolumeMode::Filesystem, Content::Raw) => {
            "volume_capability asks for a mount, but publish_context \"volumeMode\" says that the volume is a raw device: \
             ask for block"
        }
        (VolumeMode::Block, Content::Filesystem { .. }) => {
            "volume_capability asks for block, but publish_context \"volumeMode\" says that the volume has a filesystem: \
             ask for a mount"
        }
    };
    Err(Refusal::new(Kind::FailedPrecondition, problem))
}

/// Rule 5: if anything in the request says read-only, the access is read-only.
fn access(capability: &Capability, by_target: ReadOnly, readonly: bool) -> Access {
    let by_flag = capability.mount_flags.iter().any(|flag| flag == "ro");
    let read_only = ReadOnly::of(capability.mode, readonly || by_flag);
    match read_only.is_set() || by_target.is_set() {
        true => Access::ReadOnly,
        false => Access::ReadWrite,
    }
}

pub(super) fn expand(request: &csi::NodeExpandVolumeRequest) -> Result<ExpandRequest, Refusal> {
    let volume = handle_or_not_found(&request.volume_id)?;
    let path = any_path("volume_path", &request.volume_path)?;
    if request.volume_capability.is_some() {
        capability(request.volume_capability.as_ref())?;
    }
    let asked = request.capacity_range.unwrap_or_default();
    let range = Range::new(asked.required_bytes, asked.limit_bytes)?;
    Ok(ExpandRequest {
        volume,
        path,
        staging_path: optional_path("staging_target_path", &request.staging_target_path)?,
        required_bytes: range.required,
        limit_bytes: Some(range.limit).filter(|limit| *limit != 0),
    })
}

/// Checks a path that is only looked up. It may lie anywhere: outside of kubelet's directory nothing is found.
pub(super) fn any_path(field: &str, text: &str) -> Result<PathBuf, Refusal> {
    let problem = match text {
        "" => return Err(Refusal::invalid(format!("{field} is missing"))),
        text if text.len() >= PATH_MAX => "at most 4095 bytes are allowed",
        text if text.chars().any(char::is_control) => "control characters are not allowed",
        text => return Ok(PathBuf::from(text)),
    };
    Err(Refusal::invalid(format!(
        "{field} is {}: {problem}",
        quote(text)
    )))
}

pub(super) fn optional_path(field: &str, text: &str) -> Result<Option<PathBuf>, Refusal> {
    match text {
        "" => Ok(None),
        text => any_path(field, text).map(Some),
    }
}

/// Checks that a path lies below kubelet's directory. Symlinks that lead out of it are refused when the path is
/// opened.
pub(super) fn kubelet_path(
    field: &str,
    text: &str,
    kubelet_dir: &KubeletDir,
) -> Result<PathBuf, Refusal> {
    let refuse = |why: &str| {
        Err(Refusal::invalid(format!(
            "{field} is {}: {why}",
            quote(text)
        )))
    };
    let path = any_path(field, text)?;
    let Some(below) = kubelet_dir.below(&path) else {
        return refuse(&format!(
            "it must lie below {kubelet_dir}; --kubelet-dir is kubelet's own --root-dir"
        ));
    };
    if below == Path::new("")
        || !below
            .components()
            .all(|c| matches!(c, Component::Normal(_)))
    {
        return refuse(&format!(
            "it must name something below {kubelet_dir}, without '..'"
        ));
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::model::volume::FsType;

    fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, Refusal>, word: &str) {
        let refusal = outcome.expect_err(word);
        assert_eq!(refusal.kind, Kind::InvalidArgument);
        assert!(
            refusal.message.contains(word),
            "{word} is missing in {}",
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
    fn a_volume_id_that_this_driver_never_gives_is_foreign() {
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
        assert_refused(
            capabilities(&[single_writer("ext4"), single_writer("xfs")]),
            "one filesystem",
        );
        let mixed = capabilities(&[single_writer(""), single_writer("xfs")]).unwrap();
        assert_eq!(mixed.fs_type.map(|f| f.as_str()), Some("xfs"));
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

    /// The table "NodePublishVolume Errors" of CSI 1.13.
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
        assert_eq!(refusal.kind, Kind::FailedPrecondition);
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
                has_write_cache: false,
                namespace_uuid: Uuid::nil(),
                nguid: [1; 16],
                size_bytes: 1 << 30,
                content,
                read_only: ReadOnly::No,
                owner_node: "storage0".into(),
                authentication: None,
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
                assert_eq!(refusal.kind, Kind::FailedPrecondition, "{refusal}");
                assert!(refusal.message.contains(word), "{refusal}");
            }
        }
    }
}
