//! The Volume API: the desired and the observed state of one volume.
//!
//! The group is `zfs.csi.randomvariable.co.uk`, the version `v1alpha1`. The controller writes `spec`,
//! `status.mappedInitiators` and `status.restarts`; the agent writes everything else in `status`.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::copies::{ArrivalStatus, CopyStatus, MoveStatus};
use super::access::AccessMode;
use super::earlier_formats;
use super::healing::{MountFault, Restarts};
use super::names::{self, Identity};
pub use super::object::{Condition, Metadata};
use super::object::{Object, Verdict, object_parts, set_condition};
use super::workload::PodRef;
use super::write_cache::{self, CacheMode};

mod admission;
pub mod conversion;
pub mod copies;
pub mod failover;
pub mod reason;
mod relocation;
mod spec;
mod transitions;

pub use admission::{Admission, NamespaceAdmission, ShareAdmission};
pub use relocation::{Relocation, RelocationState};
pub use spec::{
    AttachMode, BlockTransport, Claim, DeletionPolicy, FsType, NfsRootUser, Provenance,
    Provisioning, RootDirectory, Tuning, VolumeMode, VolumeSpec, VolumeType,
};
pub(super) use spec::{is_default, is_rw, rw};

/// Keeps a Volume in the store until its agent has destroyed the backing dataset.
pub const FINALIZER: &str = "zfs.csi.randomvariable.co.uk/volume-protect";

/// The field of the status in which the controller asks for admissions.
pub const MAPPED_INITIATORS: &str = "mappedInitiators";

/// One ZFS volume. Do not create, change or delete it by hand; use a PersistentVolumeClaim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    /// Name, versions and deletion time.
    pub metadata: Metadata,
    /// The desired state. The controller writes it.
    pub spec: VolumeSpec,
    /// The observed state. The agent writes all of it except `mappedInitiators` and `restarts`.
    #[serde(default)]
    pub status: VolumeStatus,
}

/// The stages in the life of a volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum State {
    /// Requested, but not created yet.
    #[default]
    Pending,
    /// Created, formatted and ready to be attached.
    Ready,
    /// As `Ready`, for an export that has not had a consumer yet.
    ReadyToPublish,
    /// Being destroyed.
    Deleting,
    /// Destroyed.
    Destroyed,
    /// An operator must intervene; the `Ready` condition says why.
    Error,
}

/// A node that is meant to have access to a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct MappedInitiator {
    /// The CSI node ID.
    #[cfg_attr(test, schemars(length(max = 253)))]
    pub node_name: String,
    /// The node's host NQN.
    #[serde(rename = "initiatorID")]
    #[cfg_attr(test, schemars(length(max = 223)))]
    pub initiator_id: String,
    /// When the node was added.
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub attached_at: String,
    /// Whether the node may only read.
    #[serde(default)]
    pub read_only: bool,
    /// The access mode of CSI that was requested.
    #[serde(default)]
    pub access_mode: AccessMode,
    /// Set if direct attach has made or adopted the admission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub direct: Option<DirectAdmission>,
}

/// An admission of direct attach. It lasts while a pod of the node uses the volume, and then until the node has let go of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DirectAdmission {
    /// The ID that the node names when it releases the volume. An ending admission that a pod needs again gets a new one, so that a
    /// release which is on its way no longer counts.
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub id: String,
    /// The pod for which the node was admitted. Other pods of the node may use the volume too, also after this one has ended.
    pub pod: PodRef,
    /// Whether no pod of the node uses the volume any more. The node is fenced when it has released the volume.
    #[serde(default)]
    pub ending: bool,
    /// The addresses that the node has reported. The storage host recognizes its connections by them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 32), inner(length(max = 45))))]
    pub addresses: Vec<String>,
    /// Set if the node's mount has failed. No new pod joins the admission, and it ends with the last pod that has this mount.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<Box<MountFault>>,
}

impl DirectAdmission {
    /// Maximum number of addresses that a node may report.
    pub const MOST_ADDRESSES: usize = 16;

    /// Adds the addresses that the node has reported, and keeps the previous ones too. A controller that has not yet noticed the end of
    /// the node's previous connection would write the old addresses back, so two controllers would keep overwriting each other.
    pub fn add_addresses(&mut self, reported: &[String]) {
        self.addresses.retain(|address| !reported.contains(address));
        self.addresses.splice(..0, reported.iter().cloned());
        self.addresses.truncate(2 * Self::MOST_ADDRESSES);
    }
}

