//! CreateVolume: writes the volume into the store and waits until the agent has created it.

use std::time::Instant;

use zvolt_proto::csi;

use super::list::size_of;
use super::place::Reservation;
use super::source::{Source, SourceInfo};
use super::wait::{
    being_deleted, create_or_get, creation_failed, delete_failed, wait_until, within,
};
use super::{Controller, finish};
use crate::csi::status::{Kind, Refusal};
use crate::csi::{check, topology};
use crate::model::authentication;
use crate::model::capacity::{self, Range};
use crate::model::encryption::Encryption;
use crate::model::names;
use crate::model::parameters::{
    Changes, DEFAULT_BLOCK, Parameters, Sharing, check_mkfs_options, vol_block_size,
};
use crate::model::placement::{Demand, Placement, Reach};
use crate::model::quote;
use crate::model::volume::{
    AttachMode, Claim, DeletionPolicy, FINALIZER, FsType, Metadata, RootDirectory, State, Tuning,
    Volume, VolumeMode, VolumeSpec, VolumeStatus, VolumeType, reason,
};
use crate::ops::Timeline;
use crate::store::{Objects, Store, Watch};

/// A checked CreateVolume request.
#[derive(Debug, Clone)]
pub(in crate::csi) struct WantedVolume {
    name: String,
    pub(in crate::csi) handle: String,
    pub(in crate::csi) volume_type: VolumeType,
    sharing: Sharing,
    pub(super) volume_mode: VolumeMode,
    /// `None` if the caller does not say, and for a volume of type filesystem.
    pub(super) fs_type: Option<FsType>,
    /// volblocksize or recordsize in bytes; `None` if the caller does not say.
    pub(in crate::csi) block: Option<u64>,
    pub(super) pools: Vec<String>,
    /// From where the volume must be reachable.
    reach: Reach,
    /// Only for a new filesystem: a copy has that of its source.
    mkfs_options: Vec<String>,
    attach: AttachMode,
    authentication: Option<authentication::Method>,
    tuning: Tuning,
    deletion_policy: DeletionPolicy,
    pub(super) encryption: Option<Encryption>,
    claim: Option<Claim>,
    source: Option<Source>,
    range: Range,
}

/// The block size, size and filesystem of a new volume, from the request and the source. Sizes are in bytes.
#[derive(Debug, Clone)]
pub(super) struct Layout {
    /// `None` lets a filesystem have the default of ZFS.
    block: Option<u64>,
    bytes: u64,
    fs_type: FsType,
    encryption_key_ref: Option<String>,
}

impl WantedVolume {
    pub(in crate::csi) fn parse(request: &csi::CreateVolumeRequest) -> Result<Self, Refusal> {
        check::string("name", &request.name)?;
        let capability = check::capabilities(&request.volume_capabilities)?;
        let parameters = Parameters::parse(&request.parameters)?;
        let changes = Changes::parse(&request.mutable_parameters)?;
        let reach = topology::parse_requirement(request.accessibility_requirements.as_ref())?;
        capability.check_type(parameters.volume_type)?;
        let fs_type = match capability.volume_mode {
            _ if parameters.volume_type == VolumeType::Filesystem => None,
            VolumeMode::Filesystem => agree_on_fs_type(capability.fs_type, parameters.fs_type)?,
            // A StorageClass for both modes may name a filesystem; a raw device has none.
            VolumeMode::Block => None,
        };
        let source = Source::parse(request.volume_content_source.as_ref())?;
        let mut mkfs_options = parameters.mkfs_options;
        let is_zvol = parameters.volume_type == VolumeType::Block;
        if capability.volume_mode == VolumeMode::Block || source.is_some() || !is_zvol {
            // A StorageClass for all kinds of volumes may have options, which do not apply here.
            mkfs_options.clear();
        }
        check_mkfs_options(fs_type.unwrap_or_default(), &mkfs_options)?;
        let asked = request.capacity_range.unwrap_or_default();
        Ok(Self {
            handle: names::handle_of(&request.name),
            name: request.name.clone(),
            volume_type: parameters.volume_type,
            sharing: parameters.sharing,
            volume_mode: capability.volume_mode,
            fs_type,
            mkfs_options,
            block: parameters.block,
            pools: parameters.pools,
            reach,
            attach: parameters.attach,
            authentication: parameters.authentication,
            tuning: changes.apply(&parameters.tuning),
            deletion_policy: parameters.deletion_policy,
            encryption: parameters.encryption,
            claim: parameters.claim,
            source,
            range: Range::new(asked.required_bytes, asked.limit_bytes)?,
        })
    }

