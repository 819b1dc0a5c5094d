//! The keys that storage hosts have given to this node. They are only in memory: after a restart, the driver fetches them again.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Condvar, Mutex, mpsc as blocking};
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};

use super::Error;
use crate::model::authentication::{Authentication, Guest, KeyMaterial};
use crate::model::login::Login;
use crate::model::subsystem::pool_with_keys;
use crate::ops::{Locked as _, clock, threads};

/// How long a call waits for a key. Then it fails, so that the pod's Events say why.
const KEY_WAIT: Duration = Duration::from_secs(30);
/// How long an NFS mount waits until its server knows this node's addresses. It is tried anyway, since the server may know them from before.
const ADDRESS_WAIT: Duration = Duration::from_secs(5);
/// Up to this number of storage hosts, a node also runs discovery at those that have nothing for it.
const FEW_HOSTS: usize = 4;

/// What this node knows of the storage hosts that hand out keys. A host that is not listed is open.
#[derive(Debug, Default)]
pub struct Logins {
    state: Mutex<State>,
    /// Both are notified of every change.
    changed: Condvar,
    changes: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    /// Why the hosts are not listed yet.
    unlisted: Option<String>,
    hosts: BTreeMap<String, HostState>,
    /// For each address that was ever listed, the last host that had it.
    owners: HashMap<IpAddr, String>,
    /// By the pool's GUID.
    pools: HashMap<u64, PoolLogin>,
}

#[derive(Debug, Default)]
struct HostState {
    addresses: Vec<IpAddr>,
    /// `None` while there is no connection to its agent.
    requests: Option<mpsc::UnboundedSender<AgentRequest>>,
    /// Why the last connection has ended.
    problem: Option<String>,
    /// Whether a login has arrived on the current connection.
    has_answered: bool,
    /// The portals of each subsystem that this node may use.
    offers: HashMap<String, Vec<SocketAddr>>,
    /// Whether it had no offers at its last login or offer. A new connection brings the offers first.
    offers_nothing: bool,
    /// Counts the host's logins and offers.
    version: u64,
}

/// How this node connects to the subsystems of a pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoolLogin {
    /// The name of the storage host that has sent it.
    pub host: String,
    pub login: Login,
    /// Whether the target accepts no other login of this node.
    pub is_only: bool,
    /// The port for TLS that belongs to each plain port.
    pub tls_ports: BTreeMap<u16, u16>,
}

/// What this node asks of an agent.
#[derive(Debug)]
pub enum AgentRequest {
    Keys(KeyRequest),
    /// Other controller IDs for the subsystem with this NQN.
    ControllerIds(String),
}

/// A request for the keys of an admission to a volume whose class has `authentication`.
#[derive(Debug)]
pub struct KeyRequest {
    pub subsystem: String,
    pub authentication: Authentication,
    pub guest: Option<Guest>,
    pub answer: blocking::Sender<Result<KeyMaterial, String>>,
}

impl State {
    fn hosts_at(&self, address: IpAddr) -> impl Iterator<Item = (&String, &HostState)> {
        let hosts = self.hosts.iter();
        hosts.filter(move |(_, host)| host.addresses.contains(&address))
    }

    /// The login for a subsystem at this address, or why it is not known yet.
    fn login(&self, nqn: &str, address: IpAddr) -> Result<PoolLogin, String> {
        self.login_to(pool_with_keys(nqn, None), address)
    }

    fn login_to(&self, pool: Option<u64>, address: IpAddr) -> Result<PoolLogin, String> {
        let Some(pool) = pool else {
            return Ok(PoolLogin::default());
        };
        match (
            self.pools.get(&pool),
            &self.unlisted,
            self.hosts_at(address).next(),
        ) {
            (Some(login), ..) => Ok(login.clone()),
            (None, Some(why), _) => Err(why.clone()),
            (None, None, Some((name, host))) => Err(host.explain(name)),
            (None, None, None) => Ok(PoolLogin::default()),
        }
    }
}

