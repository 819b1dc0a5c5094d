//! Tracks the state of all NFS shares, and decides how to answer the kernel's upcalls. Pure.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use zvolt_kernel::nfsd::{Export, Handle, Upcall};

use crate::agent::host::dataset::pool_of;
use crate::agent::host::nfs::{ObservedShares, SharedVolume};
use crate::model::names::{self, Tag};
use crate::model::share::{self, Share};
use crate::model::volume::{ShareAdmission, Volume};

/// The prefix of our auth domains. Each client has its own domain: this prefix followed by its address.
pub(crate) const DOMAIN: &str = "zvolt/";

/// Tells which addresses belong to the node of a share.
pub(crate) trait AddressCheck: Debug + Send + Sync {
    /// Whether the client counts as the share's node at this moment; `None` if that is not known.
    fn allows(&self, volume: &SharedVolume, client: IpAddr) -> Option<bool>;
}

/// An answer for the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The client with this address is in this domain.
    Client { address: String, domain: String },
    /// The domain may use the path with these export options, or not at all if `export` is `None`.
    Path {
        domain: String,
        path: PathBuf,
        export: Option<Export>,
    },
    /// The file handle belongs to this path, which the handle's domain may use with these export options.
    Handle {
        handle: Handle,
        path: PathBuf,
        export: Export,
    },
    /// The file handle belongs to no path.
    NoHandle(Handle),
    /// The domain may not use the path, but the kernel must ask again the next time.
    NotNow { domain: String, path: PathBuf },
}

/// What to do about an upcall.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    /// Give this answer, which lets a client use the share.
    Grant(Share, Answer),
    /// Give this answer, which grants access to no share.
    Other(Answer),
    /// Do not answer yet, because the answer is unknown. The client waits, whereas a refusal would make it lose its unwritten data.
    Later,
    /// The share's node has not reported this address. A new mount gets the refusal. There is none for a client that has a file handle: it
    /// may be the node at a new address, which must wait so that it keeps its unwritten data.
    Stranger(Share, IpAddr, Option<Answer>),
    /// Do not answer, because another daemon created this domain.
    Foreign,
}

/// The shares of all volumes.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    /// The folder in which each share has a folder of its own.
    root: PathBuf,
    /// The shares of each volume, by the tag of the volume's handle (its CSI ID, not an NFS file handle).
    volumes: HashMap<Tag, BTreeMap<Share, State>>,
    /// Admissions that no status records yet, by the volume's handle.
    pending: HashMap<String, Vec<ShareAdmission>>,
    /// The shares that nodes may have used on this host, each with the file handles that we know of.
    used: BTreeMap<Share, BTreeSet<Handle>>,
    /// The shares that nodes were using through this host's own addresses when the agent started, and that are not exported yet.
    late: BTreeSet<Share>,
    /// Whether the server was stopped when the agent started. This agent has then granted every handle that is in use.
    was_stopped: bool,
    /// No share is granted until this is set.
    addresses: Option<Arc<dyn AddressCheck>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// The share has an admission, but its dataset is not mounted yet.
    Awaited,
    /// Clients can mount it.
    Exported(SharedVolume),
    /// It was exported, and somebody else has unmounted its dataset.
    Unmounted(SharedVolume),
    /// An earlier agent exported it, and we know of no admission for it. Its Volume object may be unreadable, or lost with the store.
    Stale,
    /// The share was withdrawn from its node.
    Left,
}

/// The shares that a volume's status records.
fn recorded_shares(volume: &Volume) -> Vec<Share> {
    volume.shares().map(|a| a.share.clone()).collect()
}

impl Shares {
    pub(crate) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn check_with(&mut self, addresses: Arc<dyn AddressCheck>) {
        self.addresses = Some(addresses);
    }

    pub(super) fn path_of(&self, share: &Share) -> PathBuf {
        self.root.join(share.name())
    }

