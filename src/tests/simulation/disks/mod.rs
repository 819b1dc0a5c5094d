//! The pool of a storage host, the server of its keys, and the agent's view of both.
//!
//! [`Disks`] adds time, hangs and events to the model in `tests/sim/zfs`. The modules in `host/` do with it what `agent::host::real` does
//! with ZFS. Volumes are always directly in their pool, which never moves to another host.

mod calls;
mod copies;
mod host;
mod key_server;
mod opened;
mod streams;
mod trash;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};
use std::{fmt, mem};

use tokio::sim;
use zvolt_kernel::probe::Superblock;
use zvolt_kernel::zfs::Destroy;
use zvolt_sim_zfs::{Change, Pool, Stream};

pub(crate) use self::host::DiskHost;
pub(crate) use self::key_server::KeyServer;
pub(crate) use self::opened::Opened;
pub(crate) use self::streams::has_reader;
use super::io::Blocks;
use crate::agent::host::copy_record::{COPY, CopyRecord, Role};
use crate::agent::host::failure::Failure;
use crate::agent::host::machine::{HostEvent, HostEventSender};
use crate::agent::host::properties::property_name;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::model::names;
use crate::ops::Locked as _;

/// The block that mkfs writes, and that pods do not see. Its number is a position in [`Tables::superblocks`].
const SUPERBLOCK: u64 = u64::MAX;

/// The pool of one storage host. It outlives agents and power cuts.
pub(crate) struct Disks {
    pub(crate) machine: String,
    pub(crate) name: String,
    pub(crate) guid: u64,
    keys: Arc<KeyServer>,
    tables: Arc<Tables>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    pool: Pool,
    is_hung: bool,
    /// How long mkfs takes.
    format_time: Duration,
    /// The changes that wait for the end of the hang.
    queued: Vec<Arc<calls::Queued>>,
    files: BTreeMap<String, Vec<u8>>,
    /// The GUIDs of the snapshots that zvolt did not take.
    foreign_snapshots: BTreeSet<u64>,
    /// Those of them that were taken of a copy that was not served.
    snapshots_of_copies: BTreeSet<u64>,
    temporary_holds: Vec<copies::TemporaryHold>,
    /// A block that cannot be sent, with the number of its write.
    unreadable: Option<(u64, u64)>,
    events: Arc<HostEventSender>,
    /// The zvols whose devices the agent waits for.
    awaited: BTreeSet<String>,
}

/// What numbers stand for in all pools of a run.
#[derive(Default)]
struct Tables {
    superblocks: Mutex<Vec<Superblock>>,
    streams: Mutex<Vec<Arc<Stream>>>,
}

impl fmt::Debug for Disks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Disks {
    /// An imported pool of `size` bytes.
    pub(crate) fn new(machine: &str, pool: &str, size: u64, keys: Arc<KeyServer>) -> Arc<Self> {
        let guid = sim::random(1..u64::MAX);
        let tables = sim::get::<Tables>().unwrap_or_default();
        sim::set(tables.clone());
        let state = State {
            pool: Pool::new(pool, size, guid),
            ..State::default()
        };
        let disks = Arc::new(Self {
            machine: machine.into(),
            name: pool.into(),
            guid,
            keys,
            tables,
            state: Mutex::new(state),
        });
        disks.keys.watch(&disks);
        disks
    }

