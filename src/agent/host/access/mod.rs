//! Decides with which keys, and from which addresses, nodes may connect.
//!
//! The plans of volumes speak only of nodes and plain ports. This module turns a node into its logins, and a port into its TLS twin. Each
//! change goes to the pool's disks first, then to the target, and only then to the node.

mod gaps;
pub(crate) mod kernel;
mod lost;
pub(crate) mod moves;
mod node_secrets;
pub(crate) mod ports;
pub(crate) mod record;
pub(crate) mod sessions;
mod subsystems;
pub(crate) mod volume_io;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use zvolt_kernel::zfs::SUSPENDED;

use self::kernel::AccessKernel;
use self::lost::Loss;
use self::node_secrets::NodeSecrets;
use self::ports::Ports;
use self::record::{AccessRecord, Facts};
use self::sessions::{Offer, Session};
use crate::agent::host::config::{AccessSettings, AgentConfig};
use crate::agent::host::failure::Failure;
use crate::agent::host::locks::PoolLocks;
use crate::agent::host::machine::{HostEvent, HostEventSender};
use crate::agent::host::nfs::{Clients, SharedVolume};
use crate::model::authentication::{Authentication, Guest, KeyMaterial, Method};
use crate::model::host_access::AccessLevel;
use crate::model::login::Login;
use crate::model::names;
use crate::model::subsystem::{Subsystem, pool_with_keys};
use crate::model::volume::reason;
use crate::ops::Locked as _;
use crate::ops::bounded::bounded;
use crate::ops::clock;

/// How long a caller waits for an update of a pool's record.
const UPDATE_LIMIT: Duration = Duration::from_secs(20);

/// Lists the nodes that are admitted to a volume of a pool, and says whether all volumes could be read. Blocks.
pub(crate) type ListAdmitted =
    Box<dyn FnOnce() -> Result<(BTreeSet<String>, bool), Failure> + Send>;

/// The keys of all nodes for all pools of this host.
#[derive(Debug)]
pub(crate) struct Access {
    pub(crate) settings: AccessSettings,
    /// The node label of this host.
    node: String,
    /// The highest level that this kernel supports.
    highest: AccessLevel,
    pub(crate) kernel: Arc<dyn AccessKernel>,
    pub(crate) ports: Arc<Ports>,
    shared_secrets: NodeSecrets,
    host_events: Arc<HostEventSender>,
    /// A pool is locked while its record is updated.
    updates: PoolLocks,
    /// Held while a subsystem, its hosts or its links change. Several volumes may share a subsystem, and several subsystems a host.
    pub(crate) target_lock: Mutex<()>,
    /// This lock is never held during a call to the kernel.
    state: Mutex<State>,
    /// Notified when a record may need an update.
    pub(crate) changed: Notify,
    /// Notified when a message about a volume was scheduled.
    pub(crate) io_changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Counts the changes of what plans depend on.
    version: u64,
    /// Counts the times that pools have come or gone. Another host may have changed a record in between.
    imports: u64,
    members: Option<BTreeMap<String, String>>,
    /// By GUID.
    pools: BTreeMap<u64, PoolAccess>,
    /// The present GUID of each pool that has had another one.
    new_guids: BTreeMap<u64, u64>,
    sessions: BTreeMap<u64, Session>,
    sessions_begun: u64,
    /// What each member has last reported. Its mounts outlive its session.
    addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    io: volume_io::Table,
    /// By subsystem NQN.
    offers: BTreeMap<String, Offer>,
    has_old_subsystems: bool,
    /// The host NQNs of the guests at the last update of a closed host.
    guests: BTreeSet<String>,
    /// Why the connections of revoked logins could not be ended.
    reset_failure: Option<String>,
}

