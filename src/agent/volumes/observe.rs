//! Observes a volume's export, its storage and its source.

use zvolt_kernel::zfs::SUSPENDED;

use super::plan::ended;
use super::plan::observed::ObservedVolume;
use super::plan::source::Source;
use super::startup_pools::StartupPools;
use crate::agent::host::dataset::{Format, Storage};
use crate::agent::host::failure::Failure;
use crate::agent::host::port_group::{PortGroup, PortKind};
use crate::agent::host::properties::ENDED_MAX_ENTRIES;
use crate::agent::host::snapshots::{Dependents, is_clone_source_for};
use crate::agent::host::{Host, departures};
use crate::agent::reconcile::Reconciler;
use crate::agent::reconcile::error::ReconcileError;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::withheld::not_served;
use crate::model::snapshot::{self, Snapshot};
use crate::model::volume::{Volume, VolumeType};
use crate::model::{names, write_cache};
use crate::ops::Timeline;
use crate::store::{Objects, Store, time};

impl<S: Store, H: Host> Reconciler<S, H> {
    pub(crate) fn observe_export(
        &self,
        volume: &Volume,
        timeline: &mut Timeline,
    ) -> Result<ObservedVolume, Failure> {
        let mut seen = ObservedVolume::default();
        match volume.spec.volume_type {
            VolumeType::Filesystem => {
                let read_state = || Ok::<_, Failure>(self.host.shares(volume));
                seen.shares = timeline.step("nfs.observe", read_state)?;
            }
            VolumeType::Block => {
                self.note_subsystems(volume);
                let mut ports = vec![self.site.port_group(volume)];
                if self.site.has_former_portal(volume) {
                    ports.push(PortGroup::shared(PortKind::of(volume)));
                }
                let read_state = || self.namespaces.observe(&self.host, volume, &ports);
                seen.export = timeline.step("nvmet.observe", read_state)?;
            }
        }
        let is_unchecked = self.unchecked.requests(volume).is_some();
        // A volume without the `Durable` condition comes from an older release, in which `sync` was inherited from the pool.
        seen.must_check_write_cache =
            is_unchecked || volume.condition(write_cache::CONDITION).is_none();
        // This makes the plan ask for the storage, which a withheld volume does not get.
        seen.must_check_write_cache |= self.withheld.check(volume, &self.site).is_err();
        self.observe_stale_mounts(volume, &mut seen);
        seen.now = time::now();
        Ok(seen)
    }

    fn observe_stale_mounts(&self, volume: &Volume, seen: &mut ObservedVolume) {
        seen.stale_mounts = self.stale_mounts.cause(volume);
        if seen.stale_mounts.is_some() {
            // A new reader would bring back the namespace that the old ones share.
            self.namespaces.drop_pending(volume);
        }
    }

    /// Whether a pending admission got its namespace ID before it was known that the pool has gone back to an older state.
    fn has_outdated_id(&self, volume: &Volume, seen: &ObservedVolume) -> bool {
        let pool = seen
            .storage
            .as_ref()
            .and_then(|storage| storage.pool.as_ref());
        let lowest = pool.map_or(0, |pool| self.progress.lowest_namespace_id(pool.guid));
        let is_shared = |nsid| volume.namespaces().iter().any(|a| a.nsid == nsid);
        seen.export
            .pending
            .iter()
            .any(|a| a.nsid < lowest && !is_shared(a.nsid))
    }