    /// Loads the state at start-up. `left` are the shares whose folders an earlier agent created, and `node` is this host. Shares of
    /// movable pools are never `late`: such a pool may be on another host by now, and its address only answers once its shares are
    /// exported.
    pub(crate) fn begin(
        &mut self,
        volumes: &[&Volume],
        left: Vec<Share>,
        node: &str,
        movable_pools: &BTreeSet<String>,
    ) {
        for share in left {
            self.used.entry(share.clone()).or_default();
            self.set(share, State::Stale);
        }
        self.expect(volumes);
        for volume in volumes.iter().filter(|v| v.spec.owner_node == node) {
            for share in recorded_shares(volume) {
                if !movable_pools.contains(&volume.spec.pool) {
                    self.late.insert(share.clone());
                }
                self.used.entry(share).or_default();
            }
        }
    }

    /// Records that the server was not running at start-up, as after a boot. So no earlier request can still be in progress.
    pub(super) fn note_server_stopped(&mut self) {
        self.was_stopped = true;
    }

    /// Marks the shares of these volumes as awaited, unless they are already exported.
    pub(super) fn expect(&mut self, volumes: &[&Volume]) {
        for share in volumes.iter().flat_map(|volume| recorded_shares(volume)) {
            if !matches!(self.state_of(&share), Some(State::Exported(_))) {
                self.set(share, State::Awaited);
            }
        }
    }

    /// Returns the exported shares of a pool that is leaving this host. They are marked as awaited, because the pool may come back.
    pub(super) fn take_pool(&mut self, pool: &str) -> Vec<Share> {
        let mut taken = Vec::new();
        for (share, state) in self.volumes.values_mut().flatten() {
            if let State::Exported(volume) | State::Unmounted(volume) = state
                && pool_of(&volume.dataset) == pool
            {
                *state = State::Awaited;
                self.used.remove(share);
                taken.push(share.clone());
            }
        }
        taken
    }

    /// Returns the previous state.
    fn set(&mut self, share: Share, state: State) -> Option<State> {
        let shares = self.volumes.entry(names::tag(&share.handle)).or_default();
        shares.insert(share, state)
    }

    fn state_of(&self, share: &Share) -> Option<&State> {
        self.volumes.get(&names::tag(&share.handle))?.get(share)
    }

    /// Observes a volume's shares. First creates a pending admission for each node that should have access and has no admission.
    pub(crate) fn observe(&mut self, volume: &Volume, is_served: bool) -> ObservedShares {
        let handle = &volume.metadata.name;
        let mapped = volume.status.mapped_initiators.iter();
        let is_admissible = !volume.is_deleting() && volume.status.was_ready;
        let missing: Vec<&String> = mapped
            .map(|m| &m.initiator_id)
            .filter(|host| is_admissible && volume.shares().all(|a| a.initiator_id != **host))
            .collect();
        let mut pending = self.pending.remove(handle).unwrap_or_default();
        pending.retain(|a| missing.contains(&&a.initiator_id));
        for host in missing {
            if pending.iter().all(|a| a.initiator_id != *host) {
                pending.push(ShareAdmission::new(host, handle));
            }
        }
        if !pending.is_empty() {
            self.pending.insert(handle.clone(), pending.clone());
        }
        let mut seen = ObservedShares {
            pending,
            is_served,
            ..ObservedShares::default()
        };
        let recorded = recorded_shares(volume);
        let mut ended = Vec::new();
        for (share, state) in self.volumes.get(&names::tag(handle)).into_iter().flatten() {
            match state {
                // Its admission has ended while the pool was on another host.
                State::Awaited if !recorded.contains(share) => ended.push(share.clone()),
                State::Awaited => {}
                State::Unmounted(_) if recorded.contains(share) => {}
                State::Exported(volume) => {
                    drop(seen.exported.insert(share.clone(), volume.clone()))
                }
                State::Stale | State::Unmounted(_) => drop(seen.stale.insert(share.clone())),
                State::Left => drop(seen.left.insert(share.clone())),
            }
        }
        // Treat them as stale, so that they are removed like any other share without an admission.
        for share in ended {
            self.set(share.clone(), State::Stale);
            seen.stale.insert(share);
        }
        seen
    }

