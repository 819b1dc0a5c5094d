//! What the controller has said about this node's volumes that move, have moved or have failed over. It is only in memory, and stays in
//! force during an outage of the controller.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use uuid::Uuid;
use zvolt_kernel::block::DevId;
use zvolt_kernel::{mount, nfs, nfsd};

use super::link::LinkedNode;
use super::observe::server_and_share;
use super::{Error, Node, StageRequest};
use crate::model::authentication::{Authentication, Guest};
use crate::model::publish::{Published, arrival_in};
use crate::model::share::Share;
use crate::ops::{Locked as _, clock, threads};

/// For how long after the driver's start calls wait for the first list. Later they use the context that they were given.
const FIRST_LIST_WAIT: Duration = Duration::from_secs(15);
/// How long a storage host may take to accept a connection.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// For how long a host may rely on a path that this node has confirmed.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(60);

/// What identifies a namespace on every host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamespaceName {
    pub(crate) nqn: String,
    pub(crate) uuid: Uuid,
}

/// What is known about one volume. `access.proto` describes the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Relocation {
    pub(crate) arrival: u64,
    pub(crate) context: HashMap<String, String>,
    pub(crate) kept: Option<NamespaceName>,
    pub(crate) hosts: Vec<String>,
    pub(crate) lost: Option<NamespaceName>,
    pub(crate) lost_share: Option<Share>,
    pub(crate) hosts_off: Vec<String>,
}

/// By the volume's handle.
pub(crate) type ByVolume = BTreeMap<String, Relocation>;

/// A storage host's request for a path to it.
#[derive(Debug, Clone)]
pub(crate) struct PathRequest {
    pub(crate) volume: String,
    pub(crate) namespace: NamespaceName,
    pub(crate) nsid: u32,
    pub(crate) portal: SocketAddr,
    pub(crate) authentication: Option<Authentication>,
    pub(crate) guest: Option<Guest>,
}

#[derive(Debug, Default)]
pub(crate) struct Relocations {
    state: Mutex<State>,
    /// For each volume, the last request for a path, its host and its time.
    requests: Mutex<HashMap<String, (PathRequest, String, Instant)>>,
    changed: Condvar,
    /// Notified when the connections have to be examined.
    pub(crate) has_work: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// `None` until the first list has arrived.
    volumes: Option<Arc<ByVolume>>,
    expected_by: Option<Instant>,
}

impl Relocations {
    /// Makes calls wait a short time for the first list.
    pub(crate) fn expect_list(&self) {
        self.state.locked().expected_by = Some(clock::now() + FIRST_LIST_WAIT);
    }

    pub(crate) fn set(&self, volumes: ByVolume) {
        let mut state = self.state.locked();
        if state.volumes.as_deref() != Some(&volumes) {
            *state = State {
                volumes: Some(Arc::new(volumes)),
                expected_by: None,
            };
            self.changed.notify_all();
            self.has_work.notify_one();
        }
    }

    pub(super) fn note_request(&self, host: &str, asked: &PathRequest) {
        let mut requests = self.requests.locked();
        requests.retain(|_, (.., at)| clock::since(*at) < CONFIRMATION_LIFETIME);
        requests.insert(
            asked.volume.clone(),
            (asked.clone(), host.to_owned(), clock::now()),
        );
    }

    pub(crate) fn list(&self) -> Option<Arc<ByVolume>> {
        self.state.locked().volumes.clone()
    }

    /// Waits for a list that meets the condition, and returns whether there is one.
    pub(super) fn wait_for(&self, deadline: Instant, is_met: impl Fn(&ByVolume) -> bool) -> bool {
        let must_wait = |state: &State| !state.volumes.as_deref().is_some_and(&is_met);
        !must_wait(&threads::wait_while(
            &self.state,
            &self.changed,
            deadline,
            must_wait,
        ))
    }

    /// The context to use in place of `given`, if that is from before a move or a failover. A VolumeAttachment never gets a new one.
    pub(crate) fn newer_context(
        &self,
        volume: &str,
        given: &HashMap<String, String>,
        deadline: Instant,
    ) -> Result<Option<HashMap<String, String>>, Error> {
        let expected_by = self.state.locked().expected_by;
        if let Some(end) = expected_by {
            self.wait_for(end.min(deadline), |_| true);
        }
        let list = self.list();
        let known = list.as_ref().and_then(|list| list.get(volume));
        match known.filter(|known| known.arrival > arrival_in(given)) {
            Some(known) if known.context.is_empty() => Err(Error::unavailable(format!(
                "volume {volume} is in another pool now, which has not admitted this node yet: see zvolt volume copies {volume}"
            ))),
            newer => Ok(newer.map(|known| known.context.clone())),
        }
    }
}