    pub(super) fn observe_storage(
        &self,
        volume: &Volume,
        mut seen: ObservedVolume,
        pools: &StartupPools,
        timeline: &mut Timeline,
    ) -> Result<ObservedVolume, Failure> {
        self.withheld.check(volume, &self.site)?;
        let dataset = volume.dataset();
        let storage = timeline.step("zfs.observe", || {
            let storage = match pools.storage(&self.host, &dataset) {
                Some(storage) => storage,
                None => self.host.storage(&dataset)?,
            };
            if let (Some(pool), Some(store)) = (&storage.pool, self.store_identity.get()) {
                let found = (pool.name.as_str(), pool.guid);
                self.claims.check(&self.host, store, found)?;
            }
            // Opening a device of a suspended pool might hang.
            if let Some(pool) = storage.pool.as_ref().filter(|p| p.health != SUSPENDED) {
                if let Some(found) = storage.dataset.as_ref().filter(|_| !volume.is_deleting()) {
                    self.load_access_for(volume, &pool.name, pool.guid);
                    self.check_progress(&pool.name, pool.guid)?;
                    self.stale_mounts.recall(volume, found);
                    self.observe_stale_mounts(volume, &mut seen);
                }
                if volume.is_deleting()
                    && !volume.status.was_ready
                    && !self.new_volumes.includes(volume)
                {
                    seen.may_be_used = (has_finished_dataset(volume, &storage)
                        && !volume.metadata.gives_up_data())
                        || departures::includes(&self.host, &pool.name, &volume.metadata.uid)?;
                }
                seen.export.observe_backing_devices(&self.host)?;
                if let Some(base) = volume
                    .spec
                    .base_dataset
                    .as_ref()
                    .filter(|_| !volume.status.was_ready)
                {
                    seen.base = self.host.dataset(base)?;
                }
            }
            Ok::<_, Failure>(storage)
        })?;
        seen.storage = Some(storage);
        Ok(seen)
    }

    /// Comes before each step of a creation. Fails if the volume was created long ago, and has left this pool.
    pub(super) fn begin_creation(&self, volume: &Volume, storage: &Storage) -> Result<(), Failure> {
        if storage.dataset.is_none()
            && departures::includes(&self.host, &volume.spec.pool, &volume.metadata.uid)?
        {
            return Err(not_served(volume, None, &self.site));
        }
        if !has_finished_dataset(volume, storage) {
            self.new_volumes.add(volume);
        }
        Ok(())
    }

    /// Observes the storage. If a pending admission would reuse a namespace ID from the dataset's past, it is given a new one.
    pub(crate) fn observe_for_admission(
        &self,
        volume: &Volume,
        mut seen: ObservedVolume,
        timeline: &mut Timeline,
    ) -> Result<ObservedVolume, Failure> {
        for _ in 0..=2 * ENDED_MAX_ENTRIES {
            seen = self.observe_storage(volume, seen, &StartupPools::default(), timeline)?;
            if !ended::is_reused(volume, &seen) && !self.has_outdated_id(volume, &seen) {
                return Ok(seen);
            }
            self.namespaces.drop_pending(volume);
            seen = self.observe_export(volume, timeline)?;
        }
        Err(Failure::kernel(
            "the pool gives only namespace IDs that this volume has had",
        ))
    }
}

