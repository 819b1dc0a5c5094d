//! Turns a request into the wanted volume, and checks whether an existing volume matches it. Pure.

use std::collections::HashMap;

use super::source::{Source, SourceInfo};
use crate::controller::holders::size_of;
use crate::controller::placement::place::Reservation;
use crate::controller::placement::replica::may_be_elsewhere;
use crate::model::capability::{Capabilities, agree_on_fs_type};
use crate::model::capacity::{self, Range};
use crate::model::encryption::Encryption;
use crate::model::error::Error;
use crate::model::host_access::AccessLevel;
use crate::model::mount_options::Filesystem;
use crate::model::network::OF_NODES;
use crate::model::parameters::{
    Changes, DEFAULT_BLOCK, Parameters, Sharing, check_mkfs_options, vol_block_size,
};
use crate::model::placement::{Demand, Reach};
use crate::model::storage_node::StorageNode;
use crate::model::volume::{
    AttachMode, Claim, DeletionPolicy, FINALIZER, FsType, Metadata, NfsRootUser, RootDirectory,
    Tuning, Volume, VolumeMode, VolumeSpec, VolumeStatus, VolumeType,
};
use crate::model::{authentication, names, quote, trim};

/// What a caller asks of a new volume. A malformed part comes as its error, because the faults of the classes are reported first.
#[derive(Debug)]
pub struct VolumeRequest<'a> {
    pub name: &'a str,
    pub capabilities: Capabilities,
    pub parameters: &'a HashMap<String, String>,
    pub mutable_parameters: &'a HashMap<String, String>,
    pub reach: Result<Reach, Error>,
    pub source: Option<Result<Source, Error>>,
    pub range: Result<Range, capacity::Error>,
}

/// A checked CreateVolume request.
#[derive(Debug, Clone)]
pub struct WantedVolume {
    name: String,
    pub handle: String,
    pub volume_type: VolumeType,
    sharing: Sharing,
    nfs_root_user: NfsRootUser,
    capabilities: Capabilities,
    pub volume_mode: VolumeMode,
    /// `None` if the request names no filesystem, and for a raw device or a volume of type filesystem.
    pub fs_type: Option<FsType>,
    /// volblocksize or recordsize in bytes; `None` if the request does not set it.
    pub block: Option<u64>,
    pub pools: Vec<String>,
    /// The network domains from which the volume must be reachable.
    pub reach: Reach,
    /// Empty for a copy, which inherits its source's filesystem.
    mkfs_options: Vec<String>,
    attach: AttachMode,
    attach_of_new_volume: AttachMode,
    authentication: Option<authentication::Method>,
    pub tuning: Tuning,
    deletion_policy: DeletionPolicy,
    pub encryption: Option<Encryption>,
    pub claim: Option<Claim>,
    pub source: Option<Source>,
    range: Range,
}

/// The block size, size and filesystem of a new volume, from the request and the source. Sizes are in bytes.
#[derive(Debug, Clone)]
pub struct Layout {
    /// `None` gives a volume of type filesystem the default recordsize of ZFS.
    block: Option<u64>,
    bytes: u64,
    fs_type: FsType,
    /// The `encryptionKeyRef` of the source.
    inherited_key: Option<String>,
    nfs_root_user: NfsRootUser,
}

impl WantedVolume {
    pub fn new(request: VolumeRequest<'_>) -> Result<Self, Error> {
        let (parameters, changes) = parse_classes(&request)?;
        let capabilities = request.capabilities;
        changes.replica.check(&parameters.tuning)?;
        let tuning = changes.apply(&parameters.tuning);
        let attach_of_new_volume = parameters.attach_with(&tuning);
        let reach = request.reach?;
        let volume_mode = capabilities.volume_mode();
        // One StorageClass may serve all kinds of volumes, so ignore its fsType and mkfs options unless we format a zvol.
        let (fs_type, mut mkfs_options) = match (parameters.volume_type, volume_mode) {
            (VolumeType::Block, VolumeMode::Filesystem) => (
                agree_on_fs_type(capabilities.fs_type(), parameters.fs_type)?,
                parameters.mkfs_options,
            ),
            _ => (None, Vec::new()),
        };
        let source = request.source.transpose()?;
        if source.is_some() {
            mkfs_options.clear();
        }
        check_mkfs_options(fs_type.unwrap_or_default(), &mkfs_options)?;
        let RootDirectory { uid, gid, .. } = parameters.sharing.root_directory;
        let nfs_root_user = match (parameters.nfs_root_squash, uid, gid) {
            (Some(false), _, _) => NfsRootUser::Root,
            (_, 0, 0) => NfsRootUser::Nobody,
            _ => NfsRootUser::Owner,
        };
        Ok(Self {
            handle: names::handle_of(request.name),
            name: request.name.to_owned(),
            volume_type: parameters.volume_type,
            nfs_root_user,
            sharing: parameters.sharing,
            capabilities,
            volume_mode,
            fs_type,
            mkfs_options,
            block: parameters.block,
            pools: parameters.pools,
            reach,
            attach: parameters.attach,
            authentication: parameters.authentication,
            attach_of_new_volume,
            tuning,
            deletion_policy: parameters.deletion_policy,
            encryption: parameters.encryption,
            claim: parameters.claim,
            source,
            range: request.range?,
        })
    }

