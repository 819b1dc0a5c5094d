//! Starts the kernel's NFS server, and carries out `NfsAct`s: it mounts, exports and removes shares.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

use zvolt_kernel::error::Errno;
use zvolt_kernel::mount::{self, Access, FsMount};
use zvolt_kernel::nfsd::{self, PORT, RequestCounters, Server, State};
use zvolt_kernel::{SysError, module};

use super::answers::NfsdHandle;
use super::listeners::Listeners;
use super::rival::OtherNfsUser;
use super::shares::Shares;
use super::unfinished::Unfinished;
use super::upkeep::threads_for;
use super::{CONTROL, LEASE_SECONDS, SHARES};
use crate::agent::host::config::AgentConfig;
use crate::agent::host::dataset::pool_of;
use crate::agent::host::failure::Failure;
use crate::agent::host::machine::HostEventSender;
use crate::agent::host::nfs::{NfsAct, ObservedShares, SharedVolume};
use crate::model::share::Share;
use crate::model::volume::{Volume, reason};
use crate::ops::Locked as _;

/// The first version of Linux with TLS for NFS on both sides.
const TLS_SINCE: (u32, u32) = (6, 5);
/// The longest that `release_datasets` waits for the moment when a cache flush takes effect immediately.
const RELEASE_WAIT: Duration = Duration::from_secs(3);

/// The agent's settings that the NFS server needs.
#[derive(Debug)]
pub struct Settings {
    /// The name of this host's node.
    pub(super) node: String,
    /// The addresses of the host's portals and of its pools.
    pub(super) portals: BTreeSet<IpAddr>,
    /// Whether the server should listen only on those.
    pub(super) is_closed: bool,
    /// The pools that have an address of their own.
    movable_pools: BTreeSet<String>,
    /// The folder on disk where the kernel records its clients.
    state: PathBuf,
    /// How long we delay starting the server while shares that nodes use are not exported yet.
    await_shares: Duration,
}

impl From<&AgentConfig> for Settings {
    fn from(config: &AgentConfig) -> Self {
        let of_host = config.portals.iter().map(SocketAddr::ip);
        let of_pools = config.pool_addresses.values().flatten().map(|a| a.ip);
        Self {
            node: config.node_name.clone(),
            portals: of_host.chain(of_pools).collect(),
            is_closed: config.access.is_closed(),
            movable_pools: config.pool_addresses.keys().cloned().collect(),
            state: config.nfs_state.clone(),
            await_shares: config.await_pools,
        }
    }
}

/// The kernel's NFS server on this host.
#[derive(Debug)]
pub struct KernelServer {
    pub(super) proc: PathBuf,
    /// The folder below which the server's control files are mounted.
    pub(super) run: PathBuf,
    /// The folder in which each share has a folder of its own.
    pub(super) root: PathBuf,
    pub(super) settings: Settings,
    listeners: Mutex<Listeners>,
    pub(super) events: Arc<HostEventSender>,
    pub(super) shares: Mutex<Shares>,
    /// For each share that the kernel refuses and that is not yet removed, the work that its fence still waits for.
    pub(super) unfinished: Mutex<BTreeMap<Share, Arc<Mutex<Unfinished>>>>,
    pub(super) request_counters: Mutex<RequestCounters>,
    /// For each pool that has tried to leave, the shares that were unmounted although their fences still wait.
    unmounted_fences: Mutex<BTreeMap<String, BTreeSet<Share>>>,
    pub(super) attached: OnceLock<NfsdHandle>,
    /// Held while the server is being started.
    starting: Mutex<()>,
    /// When the last `release_datasets` began its flush. One flush is enough for all callers that were waiting at that time.
    released: Mutex<Option<Instant>>,
    /// The time after which the server is started even if shares are missing.
    held_until: OnceLock<Instant>,
    /// Whether the server was found stopped or used by another program, and `serve` has not succeeded since.
    pub(super) needs_serve: AtomicBool,
    /// The thread that periodically checks the server and its mounts.
    pub(super) upkeep: Mutex<Option<Thread>>,
}

