//! The reconcile machinery that all kinds of objects share. Each kind implements [`object::Reconciled`].

mod access;
mod aside;
pub(crate) mod error;
pub(crate) mod filesystems;
pub(crate) mod listing;
mod new_volumes;
pub(crate) mod object;
pub(crate) mod operation;
pub(crate) mod pass;
mod pool_gates;
pub(crate) mod progress;
mod rollbacks;
pub(crate) mod running_operation;
mod scans;
mod snapshot_moves;
mod stale_mounts;
pub(crate) mod steps;
pub(crate) mod trash;
mod unchecked;
pub(crate) mod withheld;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use self::error::ReconcileError;
use self::filesystems::KnownFilesystems;
use self::new_volumes::NewVolumes;
use self::object::Reconciled;
use self::pass::Pass;
use self::pool_gates::PoolGates;
use self::progress::Progress;
use self::rollbacks::SentAdmissions;
use self::scans::Scans;
use self::snapshot_moves::SnapshotMoves;
use self::stale_mounts::StaleMounts;
use self::steps::VolumeAct;
use self::trash::Trash;
use self::unchecked::UncheckedVolumes;
use self::withheld::Withheld;
use crate::agent::export::nvme::namespaces::Namespaces;
use crate::agent::host::access::Access;
use crate::agent::host::claim::Claims;
use crate::agent::host::failure::Failure;
use crate::agent::host::locks::{PoolLock, PoolLocks};
use crate::agent::host::reserve::loans::WorkingReserve;
use crate::agent::host::site::Site;
use crate::agent::host::snapshots::SnapshotAct;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::host::{Host, checks};
use crate::agent::keys::elsewhere::OtherHosts;
use crate::agent::keys::keeper::KeyKeeper;
use crate::model::host_access::AccessStatus;
use crate::model::names;
use crate::model::storage_node::{CopyEndpoint, PoolStatus, StorageNode};
use crate::model::volume::reason;
use crate::ops::{Journal, Locked, Step as _};
use crate::store::Store;

/// The time limit of one reconcile. Unfinished work is left to the next one.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// The state that a reconcile starts from.
#[derive(Debug, Clone)]
pub(crate) enum StartFrom<T> {
    /// This state, which is the newest that the agent knows.
    Known(Arc<T>),
    /// Read the object from the store, because the watch's version may be older than the agent's own last write.
    Read,
}

/// How much a reconcile may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// Only a fence, which needs no pool. The rest is left to the next reconcile.
    Fence,
}

/// The result of a reconcile.
#[derive(Debug)]
pub(crate) struct Outcome<T> {
    /// The object's name.
    pub(crate) name: String,
    /// The object's newest state; `None` when it is gone, or could not be read.
    pub(crate) object: Option<Arc<T>>,
    /// What the reconcile had last read or written when the store failed.
    pub(crate) outdated: Option<Arc<T>>,
    /// The resource versions that were read or written, oldest first. The watch will deliver them, too.
    pub(crate) versions: Vec<String>,
    /// Whether to try again later without a new event.
    pub(crate) retry: bool,
    pub(crate) effects: Effects,
}

/// The side effects of a reconcile that the event loop has to handle.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Effects {
    /// The datasets from which snapshots were moved.
    pub(crate) moved_from: Vec<String>,
    /// Whether the space of a pool may have changed.
    pub(crate) has_changed_space: bool,
    /// Whether a key source was unreachable or denied access, or the keys of nodes were missing.
    pub(crate) lacks_key: bool,
    /// Whether it has reached the end of its [`Scope`].
    pub(crate) is_cut_short: bool,
}

