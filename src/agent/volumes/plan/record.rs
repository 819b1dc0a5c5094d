//! Records a Volume's spec in the user properties of its dataset, so that `zvolt adopt` can recreate the Volume.
//!
//! The properties are written when the dataset is created, and updated whenever the agent observes that they differ from the spec. Imported
//! volumes have no record, because their properties do not belong to zvolt.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use zvolt_kernel::zfs::Properties;

use super::observed::ObservedVolume;
use super::{Plan, changes, kind, preconditions};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::properties::property_name;
use crate::agent::host::site::Site;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::VolumeStep;
use crate::model::quote;
use crate::model::volume::{
    BlockTransport, DeletionPolicy, FsType, NfsRootUser, Tuning, Volume, VolumeMode, VolumeSpec,
    VolumeType,
};

/// The property that holds a [`Record`], as JSON. It is a single property so that it changes atomically, in one transaction group.
pub(crate) const SPEC: &str = "spec";

/// The spec fields that have no property of their own and cannot be read from ZFS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub deletion_policy: DeletionPolicy,
    pub fs_type: FsType,
    pub vol_block_size: String,
    /// ZFS has these values too, but they do not show whether a class asked for them or they are zvolt's defaults.
    pub tuning: Tuning,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mkfs_options: Vec<String>,
    pub transport: BlockTransport,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_domain: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_snapshot: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_volume: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs_root_user: Option<NfsRootUser>,
    /// Fields that a later version has added.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

impl Record {
    fn of(spec: &VolumeSpec) -> Self {
        // List every field, so that a new one does not compile until someone decides where to record it.
        let VolumeSpec {
            // These follow from the dataset's name and the pool's host.
            provenance: _,
            backend_path: _,
            pool: _,
            base_dataset: _,
            volume_type: _,
            volume_id: _,
            owner_node: _,
            // `volsize` or `refquota`.
            capacity: _,
            // These are only needed for the duration of a call.
            wants_filesystem: _,
            tuning_before: _,
            // The controller chooses the replica's place again, and the property `copy` says how a move has ended.
            replica: _,
            move_to: _,
            failovers: _,
            arrival: _,
            resyncs: _,
            // These are in the properties `format` and `key`, which are written when the filesystem and the key are created.
            volume_mode: _,
            encryption_key_ref: _,
            // These have properties of their own, which `properties` lists.
            vol_name: _,
            attach: _,
            authentication: _,
            claim: _,
            nfs_export_cidrs: _,
            nfs_export_access_mode: _,
            root_directory: _,
            deletion_policy,
            fs_type,
            vol_block_size,
            tuning,
            mkfs_options,
            transport,
            network_domain,
            source_snapshot_id,
            source_volume_id,
            nfs_root_user,
        } = spec;
        Self {
            deletion_policy: *deletion_policy,
            fs_type: *fs_type,
            vol_block_size: vol_block_size.clone(),
            tuning: tuning.clone(),
            mkfs_options: mkfs_options.clone(),
            transport: *transport,
            network_domain: network_domain.clone(),
            source_snapshot: source_snapshot_id.clone(),
            source_volume: source_volume_id.clone(),
            // Leave out the default, so that the records of existing volumes stay as they are.
            nfs_root_user: Some(*nfs_root_user).filter(|user| *user != NfsRootUser::default()),
            unknown: BTreeMap::new(),
        }
    }

