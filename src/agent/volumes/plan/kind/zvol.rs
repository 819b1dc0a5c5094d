//! The parts of a plan that are specific to zvols.

use std::collections::BTreeMap;

use uuid::Uuid;
use zvolt_kernel::format::Options;
use zvolt_kernel::zfs::{self, ZvolSpec};

use super::Kind;
use crate::agent::export::nvme::namespaces::namespace_key;
use crate::agent::export::nvme::plan::NvmeExport;
use crate::agent::host::dataset::{Dataset, Format};
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::PropertyList;
use crate::agent::host::site::Site;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::{VolumeAct, VolumeStep};
use crate::agent::volumes::plan::observed::ObservedVolume;
use crate::agent::volumes::plan::{
    Plan, access, bad_property, changes, create, ended, likely_operation, stale, write_cache,
};
use crate::agent::volumes::status;
use crate::model::mkfs;
use crate::model::names::Identity;
use crate::model::parameters::block_bytes;
use crate::model::volume::{Admission, Provisioning, Volume, VolumeMode, VolumeStatus, reason};
use crate::model::write_cache::{CONDITION, CacheMode};

pub(super) struct Zvol<'a>(pub(super) &'a Volume);

impl Kind for Zvol<'_> {
    fn create(&self) -> Result<DatasetAct, Failure> {
        let (volume, spec) = (self.0, &self.0.spec);
        let block = block_size(volume)?;
        let record = match spec.volume_mode {
            VolumeMode::Filesystem => {
                // Validate the mkfs options now, so that bad ones fail before the zvol is created.
                mkfs_options(volume)?;
                Format::PENDING
            }
            VolumeMode::Block => Format::RAW,
        };
        let zvol = ZvolSpec {
            dataset: volume.dataset(),
            volsize: changes::volsize(spec.capacity, block)?,
            volblocksize: block,
            properties: create::native_properties(volume),
            user_properties: create::user_properties(volume, record.to_owned()),
        };
        Ok(DatasetAct::Create {
            spec: Box::new(zvol),
            provisioning: spec.tuning.provisioning,
            key: spec.encryption_key_ref.clone(),
        })
    }

    /// Makes the filesystem, and then records its type and UUID.
    fn format(&self, identity: &Identity) -> Result<(Vec<DatasetAct>, Option<Uuid>), Failure> {
        let (dataset, uuid) = (self.0.dataset(), identity.filesystem_uuid);
        let acts = vec![
            DatasetAct::WaitForDevice {
                dataset: dataset.clone(),
            },
            DatasetAct::Format {
                dataset: dataset.clone(),
                options: mkfs_options(self.0)?,
                uuid,
            },
            DatasetAct::RecordFormat {
                dataset,
                record: Format::record(self.0.spec.fs_type, uuid),
            },
        ];
        Ok((acts, Some(uuid)))
    }

    fn check_block_size(&self, source: &str, block: &str) -> Result<(), Failure> {
        let own = &self.0.spec.vol_block_size;
        if own == block {
            return Ok(());
        }
        Err(bad_property(format!(
            "volBlockSize is {own}, but that of {source} is {block}: a volume made from it must have the same"
        )))
    }

    /// A clone has the block size of its origin, and is never smaller.
    fn clone_properties(
        &self,
        origin: &zfs::Snapshot,
    ) -> Result<(PropertyList, Option<u64>), Failure> {
        let origin_size = origin
            .volsize
            .ok_or_else(|| bad_property(format!("{} is not a snapshot of a zvol", origin.name)))?;
        let (spec, block) = (&self.0.spec, block_size(self.0)?);
        let volsize = changes::volsize(spec.capacity, block)?.max(origin_size);
        let mut properties = create::native_properties(self.0);
        properties.push(("volsize".into(), volsize.to_string()));
        let is_thick = spec.tuning.provisioning == Provisioning::Thick;
        Ok((properties, is_thick.then_some(block)))
    }

    fn recorded_properties(&self) -> PropertyList {
        Vec::new()
    }

    fn default_sync(&self) -> &'static str {
        "always"
    }

    fn may_have_cache_record(&self) -> bool {
        self.0.condition(CONDITION).is_none()
            || self.0.has_write_cache()
            || !changes::wants_write_through(self.0)
    }

    /// A zvol that is already write-back passes this check.
    fn check_flushes_work(&self, dataset: Option<&Dataset>, site: &Site) -> Result<(), Failure> {
        let is_asked = !self.0.is_imported() && self.0.spec.tuning.sync == "standard";
        let is_new = dataset.is_none_or(|dataset| dataset.cache != CacheMode::WriteBack);
        match &site.flush_defect {
            Some(defect) if is_asked && is_new => Err(bad_property(format!(
                "sync is standard, but on {} {defect}; until then, leave sync out or write always",
                site.node
            ))),
            _ => Ok(()),
        }
    }

    fn describe_write_back(&self, site: &Site) -> (&'static str, &'static str, String) {
        let Some(defect) = &site.flush_defect else {
            let mode = CacheMode::WriteBack;
            return ("True", mode.reason(), mode.describe().into());
        };
        let message = format!(
            "the volume is write-back, and on {} {defect}: a power cut loses writes that fsync has confirmed; upgrade \
             ZFS, or change sync to always",
            site.node
        );
        ("False", reason::FLUSH_IGNORED, message)
    }

    fn replace_admissions(
        &self,
        dataset: &Dataset,
        seen: &ObservedVolume,
        site: &Site,
    ) -> Option<Plan> {
        let volume = self.0;
        let export = NvmeExport::new(volume, &seen.export, site);
        let (lost, cause) = match &seen.stale_mounts {
            Some(cause) => (stale::namespaces(volume, seen), cause.as_str()),
            None => (
                write_cache::lost_namespaces(dataset, &export, site),
                write_cache::NOT_FLUSHED,
            ),
        };
        let is_cache_lost = !lost.is_empty();
        // If the cache was lost, `lost` already includes the namespaces of ended admissions.
        let replaced = match is_cache_lost {
            true => lost,
            false => ended::namespaces(volume, dataset, &export),
        };
        if replaced.is_empty() {
            let act = write_cache::update_record(volume, dataset, site)?;
            let steps = vec![VolumeStep::of(act)];
            return Some(Plan::Run(likely_operation(volume), steps));
        }
        if seen.new_namespace_ids.len() < replaced.len() {
            return Some(Plan::AllocateNamespaceIds(replaced.len()));
        }
        let new_ids: BTreeMap<_, _> = replaced.into_iter().zip(&seen.new_namespace_ids).collect();
        let mut admissions = volume.admissions();
        for admission in &mut admissions {
            if let Admission::Namespace(admission) = admission
                && let Some(nsid) = new_ids.get(&namespace_key(admission))
            {
                admission.nsid = admission
                    .guest
                    .map_or(**nsid, |guest| guest.namespace_id(**nsid));
            }
        }
        let mut steps = Vec::from_iter(access::check_before_replacement(volume, !is_cache_lost));
        steps.extend(if is_cache_lost {
            write_cache::record_loss(volume, dataset, admissions, cause, site, &seen.now)
        } else {
            let published = volume.status.published_initiators.clone();
            let status = status::admitted(volume, published, admissions);
            vec![VolumeStep::status(status)]
        });
        Some(Plan::Run(operation::FENCE, steps))
    }

    fn set_paths(&self, status: &mut VolumeStatus, site: &Site) {
        status.zvol_path = Some(format!("/dev/zvol/{}", self.0.dataset()));
        status.other_portals = site.other_portals(self.0);
    }

    fn release_retained(&self) -> Option<VolumeAct> {
        None
    }
}

/// The block size that the spec asks for, in bytes.
fn block_size(volume: &Volume) -> Result<u64, Failure> {
    let text = &volume.spec.vol_block_size;
    block_bytes(text).ok_or_else(|| {
        bad_property(format!(
            "volBlockSize is {text:?}, but must be a power of two from 512 to 16M"
        ))
    })
}

fn mkfs_options(volume: &Volume) -> Result<Options, Failure> {
    let spec = &volume.spec;
    mkfs::parse(spec.fs_type, &spec.mkfs_options)
        .map_err(|why| bad_property(format!("mkfsOptions: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::FsType;
    use crate::store::conformance::volume;

    #[test]
    fn invalid_mkfs_options_are_a_permanent_failure() {
        let mut volume = volume("v");
        volume.spec.fs_type = FsType::Xfs;
        volume.spec.mkfs_options = vec!["-m".into(), "1".into()];
        let refused = mkfs_options(&volume).unwrap_err();
        assert_eq!(refused.reason, reason::BAD_PROPERTY);
    }
}
