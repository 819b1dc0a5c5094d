//! Builds a Volume for an existing dataset. Both volume import and `zvolt adopt` start from it.

use zvolt_kernel::zfs::PoolState;

use super::plan::changes;
use crate::agent::host::dataset::Dataset;
use crate::agent::host::site::Site;
use crate::model::object::Metadata;
use crate::model::parameters::vol_block_size;
use crate::model::volume::{FINALIZER, Volume, VolumeMode, VolumeSpec, VolumeStatus};

/// A Volume owned by this host. Its spec contains what ZFS reports about the dataset, and defaults for the rest.
pub fn volume(handle: &str, pool: &PoolState, dataset: &Dataset, site: &Site) -> Volume {
    Volume {
        metadata: Metadata {
            name: handle.to_owned(),
            finalizers: vec![FINALIZER.to_owned()],
            ..Metadata::default()
        },
        spec: VolumeSpec {
            pool: pool.name.clone(),
            base_dataset: None,
            capacity: dataset.size().unwrap_or_default(),
            volume_type: dataset.volume_type(),
            vol_block_size: dataset.volblocksize.map_or(String::new(), vol_block_size),
            tuning: changes::tuning(dataset),
            owner_node: site.node.clone(),
            network_domain: site.network_domain.clone(),
            vol_name: handle.to_owned(),
            volume_id: handle.to_owned(),
            provenance: Default::default(),
            backend_path: String::new(),
            deletion_policy: Default::default(),
            fs_type: Default::default(),
            volume_mode: VolumeMode::Filesystem,
            wants_filesystem: false,
            tuning_before: None,
            mkfs_options: Vec::new(),
            encryption_key_ref: None,
            transport: Default::default(),
            attach: Default::default(),
            authentication: None,
            source_snapshot_id: None,
            source_volume_id: None,
            root_directory: Default::default(),
            nfs_export_cidrs: Vec::new(),
            nfs_export_access_mode: "rw".into(),
            nfs_root_user: Default::default(),
            claim: None,
            replica: None,
            move_to: None,
            failovers: Vec::new(),
            arrival: None,
            resyncs: 0,
        },
        status: VolumeStatus::default(),
    }
}