    /// The size of a new volume without a source, and the range that it must be in. Used by [`crate::csi::fuzz`].
    #[cfg(debug_assertions)]
    pub fn size_and_range(&self) -> Option<(u64, Range)> {
        let layout = self.layout(None).ok()?;
        Some((layout.bytes, self.range))
    }

    pub fn layout(&self, source_info: Option<&SourceInfo>) -> Result<Layout, Error> {
        let (block, fs_type) = match source_info.zip(self.source.as_ref()) {
            Some((info, source)) => (info.check_copy(self, source)?, info.fs_type),
            None => (
                self.block.unwrap_or(DEFAULT_BLOCK),
                self.fs_type.unwrap_or_default(),
            ),
        };
        if source_info.is_some() && self.volume_type == VolumeType::Block {
            // The request need not name the filesystem of a copy, so its mount options may not have been checked yet.
            let filesystem = Filesystem::inherited(fs_type);
            self.capabilities
                .check(self.volume_type, Some(&filesystem))?;
        }
        let size = |block, fs_type| match source_info {
            Some(info) => capacity::copy_size(self.range, block, fs_type, info.size),
            None => capacity::new_volume_size(self.range, block, fs_type),
        };
        let formatted = (self.volume_mode == VolumeMode::Filesystem).then_some(fs_type);
        let (block, bytes, fs_type) = match self.volume_type {
            VolumeType::Block => (Some(block), size(block, formatted)?, fs_type),
            // A dataset's quota needs no rounding to a block size.
            VolumeType::Filesystem => (self.block, size(1, None)?, FsType::default()),
        };
        Ok(Layout {
            block,
            bytes,
            fs_type,
            inherited_key: source_info.and_then(|info| info.encryption_key_ref.clone()),
            nfs_root_user: match (
                self.nfs_root_user,
                source_info.map(|info| info.nfs_root_user),
            ) {
                // What root has created in the source belongs to `nobody`. As another user, root would be locked out of its own files.
                (NfsRootUser::Owner, Some(NfsRootUser::Nobody)) => NfsRootUser::Nobody,
                (asked, _) => asked,
            },
        })
    }

    /// The encryption key of the new volume. In ZFS, a copy always shares its source's key, regardless of the StorageClass.
    fn key_ref(&self, layout: &Layout, pool_guid: Option<&str>) -> Option<String> {
        if self.source.is_some() {
            return layout.inherited_key.clone();
        }
        let class = self.encryption.as_ref()?;
        Some(match pool_guid.and_then(|guid| guid.parse().ok()) {
            Some(guid) => class.new_reference_in(guid, &self.handle),
            // `zvolt standalone` also tries a pool that its agent has not reported yet.
            None => class.new_reference(&self.handle),
        })
    }

    /// Only a closed host is sure to know the addresses of its nodes.
    pub fn check_networks(&self, host: &StorageNode) -> Result<(), Error> {
        let access = host.status.access.as_ref();
        if self.sharing.networks == OF_NODES
            && access.is_none_or(|access| access.mode == AccessLevel::Open)
        {
            return Err(Error::invalid(format!(
                "parameter nfsExportCIDRs: is missing, and storage host {} is open: write the networks of the nodes, such as \
                 10.0.0.0/24, or close the host",
                host.spec.node_name
            )));
        }
        Ok(())
    }