/// Gives a volume that was just staged the path that this node has lately confirmed. An unstage since then has removed it, and the move
/// may switch at any moment. If that host does not answer, the pod starts anyway. Blocks.
pub(crate) fn restore_confirmed_path(
    node: &dyn LinkedNode,
    staged: &StageRequest<Published>,
    deadline: Instant,
) {
    let last = node
        .relocations()
        .requests
        .locked()
        .get(&staged.volume)
        .cloned();
    if let Some((asked, host, at)) = last
        && clock::since(at) < CONFIRMATION_LIFETIME
        && matches!(&staged.target, Published::Device(target) if target.namespace_uuid == asked.namespace.uuid && target.guest != asked.guest)
        && let Err(error) =
            node.confirm_path(&host, &asked, deadline.min(clock::now() + ANSWER_TIMEOUT))
    {
        tracing::warn!(%error, host, volume = staged.volume, "the volume has no path to the other host of its move");
    }
}

impl Node {
    pub(crate) fn relocations(&self) -> &Relocations {
        &self.relocations
    }

    /// Ends the requests that wait for an NFS server that is off, or does not run: a host that has lost its last share starts none. A
    /// server that answers refuses them itself. Returns whether a lost filesystem is left.
    pub(super) fn shut_down_lost_shares(&self, list: &ByVolume) -> Result<bool, Error> {
        let roots = &self.config.roots;
        let mut lost = BTreeSet::new();
        for (volume, known) in list {
            for device in self.lost_shares(volume)? {
                if !known.hosts_off.is_empty() {
                    nfs::shut_down(&roots.sys, device)?;
                }
                lost.insert(device);
            }
        }
        let mounted = nfs::mounted(&roots.proc)?;
        let mut is_any_left = false;
        for share in &mounted {
            if !lost.contains(&share.device) || nfs::is_shut_down(&roots.sys, share.device)? {
                continue;
            }
            // A shutdown can take the server's other filesystems with it. For their sake, the server comes back anyway.
            let is_alone = mounted
                .iter()
                .all(|other| other.server != share.server || lost.contains(&other.device));
            let is_silent = |server| {
                TcpStream::connect_timeout(&SocketAddr::new(server, nfsd::PORT), ANSWER_TIMEOUT)
                    .is_err()
            };
            match is_alone && share.server.is_some_and(is_silent) {
                true => nfs::shut_down(&roots.sys, share.device)?,
                false => is_any_left = true,
            }
        }
        Ok(is_any_left)
    }

    /// The NFS filesystems that this node has mounted from a volume before it failed over.
    pub(super) fn lost_shares(&self, volume: &str) -> Result<Vec<DevId>, Error> {
        let lost = self
            .relocations
            .list()
            .and_then(|list| list.get(volume)?.lost_share.clone());
        let Some(share) = lost else {
            return Ok(Vec::new());
        };
        // The mount table lacks what was detached. The identifier misses the shares of an earlier release, where it depends on an address.
        let (proc, id) = (
            &self.config.roots.proc,
            share.id_for(Ipv4Addr::UNSPECIFIED.into()),
        );
        let by_id = nfs::mounted(proc)?.into_iter().filter(|m| m.id == id);
        let mut mounts = mount::mounts(&proc.join("self"))?;
        mounts.retain(|m| server_and_share(m).is_some_and(|(_, found)| found == share));
        Ok(by_id
            .map(|m| m.device)
            .chain(mounts.into_iter().map(|m| m.device))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_failover_replaces_only_older_contexts() {
        let context = |arrival: u64| HashMap::from([("arrival".to_owned(), arrival.to_string())]);
        let relocations = Relocations::default();
        let tell = |context| {
            relocations.set(
                [(
                    "v".to_owned(),
                    Relocation {
                        arrival: 2,
                        context,
                        ..Relocation::default()
                    },
                )]
                .into(),
            )
        };
        let newer = |volume, given| relocations.newer_context(volume, &given, Instant::now());
        tell(HashMap::new());
        newer("v", context(1)).unwrap_err();
        tell(context(2));
        for given in [HashMap::new(), context(1)] {
            assert_eq!(newer("v", given).unwrap(), Some(context(2)));
        }
        for (volume, arrival) in [("v", 2), ("v", 3), ("other", 0)] {
            assert_eq!(newer(volume, context(arrival)).unwrap(), None);
        }
    }
}
