//! A volume that a node uses, and the calls and commands that copy it.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::{Duration, Instant};

use tonic::{Code, Status};
use zvolt::model::volume::Volume;
use zvolt::model::volume::copies::{CopyState, parse_moment};
use zvolt_bench::job::RAW;
use zvolt_lab::durability::{Writer, Written};
use zvolt_lab::fleet::{Member, staging_path, target_path};
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::snapshots::ContentSource;
use zvolt_proto::csi;

use super::machines::clock;
use super::{FIRST, Hosts, PATIENCE, POOLS, WAIT, small};

pub(crate) struct Copied<'a> {
    hosts: &'a Hosts,
    /// The node that uses it: node0, unless a test changes that.
    pub(crate) node: Member<'static>,
    pub(crate) id: String,
    fs_type: String,
    /// The host that serves it.
    home: Cell<usize>,
    /// What ControllerPublishVolume has answered, which Kubernetes keeps as long as the volume is attached.
    context: RefCell<HashMap<String, String>>,
    rounds: Cell<u32>,
}

/// The time up to which the replica is complete.
pub(crate) fn replicated_at(volume: &Volume) -> Option<i64> {
    parse_moment(volume.status.replicated_at.as_ref()?)
}

/// Repeats a call, as an orchestrator does, while its answer is that it may succeed later.
#[track_caller]
fn retry<T>(call: impl Fn() -> Result<T, Status>) -> T {
    let outcome = WAIT.until("the call ends", || match call() {
        Err(status)
            if matches!(
                status.code(),
                Code::Aborted | Code::Unavailable | Code::DeadlineExceeded
            ) =>
        {
            eprintln!("{status}");
            Err(status)
        }
        outcome => Ok(outcome),
    });
    outcome.unwrap()
}

impl Hosts {
    pub(crate) fn create(&self, wanted: &Wanted) -> Copied<'_> {
        let volume = self.track(FIRST, wanted);
        retry(|| self.controller(FIRST).create(wanted));
        volume
    }

    pub(crate) fn create_from(
        &self,
        host: usize,
        wanted: &Wanted,
        source: ContentSource<'_>,
    ) -> Copied<'_> {
        let volume = self.track(host, wanted);
        retry(|| self.controller(host).create_from(wanted, source));
        volume
    }

    /// A volume that exists on this host, or is about to.
    pub(crate) fn track(&self, host: usize, wanted: &Wanted) -> Copied<'_> {
        self.ids.borrow_mut().insert(wanted.name.clone());
        Copied {
            hosts: self,
            node: self.node.clone(),
            id: wanted.name.clone(),
            fs_type: wanted.fs_type.clone(),
            home: Cell::new(host),
            context: RefCell::default(),
            rounds: Cell::new(0),
        }
    }
}