    pub fn demand<'a>(
        &'a self,
        layout: &Layout,
        source_info: Option<&'a SourceInfo>,
    ) -> Demand<'a> {
        Demand {
            node: source_info.map(|source_info| source_info.owner_node.as_str()),
            pools: source_info.map_or(self.pools.as_slice(), |source_info| {
                std::slice::from_ref(&source_info.base)
            }),
            reach: &self.reach,
            bytes: layout.bytes,
            block: layout.block.unwrap_or(DEFAULT_BLOCK),
            provisioning: self.tuning.provisioning,
        }
    }

    /// The new volume, as it is written into the store.
    pub fn to_object(&self, layout: &Layout, reservation: &Reservation) -> Volume {
        let place = &reservation.place;
        let (source_snapshot_id, source_volume_id) = match self.source.clone() {
            Some(Source::Snapshot(id)) => (Some(id), None),
            Some(Source::Volume(id)) => (None, Some(id)),
            None => (None, None),
        };
        let mut spec = VolumeSpec {
            provenance: Default::default(),
            backend_path: String::new(),
            deletion_policy: self.deletion_policy,
            capacity: layout.bytes,
            volume_type: self.volume_type,
            root_directory: self.sharing.root_directory.clone(),
            fs_type: layout.fs_type,
            vol_block_size: layout.block.map(vol_block_size).unwrap_or_default(),
            volume_mode: self.volume_mode,
            wants_filesystem: false,
            tuning: trim::with_default(&self.tuning, self.volume_type),
            tuning_before: None,
            mkfs_options: self.mkfs_options.clone(),
            encryption_key_ref: self.key_ref(layout, reservation.pool_guid.as_deref()),
            transport: Default::default(),
            attach: self.attach_of_new_volume,
            authentication: self.authentication,
            pool: String::new(),
            base_dataset: None,
            owner_node: place.node.clone(),
            network_domain: place.network_domain.clone(),
            vol_name: self.name.clone(),
            volume_id: self.handle.clone(),
            source_snapshot_id,
            source_volume_id,
            nfs_export_cidrs: self.sharing.networks.clone(),
            nfs_export_access_mode: self.access_mode().into(),
            nfs_root_user: layout.nfs_root_user,
            claim: self.claim.clone(),
            replica: reservation.replica.clone(),
            move_to: None,
            failovers: Vec::new(),
            arrival: None,
            resyncs: 0,
        };
        spec.set_base(&place.base);
        let metadata = Metadata {
            name: self.handle.clone(),
            finalizers: vec![FINALIZER.to_owned()],
            ..Metadata::default()
        };
        Volume {
            metadata,
            spec,
            status: VolumeStatus::default(),
        }
    }

    /// The access mode of the NFS export.
    fn access_mode(&self) -> &'static str {
        if self.sharing.is_read_only {
            "ro"
        } else {
            "rw"
        }
    }

    /// Checks that the existing volume with this name matches the request.
    pub fn check_matches(&self, existing: &Volume) -> Result<(), Error> {
        let Some(difference) = self.difference(existing) else {
            return Ok(());
        };
        Err(Error::already_exists(format!(
            "volume {} exists and differs from the request: {difference}; use another name, or the same parameters",
            existing.metadata.name
        )))
    }

    fn difference(&self, existing: &Volume) -> Option<String> {
        let spec = &existing.spec;
        let bytes = size_of(existing);
        // Values that the request omits are inherited from the source if there is one, and are the defaults otherwise.
        let (default_block, default_fs_type) = match (self.volume_type, &self.source) {
            (VolumeType::Block, None) => (Some(DEFAULT_BLOCK), Some(FsType::default())),
            _ => (None, None),
        };
        let block = self.block.or(default_block).map(vol_block_size);
        let fs_type = match self.volume_mode {
            VolumeMode::Filesystem => self.fs_type.or(default_fs_type),
            VolumeMode::Block => None,
        };
        let source = Source::of(spec);
        // An earlier release squashed root to `nobody` whatever the owner, so the same request may have made such a volume.
        let is_squashed = |user| user != NfsRootUser::Root;
        if spec.vol_name != self.name {
            Some(format!("its name is {}", quote(&spec.vol_name)))
        } else if spec.volume_type != self.volume_type {
            Some("it is of the other type".to_owned())
        } else if spec.nfs_export_cidrs != self.sharing.networks {
            Some(format!(
                "its nfsExportCIDRs are {}",
                spec.nfs_export_cidrs.join(",")
            ))
        } else if spec.nfs_export_access_mode != self.access_mode() {
            Some(format!(
                "its nfsExportAccessMode is {}",
                spec.nfs_export_access_mode
            ))
        } else if is_squashed(spec.nfs_root_user) != is_squashed(self.nfs_root_user) {
            Some(format!(
                "its nfsRootSquash is {}",
                is_squashed(spec.nfs_root_user)
            ))
        } else if spec.root_directory != self.sharing.root_directory {
            let RootDirectory { uid, gid, mode } = spec.root_directory;
            Some(format!(
                "its uid, gid and mode are {uid}, {gid} and {mode:o}"
            ))
        } else if !may_be_elsewhere(spec) && !self.pools.iter().any(|base| base == spec.base()) {
            Some(format!(
                "its pool is {}, not {}",
                spec.base(),
                self.pools.join(" or ")
            ))
        } else if self.reach.rank(spec.network_domain.as_deref()).is_none() {
            Some(format!(
                "it is in network domain {}, and must be reached from {}",
                spec.network_domain.as_deref().unwrap_or_default(),
                self.reach.describe()
            ))
        } else if source != self.source {
            let describe =
                |source: Option<&Source>| source.map_or("nothing".into(), Source::describe);
            Some(format!(
                "it was made from {}, not from {}",
                describe(source.as_ref()),
                describe(self.source.as_ref())
            ))
        } else if spec.mkfs_options != self.mkfs_options {
            Some(format!(
                "its mkfsOptions are {:?}, not {:?}",
                spec.mkfs_options.join(" "),
                self.mkfs_options.join(" ")
            ))
        } else if spec.attach != self.attach && spec.attach != self.attach_of_new_volume {
            Some(format!(
                "its attach is {}, not {}",
                spec.attach.as_str(),
                self.attach.as_str()
            ))
        } else if spec.authentication != self.authentication {
            let name =
                |method: Option<authentication::Method>| method.map_or("none", |m| m.as_str());
            Some(format!(
                "its authentication is {}, not {}",
                name(spec.authentication),
                name(self.authentication)
            ))
        } else if spec.volume_mode != self.volume_mode {
            Some(format!(
                "its mode is {:?}, not {:?}",
                spec.volume_mode, self.volume_mode
            ))
        } else if let Some(other) = fs_type.filter(|fs_type| *fs_type != spec.fs_type) {
            Some(format!(
                "its filesystem is {}, not {}",
                spec.fs_type.as_str(),
                other.as_str()
            ))
        } else if let Some(other) = block.filter(|block| *block != spec.vol_block_size) {
            Some(format!(
                "its volBlockSize is {}, not {other}",
                spec.vol_block_size
            ))
        } else if spec.tuning != self.tuning
            && spec.tuning != trim::with_default(&self.tuning, self.volume_type)
            && existing.metadata.generation == 1
        {
            // Compare the properties only in generation 1. Later, ControllerModifyVolume may have changed them.
            Some(format!(
                "its properties are {:?}, not {:?}",
                spec.tuning, self.tuning
            ))
        } else if !self.matches_key(spec.encryption_key_ref.as_deref()) {
            Some(format!(
                "its encryptionKeyRef is {}",
                spec.encryption_key_ref.as_deref().unwrap_or("missing")
            ))
        } else if spec.deletion_policy != self.deletion_policy {
            Some(format!(
                "its reclaimPolicy is {:?}, not {:?}",
                spec.deletion_policy, self.deletion_policy
            ))
        } else if !self.range.admits(bytes) {
            Some(format!(
                "it has {bytes} bytes, and required_bytes is {}, limit_bytes {}",
                self.range.required, self.range.limit
            ))
        } else {
            None
        }
    }

    /// Whether the encryption key of an existing volume matches the request.
    fn matches_key(&self, existing: Option<&str>) -> bool {
        match (&self.encryption, existing) {
            (None, None) => true,
            // A copy inherits its source's encryption.
            (None, Some(_)) => self.source.is_some(),
            (Some(_), None) => false,
            (Some(wanted), Some(found)) => self.source.is_some() || wanted.admits(found),
        }
    }
}