#[derive(Debug, Default)]
struct PoolAccess {
    name: String,
    /// The record that is in force; `None` if it could not be read, or if the pool has never had a volume.
    record: Option<Arc<AccessRecord>>,
    /// `State::version` and `State::imports` when the last update began.
    version: u64,
    imports: u64,
    failure: Option<Failure>,
    /// Whether the pool was last reported as usable. If not, another host may have taken it.
    is_usable: bool,
    /// Whether the target is known to accept all logins of the record, so that nodes may be told.
    is_applied: bool,
    /// Set if the dataset with the record was destroyed, renamed or rolled back.
    loss: Option<Loss>,
    /// Whether a volume has needed the pool's keys, so that the pool is no mere backup.
    is_in_use: bool,
    /// The volumes to which nodes are admitted.
    attached: BTreeSet<String>,
    /// Whether the last update has left the pool alone, because it has no volume to serve.
    needs_no_keys: bool,
    /// Whether a removed node keeps its logins because it still has an admission.
    awaits_fences: bool,
    revocations_enforced: u64,
    /// Whether an update relies on a list of the admissions. New admissions wait for its end.
    relies_on_admissions: bool,
    /// When the running update should have ended. After that time, nobody waits for it.
    update_deadline: Option<Instant>,
}

impl Access {
    /// `highest` is the highest level that the kernel supports. Without `--access`, it must be `Open`.
    pub(crate) fn new(
        config: &AgentConfig,
        kernel: Arc<dyn AccessKernel>,
        highest: AccessLevel,
        host_events: Arc<HostEventSender>,
    ) -> Arc<Self> {
        let twin_port = (highest == AccessLevel::Tls).then_some(config.access.tls_port);
        Arc::new(Self {
            settings: config.access.clone(),
            node: names::node_label(&config.node_name),
            highest,
            ports: Ports::new(kernel.clone(), config, twin_port),
            kernel,
            shared_secrets: NodeSecrets::new(config.node_secrets.clone()),
            host_events,
            updates: PoolLocks::default(),
            target_lock: Mutex::default(),
            state: Mutex::default(),
            changed: Notify::new(),
            io_changed: Notify::new(),
        })
    }