    /// Drops a volume's pending admissions. Their shares are then removed like any other without an admission.
    pub(crate) fn drop_pending(&mut self, volume: &Volume) {
        self.pending.remove(&volume.metadata.name);
    }

    /// Records that the share's dataset is mounted. Returns the share's previous export settings.
    pub(crate) fn export(&mut self, volume: &SharedVolume) -> Option<SharedVolume> {
        self.late.remove(&volume.share);
        match self.set(volume.share.clone(), State::Exported(volume.clone())) {
            Some(State::Exported(before) | State::Unmounted(before)) => Some(before),
            _ => None,
        }
    }

    /// Records that the share's dataset is not mounted. Returns whether the share was considered exported until now.
    pub(super) fn note_unmounted(&mut self, share: &Share) -> bool {
        let Some(State::Exported(volume)) = self.state_of(share).cloned() else {
            return false;
        };
        self.set(share.clone(), State::Unmounted(volume));
        true
    }

    /// Records that the kernel maps this file handle to its share.
    pub(super) fn note_granted(&mut self, handle: &Handle) {
        if let Some(share) = self.share_of(handle).cloned() {
            self.used.entry(share).or_default().insert(handle.clone());
        }
    }

    /// Records that nobody may use the share any more.
    pub(crate) fn withdraw(&mut self, share: &Share) {
        self.late.remove(share);
        self.set(share.clone(), State::Left);
    }

    /// Whether no other node may use the volume.
    pub(super) fn is_last(&self, share: &Share) -> bool {
        let shares = self.volumes.get(&names::tag(&share.handle));
        let mut others = shares
            .into_iter()
            .flatten()
            .filter(|(one, _)| *one != share);
        others.all(|(_, state)| matches!(state, State::Stale | State::Left))
    }

    /// Forgets a share that has been unmounted.
    pub(crate) fn remove(&mut self, share: &Share) {
        self.used.remove(share);
        let tag = names::tag(&share.handle);
        if let Some(shares) = self.volumes.get_mut(&tag) {
            shares.remove(share);
            if shares.is_empty() {
                self.volumes.remove(&tag);
            }
        }
    }

    /// Whether a share that a node was using when the agent started is still not exported.
    pub(crate) fn has_late(&self) -> bool {
        !self.late.is_empty()
    }

    /// Whether a node may have had open files or locks on this host, which it will reclaim when the server starts.
    pub(super) fn has_clients(&self) -> bool {
        let mut used = self.used.keys();
        used.any(|share| self.state_of(share) != Some(&State::Left))
    }

    pub(crate) fn has_exported(&self) -> bool {
        let mut states = self.volumes.values().flat_map(BTreeMap::values);
        states.any(|state| matches!(state, State::Exported(_)))
    }

    /// The shares that clients can mount.
    pub(super) fn exported(&self) -> Vec<Share> {
        let all = self.volumes.values().flatten();
        let exported = all.filter(|(_, state)| matches!(state, State::Exported(_)));
        exported.map(|(share, _)| share.clone()).collect()
    }

    /// The file handles that the kernel has mapped to this share.
    pub(super) fn handles_of(&self, share: &Share) -> BTreeSet<Handle> {
        self.used.get(share).cloned().unwrap_or_default()
    }

    /// Whether a node may have used the share under an earlier agent, so that requests from that time may still be running.
    pub(super) fn may_be_used(&self, share: &Share) -> bool {
        !self.was_stopped && self.used.contains_key(share)
    }

    /// The file handles that nodes have used, and may still use.
    pub(super) fn granted(&self) -> BTreeSet<Handle> {
        let handles = self.used.values().flatten();
        let granted = handles.filter(|h| matches!(self.reply_about_handle(h), Reply::Grant(..)));
        granted.cloned().collect()
    }

    /// Whether we can answer for every file handle that nodes have used. If not, some node still depends on the kernel's cached answer.
    pub(super) fn knows_all_handles(&self) -> bool {
        let mut handles = self.used.values().flatten();
        handles.all(|handle| self.reply_about_handle(handle) != Reply::Later)
    }

