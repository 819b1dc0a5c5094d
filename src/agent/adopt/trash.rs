//! Lists the trash of this host for the commands, which need no running agent for that.

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use zvolt_kernel::zfs::{self, PoolState, SnapshotAndClones, Zfs};

use super::{former_name, imported_pools, rebuild_volume, site};
use crate::agent::host::aside::{ASIDE, PURGE};
pub use crate::agent::host::aside::{Aside, Cause, Purge};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::property_name;
use crate::agent::host::real::zfs::bases::Bases;
use crate::agent::host::snapshots::{Dependents, Owner, is_ours, owner};
pub use crate::agent::reconcile::trash::State;
use crate::agent::volumes::plan::delete::Next;
use crate::agent::volumes::plan::preconditions;
use crate::agent::volumes::plan::trash::{self, LateSnapshots};
use crate::model::names;
use crate::model::storage_node::StorageNode;
use crate::model::volume::{Claim, FINALIZER, Metadata, Volume, VolumeSpec, VolumeStatus};

/// A dataset in the trash.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    /// Full dataset name.
    pub dataset: String,
    /// Its GUID, in decimal.
    pub guid: String,
    /// That of its pool.
    pub pool_guid: String,
    /// The claim that it belonged to, as `NAMESPACE/NAME`.
    pub claim: Option<String>,
    /// Why it is there, and for how long.
    #[serde(flatten)]
    pub record: Aside,
    /// Why it is still there.
    pub state: State,
    /// What holds it back, or why it cannot be restored.
    pub message: String,
    /// The space that it takes, with its snapshots.
    pub used_bytes: u64,
    /// The full names of the snapshots that other programs have taken of it.
    pub foreign_snapshots: Vec<String>,
    /// The spec of its volume, without a host; `None` if it cannot be restored.
    pub spec: Option<VolumeSpec>,
}

impl Entry {
    /// Describes a dataset; `None` unless it is in the trash.
    pub(crate) fn new(
        pool: &PoolState,
        name: &str,
        found: &Dataset,
        snapshots: Vec<SnapshotAndClones>,
    ) -> Option<Self> {
        let record = Aside::of(found)?;
        let clones = snapshots.iter().flat_map(|s| &s.clones);
        let dependents = Dependents {
            foreign_clones: clones
                .filter(|clone| !is_ours(clone, None))
                .cloned()
                .collect(),
            snapshots,
        };
        let (next, state) = trash::next(name, found, &record, &dependents, LateSnapshots::Stay);
        let state = trash::state_if_kept(found, &record).unwrap_or(state);
        let rebuilt = record.cause.is_restorable().then(|| {
            rebuild_volume(
                pool,
                &site("", None),
                &former_name(name, found),
                found,
                &found.own,
            )
        });
        let foreign = dependents
            .snapshots
            .iter()
            .filter(|s| owner(s) == Owner::Foreign);
        Some(Self {
            dataset: name.to_owned(),
            guid: found.guid.to_string(),
            pool_guid: pool.guid.to_string(),
            claim: found.property("claim").map(str::to_owned),
            record,
            state,
            message: match (next, &rebuilt) {
                (Next::Wait(why), _) if state == State::Held => why,
                (_, Some(Err(why))) => why.clone(),
                _ => String::new(),
            },
            used_bytes: found.space.used,
            foreign_snapshots: foreign.map(|s| s.name.clone()).collect(),
            spec: rebuilt.and_then(Result::ok).map(|(volume, _)| volume.spec),
        })
    }

    /// The last part of the dataset's name.
    pub fn name(&self) -> &str {
        self.dataset.rsplit('/').next().unwrap_or_default()
    }

    /// A handle that no other volume has had. It is the same each time, so that an interrupted restore can be repeated.
    pub fn new_handle(&self) -> String {
        let text = format!("{} {} {}", self.guid, self.record.handle, self.record.since);
        format!(
            "pvc-{}",
            Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes())
        )
    }

    /// The Volume with this CSI name that brings the dataset back; `None` if it cannot be restored. The agent finds the dataset by the
    /// Volume's mark, which also keeps it from making an empty one instead (rule 2).
    pub fn to_volume(
        &self,
        name: &str,
        claim: Option<Claim>,
        host: &StorageNode,
    ) -> Option<Volume> {
        let handle = names::handle_of(name);
        let mut volume = Volume {
            spec: VolumeSpec {
                vol_name: name.to_owned(),
                volume_id: handle.clone(),
                owner_node: host.spec.node_name.clone(),
                network_domain: host.status.network_domain.clone(),
                claim,
                ..self.spec.clone()?
            },
            metadata: Metadata {
                name: handle,
                finalizers: vec![FINALIZER.to_owned()],
                ..Metadata::default()
            },
            status: VolumeStatus::default(),
        };
        // The group has gone to another pool.
        if self.record.cause != Cause::Deleted {
            volume.spec.tuning.replica_group.clear();
        }
        let identity = volume.identity(self.pool_guid.parse().ok()?, self.guid.parse().ok()?);
        volume.metadata.annotations.had_data = Some(identity.nguid_hex());
        Some(volume)
    }

    /// Asks the agent to destroy the dataset. Blocks.
    pub fn purge(&self, purge: Purge) -> Result<(), zfs::Error> {
        Zfs::load()?.set_property(
            &self.dataset,
            &property_name(PURGE),
            &purge.to_text(&self.record),
        )
    }
}

/// Lists the trash of all pools, and what could not be read. Blocks.
pub fn list() -> Result<(Vec<Entry>, Vec<Failure>), Failure> {
    let zfs = Zfs::load().map_err(Failure::kernel)?;
    let mut entries = Vec::new();
    let mut failures = Vec::new();
    for pool in imported_pools(&zfs)? {
        failures.extend(add_entries(&zfs, &pool, &mut entries).err());
    }
    Ok((entries, failures))
}

fn add_entries(zfs: &Zfs, pool: &str, entries: &mut Vec<Entry>) -> Result<(), Failure> {
    let state = zfs.pool_state(pool).map_err(Failure::kernel)?;
    let pool = preconditions::usable(pool, None, state.as_ref(), &site("this host", None))?;
    let mut outcome = Ok(());
    for name in Bases::find(zfs, &pool.name)
        .own_datasets(zfs)
        .map_err(Failure::kernel)?
    {
        let read = zfs.properties_and_sources(&name).and_then(|found| {
            match found.own.contains_key(&property_name(ASIDE)) {
                true => Ok(Some((found, zfs.snapshots(&name)?))),
                false => Ok(None),
            }
        });
        match read {
            Ok(None) | Err(zfs::Error::NotFound { .. }) => {}
            Ok(Some((found, snapshots))) => {
                let found =
                    Dataset::from_properties(&name, &found.properties, found.own, |size, _| {
                        Ok(size)
                    })?;
                entries.extend(Entry::new(pool, &name, &found, snapshots));
            }
            Err(error) => outcome = Err(Failure::kernel(error)),
        }
    }
    outcome
}