/// The state of Namespace Write Protect (NVMe base spec, feature 84h) as the agent reports it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum WriteProtect {
    /// The target accepts writes.
    #[default]
    Off,
    /// The setting is being changed, so the target may accept or reject writes.
    Changing,
    /// The target rejects writes.
    On,
}

/// Observed state. The agent writes all of it except `mapped_initiators` and `restarts`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeStatus {
    /// The conditions `Ready`, `Applied` (ZFS has all changes since the creation), `Encrypted`, `Durable` and `WritesLost`.
    #[cfg_attr(test, schemars(length(max = 16)))]
    #[cfg_attr(test, schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"])))]
    pub conditions: Vec<Condition>,
    /// The stage in the life of the volume.
    pub state: State,
    /// The generation of the spec that was last reconciled.
    #[cfg_attr(test, schemars(range(min = 0)))]
    pub observed_generation: i64,
    /// The NQN of the subsystem through which the first node reaches the volume. Absent while no node has access over the network.
    #[serde(rename = "targetNQN", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 223)))]
    pub target_nqn: Option<String>,
    /// The address and port to which nodes connect. An IPv6 address is in brackets.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 261)))]
    pub portal: Option<String>,
    /// Further addresses and ports to which nodes connect, to use all paths.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 16), inner(length(max = 261))))]
    pub other_portals: Vec<String>,
    /// The permanent identifier of the volume, 32 lower-case hex digits.
    #[serde(rename = "deviceGUID", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(pattern("^[0-9a-f]{32}$")))]
    pub device_guid: Option<String>,
    /// The permanent identifier as a UUID.
    ///
    /// Namespaces of format 1 have it as their own.
    #[serde(rename = "deviceUUID", skip_serializing_if = "Option::is_none")]
    pub device_uuid: Option<Uuid>,
    /// The source of the first node's NFS mount, as `SERVER:PATH`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 512)))]
    pub export_path: Option<String>,
    /// The nodes that are meant to have access. The controller writes this list.
    #[cfg_attr(test, schemars(length(max = 8192)))]
    pub mapped_initiators: Vec<MappedInitiator>,
    /// How often mounts of the volume were replaced after a fault. The controller writes this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restarts: Option<Box<Restarts>>,
    /// The host NQNs that the agent has admitted and not yet fenced.
    #[cfg_attr(test, schemars(length(max = 8192), inner(length(max = 223))))]
    pub published_initiators: Vec<String>,
    /// How each node that has access over the network reaches the volume.
    ///
    /// Format 1 recorded only those of pooled volumes; [`Volume::admissions`] returns all.
    #[serde(rename = "placements", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 8192)))]
    pub admissions: Vec<Admission>,
    /// Whether the encryption key is loaded.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("enum" = ["Available", "Unavailable"])))]
    pub key_status: Option<String>,
    /// The path of the zvol on the storage host, below `/dev/zvol`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 512)))]
    pub zvol_path: Option<String>,
    /// The full ZFS name of the dataset.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(max = 255)))]
    pub dataset_path: Option<String>,
    /// The size that ZFS reports, in bytes: `volsize` or `refquota`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actual_capacity: Option<u64>,
    /// The GUID of the pool, written before anything is created in it. Another pool may later have the same name.
    #[serde(rename = "poolGUID", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(pattern("^[0-9]{1,20}$")))]
    pub pool_guid: Option<String>,
    /// The UUID of the filesystem on a block volume.
    #[serde(rename = "filesystemUUID", skip_serializing_if = "Option::is_none")]
    pub filesystem_uuid: Option<Uuid>,
    /// Whether the storage host refuses writes (NVMe's Namespace Write Protect).
    pub write_protect: WriteProtect,
    /// Whether the volume has ever been Ready. Such a volume is never created again.
    ///
    /// That is rule 2.
    pub was_ready: bool,
    /// The replica has everything that was written before this time. Absent if there is no replica to fail over to.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub replicated_at: Option<String>,
    /// The copies of the volume in other pools.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(length(max = 64)))]
    pub copies: Vec<CopyStatus>,
    /// How far the move to another pool has come.
    #[serde(rename = "move", skip_serializing_if = "Option::is_none")]
    pub moving: Option<MoveStatus>,
    /// The last move or failover that the agent has completed.
    #[serde(skip_serializing_if = "is_default")]
    pub arrival: ArrivalStatus,
    /// The value of `spec.resyncs` that the agent has last acted on.
    #[serde(skip_serializing_if = "is_default")]
    pub resyncs: u64,
    /// What the agent has found on a raw volume, in answer to `spec.wantsFilesystem`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub probe: Option<Box<conversion::Probe>>,
}