/// Parses the parts of a request that come from a StorageClass and a VolumeAttributesClass. The error has the faults of all parts,
/// because a class cannot be edited: each further attempt means deleting it and creating it again.
fn parse_classes(request: &VolumeRequest<'_>) -> Result<(Parameters, Changes), Error> {
    let capabilities = &request.capabilities;
    let (parameters, mut faults) =
        Parameters::read(request.parameters, capabilities.implied_type());
    let changes = Changes::parse(request.mutable_parameters).unwrap_or_else(|more| {
        faults.0.extend(more.0);
        Changes::default()
    });
    if let Err(more) = changes.check_type(parameters.volume_type) {
        faults.0.extend(more.0);
    }
    let asked = capabilities.fs_type();
    let filesystem = match (parameters.volume_type, &request.source) {
        // A copy has the filesystem of its source, which is not known yet.
        (VolumeType::Block, Some(_)) => parameters.fs_type.or(asked).map(Filesystem::inherited),
        _ => Some(Filesystem::of_class(&parameters, asked)),
    };
    let checked = capabilities.check(parameters.volume_type, filesystem.as_ref());
    match (checked, faults.or_ok(parameters)) {
        (Ok(()), parameters) => Ok((parameters?, changes)),
        (Err(unsupported), Ok(_)) => Err(unsupported.into()),
        (Err(unsupported), Err(faults)) => Err(Error::invalid(format!("{unsupported}; {faults}"))),
    }
}
