//! What the controller has said about this node's volumes that move, have moved or have failed over. It is only in memory, and stays in
//! force during an outage of the controller.

use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use uuid::Uuid;
use zvolt_kernel::block::DevId;
use zvolt_kernel::mount::{self, Access};
use zvolt_kernel::nfs;

use super::observe::server_and_share;
use super::{Error, Node, StageRequest};
use crate::model::authentication::{Authentication, Guest};
use crate::model::publish::{Published, arrival_in};
use crate::model::share::Share;
use crate::ops::Locked as _;

/// For how long after the driver's start calls wait for the first list. Later they use the context that they were given.
const FIRST_LIST_WAIT: Duration = Duration::from_secs(15);
/// How often the controllers of moved volumes are examined. The kernel sends no event when one loses its connection.
const PERIOD: Duration = Duration::from_secs(5);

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
#[derive(Debug)]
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
    changed: Condvar,
    /// Notified when the connections have to be examined.
    pub(super) has_work: Notify,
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
        self.state.locked().expected_by = Some(Instant::now() + FIRST_LIST_WAIT);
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

    pub(super) fn list(&self) -> Option<Arc<ByVolume>> {
        self.state.locked().volumes.clone()
    }

    /// Waits for a list that meets the condition, and returns whether there is one.
    pub(super) fn wait_for(&self, deadline: Instant, is_met: impl Fn(&ByVolume) -> bool) -> bool {
        let left = deadline.saturating_duration_since(Instant::now());
        let waited = self
            .changed
            .wait_timeout_while(self.state.locked(), left, |state| {
                !state.volumes.as_deref().is_some_and(&is_met)
            });
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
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

impl Node {
    pub(crate) fn relocations(&self) -> &Relocations {
        &self.relocations
    }

    /// Adapts this node's connections to the moves and failovers of its volumes, for ever. While there are none, it does not wake up.
    pub(crate) async fn follow_relocations(self: Arc<Self>) {
        let (mut last, mut must_look_again) = (Arc::<ByVolume>::default(), false);
        loop {
            let woken = self.relocations.has_work.notified();
            if must_look_again {
                let _ = timeout(PERIOD, woken).await;
            } else {
                woken.await;
            }
            let Some(list) = self.relocations.list() else {
                continue;
            };
            for (volume, known) in list.iter() {
                if known.kept.is_some()
                    && last.get(volume) != Some(known)
                    && let Ok(target) = Published::from_context(&known.context)
                {
                    self.clone().add_paths(&StageRequest {
                        volume: volume.clone(),
                        target,
                        staging_path: PathBuf::new(),
                        access: Access::ReadWrite,
                        mount_flags: Vec::new(),
                        secret: None,
                    });
                }
            }
            last = Arc::clone(&list);
            let node = self.clone();
            let tidied = spawn_blocking(move || {
                node.shut_down_lost_shares(&list)
                    .and(node.tidy_controllers(&list))
            })
            .await;
            if let Ok(Err(error)) = &tidied {
                tracing::warn!(%error, "a connection to a volume's former host may be left; this is tried again");
            }
            must_look_again = !matches!(tidied, Ok(Ok(false)));
        }
    }

    /// Ends the requests that wait for a dead NFS server. A server that is alive refuses them itself.
    fn shut_down_lost_shares(&self, list: &ByVolume) -> Result<(), Error> {
        for (volume, _) in list.iter().filter(|(_, known)| !known.hosts_off.is_empty()) {
            for device in self.lost_shares(volume)? {
                nfs::shut_down(&self.config.roots.sys, device)?;
            }
        }
        Ok(())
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
