//! The capabilities of CreateVolume and ValidateVolumeCapabilities, with their mount options and filesystem types.

use super::answers::validate;
use super::*;

fn capability(mode: Mode, fs_type: &str, options: &[&str]) -> csi::VolumeCapability {
    csi::VolumeCapability {
        access_mode: Some(AccessMode { mode: mode.into() }),
        access_type: Some(AccessType::Mount(MountVolume {
            fs_type: fs_type.into(),
            mount_flags: options.iter().map(|option| (*option).to_owned()).collect(),
            ..MountVolume::default()
        })),
    }
}

fn writer(fs_type: &str, options: &[&str]) -> Vec<csi::VolumeCapability> {
    vec![capability(Mode::SingleNodeWriter, fs_type, options)]
}

fn parse(
    parameters: &[(&str, &str)],
    capabilities: Vec<csi::VolumeCapability>,
) -> Result<WantedVolume, Error> {
    let mut request = request();
    request.volume_capabilities = capabilities;
    let parameters = parameters.iter().map(|(k, v)| ((*k).into(), (*v).into()));
    request.parameters.extend(parameters);
    check::volume(&request)
}

const SHARED: [(&str, &str); 2] = [("type", "filesystem"), ("nfsExportCIDRs", "10.0.0.0/24")];

#[test]
fn all_faults_of_all_capabilities_are_in_one_message() {
    let capabilities = vec![
        capability(Mode::SingleNodeWriter, "ext4", &["noatime,dax", "bind"]),
        capability(Mode::MultiNodeMultiWriter, "ext4", &["dax", "commit=x"]),
        capability(Mode::MultiNodeSingleWriter, "btrfs", &[]),
    ];
    let refusal = parse(&[], capabilities).unwrap_err();
    assert_eq!(refusal.kind, ErrorKind::InvalidArgument);
    for word in [
        "\"dax\"",
        "\"bind\"",
        "\"commit=x\"",
        "MULTI_NODE_MULTI_WRITER",
        "MULTI_NODE_SINGLE_WRITER",
        "btrfs",
    ] {
        assert_eq!(
            refusal.message.matches(word).count(),
            1,
            "{word}: {refusal}"
        );
    }
    let both = parse(&[("colour", "blue")], writer("btrfs", &[])).unwrap_err();
    assert!(
        both.message.contains("colour") && both.message.contains("btrfs"),
        "{both}"
    );
}

#[test]
fn options_are_checked_for_the_filesystem_of_the_class() {
    let usual = ["nfsvers=4.2", "hard", "nconnect=8"];
    parse(&SHARED, writer("ext4", &usual)).unwrap();
    parse(&[("fsType", "xfs")], writer("", &["logbsize=256k"])).unwrap();
    for (outcome, word) in [
        (parse(&[], writer("", &usual)), "option of NFS"),
        (parse(&SHARED, writer("", &["vers=3"])), "vers=3"),
        (parse(&[], writer("xfs", &["norecovery"])), "read-only"),
    ] {
        assert_refused(outcome, ErrorKind::InvalidArgument, word);
    }
    let reader = capability(Mode::MultiNodeReaderOnly, "xfs", &["norecovery"]);
    parse(&[], vec![reader]).unwrap();
}

#[test]
fn the_filesystem_type_is_taken_as_people_write_it() {
    for name in ["nfs", "nfs4", "NFS", "zfs", "EXT4", ""] {
        parse(&SHARED, writer(name, &[])).expect(name);
    }
    let wanted = parse(&[], writer("XFS", &[])).unwrap();
    assert_eq!(wanted.fs_type.map(|fs_type| fs_type.as_str()), Some("xfs"));
    for name in ["nfs", "nfs4", "zfs"] {
        let wanted = parse(&[], writer(name, &[])).unwrap();
        assert_eq!(
            wanted.volume_type,
            crate::model::volume::VolumeType::Filesystem
        );
    }
}

#[tokio::test]
async fn options_of_a_copy_and_of_a_validation_are_checked_for_the_existing_filesystem() {
    let cluster = Cluster::new(Agent::Succeeds);
    let source = request_with_parameter("fsType", "xfs");
    cluster.create(&source).await.unwrap();
    let copy = |option: &str| {
        request_with(|r| {
            r.name = "pvc-2".into();
            r.capacity_range = None;
            r.volume_capabilities = writer("", &[option]);
            r.volume_content_source = Some(sources::from_volume("pvc-1"));
        })
    };
    let refused = cluster.create(&copy("commit=30")).await;
    assert_refused(refused, ErrorKind::InvalidArgument, "mounted as XFS");
    let volumes = cluster.controller.store.volumes();
    assert!(volumes.get("pvc-2").await.unwrap().is_none());
    cluster.create(&copy("logbsize=256k")).await.unwrap();

    let volume = cluster.volume().await.unwrap();
    let answer = |volume_capabilities| {
        let request = csi::ValidateVolumeCapabilitiesRequest {
            volume_capabilities,
            ..Default::default()
        };
        validate(&request, &volume)
    };
    assert!(answer(writer("", &["logbsize=256k"])).confirmed.is_some());
    let mut capabilities = writer("", &["commit=30"]);
    capabilities.push(mount(Mode::MultiNodeMultiWriter));
    let refused = answer(capabilities);
    assert!(refused.confirmed.is_none());
    for word in ["commit", "MULTI_NODE_MULTI_WRITER"] {
        assert!(refused.message.contains(word), "{}", refused.message);
    }
}
