//! The kernel's NFS server. It asks the product's table of shares, and caches the grants, so it goes on serving while the agent is dead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use tokio::sim::{self, Process};
use zvolt_kernel::nfsd::{Handle, Rights, Upcall};

use super::{SimHost, StorageMachine, announce, change};
use crate::agent::host::access::Access;
use crate::agent::host::config::AgentConfig;
use crate::agent::host::failure::Failure;
use crate::agent::host::machine::{HostEvent, HostEventSender};
use crate::agent::host::nfs::{NfsAct, NfsServer, ObservedShares, SharedVolume};
use crate::agent::host::real::nfs::addresses::KnownAddresses;
use crate::agent::host::real::nfs::check_clients;
use crate::agent::host::real::nfs::rival::OtherNfsUser;
use crate::agent::host::real::nfs::shares::{DOMAIN, Reply, Shares};
use crate::model::share::Share;
use crate::model::volume::{Volume, reason};
use crate::ops::clock;
use crate::tests::simulation::disks::Opened;
use crate::tests::simulation::io::{Answer, Request};
use crate::tests::simulation::network;

/// How long one attempt of a fence waits for accepted requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an unmounted share stays in the kernel's cache unless that is flushed.
const CACHE_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Nfsd {
    pub(super) is_running: bool,
    /// Who answers upcalls.
    agent: Weak<NfsAgent>,
    /// By the paths of their shares.
    mounts: BTreeMap<String, Mount>,
    /// The cached answers: for each path and node, whether it is granted.
    answers: BTreeMap<String, BTreeMap<String, bool>>,
    /// Unmounted shares whose datasets the cache keeps busy.
    lingering: BTreeMap<String, Opened>,
}

struct Mount {
    dataset: Opened,
    /// `None` once the share is withdrawn.
    export: Option<SharedVolume>,
    /// Whether the last request is stuck in the pool.
    has_request: bool,
}

impl Nfsd {
    pub(super) fn request(&mut self, node: &str, path: &str, request: &Request) -> Answer {
        let cached = self.answers.get(path).and_then(|nodes| nodes.get(node));
        let Some(is_granted) = cached.copied().or_else(|| self.upcall(node, path)) else {
            return Answer::Waits;
        };
        let Some(mount) = self.mounts.get_mut(path).filter(|_| is_granted) else {
            return Answer::Failed("stale file handle".into());
        };
        if matches!(request, Request::Write(_)) && mount.writable().is_none() {
            return Answer::Failed("read-only filesystem".into());
        }
        let answer = mount.dataset.request(request);
        mount.has_request = answer == Answer::Waits;
        answer
    }

    /// Whether the agent grants the request; `None` if no answer comes.
    fn upcall(&mut self, node: &str, path: &str) -> Option<bool> {
        let agent = self.agent.upgrade().filter(|a| a.process.is_alive())?;
        let Some(share) = Share::parse_path(path) else {
            return Some(false);
        };
        let client = network::address_of(node);
        let handle = Handle::with_uuid(&format!("{DOMAIN}{client}"), share.id_for(client));
        match agent.shares.lock().unwrap().reply(&Upcall::Handle(handle)) {
            Reply::Grant(..) => {
                let nodes = self.answers.entry(path.to_owned()).or_default();
                nodes.insert(node.to_owned(), true);
                Some(true)
            }
            Reply::Other(_) => Some(false),
            Reply::Later | Reply::Stranger(..) | Reply::Foreign => None,
        }
    }

    pub(super) fn writers(&self) -> impl Iterator<Item = (String, String)> {
        let served = self.mounts.values().filter(|_| self.is_running);
        served.filter_map(|mount| Some((mount.dataset.dataset()?, mount.writable()?.node.clone())))
    }
}

impl Mount {
    fn writable(&self) -> Option<&SharedVolume> {
        self.export
            .as_ref()
            .filter(|e| e.rights == Rights::ReadWrite)
    }
}

/// What one agent knows of the server, like `KernelServer`.
pub(super) struct NfsAgent {
    machine: Arc<StorageMachine>,
    process: Process,
    shares: Mutex<Shares>,
    await_shares: Duration,
    held_until: OnceLock<Instant>,
}

impl NfsAgent {
    pub(super) fn new(
        machine: Arc<StorageMachine>,
        config: &AgentConfig,
        access: Arc<Access>,
    ) -> Arc<Self> {
        let mut shares = Shares::new("/".as_ref());
        shares.check_with(Arc::new(KnownAddresses::new(access, &config.into())));
        Arc::new(Self {
            machine,
            process: Process::current(),
            shares: Mutex::new(shares),
            await_shares: config.await_pools,
            held_until: OnceLock::new(),
        })
    }

    fn is_attached(&self) -> bool {
        std::ptr::eq(self.machine.nfsd.lock().unwrap().agent.as_ptr(), self)
    }

    fn is_held(&self) -> bool {
        let is_early = self.held_until.get().is_some_and(|end| clock::now() < *end);
        is_early && self.shares.lock().unwrap().has_late()
    }

    /// The periodic check, as far as it starts a server that was held for late shares.
    async fn end_hold(self: Arc<Self>, events: Arc<HostEventSender>) {
        while self.is_held() && !self.is_attached() {
            sim::delay(Duration::from_secs(5)).await;
        }
        if !self.is_attached() && self.shares.lock().unwrap().has_exported() {
            events.send(HostEvent::Shares);
        }
    }