impl VolumeStatus {
    /// Sets the condition that says that the volume has lost writes.
    pub fn set_writes_lost(&mut self, message: &str, generation: i64, now: &str) {
        let kind = write_cache::LOST_CONDITION;
        // Replace the condition, so that its timestamp is that of the latest loss. Failover restarts the pods that are older than this.
        self.conditions
            .retain(|c| c.kind != kind && c.kind != write_cache::STALE_CONDITION);
        let verdict = Verdict {
            kind,
            status: "True",
            reason: reason::WRITE_CACHE_LOST,
            message,
        };
        set_condition(&mut self.conditions, verdict, generation, now);
    }
}

impl Object for Volume {
    const KIND: &'static str = "volume";
    const PLURAL: &'static str = "volumes";

    object_parts!();

    /// A write must be durable at once if it removes a node, or changes the spec, `was_ready` or the pool's GUID. After a power cut, a
    /// fenced node must not be admitted again, and a promised size must not be forgotten. The volume must also not look as if it was
    /// never created or used, because that decides what its deletion destroys (rule 15). Nor may a copy or a step of a move be
    /// forgotten.
    fn must_be_durable(&self, next: &Self) -> bool {
        let is_kept = |old: &MappedInitiator| {
            let same = |new: &MappedInitiator| new.initiator_id == old.initiator_id;
            next.status.mapped_initiators.iter().any(same)
        };
        !self.status.mapped_initiators.iter().all(is_kept)
            || self.spec != next.spec
            || self.status.was_ready != next.status.was_ready
            || self.status.pool_guid != next.status.pool_guid
            || self.relocation().state() != next.relocation().state()
            || self.status.arrival != next.status.arrival
            || self.status.resyncs != next.status.resyncs
            || self.status.copies.len() != next.status.copies.len()
    }
}

impl Volume {
    /// Whether deletion has been requested.
    pub fn is_deleting(&self) -> bool {
        Object::is_deleting(self)
    }

    /// The identifiers of the volume, from the GUIDs of its pool and its dataset.
    pub fn identity(&self, pool_guid: u64, dataset_guid: u64) -> Identity {
        let identity = Identity::new(pool_guid, dataset_guid);
        match self.spec.attach {
            AttachMode::PerVolume => identity,
            AttachMode::Pooled => identity.tagged(&self.metadata.name),
        }
    }

    /// Whether it is in the pool with this name and GUID, which `host` has. The spec decides only if the status has no GUID.
    pub fn is_in_pool(&self, host: &str, (pool, guid): (&str, u64)) -> bool {
        match &self.status.pool_guid {
            Some(own) => own.parse() == Ok(guid),
            None => self.spec.owner_node == host && self.spec.pool == pool,
        }
    }

    /// Whether the controller wants the node with this host NQN to have access.
    pub fn is_mapped(&self, host: &str) -> bool {
        let mut mapped = self.status.mapped_initiators.iter();
        mapped.any(|initiator| initiator.initiator_id == host)
    }

    /// Whether the agent has admitted the node with this host NQN, and has not fenced it yet.
    pub fn is_published(&self, host: &str) -> bool {
        let mut published = self.status.published_initiators.iter();
        published.any(|published| published == host)
    }

    /// Whether the volume has a key of its own, which the agent has to load.
    pub fn is_encrypted(&self) -> bool {
        self.spec.encryption_key_ref.is_some()
    }

    /// Whether the volume is a zvol. To handle each type differently, match on [`VolumeType`] instead.
    pub fn is_zvol(&self) -> bool {
        self.spec.volume_type == VolumeType::Block
    }

    /// The filesystem that nodes mount from the volume's zvol; `None` for a raw volume and for one that is mounted over NFS.
    pub fn filesystem_on_zvol(&self) -> Option<FsType> {
        match (self.spec.volume_type, self.spec.volume_mode) {
            (VolumeType::Block, VolumeMode::Filesystem) => Some(self.spec.fs_type),
            (VolumeType::Block, VolumeMode::Block) | (VolumeType::Filesystem, _) => None,
        }
    }