    /// Changes something that plans depend on.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.locked();
        change(&mut state);
        state.version += 1;
        self.changed.notify_one();
    }

    /// Makes the next use of each pool read its record again.
    pub(crate) fn forget_records(&self) {
        self.change(|state| state.imports += 1);
    }

    fn with_pool<T>(&self, guid: u64, change: impl FnOnce(&mut PoolAccess) -> T) -> T {
        change(self.state.locked().pools.entry(guid).or_default())
    }

    /// Drops the record of a pool that leaves or arrives, so that nothing is exported with it until it was read again.
    pub(crate) fn drop_record(&self, guid: u64) {
        self.change(|state| {
            state.forget_volumes_of(guid);
            let pool = state.pools.entry(guid).or_default();
            (pool.record, pool.is_applied) = (None, false);
            state
                .sessions
                .values_mut()
                .for_each(|session| session.forget(guid));
        });
    }

    /// Notes whether a pool is reported as usable.
    pub(crate) fn note_usable(&self, guid: u64, is_usable: bool) {
        if let Some(pool) = self.state.locked().pools.get_mut(&guid) {
            pool.is_usable = is_usable;
        }
    }

    /// Notes that this subsystem belongs to the pool with this GUID, whichever GUID is in its name.
    pub(crate) fn note_pool_of(&self, nqn: &str, guest: Option<Guest>, guid: u64) {
        if let Some(old) = pool_with_keys(nqn, guest).filter(|named| *named != guid) {
            self.change(|state| state.new_guids.extend([(old, guid)]));
        }
    }

    pub(crate) fn note_in_use(&self, guid: u64) {
        self.with_pool(guid, |pool| pool.is_in_use = true);
    }

    /// Whether the pool's record was read since the pool was imported.
    pub(crate) fn is_loaded(&self, guid: u64) -> bool {
        let state = self.state.locked();
        let pool = state.pools.get(&guid);
        pool.is_some_and(|pool| pool.is_loaded(state.imports))
    }

    /// Whether something has changed since the last update of the pool's record.
    pub(crate) fn is_outdated(&self, guid: u64) -> bool {
        let state = self.state.locked();
        state
            .pools
            .get(&guid)
            .is_none_or(|pool| pool.version != state.version)
    }

    /// Whether the last update has left work that no event announces.
    pub(crate) fn is_unfinished(&self, guid: u64) -> bool {
        let state = self.state.locked();
        state
            .pools
            .get(&guid)
            .is_some_and(|pool| pool.awaits_fences || pool.failure.is_some())
    }

    /// Brings a pool's record, the target and the nodes up to date. `newcomer` is a node that is about to be allowed. Blocks.
    pub(crate) fn update(
        self: &Arc<Self>,
        (name, guid): (&str, u64),
        newcomer: Option<String>,
        admitted: ListAdmitted,
    ) -> Result<(), Failure> {
        let deadline = clock::now() + UPDATE_LIMIT;
        let is_stuck = || {
            Failure::transient(
                reason::NODE_SECRET,
                format!("the keys of nodes wait for the disks: see zpool status {name}"),
            )
        };
        let until = self
            .with_pool(guid, |pool| pool.update_deadline)
            .unwrap_or(deadline);
        let lock = self.updates.lock(name, until).map_err(|_| is_stuck())?;
        self.with_pool(guid, |pool| pool.update_deadline = Some(deadline));
        let (this, name) = (self.clone(), name.to_owned());
        let done = bounded("node-keys", deadline, move || {
            let _lock = lock;
            let before = this.standing(guid);
            let outcome = this.update_now((&name, guid), newcomer, admitted);
            this.with_pool(guid, |pool| {
                pool.failure = outcome.clone().err();
                (pool.relies_on_admissions, pool.update_deadline) = (false, None);
            });
            if this.settings.mode.is_some() {
                this.host_events.send(match this.standing(guid) == before {
                    true => HostEvent::AccessGaps,
                    false => HostEvent::Access,
                });
                this.changed.notify_one();
            }
            outcome
        });
        done?.ok_or_else(is_stuck)?
    }

    /// What an update can change of a pool. Most updates change nothing, because a known node has only connected again.
    fn standing(&self, guid: u64) -> impl PartialEq {
        let is_loaded = self.is_loaded(guid);
        self.with_pool(guid, |pool| {
            (
                is_loaded,
                pool.record.clone(),
                pool.needs_no_keys,
                pool.failure.is_some(),
            )
        })
    }

    fn update_now(
        &self,
        (name, guid): (&str, u64),
        newcomer: Option<String>,
        admitted: ListAdmitted,
    ) -> Result<(), Failure> {
        let (mut facts, cached) = self.begin_update(name, guid);
        let found = self.kernel.pool_state(name)?;
        if found.is_none_or(|pool| pool.guid != guid || pool.health == SUSPENDED) {
            return Err(Failure::transient(
                reason::POOL_NOT_FOUND,
                format!("pool {name} is suspended, or not imported any more"),
            ));
        }
        // Writing the keys into a backup would break the stream that is being received, or the next one.
        let may_be_backup = self.with_pool(guid, |pool| {
            (cached.is_none() || pool.loss.is_some()) && !pool.is_in_use
        });
        let needs_no_keys =
            !self.kernel.has_container(name)? || (may_be_backup && self.kernel.is_backup(name)?);
        self.with_pool(guid, |pool| pool.needs_no_keys = needs_no_keys);
        if needs_no_keys {
            self.with_pool(guid, PoolAccess::lose_container);
            return Ok(());
        }
        self.rewrite_if_lost(name, guid)?;
        let stored = match cached {
            Some(record) => record,
            None => Arc::new(self.kernel.read_record(name)?),
        };
        facts.exported.extend(newcomer);
        self.observe_hosts(guid, &mut facts)?;
        if stored.needs_admissions(&facts) {
            self.with_pool(guid, |pool| pool.relies_on_admissions = true);
            facts.admitted = match admitted() {
                // Closing the pool without this list would lock out the nodes that wait for it after a boot.
                Err(failure) if self.settings.is_closed() && !stored.is_closed => {
                    return Err(failure);
                }
                Ok((nodes, is_complete)) if is_complete || !stored.is_closed => Some(nodes),
                _ => None,
            };
        }
        let seed = self.kernel.random_secret()?;
        let mut next = stored.plan(&facts, &seed);
        let enforced = self.with_pool(guid, |pool| pool.revocations_enforced);
        next.revocations_enforced = next
            .revocations_enforced
            .max(enforced.min(stored.revocations));
        let written = match next == *stored {
            true => Ok(()),
            false => self.kernel.write_record(name, &next),
        };
        let record = Arc::new(match written {
            Ok(()) => next,
            Err(_) => stored.closed_as_needed(&facts),
        });
        self.put_in_force(guid, &record, &facts).and(written)
    }

    /// Collects the facts that are in memory. Also returns the pool's record, if it is known to be the one on disk.
    fn begin_update(&self, name: &str, guid: u64) -> (Facts, Option<Arc<AccessRecord>>) {
        let state = &mut *self.state.locked();
        let pool = state.pools.entry(guid).or_default();
        pool.forget_unused_record();
        if pool.imports != state.imports {
            pool.is_applied = false;
            // The nodes may have got other logins from another host, so they have to confirm ours again.
            state
                .sessions
                .values_mut()
                .for_each(|session| session.forget(guid));
        }
        (pool.name, pool.version, pool.imports) = (name.to_owned(), state.version, state.imports);
        let cached = pool
            .record
            .clone()
            .filter(|_| pool.is_applied && pool.failure.is_none());
        let mut facts = Facts {
            guid,
            serves_keys: self.settings.mode.is_some(),
            mode: self.settings.mode.unwrap_or_default(),
            highest: self.highest,
            rotation: self.settings.rotation.clone(),
            members: state.members.clone(),
            ..Facts::default()
        };
        state
            .sessions
            .values()
            .for_each(|session| session.add_to(&mut facts, guid));
        (facts, cached)
    }

    fn put_in_force(
        &self,
        guid: u64,
        record: &Arc<AccessRecord>,
        facts: &Facts,
    ) -> Result<(), Failure> {
        let (before, is_applied) = {
            let mut state = self.state.locked();
            let pool = state.pools.entry(guid).or_default();
            pool.awaits_fences = record.needs_admissions(facts);
            pool.is_applied &=
                pool.record.as_ref() == Some(record) && facts.allowed_by_name.is_empty();
            (pool.record.replace(record.clone()), pool.is_applied)
        };
        self.note_record(guid, before.as_deref(), record);
        if before.as_ref() != Some(record) && self.settings.is_closed() {
            self.host_events.send(HostEvent::Shares);
        }
        if !is_applied {
            self.apply(guid, record)?;
        }
        let mut state = self.state.locked();
        state.pools.entry(guid).or_default().is_applied = true;
        state
            .sessions
            .values_mut()
            .for_each(|session| session.tell_login(guid, record));
        Ok(())
    }

    /// The record that is in force for the subsystems with this GUID in their names.
    fn record(&self, guid: u64) -> Result<Arc<AccessRecord>, Failure> {
        let state = self.state.locked();
        let record_of = |guid: &u64| state.pools.get(guid)?.record.clone();
        // Without a record under its former GUID, the pool was open at that time.
        let former = || {
            Some(Arc::new(
                record_of(state.new_guids.get(&guid)?)?
                    .former
                    .get(&guid)
                    .cloned()
                    .unwrap_or_default(),
            ))
        };
        record_of(&guid).or_else(former).ok_or_else(|| {
            let failure = state.pools.get(&guid).and_then(|pool| pool.failure.clone());
            failure.unwrap_or_else(|| {
                Failure::transient(
                    reason::NODE_SECRET,
                    "the keys of nodes have not been read from the pool yet",
                )
            })
        })
    }

    /// Who may use a share.
    pub(crate) fn clients(&self, volume: &SharedVolume) -> Clients {
        match self.recorded_clients(volume.pool_guid, &volume.node) {
            // An open pool records no addresses, so after our start the share waits until its node's driver has connected.
            Clients::Anybody if volume.networks.is_none() => {
                let reported = self.state.locked().addresses.get(&volume.node).cloned();
                Clients::Only(reported.unwrap_or_default())
            }
            clients => clients,
        }
    }

    fn recorded_clients(&self, guid: u64, node: &str) -> Clients {
        if !self.settings.is_closed() {
            return Clients::Anybody;
        }
        let Ok(record) = self.record(guid) else {
            return Clients::Unknown;
        };
        match record
            .nodes
            .get(node)
            .and_then(|entry| entry.hello.as_ref())
        {
            Some(hello) => Clients::Only(hello.addresses.clone()),
            None if record.logins_of(node).contains(&Login::Open) => Clients::Anybody,
            None => Clients::Only(BTreeSet::new()),
        }
    }

    /// The settings for a new admission to a volume whose class has `authentication`.
    pub(crate) fn new_authentication(&self, method: Method) -> Result<Authentication, Failure> {
        let by_pool = || Ok(Authentication::by_pool(method, &self.settings.rotation));
        match self.settings.mode {
            None => self.shared_secrets.newest(method),
            // An open host may have nodes without tickets.
            Some(AccessLevel::Open) => self.shared_secrets.newest(method).or_else(|_| by_pool()),
            Some(_) => by_pool(),
        }
    }

    /// The keys of such an admission.
    pub(crate) fn admission_keys(
        &self,
        authentication: &Authentication,
        host: &str,
        nqn: &str,
    ) -> Result<KeyMaterial, Failure> {
        if !authentication.is_by_pool() {
            return self.shared_secrets.keys(authentication, host, nqn);
        }
        let record =
            self.record(pool_with_keys(nqn, Guest::in_host_nqn(host)).unwrap_or_default())?;
        let missing = || {
            Failure::transient(
                reason::NODE_SECRET,
                "the pool has no secret for nodes: see status.access of its StorageNode",
            )
        };
        let secret = record
            .secrets
            .get(authentication.secret())
            .ok_or_else(missing)?;
        Ok(authentication.derive_from_pool(secret, host, nqn))
    }

    /// For each pool whose revoked logins may still have connections, how many revocations it has had.
    pub(crate) fn open_revocations(&self) -> Vec<(u64, u64)> {
        let state = self.state.locked();
        let pools = state.pools.iter();
        pools
            .filter_map(|(guid, pool)| Some((*guid, pool.open_revocations()?)))
            .collect()
    }

    /// Records whether the connections of these revocations could be ended.
    pub(crate) fn note_enforced(&self, outcome: Result<&[(u64, u64)], String>) {
        self.change(|state| {
            for (guid, count) in outcome.clone().unwrap_or_default() {
                state.pools.entry(*guid).or_default().revocations_enforced = *count;
            }
            state.reset_failure = outcome.err();
        });
    }

    /// All addresses on which the target may listen.
    pub(crate) fn portals(&self) -> Vec<SocketAddr> {
        self.ports.addresses()
    }

    /// For each TCP port of the target, that of its TLS twin.
    pub(crate) fn tls_ports(&self) -> BTreeMap<u16, u16> {
        self.ports.twin_numbers()
    }
}

impl PoolAccess {
    /// `imports` is the present value of `State::imports`.
    fn is_loaded(&self, imports: u64) -> bool {
        self.imports == imports
            && self.is_applied
            && self.loss.is_none()
            && !self.relies_on_admissions
    }

    fn open_revocations(&self) -> Option<u64> {
        let record = self.record.as_ref().filter(|_| self.is_applied)?;
        let enforced = record.revocations_enforced.max(self.revocations_enforced);
        (record.revocations > enforced).then_some(record.revocations)
    }
}

/// The dataset that has a pool's record.
pub(crate) fn dataset_of(pool: &str) -> String {
    format!("{}/access", names::container(pool))
}

/// The GUID of the pool that a subsystem serves. Subsystems of format 1 name none, and stay open.
fn pool_of(nqn: &str) -> Option<u64> {
    Subsystem::parse(nqn)?.pool()
}