/// Reconciles all objects. Everything in it is shared by reconciles that run in parallel.
#[derive(Debug)]
pub(crate) struct Reconciler<S, H> {
    pub(crate) store: Arc<S>,
    pub(crate) host: H,
    pub(crate) site: Site,
    /// The keys of nodes; `None` on a simulated host.
    pub(crate) access: Option<Arc<Access>>,
    /// How this host checks who connects, as of the last report.
    pub(crate) access_status: watch::Sender<Option<AccessStatus>>,
    pub(crate) journal: Journal,
    pub(crate) runtime: Handle,
    pub(crate) pool_locks: PoolLocks,
    /// A volume is locked while it is reconciled, and while it is handed over to another pool.
    pub(crate) volume_locks: PoolLocks,
    /// The snapshots that are to be destroyed. A transfer that keeps one of them busy makes way.
    pub(crate) doomed_snapshots: Mutex<HashSet<String>>,
    /// How other agents reach this one.
    pub(crate) copy_endpoint: Option<CopyEndpoint>,
    /// How this agent reaches the others. It is set before the first reconcile.
    pub(crate) other_hosts: OnceLock<Weak<dyn OtherHosts>>,
    /// How the controllers reach this agent.
    pub(crate) changed_blocks_endpoint: Option<CopyEndpoint>,
    pub(crate) scans: Scans,
    pub(crate) reserve: WorkingReserve,
    /// By name, each pool as it was when its limits and reserves were last read, and when that was.
    pub(crate) measured_pools: Mutex<HashMap<String, (PoolStatus, Instant)>>,
    pub(crate) filesystems: KnownFilesystems,
    pub(crate) pool_gates: PoolGates,
    pub(crate) claims: Claims,
    pub(crate) progress: Progress,
    pub(crate) sent_admissions: SentAdmissions,
    pub(crate) stale_mounts: StaleMounts,
    pub(crate) new_volumes: NewVolumes,
    pub(crate) withheld: Withheld,
    /// The identity that distinguishes this store from those of other clusters; unset until it is known.
    pub(crate) store_identity: OnceLock<String>,
    pub(crate) snapshot_moves: SnapshotMoves,
    pub(crate) trash: Arc<Trash>,
    pub(crate) namespaces: Namespaces,
    pub(crate) unchecked: UncheckedVolumes,
    /// The StorageNode as this agent last wrote it, so that it need not be read for each report. When somebody else has written it
    /// since, the next write ends with a conflict.
    pub(crate) last_report: Mutex<Option<StorageNode>>,
    /// Whether a zvol or key of a deleted volume was left behind, and has to be garbage-collected later.
    pub(crate) full_collection_requested: AtomicBool,
}

impl<S: Store, H: Host> Reconciler<S, H> {
    pub(crate) fn new(
        store: Arc<S>,
        host: H,
        site: Site,
        journal: Journal,
        namespaces: Namespaces,
    ) -> Self {
        Self {
            store,
            host,
            site,
            access: None,
            access_status: watch::Sender::default(),
            journal,
            runtime: Handle::current(),
            pool_locks: PoolLocks::default(),
            volume_locks: PoolLocks::default(),
            doomed_snapshots: Mutex::default(),
            copy_endpoint: None,
            other_hosts: OnceLock::new(),
            changed_blocks_endpoint: None,
            scans: Scans::default(),
            reserve: WorkingReserve::default(),
            measured_pools: Mutex::default(),
            filesystems: KnownFilesystems::default(),
            pool_gates: PoolGates::default(),
            claims: Claims::default(),
            progress: Progress::default(),
            sent_admissions: SentAdmissions::default(),
            stale_mounts: StaleMounts::default(),
            new_volumes: NewVolumes::default(),
            withheld: Withheld::default(),
            store_identity: OnceLock::new(),
            snapshot_moves: SnapshotMoves::default(),
            trash: Arc::default(),
            namespaces,
            unchecked: UncheckedVolumes::default(),
            last_report: Mutex::default(),
            full_collection_requested: AtomicBool::new(false),
        }
    }

    /// Brings one object as close to its spec as is possible at the moment.
    pub(crate) fn reconcile<T: Reconciled>(
        &self,
        name: String,
        from: StartFrom<T>,
        scope: Scope,
    ) -> Outcome<T> {
        let mut pass = Pass::start(self, &name);
        let first = match from {
            StartFrom::Known(object) => Ok(object),
            StartFrom::Read => pass.read(&name),
        };
        let mut newest = None;
        let settled = first.and_then(|object| pass.converge(newest.insert(object), scope));
        let (object, retry) = match settled {
            Ok(retry) => (newest, retry),
            Err(ReconcileError::Vanished) => (None, false),
            Err(error) => return pass.finish_unread(name, newest, &error),
        };
        pass.operation.finish(Ok(()), &self.journal);
        Outcome {
            name,
            object,
            outdated: None,
            versions: pass.versions,
            retry,
            effects: pass.effects,
        }
    }

    /// Publishes the events for a change of an object's status.
    fn send_events<T: Reconciled>(&self, before: &T, after: &T) {
        for event in after.events(before) {
            self.store.publish_event(event);
        }
    }