    /// The size of a new volume without a source, and the range that it must be in ([`crate::csi::fuzz`]).
    #[cfg(debug_assertions)]
    pub(in crate::csi) fn size_and_range(&self) -> Option<(u64, Range)> {
        let layout = self.layout(None).ok()?;
        Some((layout.bytes, self.range))
    }

    fn layout(&self, source_info: Option<&SourceInfo>) -> Result<Layout, Refusal> {
        let formatted = |fs_type| (self.volume_mode == VolumeMode::Filesystem).then_some(fs_type);
        if self.volume_type == VolumeType::Filesystem {
            // Its quota is exact to the byte.
            let bytes = match (source_info, &self.source) {
                (Some(source_info), Some(source)) => {
                    source_info.check_copy(self, source)?;
                    capacity::copy_size(self.range, 1, None, source_info.size)?
                }
                _ => capacity::new_volume_size(self.range, 1, None)?,
            };
            return Ok(Layout {
                block: self.block,
                bytes,
                fs_type: FsType::default(),
                encryption_key_ref: self.key_ref(source_info),
            });
        }
        let (Some(source_info), Some(source)) = (source_info, &self.source) else {
            let fs_type = self.fs_type.unwrap_or_default();
            let block = self.block.unwrap_or(DEFAULT_BLOCK);
            return Ok(Layout {
                block: Some(block),
                bytes: capacity::new_volume_size(self.range, block, formatted(fs_type))?,
                fs_type,
                encryption_key_ref: self.key_ref(source_info),
            });
        };
        let (block, fs_type) = (source_info.check_copy(self, source)?, source_info.fs_type);
        Ok(Layout {
            block: Some(block),
            bytes: capacity::copy_size(self.range, block, formatted(fs_type), source_info.size)?,
            fs_type,
            encryption_key_ref: self.key_ref(Some(source_info)),
        })
    }

    /// The key of the new volume. ZFS shares that of the source with a copy, whatever the class says.
    fn key_ref(&self, source_info: Option<&SourceInfo>) -> Option<String> {
        match source_info {
            Some(source_info) => source_info.encryption_key_ref.clone(),
            None => Some(self.encryption.as_ref()?.new_reference(&self.handle)),
        }
    }

    fn demand<'a>(&'a self, layout: &Layout, source_info: Option<&'a SourceInfo>) -> Demand<'a> {
        Demand {
            node: source_info.map(|source_info| source_info.owner_node.as_str()),
            pools: source_info.map_or(self.pools.as_slice(), |source_info| {
                std::slice::from_ref(&source_info.pool)
            }),
            reach: &self.reach,
            bytes: layout.bytes,
            block: layout.block.unwrap_or(DEFAULT_BLOCK),
            provisioning: self.tuning.provisioning,
        }
    }

    /// The new volume, as it is written into the store.
    fn to_object(&self, layout: &Layout, place: &Placement) -> Volume {
        let (source_snapshot_id, source_volume_id) = match self.source.clone() {
            Some(Source::Snapshot(id)) => (Some(id), None),
            Some(Source::Volume(id)) => (None, Some(id)),
            None => (None, None),
        };
        let spec = VolumeSpec {
            provenance: Default::default(),
            backend_path: String::new(),
            deletion_policy: self.deletion_policy,
            capacity: layout.bytes,
            volume_type: self.volume_type,
            root_directory: self.sharing.root_directory.clone(),
            fs_type: layout.fs_type,
            vol_block_size: layout.block.map(vol_block_size).unwrap_or_default(),
            volume_mode: self.volume_mode,
            tuning: self.tuning.clone(),
            tuning_before: None,
            mkfs_options: self.mkfs_options.clone(),
            encryption_key_ref: layout.encryption_key_ref.clone(),
            transport: Default::default(),
            attach: self.attach,
            authentication: self.authentication,
            pool: place.pool.clone(),
            owner_node: place.node.clone(),
            network_domain: place.network_domain.clone(),
            vol_name: self.name.clone(),
            volume_id: self.handle.clone(),
            source_snapshot_id,
            source_volume_id,
            nfs_export_cidrs: self.sharing.networks.clone(),
            nfs_export_access_mode: self.access_mode().into(),
            claim: self.claim.clone(),
        };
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

    /// What NFS clients may do.
    fn access_mode(&self) -> &'static str {
        if self.sharing.is_read_only {
            "ro"
        } else {
            "rw"
        }
    }

