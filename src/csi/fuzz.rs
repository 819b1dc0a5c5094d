//! Fuzz targets for requests (see `crate::fuzz`). Each line of the input is one field of a request, and begins with that field's letter.

use std::collections::HashMap;
use std::path::Path;

use prost::Message as _;
use zvolt_proto::access;
use zvolt_proto::csi;
use zvolt_proto::csi::volume_capability::{
    AccessMode, AccessType, BlockVolume, MountVolume, access_mode::Mode,
};
use zvolt_proto::csi::volume_content_source::{SnapshotSource, Type, VolumeSource};

use super::check;
use super::topology;
use crate::channel::messages::{decode_login, encode_login};
use crate::channel::notice::{MountReport, Notice};
use crate::channel::{PublicKey, ServerKey};
use crate::model::authentication::KeyMaterial;
use crate::model::login::Login;
use crate::model::mount_options::{MOUNT_FLAG_MAX, for_nfs};
use crate::model::names::is_handle;
use crate::model::parameters::DEFAULT_BLOCK;
use crate::model::publish::Published;
use crate::model::volume::VolumeType;
use crate::node::KubeletDir;
use crate::node::link::keys::{Host, TicketFile, moves, volume_io};

const KUBELET_DIR: &str = "/var/lib/kubelet";

/// The fields of a request by their letters.
struct Fields<'a>(Vec<(char, &'a str)>);

impl<'a> Fields<'a> {
    fn parse(text: &'a str) -> Self {
        let field = |line: &'a str| {
            let letter = line.chars().next()?;
            Some((letter, &line[letter.len_utf8()..]))
        };
        Self(text.split('\n').filter_map(field).collect())
    }

    fn all(&self, letter: char) -> impl Iterator<Item = &'a str> {
        let fields = self.0.iter().filter(move |(found, _)| *found == letter);
        fields.map(|(_, value)| *value)
    }

    fn text(&self, letter: char) -> String {
        self.all(letter).next().unwrap_or_default().to_owned()
    }

    fn number(&self, letter: char) -> i64 {
        self.text(letter).parse().unwrap_or_default()
    }

    fn map(&self, letter: char) -> HashMap<String, String> {
        let pairs = self.all(letter).filter_map(|field| field.split_once('='));
        pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
    }

    fn capability(&self) -> csi::VolumeCapability {
        let access_type = match self.all('b').next() {
            Some(_) => AccessType::Block(BlockVolume {}),
            None => AccessType::Mount(MountVolume {
                fs_type: self.text('t'),
                mount_flags: self.all('f').map(str::to_owned).collect(),
                volume_mount_group: self.text('g'),
            }),
        };
        let mode = match self.number('a') {
            0 => Mode::SingleNodeWriter.into(),
            mode => i32::try_from(mode).unwrap_or_default(),
        };
        csi::VolumeCapability {
            access_mode: Some(AccessMode { mode }),
            access_type: Some(access_type),
        }
    }

    fn capacity(&self) -> csi::CapacityRange {
        csi::CapacityRange {
            required_bytes: self.number('r'),
            limit_bytes: self.number('l'),
        }
    }
}

/// Fuzzes CreateVolume: `p` is a parameter, `m` a mutable one, `f` a mount option.
pub fn create_volume(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let fields = Fields::parse(&text);
    let source = |source| csi::VolumeContentSource {
        r#type: Some(source),
    };
    let snapshot = fields.all('s').next().map(|id| {
        source(Type::Snapshot(SnapshotSource {
            snapshot_id: id.to_owned(),
        }))
    });
    let volume = fields.all('v').next().map(|id| {
        source(Type::Volume(VolumeSource {
            volume_id: id.to_owned(),
        }))
    });
    let domains = fields.all('d').map(topology::segment).collect();
    let request = csi::CreateVolumeRequest {
        name: fields.text('n'),
        capacity_range: Some(fields.capacity()),
        volume_capabilities: vec![fields.capability()],
        parameters: fields.map('p'),
        mutable_parameters: fields.map('m'),
        volume_content_source: snapshot.or(volume),
        accessibility_requirements: Some(csi::TopologyRequirement {
            requisite: domains,
            preferred: Vec::new(),
        }),
        ..csi::CreateVolumeRequest::default()
    };
    let Ok(wanted) = check::volume(&request) else {
        return;
    };
    assert!(is_handle(&wanted.handle), "{}", wanted.handle);
    let Some((size, range)) = wanted.size_and_range() else {
        return;
    };
    assert!(size > 0 && range.admits(size), "{size} is not in {range:?}");
    if wanted.volume_type == VolumeType::Block {
        let block = wanted.block.unwrap_or(DEFAULT_BLOCK);
        assert!(
            size.is_multiple_of(block),
            "{size} is not a multiple of {block}"
        );
    }
}