    pub(crate) fn reply(&self, upcall: &Upcall) -> Reply {
        match upcall {
            Upcall::Client(address) => Reply::Other(Answer::Client {
                address: address.clone(),
                domain: format!("{DOMAIN}{address}"),
            }),
            Upcall::Path { domain, path } => self.reply_about_path(domain, path),
            Upcall::Handle(handle) => self.reply_about_handle(handle),
        }
    }

    fn reply_about_path(&self, domain: &str, path: &Path) -> Reply {
        let Some(client) = client_in(domain) else {
            return Reply::Foreign;
        };
        let answer = |export| Answer::Path {
            domain: domain.to_owned(),
            path: path.to_owned(),
            export,
        };
        if path == self.root {
            return Reply::Other(answer(Some(Export::Root)));
        }
        let name = path.strip_prefix(&self.root).ok().and_then(Path::to_str);
        let Some(share) = name.and_then(Share::parse_name) else {
            return Reply::Other(answer(None));
        };
        // A path is granted together with its handle, because it is by the handles that we find the answers that must be taken back.
        let handle = Handle::with_uuid(domain, share.id_for(client));
        let has_handle = self.used.get(&share).is_some_and(|h| h.contains(&handle));
        match self.reply_about_handle(&handle) {
            Reply::Other(_) => Reply::Other(answer(None)),
            Reply::Stranger(..) if !has_handle => {
                let (domain, path) = (domain.to_owned(), path.to_owned());
                Reply::Stranger(share, client, Some(Answer::NotNow { domain, path }))
            }
            reply => reply,
        }
    }

    fn reply_about_handle(&self, handle: &Handle) -> Reply {
        let Some(client) = client_in(&handle.domain) else {
            return Reply::Foreign;
        };
        let share = self.share_of(handle);
        let answer = |export| match export {
            Some(export) => Answer::Handle {
                handle: handle.clone(),
                path: share.map_or_else(|| self.root.clone(), |share| self.path_of(share)),
                export,
            },
            None => Answer::NoHandle(handle.clone()),
        };
        match handle.is_in_root() {
            true => Reply::Other(answer(Some(Export::Root))),
            false => self.reply_about(share, client, answer),
        }
    }

    /// `answer` builds the answer from the client's export options, which are `None` for a refusal.
    fn reply_about(
        &self,
        share: Option<&Share>,
        client: IpAddr,
        answer: impl Fn(Option<Export>) -> Answer,
    ) -> Reply {
        match share.and_then(|share| self.state_of(share)) {
            Some(State::Awaited | State::Unmounted(_) | State::Stale) => Reply::Later,
            Some(State::Exported(volume)) if volume.admits(client) => {
                let addresses = self.addresses.as_ref();
                match addresses.and_then(|a| a.allows(volume, client)) {
                    Some(true) => {}
                    Some(false) => return Reply::Stranger(volume.share.clone(), client, None),
                    None => return Reply::Later,
                }
                let export = Export::Filesystem {
                    uuid: volume.share.id_for(client),
                    rights: volume.rights,
                    root: volume.root,
                    needs_tls: volume.needs_tls,
                };
                Reply::Grant(volume.share.clone(), answer(Some(export)))
            }
            Some(State::Exported(_) | State::Left) | None => Reply::Other(answer(None)),
        }
    }

    fn share_of(&self, handle: &Handle) -> Option<&Share> {
        let shares = self.volumes.get(&share::tag_of(&handle.uuid()?))?;
        shares.keys().find(|share| is_handle_of(share, handle))
    }
}

/// Whether a file handle belongs to this share.
pub(super) fn is_handle_of(share: &Share, handle: &Handle) -> bool {
    client_in(&handle.domain).is_some_and(|client| handle.uuid() == Some(share.id_for(client)))
}

/// The address of the client that a domain stands for; `None` for a domain that the agent has not made.
pub(super) fn client_in(domain: &str) -> Option<IpAddr> {
    domain.strip_prefix(DOMAIN)?.parse().ok()
}

impl SharedVolume {
    fn admits(&self, client: IpAddr) -> bool {
        let networks = self.networks.as_ref();
        networks.is_none_or(|all| all.iter().any(|network| network.contains(client)))
    }
}