/// The calls of an orchestrator, and the I/O of a pod.
impl Copied<'_> {
    pub(crate) fn target(&self) -> String {
        target_path(&self.id, "pod-1")
    }

    /// Returns how long the calls took.
    pub(crate) fn attach_and_mount(&self) -> Duration {
        let (controller, began) = (self.hosts.controller(self.home.get()), Instant::now());
        self.context.replace(retry(|| {
            controller.controller_publish(&self.id, self.node.vm().name(), &self.fs_type)
        }));
        began.elapsed() + self.mount()
    }

    fn mount(&self) -> Duration {
        let (staging, target, context) =
            (staging_path(&self.id), self.target(), self.context.borrow());
        let (parent, _) = target.rsplit_once('/').unwrap();
        self.on_node(&format!("mkdir -p {staging} {parent}"));
        let (node, began) = (self.node.csi().unwrap(), Instant::now());
        retry(|| node.stage(&self.id, &context, &staging, &self.fs_type));
        retry(|| node.publish(&self.id, &context, &staging, &target, &self.fs_type, false));
        began.elapsed()
    }

    pub(crate) fn unmount(&self) {
        let node = self.node.csi().unwrap();
        retry(|| node.unpublish(&self.id, &self.target()));
        retry(|| node.unstage(&self.id, &staging_path(&self.id)));
    }

    /// Unstages the volume, and stages it with the old publish context.
    pub(crate) fn remount(&self) {
        self.unmount();
        self.mount();
    }

    pub(crate) fn unmount_and_detach(&self) {
        self.unmount();
        retry(|| {
            self.hosts
                .controller(self.home.get())
                .controller_unpublish(&self.id, self.node.vm().name())
        });
    }

    pub(crate) fn delete(&self) {
        retry(|| self.hosts.controller(self.home.get()).delete(&self.id));
        self.hosts.ids.borrow_mut().remove(&self.id);
    }

    #[track_caller]
    pub(crate) fn modify(&self, parameters: &[(&str, &str)]) {
        let controller = self.hosts.controller(self.home.get());
        let request = csi::ControllerModifyVolumeRequest {
            volume_id: self.id.clone(),
            mutable_parameters: parameters
                .iter()
                .map(|&(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
            ..Default::default()
        };
        retry(|| {
            controller.call(
                controller
                    .controller()
                    .controller_modify_volume(controller.request(request.clone())),
            )
        });
    }

    /// Takes a snapshot, and returns its ID.
    pub(crate) fn snapshot(&self) -> String {
        let name = self.id.replace("pvc", "snap");
        retry(|| {
            self.hosts
                .controller(self.home.get())
                .create_snapshot(&name, &self.id)
        })
        .snapshot_id
    }

    pub(crate) fn delete_snapshot(&self, snapshot: &str) {
        retry(|| {
            self.hosts
                .controller(self.home.get())
                .delete_snapshot(snapshot)
        });
    }

    /// Restores a snapshot in the volume's present pool, and checks its data.
    #[track_caller]
    pub(crate) fn assert_restores(&self, snapshot: &str, sum: &str) {
        let home = self.home.get();
        let wanted = small(&self.id.replace("pvc", "restored"), &self.fs_type)
            .parameter("pool", POOLS[home]);
        let restored = self
            .hosts
            .create_from(home, &wanted, ContentSource::Snapshot(snapshot));
        restored.assert_has(sum);
        restored.delete();
    }

    #[track_caller]
    pub(crate) fn on_node(&self, script: &str) -> String {
        self.node.vm().ok(script).unwrap()
    }

    fn file(&self) -> String {
        match self.fs_type.as_str() {
            RAW => self.target(),
            _ => format!("{}/random", self.target()),
        }
    }

    /// Writes so many MiB of random bytes, synced. Returns their size and checksum.
    pub(crate) fn write(&self, mebibytes: u64) -> String {
        let file = self.file();
        let sum = self.on_node(&format!(
            "head -c {mebibytes}M /dev/urandom > /tmp/random && dd if=/tmp/random of={file} bs=1M conv=notrunc,fsync && md5sum < /tmp/random"
        ));
        format!("{mebibytes}M {sum}")
    }

    /// Checks that the mounted volume has what [`Self::write`] has written.
    #[track_caller]
    pub(crate) fn assert_reads(&self, sum: &str) {
        let (size, sum) = sum.split_once(' ').unwrap();
        assert_eq!(
            self.on_node(&format!("head -c {size} {} | md5sum", self.file())),
            sum,
            "the data of {}",
            self.id
        );
    }

    /// Like [`Self::assert_reads`], for a detached volume.
    #[track_caller]
    pub(crate) fn assert_has(&self, sum: &str) {
        self.attach_and_mount();
        self.assert_reads(sum);
        self.unmount_and_detach();
    }

    #[track_caller]
    pub(crate) fn assert_takes_no_write(&self) {
        let write = format!(
            "dd if=/dev/zero of={} bs=4k count=1 oflag=direct conv=notrunc,fsync",
            self.file()
        );
        let mut write = self.node.vm().spawn(&write).unwrap();
        WAIT.until("the write ends", || write.is_done().unwrap());
        assert_ne!(
            write.wait().unwrap().status,
            0,
            "the old pod has written to {}",
            self.id
        );
    }

    /// Starts the writer that can see lost writes.
    pub(crate) fn start_writer(&self) -> Writer<'static> {
        self.assert_writes(Writer::start(self.node.vm(), &self.id, &self.target()).unwrap())
    }

    #[track_caller]
    pub(crate) fn assert_writes(&self, mut writer: Writer<'static>) -> Writer<'static> {
        assert!(
            writer.advance(PATIENCE).unwrap(),
            "the writer of {} has failed: {:?}",
            self.id,
            writer.stop()
        );
        writer
    }

    /// Stops a writer, which must not have seen an error, and checks its records in a new mount.
    #[track_caller]
    pub(crate) fn finish_writer(&self, writer: Writer<'static>) {
        let written = self.assert_writes(writer).stop().unwrap();
        assert_eq!(written.error, None, "{}", self.id);
        self.remount();
        self.assert_records(written.confirmed);
    }

    #[track_caller]
    pub(crate) fn assert_records(&self, confirmed: u64) {
        let written = Written {
            confirmed,
            error: None,
        };
        written.check(self.node.vm(), &self.target()).unwrap();
    }
}

/// The copies.
impl Copied<'_> {
    /// The Volume in the store of the host that serves it.
    pub(crate) fn object(&self) -> Option<Volume> {
        self.hosts
            .control
            .volume(self.hosts.vm(self.home.get()), &self.id)
    }

    #[track_caller]
    pub(crate) fn wait(&self, what: &str, is_so: impl Fn(&Volume) -> bool) -> Volume {
        WAIT.until(&format!("{}: {what}", self.id), || match self.object() {
            Some(volume) if is_so(&volume) => Ok(volume),
            other => Err(other.map(Box::new)),
        })
    }

    /// Starts a round by a change of the spec.
    pub(crate) fn start_round(&self) {
        self.rounds.set(self.rounds.get() + 1);
        self.modify(&[("replicaInterval", &format!("{}m", 60 + self.rounds.get()))]);
    }

    /// Brings the replica up to date. Returns the bytes that were ever sent to it.
    #[track_caller]
    pub(crate) fn round(&self) -> u64 {
        let now = clock(self.hosts.vm(self.home.get()));
        self.start_round();
        let volume = self.wait("the replica is up to date", |v| {
            replicated_at(v) >= Some(now)
        });
        volume.replica().unwrap().sent_bytes
    }

    /// Runs `zvolt volume move` to the pool of a host.
    #[track_caller]
    pub(crate) fn request_move(&self, host: usize, options: &str) {
        let (id, pool, name) = (&self.id, POOLS[host], self.hosts.vm(host).name());
        self.hosts.zvolt(
            self.home.get(),
            &format!("volume move {id} --to {pool} --host {name} {options}"),
        );
    }

    #[track_caller]
    pub(crate) fn move_to(&self, host: usize) {
        self.request_move(host, "");
        self.wait_for_arrival(host);
        self.assert_served_once();
    }

    /// Fails over to the other host, with the confirmation of the present one.
    #[track_caller]
    pub(crate) fn fail_over(&self) {
        let other = 1 - self.home.get();
        self.hosts
            .zvolt(other, &format!("volume failover {} --yes", self.id));
        self.wait_for_arrival(other);
        self.assert_served_once();
    }

    /// Whether a move or a failover to this host is over.
    pub(crate) fn has_arrived(&self, host: usize) -> bool {
        self.home.set(host);
        self.object().is_some_and(|v| {
            let is_left = v
                .status
                .copies
                .iter()
                .any(|copy| copy.state == CopyState::MovedAway);
            v.spec.owner_node == self.hosts.vm(host).name()
                && v.pending_arrival().is_none()
                && v.status.moving.is_none()
                && !is_left
        })
    }

    #[track_caller]
    pub(crate) fn wait_for_arrival(&self, host: usize) {
        WAIT.until(&format!("{} arrives in {}", self.id, POOLS[host]), || {
            self.has_arrived(host)
        });
    }

    /// Waits until the former host has stepped down, and has put its copy into the trash.
    #[track_caller]
    pub(crate) fn wait_for_divergence(&self) {
        WAIT.until("the old copy is in the trash", || {
            self.diverged_copy().is_some()
        });
    }

    /// The dataset that a failover has left in the trash of the other host.
    pub(crate) fn diverged_copy(&self) -> Option<String> {
        let listed = self.hosts.ok(
            1 - self.home.get(),
            &format!("zvolt trash list {} -o json", self.id),
        );
        let entries: Vec<serde_json::Value> = serde_json::from_str(&listed).unwrap();
        let diverged = entries.iter().filter(|entry| entry["cause"] == "diverged");
        diverged
            .filter_map(|entry| entry["dataset"].as_str())
            .find(|name| name.contains('.'))
            .map(str::to_owned)
    }

    /// Gives up the former host's copy, as an older agent needs it.
    #[track_caller]
    pub(crate) fn resync(&self) {
        self.wait("the old copy is Diverged", |v| {
            v.status
                .copies
                .iter()
                .any(|copy| copy.state == CopyState::Diverged)
        });
        self.hosts
            .zvolt(self.home.get(), &format!("volume resync {} --yes", self.id));
        self.wait_for_new_replica();
    }

    /// Waits until the former host has the replica.
    #[track_caller]
    pub(crate) fn wait_for_new_replica(&self) {
        self.wait("the new replica is complete", |v| {
            replicated_at(v).is_some()
        });
        assert_eq!(self.roles(1 - self.home.get()), ["Replica"]);
        // From now on, the same command fails it back.
        self.hosts
            .zvolt(self.home.get(), &format!("volume resync {} --yes", self.id));
    }

    /// The roles that the volume's datasets on a host have by their records.
    pub(crate) fn roles(&self, host: usize) -> Vec<String> {
        self.hosts.listing(host).roles(&self.id)
    }

    pub(crate) fn is_open_on(&self, host: usize) -> bool {
        self.hosts.listing(host).is_open(&self.id)
    }

    pub(crate) fn is_served_by(&self, host: usize) -> bool {
        self.hosts.listing(host).serves(&self.id)
    }

    #[track_caller]
    pub(crate) fn assert_served_once(&self) {
        assert_eq!(self.roles(self.home.get()), ["Served"], "{}", self.id);
        assert!(
            !self.is_served_by(1 - self.home.get()),
            "both hosts serve {}",
            self.id
        );
    }

    #[track_caller]
    pub(crate) fn assert_gone_from(&self, host: usize) {
        let what = format!(
            "nothing is left of {} on {}",
            self.id,
            self.hosts.vm(host).name()
        );
        WAIT.until(&what, || !self.hosts.listing(host).has(&self.id));
    }

    /// The snapshots (`@`) or bookmarks (`#`) that the volume keeps for its copies.
    pub(crate) fn kept(&self, sign: char) -> String {
        self.hosts.ok(
            self.home.get(),
            &format!(
                "zfs list -Ho name -t all | grep -F '/{}{sign}copy.'; true",
                self.id
            ),
        )
    }
}