    fn export(&self, volume: &SharedVolume) -> Result<(), Failure> {
        if volume.needs_tls && !self.machine.features.has_tls {
            return Err(Failure::kernel(
                "this storage host has no TLS for filesystem volumes",
            ));
        }
        let path = volume.share.path();
        let is_mounted = self.machine.nfsd.lock().unwrap().mounts.contains_key(&path);
        let opened = (!is_mounted)
            .then(|| self.machine.disks.mount(&volume.dataset))
            .transpose()?;
        change(&self.machine.nfsd, |nfsd| {
            sim::note(format_args!(
                "{} is shared with {}",
                volume.dataset, volume.node
            ));
            let mount = nfsd.mounts.entry(path.clone()).or_insert_with(|| Mount {
                dataset: opened.unwrap(),
                export: None,
                has_request: false,
            });
            mount.export = Some(volume.clone());
            self.shares.lock().unwrap().export(volume);
            // The agent renews the cached answers.
            for node in nfsd.answers.remove(&path).unwrap_or_default().keys() {
                nfsd.upcall(node, &path);
            }
            Ok(())
        })
    }

    pub(super) fn check_usable(&self) -> Result<(), Failure> {
        match self.machine.is_nfs_taken.load(Relaxed) {
            true => Err(OtherNfsUser::Starter.into()),
            false => Ok(()),
        }
    }

    fn serve(self: &Arc<Self>) -> Result<(), Failure> {
        self.check_usable()?;
        change(&self.machine.nfsd, |nfsd| {
            sim::note("the NFS server runs");
            nfsd.is_running = true;
            nfsd.agent = Arc::downgrade(self);
            nfsd.lingering.clear();
            Ok(())
        })
    }

    fn withdraw(&self, share: &Share) -> Result<(), Failure> {
        let path = share.path();
        let has_request = change(&self.machine.nfsd, |nfsd| {
            self.shares.lock().unwrap().withdraw(share);
            for (_, is_granted) in nfsd.answers.get_mut(&path).into_iter().flatten() {
                *is_granted = false;
            }
            let Some(mount) = nfsd.mounts.get_mut(&path) else {
                return Ok::<_, Failure>(false);
            };
            if let Some(volume) = mount.export.take() {
                sim::note(format_args!(
                    "{} is withdrawn from {}",
                    volume.dataset, volume.node
                ));
            }
            Ok(mount.has_request)
        })?;
        let has_ended = || (!has_request || !self.machine.disks.is_hung()).then_some(());
        sim::block_until(Some(clock::now() + REQUEST_TIMEOUT), has_ended).ok_or_else(|| {
            Failure::transient(
                reason::BUSY,
                "the NFS server has not finished the node's last requests",
            )
        })
    }

    fn remove(&self, share: &Share) -> Result<(), Failure> {
        let path = share.path();
        change(&self.machine.nfsd, |nfsd| {
            self.shares.lock().unwrap().remove(share);
            if let Some(mount) = nfsd.mounts.remove(&path)
                && nfsd.answers.contains_key(&path)
            {
                nfsd.lingering.insert(path.clone(), mount.dataset);
                let machine = self.machine.clone();
                Process::new("kernel", &machine.name).spawn(async move {
                    sim::delay(CACHE_LIFETIME).await;
                    machine.nfsd.lock().unwrap().lingering.remove(&path);
                });
            }
            Ok(())
        })
    }

    fn release(&self) -> Result<(), Failure> {
        if !self.is_attached() {
            return Ok(());
        }
        change(&self.machine.nfsd, |nfsd| {
            nfsd.lingering.clear();
            Ok(())
        })
    }
}

impl NfsServer for SimHost {
    fn load_shares(&self, volumes: &[&Volume]) -> Result<(), Failure> {
        let nfs = &self.nfs;
        let mut nfsd = self.machine.nfsd.lock().unwrap();
        let paths = nfsd.mounts.keys();
        let left: Vec<Share> = paths.filter_map(|path| Share::parse_path(path)).collect();
        if nfsd.is_running && !(volumes.is_empty() && left.is_empty()) {
            nfsd.agent = Arc::downgrade(nfs);
            announce();
        }
        let mut shares = nfs.shares.lock().unwrap();
        shares.begin(volumes, left, &self.machine.name, &BTreeSet::new());
        nfs.held_until
            .get_or_init(|| clock::now() + nfs.await_shares);
        tokio::spawn(nfs.clone().end_hold(self.events.clone()));
        Ok(())
    }

    fn shares(&self, volume: &Volume) -> ObservedShares {
        let is_served = self.nfs.is_attached() || self.nfs.is_held();
        self.nfs.shares.lock().unwrap().observe(volume, is_served)
    }

    fn drop_pending_shares(&self, volume: &Volume) {
        self.nfs.shares.lock().unwrap().drop_pending(volume);
    }

    fn act_on_shares(&self, act: &NfsAct) -> Result<(), Failure> {
        check_clients(&self.access, act)?;
        match act {
            NfsAct::Export(volume) => self.nfs.export(volume),
            NfsAct::Serve => self.nfs.serve(),
            NfsAct::Withdraw(shares) => {
                shares.iter().try_for_each(|share| self.nfs.withdraw(share))
            }
            NfsAct::Remove(share) => self.nfs.remove(share),
            NfsAct::Release => self.nfs.release(),
        }
    }
}