impl KernelServer {
    /// `run` is the folder for mounts. Nothing is started before a volume needs it.
    pub fn new(
        proc: &Path,
        run: &Path,
        settings: Settings,
        events: Arc<HostEventSender>,
    ) -> Arc<Self> {
        let root = run.join(SHARES);
        Arc::new(Self {
            proc: proc.to_owned(),
            run: run.to_owned(),
            shares: Mutex::new(Shares::new(&root)),
            root,
            listeners: Mutex::new(Listeners::new(&settings)),
            settings,
            events,
            unfinished: Mutex::default(),
            request_counters: Mutex::default(),
            unmounted_fences: Mutex::default(),
            attached: OnceLock::new(),
            starting: Mutex::default(),
            released: Mutex::default(),
            held_until: OnceLock::new(),
            needs_serve: false.into(),
            upkeep: Mutex::default(),
        })
    }

    /// At start-up, loads the shares that the statuses record. If an earlier agent started the server, takes over answering its upcalls.
    pub fn begin(self: &Arc<Self>, volumes: &[&Volume]) -> Result<(), Failure> {
        let folders = fs::read_dir(&self.root).into_iter().flatten().flatten();
        let names = folders.filter_map(|folder| folder.file_name().into_string().ok());
        let left: Vec<Share> = names.filter_map(|name| Share::parse_name(&name)).collect();
        let has_none = volumes.is_empty() && left.is_empty();
        for volume in volumes {
            self.listeners.locked().include(volume);
        }
        let settings = &self.settings;
        self.shares
            .locked()
            .begin(volumes, left, &settings.node, &settings.movable_pools);
        self.held_until
            .get_or_init(|| Instant::now() + settings.await_shares);
        // Leave the server alone if this host has no filesystem volumes, because it may belong to another program.
        if has_none || !self.has_caches() {
            self.shares.locked().note_server_stopped();
            return Ok(());
        }
        let server = self.open_server()?;
        if server.threads().is_ok_and(|threads| threads == 0) {
            self.shares.locked().note_server_stopped();
        }
        if self.has_own_settings() {
            self.attach(server)?;
            // If this fails, `serve` tries again and reports it.
            let _ = self.add_listeners();
        }
        Ok(())
    }

    /// Announces that these volumes are about to be exported, so that upcalls about them wait instead of being refused.
    pub fn expect(&self, volumes: &[&Volume]) {
        self.shares.locked().expect(volumes);
    }

    /// Unmounts all shares of a pool that is leaving this host. Clients must no longer be able to reach the pool's address. Returns whether
    /// the pool had any shares.
    pub fn let_go_of(&self, pool: &str) -> Result<bool, Failure> {
        // Some are mounted without being exported: an earlier agent has left them, or their fence still waits.
        let mut shares = self.mounted_from(pool)?;
        shares.extend(self.shares.locked().take_pool(pool));
        if shares.is_empty() {
            return Ok(false);
        }
        let mut fenced = shares.clone();
        fenced.retain(|share| self.unfinished.locked().contains_key(share));
        self.unmounted_fences
            .locked()
            .entry(pool.to_owned())
            .or_default()
            .extend(fenced);
        // This is a barrier: afterwards, all answers decided earlier have reached the kernel.
        self.answer(Vec::new());
        // Flush the caches and wait for running requests before closing the files, so that no request reopens one. Ignore a timeout,
        // because a slow request may be for another pool.
        self.release_datasets()?;
        let _ =
            Unfinished::all_requests()?.wait(&self.proc, &self.request_counters, Instant::now());
        for share in &shares {
            self.release_files(share)?;
            self.unmount(share)?;
        }
        Ok(true)
    }

    fn mounted_from(&self, pool: &str) -> Result<BTreeSet<Share>, SysError> {
        let mut mounts = mount::mounts(&self.proc.join("self"))?;
        mounts.retain(|mount| mount.fs_type == "zfs" && pool_of(&mount.source) == pool);
        let names = mounts
            .iter()
            .filter_map(|mount| mount.path.strip_prefix(&self.root).ok()?.to_str());
        Ok(names.filter_map(Share::parse_name).collect())
    }

    /// Ends the fences in a pool that has been exported. No request can reach it any more.
    pub fn forget_fences(&self, pool: &str) {
        let shares = self.unmounted_fences.locked().remove(pool);
        for share in shares.iter().flatten() {
            let fence = self.unfinished.locked().remove(share);
            if fence.is_some() {
                self.shares.locked().remove(share);
            }
        }
    }

    /// Observes a volume's shares.
    pub fn observe(&self, volume: &Volume) -> ObservedShares {
        self.listeners.locked().include(volume);
        let is_listening = self.listeners.locked().is_complete();
        let is_served = (self.is_served() && is_listening) || self.is_held();
        self.shares.locked().observe(volume, is_served)
    }