    /// Carries out an act, and records its side effects.
    pub(crate) fn act(
        &self,
        act: &VolumeAct,
        deadline: Instant,
        effects: &mut Effects,
    ) -> Result<(), Failure> {
        let _pause = self.scans.pause_for(act);
        match act {
            VolumeAct::Nvme(act) => self.host.act_on_target(act, deadline)?,
            VolumeAct::Nfs(act) => self.host.act_on_shares(act)?,
            VolumeAct::SetAside {
                dataset,
                found,
                record,
            } => {
                self.set_aside(dataset, found, record, deadline, effects)?;
            }
            VolumeAct::Dataset(act @ DatasetAct::KeepDeleted { from, .. }) => {
                if let Err(refusal) = self.host.act_on_dataset(act, deadline) {
                    return self.keep_in_place(from, refusal, deadline, effects);
                }
            }
            VolumeAct::Dataset(act @ DatasetAct::Promote { from, clone }) => {
                self.guard_foreign_snapshots(from, clone, deadline)?;
                self.host.act_on_dataset(act, deadline)?;
            }
            VolumeAct::Dataset(act) => self.host.act_on_dataset(act, deadline)?,
            VolumeAct::Snapshot(act @ SnapshotAct::Destroy { snapshot, .. }) => {
                self.doomed_snapshots.locked().insert(snapshot.clone());
                self.host.act_on_snapshots(act)?;
                self.doomed_snapshots.locked().remove(snapshot);
            }
            VolumeAct::Snapshot(act @ SnapshotAct::Take { names, .. }) => {
                for snapshot in names {
                    let (dataset, _) = names::split_snapshot(snapshot);
                    if let Some(found) = self.host.dataset(dataset)? {
                        checks::allow_snapshot(&self.host, dataset, found.guid)?;
                    }
                }
                self.host.act_on_snapshots(act)?;
            }
            VolumeAct::Snapshot(act) => self.host.act_on_snapshots(act)?,
            VolumeAct::Key(act) => self.keys().act(act, deadline)?,
        }
        effects.has_changed_space |= act.name().starts_with("zfs.");
        if let VolumeAct::Dataset(
            DatasetAct::Promote { from, clone: to }
            | DatasetAct::KeepDeleted { from, to }
            | DatasetAct::Rename { from, to },
        ) = act
        {
            self.snapshot_moves.record(from, to);
            effects.moved_from.push(from.clone());
        }
        Ok(())
    }

    pub(crate) fn lock_volume(&self, handle: &str, deadline: Instant) -> Result<PoolLock, Failure> {
        let lock = self.volume_locks.lock(handle, deadline);
        lock.map_err(|_| {
            Failure::transient(reason::BUSY, "other work on the volume has not ended yet")
        })
    }

    pub(crate) fn keys(&self) -> KeyKeeper<'_, S, H> {
        KeyKeeper {
            store: &self.store,
            host: &self.host,
            runtime: &self.runtime,
            node: &self.site.node,
            pool_locks: &self.pool_locks,
            other_hosts: self.other_hosts.get(),
            needs_collection: &self.full_collection_requested,
        }
    }

    /// Requests a search of all pools after the next report, because a zvol or a key was left behind.
    pub(crate) fn request_full_collection(&self) {
        self.full_collection_requested
            .store(true, Ordering::Relaxed);
    }

    /// Whether all pools have to be searched.
    pub(crate) fn needs_full_collection(&self) -> bool {
        self.full_collection_requested.load(Ordering::Relaxed)
    }

    /// Whether all pools have to be searched. This clears the request, so the caller must do the search.
    pub(crate) fn take_full_gc_request(&self) -> bool {
        self.full_collection_requested
            .swap(false, Ordering::Relaxed)
    }

    /// The name of this host's StorageNode.
    pub(crate) fn storage_node_name(&self) -> String {
        names::handle_of(&self.site.node)
    }

    /// Runs blocking work on a thread of its own.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let this = self.clone();
        let done = spawn_blocking(move || work(&this)).await;
        done.unwrap_or_else(|panic| {
            Err(Failure::kernel(format!(
                "a thread of the agent failed: {panic}"
            )))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::tests::sim::store::MemoryStore;
    use crate::agent::tests::sim::{SimHost, site};
    use crate::model::volume::Volume;
    use crate::store;

    #[tokio::test]
    async fn a_write_rejected_by_the_store_is_journaled_with_the_reason() {
        let host = SimHost::with_pool();
        let store = Arc::new(MemoryStore::on(host.clone()));
        let journal = Journal::new(1);
        let reconciler = Reconciler::new(store, host, site(), journal.clone(), Namespaces::new(1));
        let mut pass = Pass::start(&reconciler, "v");
        pass.operation.switch_to("agent.publish", &journal);
        let refused = store::Error::Refused {
            verb: "PUT".into(),
            path: "/volumes/v/status".into(),
            code: 422,
            reason: "Invalid".into(),
            message: "status.portal: too long".into(),
        };
        let outcome = pass.finish_unread::<Volume>("v".into(), None, &refused.into());
        assert!(outcome.retry && outcome.object.is_none());
        let error = journal.operations(None).remove(0).error.unwrap();
        assert!(error.contains("422 Invalid: status.portal"), "{error}");
    }
}