    /// Checks that the existing volume of this name has what the request asks for.
    fn check_matches(&self, existing: &Volume) -> Result<(), Refusal> {
        let Some(difference) = self.difference(existing) else {
            return Ok(());
        };
        Err(Refusal::new(
            Kind::AlreadyExists,
            format!(
                "volume {} exists and differs from the request: {difference}; use another name, or the same parameters",
                existing.metadata.name
            ),
        ))
    }

    fn difference(&self, existing: &Volume) -> Option<String> {
        let spec = &existing.spec;
        let bytes = size_of(existing);
        // What the request leaves out comes from the source, or else is the default.
        let is_zvol = self.volume_type == VolumeType::Block;
        let default_unless_copied = |default| (self.source.is_none() && is_zvol).then_some(default);
        let block = self
            .block
            .or(default_unless_copied(DEFAULT_BLOCK))
            .map(vol_block_size);
        let fs_type = match self.volume_mode {
            VolumeMode::Filesystem => self
                .fs_type
                .or(default_unless_copied(0).map(|_| FsType::default())),
            VolumeMode::Block => None,
        };
        let source = Source::of(spec);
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
        } else if spec.root_directory != self.sharing.root_directory {
            let RootDirectory { uid, gid, mode } = spec.root_directory;
            Some(format!(
                "its uid, gid and mode are {uid}, {gid} and {mode:o}"
            ))
        } else if !self.pools.contains(&spec.pool) {
            Some(format!(
                "its pool is {}, not {}",
                spec.pool,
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
        } else if spec.attach != self.attach {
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
        } else if spec.tuning != self.tuning && existing.metadata.generation == 1 {
            // ControllerModifyVolume may have changed the properties of later generations: that is still the same
            // volume.
            Some(format!(
                "its properties are {:?}, not {:?}",
                spec.tuning, self.tuning
            ))
        } else if !self.admits_key(spec.encryption_key_ref.as_deref()) {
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
}

impl WantedVolume {
    /// Whether an existing volume with this key is what the request asks for.
    fn admits_key(&self, existing: Option<&str>) -> bool {
        match (&self.encryption, existing) {
            (None, None) => true,
            // A copy is encrypted as its source is.
            (None, Some(_)) => self.source.is_some(),
            (Some(_), None) => false,
            (Some(wanted), Some(found)) => self.source.is_some() || wanted.admits(found),
        }
    }
}

/// The filesystem that the capability and the parameters ask for; they must not differ.
pub(super) fn agree_on_fs_type(
    capability: Option<FsType>,
    parameter: Option<FsType>,
) -> Result<Option<FsType>, Refusal> {
    match (capability, parameter) {
        (Some(one), Some(other)) if one != other => Err(Refusal::invalid(format!(
            "volume_capability asks for {}, parameter fsType for {}: they must agree",
            one.as_str(),
            other.as_str()
        ))),
        (one, other) => Ok(one.or(other)),
    }
}

impl<S: Store> Controller<S> {
    /// Creates the volume, or finds it as it was created before.
    pub(super) async fn create(
        &self,
        wanted: WantedVolume,
        deadline: Instant,
    ) -> Result<csi::CreateVolumeResponse, Refusal> {
        if self.config.reach(&wanted.reach).is_none() {
            return Err(Refusal::invalid(
                "accessibility_requirements are not supported where every node reaches every volume: leave them out, or tell \
                 the controller of network domains (--topology; `zvolt standalone`: --network-domain)",
            ));
        }
        let handle = &wanted.handle;
        let mut timeline = Timeline::start("CreateVolume", handle, Some(&self.journal));
        // The watch starts before the write, so that no answer of the agent is missed.
        let mut watch = self.store.volumes().watch(Some(handle));
        let outcome = self
            .run_create(&mut timeline, &mut watch, &wanted, deadline)
            .await;
        finish(timeline, &outcome);
        Ok(csi::CreateVolumeResponse {
            volume: Some(self.to_csi(&outcome?)?),
        })
    }

    async fn run_create(
        &self,
        timeline: &mut Timeline,
        watch: &mut Watch<Volume>,
        wanted: &WantedVolume,
        deadline: Instant,
    ) -> Result<Volume, Refusal> {
        let mut existing = within(deadline, self.store.volumes().get(&wanted.handle)).await?;
        let mut stranded_uid = None;
        if let Some(stranded) = existing.take_if(|volume| self.is_stranded(volume)) {
            if !stranded.is_deleting() {
                wanted.check_matches(&stranded)?;
            }
            stranded_uid = Some(stranded.metadata.uid.clone());
            let withdraw = self.withdraw(stranded, wanted, deadline);
            existing = timeline.wait("volume.withdraw", withdraw).await?;
        }
        let mut written = match existing {
            Some(existing) => existing,
            None => {
                let (layout, reservation) = timeline
                    .wait("volume.place", self.place(wanted, deadline))
                    .await?;
                let volume = wanted.to_object(&layout, &reservation.place);
                let create = create_or_get(self.store.volumes(), volume, deadline);
                let created = timeline.wait("volume.create", create).await?;
                self.unanswered.add(&created);
                created
            }
        };
        if written.is_deleting() {
            return Err(being_deleted::<Volume>(&wanted.handle));
        }
        wanted.check_matches(&written)?;
        let uid = written.metadata.uid.clone();
        if stranded_uid.is_some_and(|stranded| stranded != uid) {
            // The watch first tells of the end of the object that had this name.
            let is_new = |v: Option<&Volume>| v.filter(|v| v.metadata.uid == uid).cloned().map(Ok);
            written = wait_until(watch, None, deadline, "is not ready", is_new).await?;
        }
        let result = |volume: Option<&Volume>| match volume {
            Some(volume) if volume.metadata.uid == uid => match volume.status.state {
                State::Ready | State::ReadyToPublish | State::Error => Some(Ok(volume.clone())),
                State::Deleting | State::Destroyed => {
                    Some(Err(being_deleted::<Volume>(&wanted.handle)))
                }
                State::Pending => None,
            },
            _ => Some(Err(being_deleted::<Volume>(&wanted.handle))),
        };
        let ended = timeline
            .wait(
                "volume.await-ready",
                wait_until(watch, Some(written), deadline, "is not ready", result),
            )
            .await?;
        self.unanswered.remove(&wanted.handle);
        if ended.status.state != State::Error {
            return Ok(ended);
        }
        let mut refusal = creation_failed(&ended);
        let ready = ended.condition("Ready");
        if ready.is_some_and(|c| c.reason == reason::POOL_NOT_FOUND) {
            refusal = self.with_known_pools(refusal, deadline).await;
        }
        if ended.status.was_ready {
            return Err(refusal);
        }
        let delete = delete_failed(self.store.volumes(), watch, ended, deadline);
        let deleted = timeline.wait("volume.take-back", delete).await;
        Err(refusal.with_cleanup(deleted))
    }

    /// Looks up the source, determines the size, and reserves space in a pool.
    pub(super) async fn place(
        &self,
        wanted: &WantedVolume,
        deadline: Instant,
    ) -> Result<(Layout, Reservation), Refusal> {
        let source_info = match &wanted.source {
            Some(source) => Some(self.look_up_source(source, deadline).await?),
            None => None,
        };
        let layout = wanted.layout(source_info.as_ref())?;
        let demand = wanted.demand(&layout, source_info.as_ref());
        let reservation = self.reserve(&wanted.handle, &demand, deadline).await?;
        Ok((layout, reservation))
    }
}