    /// Drops a volume's pending admissions.
    pub fn drop_pending(&self, volume: &Volume) {
        self.shares.locked().drop_pending(volume);
    }

    /// Fails if this volume could not be served.
    pub fn check_usable(&self, volume: &Volume) -> Result<(), Failure> {
        if volume.spec.authentication.is_some() {
            self.check_tls()?;
        }
        let _turn = self.starting.locked();
        if self.is_served() {
            return Ok(());
        }
        self.open_server()?;
        self.rival().map_or(Ok(()), |rival| Err(rival.into()))
    }

    /// Runs one act.
    pub fn act(self: &Arc<Self>, act: &NfsAct) -> Result<(), Failure> {
        match act {
            NfsAct::Export(volume) => self.export(volume),
            NfsAct::Serve => self.serve(),
            NfsAct::Withdraw(shares) => self.withdraw(shares),
            NfsAct::Remove(share) => self.remove(share),
            NfsAct::Release => self.release_datasets(),
        }
    }

    /// Makes the kernel drop its references to datasets that it no longer serves, so that they can be unmounted.
    pub fn release_datasets(&self) -> Result<(), Failure> {
        let Some(attached) = self.attached.get() else {
            return Ok(());
        };
        let asked = Instant::now();
        let mut last = self.released.locked();
        if last.is_some_and(|last| last > asked) {
            return Ok(());
        }
        let wait = attached.upcalls.time_until_release();
        std::thread::park_timeout(wait?.min(RELEASE_WAIT));
        let begun = Instant::now();
        self.renew_all(attached)?;
        *last = Some(begun);
        Ok(())
    }

    /// Whether the module `nfsd` is loaded.
    pub(super) fn has_caches(&self) -> bool {
        self.proc.join("net/rpc/nfsd.fh").exists()
    }

    /// Whether the server is running, and this agent answers its upcalls.
    pub(super) fn is_running(&self) -> bool {
        let attached = self.attached.get();
        attached.is_some_and(|a| a.server.threads().is_ok_and(|n| n > 0))
    }

    /// Whether the server is running with zvolt's settings, which means that an agent started it.
    pub(super) fn has_own_settings(&self) -> bool {
        nfsd::state(&self.run.join(CONTROL), LEASE_SECONDS) == State::OwnSettings
    }

    fn is_served(&self) -> bool {
        // The periodic check runs only while a share is exported. Otherwise, check here whether another program has restarted the server.
        let is_watched = self.shares.locked().has_exported();
        let is_running = self.is_running();
        if is_running && !is_watched && !self.has_own_settings() {
            self.needs_serve.store(true, Ordering::Relaxed);
        }
        is_running && !self.needs_serve.load(Ordering::Relaxed)
    }

    /// Whether we keep the server stopped, because some shares that nodes use are not exported yet. A node reclaims its open files one by
    /// one, and uses no volume of this host until it has reclaimed them all (`nfs4_do_open_reclaim`). If it had to wait for one share, the
    /// grace period could end before it has reclaimed its locks.
    pub(super) fn is_held(&self) -> bool {
        let end = self.held_until.get();
        let is_early = end.is_some_and(|end| Instant::now() < *end);
        let has_late = self.shares.locked().has_late();
        is_early && has_late && !self.is_running()
    }

    /// Looks for another user of the server. This scans all processes.
    pub(super) fn rival(&self) -> Option<OtherNfsUser> {
        OtherNfsUser::find(&self.proc, &self.run.join(CONTROL))
    }

    /// Creates the root folder of the shares. Clients may enter it but not list it, because knowing a share's name gives access to it.
    pub(super) fn make_root(&self) -> Result<(), Failure> {
        make_folder(&self.root, 0o711)
    }

    /// Mounts the dataset of a share, which no client can use yet.
    pub(crate) fn mount(&self, volume: &SharedVolume) -> Result<(), Failure> {
        if volume.needs_tls {
            self.check_tls()?;
        }
        self.make_root()?;
        let name = volume.share.name();
        make_folder(&self.root.join(&name), 0o700)?;
        let root = mount::open_base(&self.root)?;
        if mount::mount_id_at(&root, name.as_ref()).is_some() {
            return Ok(());
        }
        let dataset = FsMount {
            fs_type: "zfs",
            source: Path::new(&volume.dataset),
            access: Access::ReadWrite,
            // A pod may create setuid programs and device files. They must not give rights to a user of the storage host.
            options: &["nosuid".into(), "nodev".into()],
        };
        mount::mount_at(&dataset, root.as_fd(), name.as_ref())?;
        Ok(())
    }