/// Whether the volume has a dataset that a node could use. None gets one before it is formatted.
fn has_finished_dataset(volume: &Volume, storage: &Storage) -> bool {
    storage.dataset.as_ref().is_some_and(|found| {
        found.uid.as_ref() == Some(&volume.metadata.uid) && found.format != Format::Pending
    })
}

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Observes the zvol's snapshots. If there are any, locks the pool for the rest of the pass, so that nobody else moves them.
    pub(super) fn observe_snapshots(
        &mut self,
        volume: &Volume,
        mut seen: ObservedVolume,
    ) -> Result<ObservedVolume, Failure> {
        let (reconciler, pool) = (self.reconciler, &volume.spec.pool);
        let dataset = volume.dataset();
        let mut dependents = self.observe_snapshots_of(&dataset)?;
        if !dependents.snapshots.is_empty() && !self.has_pool_lock() {
            self.lock_pool(pool)?;
            let timeline = &mut self.operation.timeline;
            seen = reconciler.observe_storage(volume, seen, &StartupPools::default(), timeline)?;
            dependents = self.observe_snapshots_of(&dataset)?;
        }
        seen.dependents = Some(dependents);
        Ok(seen)
    }

    fn observe_snapshots_of(&mut self, dataset: &str) -> Result<Dependents, Failure> {
        let host = &self.reconciler.host;
        self.list(|| Dependents::observe(host, dataset))
    }

    /// Observes the snapshot or volume that this volume is cloned from.
    pub(super) fn observe_source(
        &mut self,
        volume: &Volume,
        seen: &ObservedVolume,
    ) -> Result<Source, ReconcileError> {
        match (
            &volume.spec.source_snapshot_id,
            &volume.spec.source_volume_id,
        ) {
            (Some(id), _) => self.observe_source_snapshot(volume, id),
            (None, Some(id)) => self.observe_source_volume(volume, id, seen),
            (None, None) => Err(Failure::kernel("the plan asks for a source").into()),
        }
    }

    fn observe_source_snapshot(
        &mut self,
        volume: &Volume,
        id: &str,
    ) -> Result<Source, ReconcileError> {
        let mut object: Option<Snapshot> = None;
        let mut member_status = None;
        if let Some((handle, name)) = snapshot::parse_id(id) {
            let get = self.reconciler.store.snapshots().get(name);
            object = self.reconciler.runtime.block_on(get)?;
            member_status = object.as_ref().and_then(|o| {
                let (source, taken) = o.member(handle)?;
                Some((taken?.likely_path(source), taken?.guid.clone()))
            });
        }
        let is_in_same_pool = |o: &Snapshot| o.spec.pool == volume.spec.pool;
        let found = match member_status.filter(|_| object.as_ref().is_some_and(is_in_same_pool)) {
            Some((path, guid)) => self.find_snapshot(&volume.spec.pool, &path, |found| {
                found.guid.to_string() == guid
            })?,
            None => None,
        };
        Ok(Source::Snapshot {
            object: object.map(Box::new),
            found,
        })
    }

    fn observe_source_volume(
        &mut self,
        volume: &Volume,
        id: &str,
        seen: &ObservedVolume,
    ) -> Result<Source, ReconcileError> {
        if !names::is_handle(id) {
            return Ok(Source::Volume {
                object: None,
                dataset: None,
                internal: None,
            });
        }
        let get = self.reconciler.store.volumes().get(id);
        let object = self.reconciler.runtime.block_on(get)?;
        let (host, pool) = (&self.reconciler.host, &volume.spec.pool);
        // If the source's object is gone, assume that it had the same type as this volume.
        let volume_type = object.as_ref().unwrap_or(volume).spec.volume_type;
        let source = volume_type.dataset(volume.spec.base(), id);
        let uid = &volume.metadata.uid;
        let component = names::clone_snapshot_name(uid);
        // Once the clone exists, its origin says where the internal snapshot is.
        let own = seen.storage.as_ref().and_then(|s| s.dataset.as_ref());
        let origin = own
            .and_then(|d| d.origin.as_ref())
            .filter(|origin| names::split_snapshot(origin).1 == component);
        let path = origin
            .cloned()
            .unwrap_or_else(|| format!("{source}@{component}"));
        let timeline = &mut self.operation.timeline;
        let (dataset, mut internal) = timeline.step("zfs.observe", || {
            let found = match host.dataset(&source)? {
                None if origin.is_none() => return Ok((None, None)),
                dataset => (
                    dataset,
                    host.snapshot(&path)?
                        .filter(|s| is_clone_source_for(s, uid)),
                ),
            };
            Ok::<_, Failure>(found)
        })?;
        // Deleting the source may have moved the internal snapshot, so search the pool. If we leaked the snapshot, the clone would never
        // free its space.
        let source_stays = object.as_ref().is_some_and(|o| !o.is_deleting());
        let may_be_left = own.is_some() || volume.is_deleting() || !source_stays;
        if internal.is_none() && may_be_left {
            internal = self.find_snapshot(pool, &path, |found| is_clone_source_for(found, uid))?;
        }
        Ok(Source::Volume {
            object: object.map(Box::new),
            dataset: dataset.map(Box::new),
            internal,
        })
    }
}