    /// The inverse of [`Self::of`]. `spec` must already contain what ZFS itself reports. Returns a note for each setting that is lost.
    pub(crate) fn restore(self, spec: &mut VolumeSpec) -> Vec<String> {
        // List every field, so that a new one does not compile until it is restored here.
        let Self {
            deletion_policy,
            fs_type,
            vol_block_size,
            tuning,
            mkfs_options,
            transport,
            network_domain,
            source_snapshot,
            source_volume,
            nfs_root_user,
            unknown,
        } = self;
        spec.deletion_policy = deletion_policy;
        spec.tuning = tuning;
        spec.mkfs_options = mkfs_options;
        spec.transport = transport;
        spec.source_snapshot_id = source_snapshot;
        spec.source_volume_id = source_volume;
        spec.nfs_root_user = nfs_root_user.unwrap_or_default();
        // Use the record for these two only if the dataset does not determine them: a raw zvol has no filesystem type, and a ZFS filesystem
        // has no `volblocksize`.
        if spec.volume_mode == VolumeMode::Block {
            spec.fs_type = fs_type;
        }
        if spec.volume_type == VolumeType::Filesystem {
            spec.vol_block_size = vol_block_size;
        }
        let mut notes = Vec::new();
        // Do not restore the network domain. It belongs to the host, and the pool may be on a different host now.
        if let (Some(domain), None) = (&network_domain, &spec.network_domain) {
            notes.push(format!(
                "it was in network domain {}, and is in none now: pass --network-domain if its agent has one",
                quote(domain)
            ));
        }
        for field in unknown.keys() {
            notes.push(format!(
                "its record has {}, which this version does not know and leaves out",
                quote(field)
            ));
        }
        notes
    }

    /// The record among the properties of a dataset; `None` if there is none, and an error if it cannot be read.
    pub(crate) fn read(properties: &Properties) -> Option<serde_json::Result<Self>> {
        let text = properties.get(&property_name(SPEC))?;
        Some(serde_json::from_str(text))
    }
}

/// The properties that record the volume, with their full names.
pub(crate) fn properties(volume: &Volume) -> Vec<(String, String)> {
    let spec = &volume.spec;
    // Serializing strings and lists of strings cannot fail.
    let record = serde_json::to_string(&Record::of(spec)).unwrap_or_default();
    let mut properties = vec![
        (property_name(SPEC), record),
        // Keep the uid current: adoption gives a Volume a new one, and we only snapshot a dataset whose uid matches its Volume.
        (property_name("uid"), volume.metadata.uid.clone()),
        (property_name("name"), spec.vol_name.clone()),
        (property_name("attach"), spec.attach.as_str().to_owned()),
    ];
    if let Some(method) = spec.authentication {
        properties.push((property_name("authentication"), method.as_str().to_owned()));
    }
    properties.extend(kind::of(volume).recorded_properties());
    if let Some(claim) = &spec.claim {
        let claim = format!("{}/{}", claim.namespace, claim.name);
        properties.push((property_name("claim"), claim));
    }
    properties
}

/// The steps that write the properties that differ. The caller has checked that the dataset is the volume's.
pub(super) fn steps(volume: &Volume, dataset: &Dataset) -> Vec<VolumeStep> {
    let mut wanted = properties(volume);
    wanted.retain(|(property, value)| dataset.own.get(property) != Some(value));
    let acts = wanted
        .iter()
        .map(|(property, value)| changes::set(volume, dataset, property, value));
    acts.map(VolumeStep::of).collect()
}

/// Updates the record if the policy changed to `Retain` just before the deletion, so that the dataset may still say `Delete`. Returns
/// `None` if there is nothing to record. Also returns `None` after a failure, because deleting a retained volume must work without its
/// pool.
pub(super) fn before_deletion(volume: &Volume, seen: &ObservedVolume, site: &Site) -> Option<Plan> {
    let generation = volume.metadata.generation;
    let has_failed = volume
        .condition("Ready")
        .is_some_and(|c| c.status != "True" && c.observed_generation >= generation);
    let may_differ = volume.spec.deletion_policy == DeletionPolicy::Retain
        && !volume.is_imported()
        && volume.status.was_ready
        && volume.status.observed_generation < generation;
    if !may_differ || has_failed {
        return None;
    }
    let Some(storage) = &seen.storage else {
        return Some(Plan::ObserveStorage);
    };
    let (_, dataset) = preconditions::check_storage(volume, storage, site).ok()?;
    let steps = steps(volume, dataset?);
    (!steps.is_empty()).then_some(Plan::Run(operation::DELETE, steps))
}