/// Fuzzes the node calls for one volume: `c` is an entry of the publish context, `s` a secret.
pub fn node_volume(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let fields = Fields::parse(&text);
    let kubelet_dir = KubeletDir::at(Path::new(KUBELET_DIR));
    let publish_context = fields.map('c');
    if let Ok(published) = Published::from_context(&publish_context) {
        let again = match &published {
            Published::Device(target) => target.to_context(),
            Published::Share(target) => target.to_context(),
        };
        assert_eq!(Published::from_context(&again), Ok(published));
    }
    let stage = csi::NodeStageVolumeRequest {
        volume_id: fields.text('v'),
        staging_target_path: fields.text('p'),
        volume_capability: Some(fields.capability()),
        publish_context: publish_context.clone(),
        secrets: fields.map('s'),
        ..csi::NodeStageVolumeRequest::default()
    };
    if let Ok(call) = check::stage_call(&stage, &kubelet_dir)
        && let Ok(request) = call.with_context(&stage.publish_context, &stage.secrets)
    {
        check_path(&request.staging_path);
        for flag in &request.mount_flags {
            assert!(!flag.is_empty() && flag.len() <= 2 * MOUNT_FLAG_MAX);
            assert!(
                !matches!(flag.as_str(), "ro" | "rw"),
                "ro and rw must not be passed as mount flags"
            );
        }
        if let Published::Share(target) = &request.target
            && let Ok(mount) = for_nfs(target, &request.mount_flags)
        {
            assert!(!target.has_tls || mount.tls == Some("mtls"));
            for option in &mount.options {
                let name = option.split('=').next().unwrap_or_default();
                let own = ["addr", "port", "proto", "sec", "vers", "xprtsec"];
                assert!(!own.contains(&name), "{option} must not reach the kernel");
            }
        }
    }
    let publish = csi::NodePublishVolumeRequest {
        volume_id: stage.volume_id,
        staging_target_path: stage.staging_target_path,
        target_path: fields.text('q'),
        volume_capability: stage.volume_capability,
        publish_context,
        secrets: stage.secrets,
        ..csi::NodePublishVolumeRequest::default()
    };
    if let Ok(call) = check::publish_call(&publish, &kubelet_dir)
        && let Ok(request) = call.with_context(&publish.publish_context, &publish.secrets)
    {
        check_path(&request.target_path);
    }
    let expand = csi::NodeExpandVolumeRequest {
        volume_id: publish.volume_id,
        volume_path: publish.target_path,
        capacity_range: Some(fields.capacity()),
        ..csi::NodeExpandVolumeRequest::default()
    };
    drop(check::expand(&expand));
}

/// Checks that a path leads to something below kubelet's directory (rule 12).
fn check_path(path: &Path) {
    let below = path
        .strip_prefix(KUBELET_DIR)
        .expect("the path is below kubelet's directory");
    let mut parts = below.components();
    assert!(parts.all(|part| matches!(part, std::path::Component::Normal(_))));
    assert!(below.components().count() > 0);
}

/// Fuzzes the channel: parses the input as a key, a ticket, and each kind of message.
pub fn channel(data: &[u8]) {
    if let Ok(key) = String::from_utf8_lossy(data).parse::<PublicKey>() {
        assert_eq!(key.to_string().parse(), Ok(key));
    }
    drop(ServerKey::parse(data));
    drop(TicketFile::parse(data, "node0"));
    drop(access::Host::decode(data).map(Host::decode));
    drop(access::Relocation::decode(data).map(moves::decode_relocation));
    drop(access::ConfirmPath::decode(data).map(moves::decode_request));
    drop(access::VolumeIo::decode(data).map(volume_io::decode));
    drop(access::NodeMessage::decode(data));
    assert!(KeyMaterial::from_bytes(data).is_none_or(|keys| keys.to_bytes() == data));
    if let Some((login, ports)) = access::Login::decode(data)
        .ok()
        .as_ref()
        .and_then(decode_login)
    {
        assert_eq!(Login::node_in(&login.host_nqn("a")), Some("a"));
        assert_eq!(
            decode_login(&encode_login(0, &login, &ports)),
            Some((login, ports))
        );
    }
    let mount = zvolt_proto::channel::Released::decode(data)
        .ok()
        .and_then(|message| message.mount);
    if let Some((volume, report)) = mount.and_then(MountReport::decode) {
        let message = report.clone().encode(volume.clone());
        assert!(message.volume.is_empty() && message.id.is_empty());
        assert_eq!(
            message.mount.and_then(MountReport::decode),
            Some((volume, report))
        );
    }
    let Ok(mut message) = zvolt_proto::channel::Notice::decode(data) else {
        return;
    };
    // `Notice` does not include these fields, so they would not survive the round trip.
    message.waits = None;
    message.question = 0;
    message.is_node_not_ready = false;
    let (volume, notice) = Notice::decode(message.clone());
    if let Some(Notice::Admitted { context, .. }) = &notice {
        drop(Published::from_context(context));
    }
    assert_eq!(Notice::encode(&volume, notice), message);
}