    fn export(self: &Arc<Self>, volume: &SharedVolume) -> Result<(), Failure> {
        self.mount(volume)?;
        self.unfinished.locked().remove(&volume.share);
        let before = self.shares.locked().export(volume);
        if let Some(attached) = self.attached.get() {
            // This is a barrier: afterwards, all answers decided before the change have reached the kernel.
            self.answer(Vec::new());
            let handles = self.shares.locked().handles_of(&volume.share);
            self.renew(attached, handles);
            if before.is_some_and(|before| before != *volume) {
                // Refresh all answers, because a change of the allowed networks may give or revoke the access of some clients.
                self.renew_all(attached)?;
            }
        } else if self.is_held() {
            tracing::info!(
                seconds = self.settings.await_shares.as_secs(),
                "the NFS server starts when all filesystem volumes that nodes have are there, or at the end of this time"
            );
        }
        self.wake_upkeep()
    }

    /// Fails if the kernel's NFS server does not support TLS. Such a kernel ignores the TLS requirement of an export (`svc_export_parse`),
    /// and would serve the volume unencrypted to anyone who has a node's address.
    fn check_tls(&self) -> Result<(), Failure> {
        let release = module::release(&self.proc)?;
        if module::version(&release).is_some_and(|version| version >= TLS_SINCE) {
            return Ok(());
        }
        let (major, minor) = TLS_SINCE;
        Err(Failure::transient(
            reason::KERNEL,
            format!(
                "Linux {release} on this storage host has no TLS for filesystem volumes: boot Linux {major}.{minor} or later, \
                 or create the volume with a class without `authentication`"
            ),
        ))
    }

    fn open_server(&self) -> Result<Server, Failure> {
        make_folder(&self.run, 0o755)?;
        let run = mount::open_base(&self.run)?;
        Server::open(&run, CONTROL.as_ref()).map_err(Failure::kernel)
    }

    fn serve(self: &Arc<Self>) -> Result<(), Failure> {
        let _turn = self.starting.locked();
        if self.is_served() {
            return self.add_listeners();
        }
        let server = self.open_server()?;
        if let Some(rival) = self.rival() {
            return Err(rival.into());
        }
        let attached = match self.attached.get() {
            Some(attached) => attached,
            None => self.attach(server)?,
        };
        // Flush any answers that another user of the server has left.
        attached.upcalls.forget_clients()?;
        self.renew_all(attached)?;
        if attached.server.threads()? == 0 {
            self.start(&attached.server)?;
        }
        self.needs_serve.store(false, Ordering::Relaxed);
        self.add_listeners()
    }

    fn add_listeners(&self) -> Result<(), Failure> {
        match self.attached.get() {
            Some(attached) => Ok(self.listeners.locked().complete(&attached.server)?),
            None => Ok(()),
        }
    }

    fn start(&self, server: &Server) -> Result<(), Failure> {
        let state = &self.settings.state;
        fs::create_dir_all(state).map_err(|e| SysError::io("mkdir", state, &e))?;
        // Use our own records to decide whether a grace period is needed. The state folder is no help, because the kernel leaves it empty
        // on hosts where nfs-utils tracks the clients.
        let has_clients = self.shares.locked().has_clients();
        let listen = self.listeners.locked().at_start();
        let started = server.start(threads_for(0), &listen, state, LEASE_SECONDS);
        started.map_err(|error| match error.errno {
            Errno::EADDRINUSE => Failure::transient(
                reason::BUSY,
                format!("{error}: another NFS server listens on port {PORT} (ss -ltnp sport = :{PORT}): stop it"),
            ),
            _ => Failure::kernel(error),
        })?;
        match has_clients {
            true => Ok(()),
            false => server.end_grace().map_err(Failure::kernel),
        }
    }

    fn remove(&self, share: &Share) -> Result<(), Failure> {
        // A share that the status does not list is withdrawn only once, even if that has failed or timed out.
        self.finish_withdrawal(share)?;
        let is_last = self.shares.locked().is_last(share);
        if is_last {
            // This was the volume's last share, so close its open files. A client that still uses other volumes would otherwise keep them
            // open, and the dataset would stay busy.
            self.release_files(share)?;
        }
        self.unmount(share)?;
        self.shares.locked().remove(share);
        self.unfinished.locked().remove(share);
        Ok(())
    }

