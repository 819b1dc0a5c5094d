//! Reconciles VolumeImport objects, which turn an existing zvol or dataset (the *backend*) into a Volume. The import writes nothing to the
//! backend and leaves its properties unchanged. zvolt never formats or destroys it.

mod plan;

use std::fs::File;

use zvolt_kernel::block;
use zvolt_kernel::probe::{self, Superblock};

use self::plan::{check_backend, check_is_first, make_volume};
use crate::agent::host::Host;
use crate::agent::host::failure::{Class, Failure};
use crate::agent::host::zfs::DatasetAct;
use crate::agent::reconcile::error::ReconcileError;
use crate::agent::reconcile::object::{Planned, Reconciled};
use crate::agent::reconcile::operation;
use crate::agent::reconcile::pass::Pass;
use crate::agent::reconcile::steps::{Step, VolumeAct, Work};
use crate::agent::volumes::status::{Changes, Exported, READY, ready, set};
use crate::model::event::{self, Event};
use crate::model::names;
use crate::model::object::Object;
use crate::model::volume::{self, Volume, VolumeMode};
use crate::model::volume_import::{
    ImportState, VolumeImport, VolumeImportSpec, VolumeImportStatus, reason,
};
use crate::ops::Step as _;
use crate::store::{Objects, Store, time};

impl Reconciled for VolumeImport {
    type Status = VolumeImportStatus;
    type Act = VolumeAct;
    /// An import needs no finalizer, because the Volume that it creates outlives it.
    const FINALIZER: &'static str = "";

    fn objects<S: Store>(store: &S) -> &impl Objects<Self> {
        store.imports()
    }

    fn owner_node(&self) -> &str {
        &self.spec.owner_node
    }

    fn pool(&self) -> &str {
        self.spec.pool()
    }

    fn status_mut(&mut self) -> &mut VolumeImportStatus {
        &mut self.status
    }

    fn was_ready(&self) -> bool {
        false
    }

    fn failed_status(&self, failure: &Failure, now: &str) -> VolumeImportStatus {
        let is_temporary =
            failure.class == Class::Transient || failure.reason == volume::reason::POOL_NOT_FOUND;
        let state = match is_temporary {
            true => ImportState::Pending,
            false => ImportState::Failed,
        };
        let verdict = ("False", failure.reason, failure.message.as_str());
        status(self, state, verdict, now)
    }

    fn events(&self, before: &Self) -> Vec<Event> {
        event::of_import(before, self)
    }

    fn likely_operation(&self) -> &'static str {
        operation::IMPORT
    }

    fn plan<S: Store, H: Host>(
        &self,
        pass: &mut Pass<'_, S, H>,
    ) -> Result<Planned<Self>, ReconcileError> {
        if Object::is_deleting(self) {
            return Ok(None);
        }
        let volume = pass.import(self)?;
        let message = format!(
            "{} is volume {}",
            self.spec.backend_path, volume.metadata.name
        );
        let verdict = ("True", volume::reason::RECONCILED, message.as_str());
        let wanted = VolumeImportStatus {
            volume_handle: volume.metadata.name.clone(),
            volume_ref: volume.metadata.name,
            actual_capacity: volume.status.actual_capacity,
            ..status(self, ImportState::Ready, verdict, &time::now())
        };
        let is_written = wanted == self.status;
        Ok((!is_written).then(|| Work::Run(operation::IMPORT, vec![Step::status(wanted)])))
    }
}

fn status(
    import: &VolumeImport,
    state: ImportState,
    verdict: (&str, &str, &str),
    now: &str,
) -> VolumeImportStatus {
    let generation = import.metadata.generation;
    let mut new = VolumeImportStatus {
        state,
        observed_generation: generation,
        ..import.status.clone()
    };
    set(&mut new.conditions, READY, verdict, generation, now);
    new
}