impl HostState {
    fn explain(&self, name: &str) -> String {
        match &self.problem {
            Some(problem) => format!("it cannot fetch keys from storage host {name}: {problem}"),
            None => {
                format!("storage host {name} has sent none for this pool: see the log of its agent")
            }
        }
    }
}

impl Logins {
    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.locked());
        self.changed.notify_all();
        self.changes.send_replace(());
    }

    fn change_host(&self, name: &str, change: impl FnOnce(&mut HostState)) {
        self.change(|state| state.hosts.get_mut(name).map_or((), change));
    }

    /// Makes connects wait until [`Self::set_hosts`] is called. `why` is for their errors.
    pub fn set_unlisted(&self, why: String) {
        self.change(|state| state.unlisted = Some(why));
    }

    /// Sets the hosts and their addresses, and forgets all others.
    pub fn set_hosts(&self, hosts: HashMap<String, Vec<IpAddr>>) {
        self.change(|state| {
            state.unlisted = None;
            state
                .pools
                .retain(|_, login| hosts.contains_key(&login.host));
            state.hosts.retain(|name, _| hosts.contains_key(name));
            for (name, addresses) in hosts {
                state
                    .owners
                    .extend(addresses.iter().map(|address| (*address, name.clone())));
                state.hosts.entry(name).or_default().addresses = addresses;
            }
        });
    }

    /// Notes a new connection to a host, and returns the requests for it.
    pub fn set_connected(&self, name: &str) -> mpsc::UnboundedReceiver<AgentRequest> {
        let (requests, receiver) = mpsc::unbounded_channel();
        self.change_host(name, |host| {
            (host.requests, host.problem, host.has_answered) = (Some(requests), None, false);
            host.offers.clear();
        });
        receiver
    }

    /// Notes that there is no connection to a host. Its logins stay usable.
    pub fn set_disconnected(&self, name: &str, why: String) {
        self.change_host(name, |host| {
            (host.requests, host.problem, host.has_answered) = (None, Some(why), false)
        });
    }

    /// Forgets the logins of a host that has removed this node, so that connects wait for new ones.
    pub fn set_removed(&self, name: &str) {
        self.change(|state| state.pools.retain(|_, login| login.host != name));
    }

    /// Sets the login with which all further connections to a pool are made.
    pub fn set_login(&self, pool: u64, login: PoolLogin) {
        self.change(|state| {
            if let Some(host) = state.hosts.get_mut(&login.host) {
                (host.has_answered, host.version) = (true, host.version + 1);
                host.offers_nothing = host.offers.is_empty();
                state.pools.insert(pool, login);
            }
        });
    }

    /// Sets the portals of a subsystem. Without any, the subsystem is forgotten.
    pub fn set_offer(&self, name: &str, subsystem: String, portals: Vec<SocketAddr>) {
        /// More than a host has controller IDs.
        const OFFERS_MAX: usize = 8192;
        self.change_host(name, |host| {
            host.offers.remove(&subsystem);
            if !portals.is_empty() && host.offers.len() < OFFERS_MAX {
                host.offers.insert(subsystem, portals);
                host.version += 1;
            }
            host.offers_nothing = host.offers.is_empty();
        });
    }

    /// Makes the node connect ahead again to what a host offers.
    pub(super) fn repeat_offers(&self, name: &str) {
        self.change_host(name, |host| host.version += 1);
    }

    fn wait<T>(
        &self,
        deadline: Instant,
        find: impl Fn(&State) -> Result<T, String>,
    ) -> Result<T, Error> {
        let end = deadline.min(clock::now() + KEY_WAIT);
        let state = threads::wait_while(&self.state, &self.changed, end, |state| {
            find(state).is_err()
        });
        find(&state).map_err(no_key)
    }

    /// Waits for the login of a subsystem that a publish context names at this address.
    pub(super) fn wait_for_login(
        &self,
        nqn: &str,
        address: IpAddr,
        deadline: Instant,
    ) -> Result<PoolLogin, Error> {
        self.wait(deadline, |state| state.login(nqn, address))
    }

    /// Like [`Self::wait_for_login`], for the pool with this GUID.
    pub(super) fn wait_for_pool(
        &self,
        pool: Option<u64>,
        address: IpAddr,
        deadline: Instant,
    ) -> Result<PoolLogin, Error> {
        self.wait(deadline, |state| state.login_to(pool, address))
    }

    /// The names of the hosts that have this address.
    pub(crate) fn names_at(&self, address: IpAddr) -> Vec<String> {
        let state = self.state.locked();
        state
            .hosts_at(address)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// The login of a subsystem that a storage host has listed at this address. `None` if it is not known yet, or if the pool belongs to
    /// another host.
    pub(super) fn login_for_listed(&self, nqn: &str, address: IpAddr) -> Option<PoolLogin> {
        let state = self.state.locked();
        let found = state.login(nqn, address).ok()?;
        let host = state.hosts.get(&found.host);
        host.is_none_or(|host| host.addresses.contains(&address))
            .then_some(found)
    }

    pub(crate) fn login_of(&self, pool: u64) -> Option<PoolLogin> {
        self.state.locked().pools.get(&pool).cloned()
    }

    /// Fetches the keys of an admission; `None` if its storage host hands out no keys.
    pub(super) fn fetch_keys(
        &self,
        (nqn, address): (&str, IpAddr),
        authentication: &Authentication,
        guest: Option<Guest>,
        deadline: Instant,
    ) -> Result<Option<KeyMaterial>, Error> {
        let requests = self.wait(deadline, |state| {
            let name = state.login_to(pool_with_keys(nqn, guest), address)?.host;
            let host = state.hosts.get(&name);
            host.map(|host| host.requests.clone().ok_or_else(|| host.explain(&name)))
                .transpose()
        });
        let Some(requests) = requests? else {
            return Ok(None);
        };
        let (answer, answered) = blocking::channel();
        // If this fails, so does the wait below.
        drop(requests.send(AgentRequest::Keys(KeyRequest {
            subsystem: nqn.to_owned(),
            authentication: authentication.clone(),
            guest,
            answer,
        })));
        let keys = threads::receive(&answered, deadline);
        let keys = keys.unwrap_or_else(|_| Err("the storage host has not answered".into()));
        keys.map(Some).map_err(no_key)
    }

    /// Waits a short time until the storage host with this address knows the addresses of this node.
    pub(crate) fn wait_until_known_at(&self, address: IpAddr, deadline: Instant) {
        drop(
            self.wait(deadline.min(clock::now() + ADDRESS_WAIT), |state| {
                let answered: Vec<bool> = state
                    .hosts_at(address)
                    .map(|(_, host)| host.has_answered)
                    .collect();
                let is_known =
                    state.unlisted.is_none() && (answered.is_empty() || answered.contains(&true));
                is_known.then_some(()).ok_or_else(String::new)
            }),
        );
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// A value that changes whenever there may be more to connect to at this address.
    pub(super) fn version_at(&self, address: IpAddr) -> (bool, Vec<u64>) {
        let state = self.state.locked();
        let versions = state.hosts_at(address).map(|(_, host)| host.version);
        (state.unlisted.is_some(), versions.collect())
    }

    /// Whether discovery at this address can wait until the agent there offers a subsystem. With few hosts it never waits, since that
    /// delays the first connect a little.
    pub(super) fn can_skip_discovery(&self, address: IpAddr) -> bool {
        let state = self.state.locked();
        let mut here = state.hosts_at(address).peekable();
        state.hosts.len() > FEW_HOSTS
            && here.peek().is_some()
            && here.all(|(_, host)| host.offers_nothing)
    }

    /// The subsystems that are offered at a portal.
    pub(super) fn offered_at(&self, portal: SocketAddr) -> Vec<String> {
        let state = self.state.locked();
        // After a takeover, the offers of the pool's former host are still known.
        let offers = state.hosts_at(portal.ip()).flat_map(|(name, host)| {
            let state = &state;
            host.offers.iter().filter(move |(nqn, _)| {
                state
                    .login(nqn, portal.ip())
                    .is_ok_and(|login| login.host == *name)
            })
        });
        let here = offers.filter(|(_, portals)| portals.contains(&portal));
        here.map(|(nqn, _)| nqn.clone()).collect()
    }

    /// The portals at which a host offers a subsystem.
    pub(crate) fn portals_of(&self, host: &str, nqn: &str) -> Vec<SocketAddr> {
        let state = self.state.locked();
        let portals = state.hosts.get(host).and_then(|host| host.offers.get(nqn));
        portals.cloned().unwrap_or_default()
    }

    /// If the host of a subsystem's pool is connected and has given up the address `old`: its login, and the portals that it has now.
    /// Another host does not count, because it would not notice that the pool has come to it without its last writes (rule 14).
    pub(super) fn portals_instead_of(
        &self,
        old: IpAddr,
        nqn: &str,
    ) -> Option<(PoolLogin, Vec<SocketAddr>)> {
        let state = self.state.locked();
        let login = state.pools.get(&pool_with_keys(nqn, None)?)?;
        let host = state.hosts.get(&login.host)?;
        if !host.has_answered
            || host.addresses.contains(&old)
            || state.owners.get(&old) != Some(&login.host)
        {
            return None;
        }
        // An agent also offers its former portals, for the nodes that are still connected there.
        let mut portals = host.offers.get(nqn)?.clone();
        portals.retain(|portal| host.addresses.contains(&portal.ip()));
        Some((login.clone(), portals))
    }

    /// Does not wait for an answer, and does nothing without a connection to that agent.
    pub(super) fn ask_for_controller_ids(&self, host: &str, nqn: &str) {
        let state = self.state.locked();
        if let Some(requests) = state.hosts.get(host).and_then(|h| h.requests.as_ref()) {
            drop(requests.send(AgentRequest::ControllerIds(nqn.to_owned())));
        }
    }
}

fn no_key(why: String) -> Error {
    Error::unavailable(format!("this node has no key for the volume: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::login::Secret;
    use crate::model::subsystem::Subsystem;

    #[test]
    fn rule_14_a_node_follows_a_host_to_another_address_but_no_pool_to_another_host() {
        let nqn = Subsystem::Pool {
            pool: 7,
            node: "a",
            number: 0,
        }
        .nqn();
        let [old, new] = [1, 2].map(|last| SocketAddr::from(([192, 0, 2, last], 4420)));
        for (host, addresses, expected) in [
            ("first", vec![new.ip()], Some(vec![new])),
            ("first", vec![new.ip(), old.ip()], None),
            ("second", vec![new.ip()], None),
        ] {
            let logins = Logins::default();
            logins.set_hosts([("first".into(), vec![old.ip()])].into());
            logins.set_hosts([(host.into(), addresses)].into());
            logins.set_offer(host, nqn.clone(), vec![old, new]);
            let login = PoolLogin {
                host: host.into(),
                ..PoolLogin::default()
            };
            logins.set_login(7, login);
            let found = logins.portals_instead_of(old.ip(), &nqn);
            assert_eq!(found.map(|(_, portals)| portals), expected);
        }
    }

    #[test]
    fn closed_a_connect_waits_for_the_key_of_a_listed_host_and_no_other_host_gets_it() {
        let nqn = Subsystem::Pool {
            pool: 7,
            node: "a",
            number: 0,
        }
        .nqn();
        let [closed, other] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));
        let logins = Logins::default();
        let at = |address| {
            logins
                .wait_for_login(&nqn, address, Instant::now())
                .map_err(|e| e.message)
        };
        logins.set_unlisted("no controller".into());
        assert!(at(other).unwrap_err().contains("no controller"));
        logins.set_hosts([("storage0".into(), vec![closed])].into());
        assert_eq!(at(other).unwrap().login, Login::Open);
        assert!(at(closed).unwrap_err().contains("storage0"));
        let login = PoolLogin {
            host: "storage0".into(),
            login: Login::Chap(Secret::generate().unwrap()),
            ..PoolLogin::default()
        };
        logins.set_login(7, login.clone());
        logins.set_disconnected("storage0", "it restarts".into());
        assert_eq!(at(closed), Ok(login));
        assert_eq!(logins.login_for_listed(&nqn, other), None);
    }
}