    fn release_files(&self, share: &Share) -> Result<(), Failure> {
        let Some(attached) = self.attached.get() else {
            return Ok(());
        };
        let released = attached.server.release_files(&self.root.join(share.name()));
        released.map_err(Failure::kernel)
    }

    fn unmount(&self, share: &Share) -> Result<(), Failure> {
        let root = match mount::open_base(&self.root) {
            Err(error) if error.errno == Errno::ENOENT => return Ok(()),
            root => root?,
        };
        let name = share.name();
        mount::detach_at(&root, name.as_ref())?;
        mount::remove_dir(root.as_fd(), name.as_ref()).map_err(Failure::kernel)
    }
}

fn make_folder(path: &Path, mode: u32) -> Result<(), Failure> {
    let made = DirBuilder::new().recursive(true).mode(mode).create(path);
    Ok(made.map_err(|error| SysError::io("mkdir", path, &error))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::host::real::nfs::shares::tests::{NODE, admitted};

    fn server_on(host: &Path, await_shares: Duration) -> Arc<KernelServer> {
        let settings = Settings {
            node: NODE.into(),
            portals: BTreeSet::new(),
            is_closed: false,
            movable_pools: BTreeSet::new(),
            state: host.to_owned(),
            await_shares,
        };
        KernelServer::new(host, &host.join("run"), settings, Arc::default())
    }

    #[test]
    fn a_stopped_server_waits_for_a_late_share_but_not_for_ever() {
        let host = tempfile::tempdir().unwrap();
        let ((there, _), (late, share)) = (admitted("there"), admitted("late"));
        let begun = |seconds| {
            let server = server_on(host.path(), Duration::from_secs(seconds));
            server.begin(&[&late]).unwrap();
            server
        };
        let is_started = |server: &KernelServer| !server.observe(&there).is_served;
        assert!(
            is_started(&begun(0)),
            "the server starts when the wait times out"
        );
        let server = begun(3600);
        assert!(!is_started(&server));
        server.act(&NfsAct::Withdraw(vec![share])).unwrap();
        assert!(
            is_started(&server),
            "the server starts once the awaited share is withdrawn"
        );
    }

    #[test]
    fn rule_04_a_share_is_not_removed_until_its_refusal_has_worked() {
        let host = tempfile::tempdir().unwrap();
        let server = server_on(host.path(), Duration::ZERO);
        let (_, share) = admitted("fenced");
        // The server has caches, but they cannot be opened.
        let cache = host.path().join("net/rpc/nfsd.fh");
        fs::create_dir_all(&cache).unwrap();
        server
            .act(&NfsAct::Withdraw(vec![share.clone()]))
            .unwrap_err();
        server.act(&NfsAct::Remove(share.clone())).unwrap_err();
        fs::remove_dir(cache).unwrap();
        server.act(&NfsAct::Remove(share)).unwrap();
    }

    #[test]
    fn a_kernel_without_tls_never_serves_a_volume_that_needs_it() {
        let host = tempfile::tempdir().unwrap();
        let release = host.path().join("sys/kernel/osrelease");
        fs::create_dir_all(release.parent().unwrap()).unwrap();
        let server = server_on(host.path(), Duration::ZERO);
        let check = |text: &str| {
            fs::write(&release, text).unwrap();
            server.check_tls()
        };
        for new in ["6.5.0-1-amd64\n", "6.12.57+deb13-amd64\n", "7.0\n"] {
            check(new).unwrap();
        }
        for old in ["6.1.0-50-amd64\n", "5.14.0-611.el9.x86_64\n", "unknown\n"] {
            let failure = check(old).unwrap_err();
            assert!(failure.message.contains("boot Linux 6.5"), "{failure}");
        }
        let volume = SharedVolume {
            share: Share::new("pvc-1"),
            dataset: "tank/csi/fs/pvc-1".into(),
            pool_guid: 77,
            node: NODE.into(),
            networks: None,
            rights: nfsd::Rights::ReadWrite,
            root: nfsd::RootMapping::NOBODY,
            needs_tls: true,
        };
        let failure = server.act(&NfsAct::Export(volume)).unwrap_err();
        assert!(failure.message.contains("has no TLS"), "{failure}");
    }
}