impl<S: Store, H: Host> Pass<'_, S, H> {
    /// Returns the Volume of an import. If there is none yet, checks the backend and creates the Volume.
    fn import(&mut self, import: &VolumeImport) -> Result<Volume, ReconcileError> {
        let (reconciler, path) = (self.reconciler, &import.spec.backend_path);
        let (store, runtime) = (&reconciler.store, &reconciler.runtime);
        let handle = names::import_handle(path)
            .filter(|_| path.split('/').next() == Some(import.spec.pool()))
            .ok_or_else(|| {
                Failure::permanent(
                    reason::BACKEND_PATH,
                    format!(
                        "{path:?} cannot be imported: give the full name of a zvol or dataset of pool {}, outside {}",
                        import.spec.pool(),
                        names::container(names::own_base(path).unwrap_or(import.spec.pool()))
                    ),
                )
            })?;
        let all = runtime.block_on(store.imports().list())?.objects;
        check_is_first(import, &all)?;
        let existing = runtime.block_on(store.volumes().get(&handle))?;
        match &existing {
            Some(volume) if volume.is_deleting() => {
                let why = format!("volume {handle} of an earlier import is still being deleted");
                return Err(Failure::transient(volume::reason::BUSY, why).into());
            }
            Some(volume) if !volume.is_imported() || volume.spec.backend_path != *path => {
                let why = format!("there is a volume {handle} that is not {path}: delete it");
                return Err(Failure::permanent(reason::VOLUME_CONFLICT, why).into());
            }
            Some(volume) if volume.status.was_ready => return Ok(volume.clone()),
            None if !import.status.volume_ref.is_empty() => {
                let why = format!(
                    "volume {handle} was deleted, and {path} is left alone: delete this import, and make a new one to have it again"
                );
                return Err(Failure::permanent(reason::VOLUME_MISSING, why).into());
            }
            _ => {}
        }
        let (timeline, deadline) = (&mut self.operation.timeline, self.deadline);
        // A promotion must not rename the dataset meanwhile.
        let _lock = reconciler.lock_volume(&handle, deadline)?;
        let storage = timeline.step("zfs.observe", || reconciler.host.storage(path))?;
        let (pool, dataset) = check_backend(import, &storage, &reconciler.site)?;
        let check = DatasetAct::CheckImportable {
            dataset: path.clone(),
        };
        timeline.step(check.name(), || {
            reconciler.host.act_on_dataset(&check, deadline)
        })?;
        let filesystem = match (dataset.volsize, import.spec.volume_mode) {
            (Some(_), VolumeMode::Filesystem) => {
                let probe = || find_filesystem(&reconciler.host, &import.spec);
                Some(timeline.step("zvol.probe", probe)?)
            }
            _ => None,
        };
        let new = make_volume(
            import,
            &handle,
            (pool, dataset, filesystem),
            &reconciler.site,
        );
        let exported = Exported {
            pool,
            dataset,
            filesystem: filesystem.map(|found| found.uuid),
            published: Vec::new(),
            admissions: Vec::new(),
            changes: Changes::Applied,
        };
        // This takes two writes, because the store writes the status separately. The agent ignores the Volume until it has its status.
        let written = timeline.step("store.volume", || {
            let mut written = match existing {
                Some(unfinished) => unfinished,
                None => runtime.block_on(store.volumes().create(new))?,
            };
            written.status = ready(&written, exported, &reconciler.site, &time::now());
            runtime.block_on(store.volumes().update_status(written))
        })?;
        Ok(written)
    }
}

/// Probes the filesystem on a zvol. Fails unless nodes can mount it.
fn find_filesystem(host: &impl Host, spec: &VolumeImportSpec) -> Result<Superblock, Failure> {
    let path = &spec.backend_path;
    let refuse = |why: String| {
        Err(Failure::permanent(
            reason::FORMAT_MISMATCH,
            format!("{path} {why}"),
        ))
    };
    let Some(zvol) = host.open_zvol(path) else {
        let why = format!("{path} has no device: see zfs get volmode {path}");
        return Err(Failure::transient(reason::PROBE_FAILED, why));
    };
    let read = File::open(&zvol.device)
        .map_err(|error| error.to_string())
        .and_then(|file| {
            // Drop the page cache first. Another driver's target may have bypassed it when writing.
            block::flush(&file, &zvol.device).map_err(|error| error.to_string())?;
            probe::superblock(&file, &zvol.device).map_err(|error| error.to_string())
        });
    let why = |error| Failure::transient(reason::PROBE_FAILED, format!("{path}: {error}"));
    let content = read.map_err(why)?;
    match content {
        probe::Content::Filesystem(found) => match spec.fs_type {
            Some(wanted) if wanted.as_str() != found.kind.name() => {
                refuse(format!("has {}, not {}", found.kind.name(), wanted.as_str()))
            }
            _ => Ok(found),
        },
        probe::Content::Zeros => refuse(
            "has no filesystem at its start; an import is never formatted: import it with volumeMode Block, as a raw device".into(),
        ),
        probe::Content::Foreign(what) => refuse(format!(
            "has no ext4 or XFS, but {what}: import it with volumeMode Block, as a raw device"
        )),
    }
}