    /// The type of the filesystem that holds the volume's files; `None` for a raw volume.
    pub fn filesystem_name(&self) -> Option<&'static str> {
        match self.spec.volume_type {
            VolumeType::Block => self.filesystem_on_zvol().map(FsType::as_str),
            VolumeType::Filesystem => Some("zfs"),
        }
    }

    /// Whether nodes must authenticate with a secret. NFS clients use certificates instead.
    pub fn needs_node_secret(&self) -> bool {
        self.spec.authentication.is_some() && self.is_zvol()
    }

    /// Whether the volume is an imported zvol or dataset, which zvolt did not create. zvolt leaves its properties unchanged.
    pub fn is_imported(&self) -> bool {
        self.spec.provenance == Provenance::Imported
    }

    /// Whether the agent has reported that the volume is not write-through.
    pub fn has_write_cache(&self) -> bool {
        let mode = self.condition(write_cache::CONDITION);
        mode.is_some_and(|c| c.reason != CacheMode::WriteThrough.reason())
    }

    /// The full name of the volume's dataset.
    pub fn dataset(&self) -> String {
        if self.is_imported() {
            return self.spec.backend_path.clone();
        }
        self.spec
            .volume_type
            .dataset(self.spec.base(), &self.metadata.name)
    }

    /// The host NQN of the storage host, if its pods would use the zvol directly (local attach). `None` for a filesystem volume, or if
    /// the host was admitted over the network before the pool moved to it: that admission stays as it is.
    pub fn local_consumer(&self) -> Option<String> {
        let local = self.local_host();
        let mut admissions = self.status.admissions.iter();
        let is_remote = admissions.any(|admission| admission.host() == local);
        (self.is_zvol() && !is_remote).then_some(local)
    }

    /// The host NQN of the storage host itself, which uses the zvol directly and not through a namespace.
    pub fn local_host(&self) -> String {
        names::host_nqn(&self.spec.owner_node)
    }

    /// The admissions of all nodes that use the volume over the network, including those that an earlier release did not record.
    pub fn admissions(&self) -> Vec<Admission> {
        earlier_formats::admissions(self)
    }

    /// The [`Self::admissions`] that use NVMe/TCP.
    pub fn namespaces(&self) -> Vec<NamespaceAdmission> {
        let admissions = self.admissions().into_iter();
        let namespace = |admission| match admission {
            Admission::Namespace(namespace) => Some(namespace),
            Admission::Share(_) => None,
        };
        admissions.filter_map(namespace).collect()
    }

    /// The admissions that use NFS.
    pub fn shares(&self) -> impl Iterator<Item = &ShareAdmission> {
        self.status
            .admissions
            .iter()
            .filter_map(|admission| match admission {
                Admission::Share(share) => Some(share),
                Admission::Namespace(_) => None,
            })
    }

    /// A placeholder admission for the publish context of a local attach. The storage host only looks for the zvol, and uses no namespace.
    pub fn local_admission(&self) -> NamespaceAdmission {
        earlier_formats::volume_namespace(self, self.local_host())
    }

    /// The `Applied` condition, if it says that the newest change of `spec` was rejected.
    pub fn refusal(&self) -> Option<&Condition> {
        self.condition("Applied")
            .filter(|c| c.status == "False" && c.observed_generation >= self.metadata.generation)
    }

    /// The condition of the given type.
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|c| c.kind == kind)
    }

    /// The message of the `Ready` condition, unless it is true.
    pub fn why_not_ready(&self) -> Option<&str> {
        self.condition("Ready")
            .filter(|c| c.status != "True")
            .map(|c| c.message.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl VolumeStatus {
        /// The admissions as they are stored.
        pub fn namespaces(&self) -> Vec<NamespaceAdmission> {
            self.admissions.iter().cloned().map(Into::into).collect()
        }
    }

    #[test]
    fn an_admission_has_room_for_the_addresses_of_two_connections() {
        let reported =
            |net: u8| -> Vec<String> { (0..16).map(|n| format!("10.{net}.0.{n}")).collect() };
        let mut direct = DirectAdmission {
            id: String::new(),
            pod: PodRef::default(),
            ending: false,
            addresses: Vec::new(),
            fault: None,
        };
        for net in [1, 2, 3, 3] {
            direct.add_addresses(&reported(net));
        }
        assert_eq!(direct.addresses, [reported(3), reported(2)].concat());
    }
}
