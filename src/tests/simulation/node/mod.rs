//! A machine that runs pods.
//!
//! - `kernel/`: a model of Linux 6.12, with its NVMe controllers, disks and mounts.
//! - `driver/`: the product's links and plans, with steps that act on that model.

mod driver;
mod kernel;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sim::Process;
use tokio::sync::oneshot;
use zvolt_proto::csi;

use self::driver::Driver;
use self::kernel::Kernel;
use super::io::{Answer, Request};
use crate::model::error::Error;

/// Who tells the node of its admissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attach {
    Direct,
    Attacher,
}

/// What kubelet knows when it sets a volume up for a pod.
#[derive(Debug, Clone)]
pub(crate) struct Publish {
    pub(crate) pod_uid: String,
    pub(crate) pod_name: String,
    pub(crate) handle: String,
    pub(crate) volume_context: HashMap<String, String>,
    /// Empty with direct attach.
    pub(crate) publish_context: HashMap<String, String>,
    pub(crate) capability: csi::VolumeCapability,
    pub(crate) read_only: bool,
}

pub(crate) struct NodeMachine {
    kernel: Arc<Kernel>,
    driver: Mutex<Option<(Process, Arc<Driver>)>>,
    volumes: Mutex<BTreeMap<String, KubeletVolume>>,
}

#[derive(Default)]
struct KubeletVolume {
    /// kubelet goes on believing this after a release or a fence.
    is_staged: bool,
    /// Each running publish holds a clone.
    publishes: Arc<()>,
}

impl NodeMachine {
    /// A machine that has booted, and runs no driver yet.
    pub(crate) fn new(name: &'static str, has_tls: bool) -> Arc<Self> {
        Arc::new(Self {
            kernel: Kernel::start(name, has_tls),
            driver: Mutex::default(),
            volumes: Mutex::default(),
        })
    }

    pub(crate) fn start_driver(
        &self,
        process: &Process,
        channel_folder: PathBuf,
        attach: Attach,
        has_tickets: bool,
    ) {
        let driver = process
            .enter(|| Driver::start(self.kernel.clone(), channel_folder, attach, has_tickets));
        *self.driver.lock().unwrap() = Some((process.clone(), driver));
    }

    pub(crate) fn power_cut(&self) {
        if let Some((process, _)) = self.driver.lock().unwrap().take() {
            process.kill();
        }
        self.kernel.reset();
    }

    pub(crate) fn boot(&self) {
        self.volumes.lock().unwrap().clear();
    }

    /// NodeStageVolume, unless that has succeeded before, and NodePublishVolume.
    pub(crate) async fn publish(&self, asked: Publish) -> Result<(), String> {
        let _running = self.with_volume(&asked.handle, |volume| volume.publishes.clone());
        if !self.with_volume(&asked.handle, |volume| volume.is_staged) {
            let (_waiting, caller) = oneshot::channel();
            self.call(|driver| driver.node_stage_volume(asked.clone(), caller))
                .await?;
            self.with_volume(&asked.handle, |volume| volume.is_staged = true);
        }
        let (_waiting, caller) = oneshot::channel();
        self.call(|driver| driver.node_publish_volume(asked, caller))
            .await
    }

    /// NodeUnpublishVolume alone, after which kubelet already lets the Pod object go.
    pub(crate) async fn unmount_pod(&self, pod_uid: &str, handle: &str) -> Result<(), String> {
        self.call(|driver| driver.node_unpublish_volume(handle.to_owned(), pod_uid.to_owned()))
            .await
    }

    /// NodeUnstageVolume, unless a pod has the volume or is getting it.
    pub(crate) async fn unstage_if_unused(&self, handle: &str) -> Result<(), String> {
        let is_wanted = self.with_volume(handle, |volume| Arc::strong_count(&volume.publishes) > 1);
        if is_wanted || self.kernel.state().first_pod(handle).is_some() {
            return Ok(());
        }
        self.with_volume(handle, |volume| volume.is_staged = false);
        self.call(|driver| driver.node_unstage_volume(handle.to_owned()))
            .await
    }

    pub(crate) fn request(&self, pod_uid: &str, handle: &str, request: &Request) -> Answer {
        self.kernel.state().request(handle, pod_uid, request)
    }

    /// When the filesystem of a pod was first mounted.
    pub(crate) fn mounted_at(&self, pod_uid: &str, handle: &str) -> Option<Duration> {
        Some(self.kernel.state().mounted(handle, pod_uid)?.1.mounted_at)
    }

    /// All mounts and disks.
    pub(crate) fn leftovers(&self) -> Vec<String> {
        let state = self.kernel.state();
        let mounts = state.filesystems.values().map(|filesystem| {
            format!(
                "{} is mounted for {:?}",
                filesystem.volume,
                filesystem.mounts.keys()
            )
        });
        let disks = state
            .nvme
            .disks
            .values()
            .map(|disk| format!("disk {} of {}", disk.nsid, disk.nqn));
        mounts.chain(disks).collect()
    }

    fn with_volume<T>(&self, handle: &str, work: impl FnOnce(&mut KubeletVolume) -> T) -> T {
        work(
            self.volumes
                .lock()
                .unwrap()
                .entry(handle.to_owned())
                .or_default(),
        )
    }

    async fn call<F>(&self, call: impl FnOnce(Arc<Driver>) -> F) -> Result<(), String>
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let running = self.driver.lock().unwrap().clone();
        let (process, driver) = running
            .filter(|(process, _)| process.is_alive())
            .ok_or("the driver is not running")?;
        let answer = process.spawn(call(driver)).await;
        answer
            .map_err(|_| "the driver has died")?
            .map_err(|error| error.message)
    }
}