    /// The state as of now. A hung pool ends no transaction group.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.locked();
        if !state.is_hung {
            state
                .pool
                .advance_to(sim::wall_clock().duration_since(UNIX_EPOCH).unwrap());
            state.end_temporary_holds();
        }
        state
    }

    /// Also ends a hang. The pool is absent until [`Self::import`].
    pub(crate) fn power_cut(&self) {
        let mut state = self.state();
        state.pool.power_cut();
        state.is_hung = false;
        state.queued.clear();
    }

    pub(crate) fn import(&self) {
        let mut state = self.state();
        if !state.pool.is_imported() {
            sim::note(format_args!("{} is imported", self.name));
            state.pool.import();
            state.events.send(HostEvent::Pools);
            state.announce_devices();
        }
    }

    pub(crate) fn is_imported(&self) -> bool {
        self.state.locked().pool.is_imported()
    }

    pub(crate) fn set_format_time(&self, time: Duration) {
        self.state().format_time = time;
    }

    /// A hung pool still says `ONLINE` and shows its properties, but finishes no I/O.
    pub(crate) fn set_hung(&self, is_hung: bool) {
        self.state().is_hung = is_hung;
        if !is_hung {
            let mut state = self.state();
            for call in mem::take(&mut state.queued) {
                call.finish(&mut state);
            }
        }
    }

    pub(crate) fn is_hung(&self) -> bool {
        self.state.locked().is_hung
    }

    /// Lets foreign data take all free space but these bytes. `None` removes that data.
    pub(crate) fn leave_free(&self, bytes: Option<u64>) {
        self.state().pool.leave_free(bytes);
    }

    /// The bytes that are neither used nor reserved.
    pub(crate) fn available(&self) -> u64 {
        self.state.locked().pool.free()
    }

    /// `zfs snapshot -r POOL@COMPONENT`. It does nothing if the pool is absent, hung or full.
    pub(crate) fn snapshot_recursively(&self, component: &str) {
        let mut state = self.state();
        let is_complete = |name: &&String| {
            state
                .pool
                .resume_point(name)
                .is_none_or(|point| point.from_guid.is_some())
        };
        let names = Vec::from_iter(
            state
                .pool
                .datasets()
                .filter(is_complete)
                .map(|name| format!("{name}@{component}")),
        );
        if state.is_working()
            && state
                .apply(&Change::Snapshot(names.clone(), Vec::new()))
                .is_ok()
        {
            for name in names {
                let guid = state.pool.snapshot_info(&name).unwrap().guid;
                state.foreign_snapshots.insert(guid);
                if state.is_copy(names::split_snapshot(&name).0) {
                    state.snapshots_of_copies.insert(guid);
                }
            }
        }
    }

    /// It does nothing if the pool is absent or hung.
    pub(crate) fn destroy_foreign_snapshots(&self) {
        self.prune_foreign_snapshots("");
    }

    /// Destroys those whose names end like this.
    pub(crate) fn prune_foreign_snapshots(&self, end: &str) {
        let mut state = self.state();
        let all = Vec::from_iter(
            state
                .pool
                .datasets()
                .flat_map(|name| state.pool.snapshots(name).unwrap()),
        );
        for snapshot in all {
            if snapshot.name.ends_with(end)
                && state.is_working()
                && state.foreign_snapshots.remove(&snapshot.guid)
            {
                drop(state.apply(&Change::DestroySnapshot(
                    snapshot.snapshot.name,
                    Destroy::Deferred,
                )));
            }
        }
    }

    /// Reads a file in the pool's container. Blocks while the pool hangs.
    pub(crate) fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self
            .when_ready(&self.name, None)
            .map_err(zfs_failure)?
            .files
            .get(name)
            .cloned())
    }

    /// Writes such a file durably. Its dataset has a reservation, so this works in a full pool.
    pub(crate) fn write_file(&self, name: &str, bytes: impl Into<Vec<u8>>) -> Result<(), Failure> {
        self.when_ready(&self.name, None)
            .map_err(zfs_failure)?
            .files
            .insert(name.into(), bytes.into());
        Ok(())
    }

    /// Sends all further events to a new agent.
    pub(crate) fn send_events_to(&self, events: Arc<HostEventSender>) {
        let mut state = self.state();
        state.events = events;
        state.awaited.clear();
    }
}

/// For checkers. These have no effect, and work while the pool is absent.
impl Disks {
    pub(crate) fn datasets(&self) -> Vec<String> {
        self.state.locked().pool.datasets().cloned().collect()
    }

    /// A property, by its full name.
    pub(crate) fn property(&self, dataset: &str, name: &str) -> Option<String> {
        let pool = &self.state.locked().pool;
        match name.contains(':') {
            true => pool.local(dataset, name).map(str::to_owned),
            false => pool.properties(dataset).ok()?.properties.remove(name),
        }
    }

    /// Whether a snapshot has no user properties.
    pub(crate) fn is_bare(&self, snapshot: &str) -> bool {
        self.state
            .locked()
            .pool
            .snapshot_info(snapshot)
            .is_ok_and(|it| it.user_properties.is_empty())
    }

    /// Full names, oldest first.
    pub(crate) fn snapshots_of(&self, dataset: &str) -> Vec<String> {
        let all = self
            .state
            .locked()
            .pool
            .snapshots(dataset)
            .unwrap_or_default();
        all.into_iter().map(|it| it.snapshot.name).collect()
    }

    /// What a pod would read from a dataset or snapshot; `None` if that does not exist.
    pub(crate) fn blocks(&self, name: &str) -> Option<Blocks> {
        self.state.locked().blocks(name)
    }

    /// The bytes that replicas and partial receives take.
    pub(crate) fn bytes_of_copies(&self) -> u64 {
        let state = self.state.locked();
        let replicas = state
            .pool
            .datasets()
            .filter(|name| state.role(name) == Role::Replica);
        replicas.map(|name| state.pool.used(name)).sum()
    }
}

impl State {
    fn is_working(&self) -> bool {
        self.pool.is_imported() && !self.is_hung
    }

    fn blocks(&self, name: &str) -> Option<Blocks> {
        let mut blocks = self.pool.read(name).ok()?;
        blocks.remove(&SUPERBLOCK);
        Some(blocks)
    }

    fn role(&self, name: &str) -> Role {
        match self.pool.local(name, &property_name(COPY)) {
            Some(record) => CopyRecord::parse(record).role,
            None if names::is_below(name, &names::replica_parent(names::pool_of(name))) => {
                Role::Replica
            }
            None => Role::Served,
        }
    }

    fn announce_devices(&mut self) {
        self.awaited.retain(|name| {
            let has_appeared = self.pool.has_device(name);
            if has_appeared {
                self.events.send(HostEvent::ZvolAppeared(name.clone()));
            }
            !has_appeared
        });
    }
}
