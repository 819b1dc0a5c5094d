//! Two storage hosts that share a disk, and pods that write to a pool on it.

use std::time::{Duration, Instant};

use serde_json::Value;
use zvolt_lab::Vm;
use zvolt_lab::chart::NAMESPACE;
use zvolt_lab::durability::Writer;
use zvolt_lab::fleet::{Member, scrub};
use zvolt_lab::orchestrator::{SHARED, Wanted};
use zvolt_lab::wait::Wait;

use super::adopt::{ADMIN, install_admin_kubeconfig};
use super::fixture::{Cluster, Volume, agent_on, install_kubeconfig};
use crate::fixture::machines::lab;
use crate::plane::{Api, GROUP, block_on, events_about, plane};

pub(super) const POOL: &str = "shelf";
const DISK: &str = "/dev/vdc";
/// [`DISK`] through the device mapper, by which one host can lose it.
pub(super) const MAPPED: &str = "/dev/mapper/shelf";
pub(super) const ADDRESS: &str = "10.77.0.50";

/// Two storage hosts that can both have [`POOL`]. Dropping the value destroys the pool.
pub(super) struct Pair {
    pub(super) cluster: Cluster,
    pub(super) agents: [Member<'static>; 2],
}

impl Pair {
    /// With the pool on storage0. `options` changes the agents.
    pub(super) fn new(options: impl Fn(Member<'static>) -> Member<'static>) -> Self {
        Self::on(DISK, options)
    }

    /// With the pool on this disk.
    pub(super) fn on(disk: &str, options: impl Fn(Member<'static>) -> Member<'static>) -> Self {
        let cluster = Cluster::fresh();
        cluster.agent.stop().unwrap();
        let other = lab().vm("storage1");
        other.reverse_forward(plane().port()).unwrap();
        scrub(other).unwrap();
        install_kubeconfig(other, &cluster.release);
        install_admin_kubeconfig(lab().vm("storage0"));
        let agents = ["storage0", "storage1"]
            .map(|name| options(agent_on(name).with_pool_address(&format!("{POOL}={ADDRESS}/24"))));
        for (number, agent) in agents.iter().enumerate() {
            let script = format!(
                "printf '\\x0{}\\x00\\x00\\x00' > /etc/hostid; zpool destroy -f {POOL} 2>/dev/null; ip address del {ADDRESS}/24 dev lan0 2>/dev/null; true",
                number + 1
            );
            agent.vm().ok(&script).unwrap();
        }
        let shared = if disk == MAPPED { DISK } else { disk };
        let wipe = format!("wipefs -af {shared}; udevadm settle; blockdev --rereadpt {shared}");
        agents[0].vm().ok(&wipe).unwrap();
        if disk == MAPPED {
            let map = format!("dmsetup create {POOL} --table {}", table("linear"));
            agents[0].vm().ok(&map).unwrap();
        }
        let create = format!(
            "zpool create -f -o multihost=on -o cachefile=none -O mountpoint=none -O compression=off {POOL} {disk}"
        );
        agents[0].vm().ok(&create).unwrap();
        // A machine sees new partitions of a shared disk only when it is told to look.
        other.ok(&format!("blockdev --rereadpt {shared}")).unwrap();
        for agent in &agents {
            agent.start().unwrap();
        }
        Self { cluster, agents }
    }

    /// A volume on node0, and a process there that writes to it all the time.
    pub(super) fn write_to(
        &self,
        name: &str,
        fs_type: &'static str,
    ) -> (Volume<'_>, Writer<'static>) {
        self.write_in(POOL, name, fs_type)
    }

    pub(super) fn write_in(
        &self,
        pool: &str,
        name: &str,
        fs_type: &'static str,
    ) -> (Volume<'_>, Writer<'static>) {
        let mut wanted = Wanted::named(name)
            .fs(fs_type)
            .size(64 << 20)
            .parameter("pool", pool);
        if fs_type == SHARED {
            wanted = wanted
                .parameter("type", "filesystem")
                .parameter("nfsExportCIDRs", "10.77.0.0/24");
        }
        let made = self.cluster.controller.csi.create(&wanted).unwrap();
        let volume = self.cluster.volume_with(&made.volume_id, fs_type);
        volume.attach_and_mount("node0");
        let writer = volume.writer("node0");
        (volume, writer)
    }

    /// Runs `zvolt pool move`, which waits for so many seconds.
    pub(super) fn try_move_to(&self, host: &str, seconds: u32) -> anyhow::Result<String> {
        lab().vm("storage0").ok(&format!(
            "zvolt pool move {POOL} --to {host} --timeout {seconds} --namespace {NAMESPACE} --kubeconfig {ADMIN}"
        ))
    }

    pub(super) fn move_to(&self, host: &str) {
        let begin = Instant::now();
        if let Err(error) = self.try_move_to(host, 120) {
            panic!("{error:#}\n{}", self.logs());
        }
        println!("moved to {host} in {:?}", begin.elapsed());
    }

    /// Waits until the controller has given the pool to this host, as after a takeover.
    pub(super) fn wait_for_host(&self, host: &str) {
        self.wait_until(&format!("{host} has the pool"), || {
            pool_object()["status"]["node"] == host
        });
    }

    /// Cuts the power of the storage host with this number if it runs, and starts it and its agent again.
    pub(super) fn restart(&self, number: usize) {
        let vm = self.agents[number].vm();
        let _ = vm.kill();
        vm.start().unwrap();
        vm.wait_ready(Duration::from_secs(120)).unwrap();
        vm.reverse_forward(plane().port()).unwrap();
        self.agents[number].start().unwrap();
    }

    pub(super) fn wait_until(&self, what: &str, is_so: impl Fn() -> bool) {
        if let Err(failure) = Wait::seconds(240).every_ms(1000).try_until(what, is_so) {
            panic!("{failure}\n{}", self.logs());
        }
    }

    pub(super) fn logs(&self) -> String {
        let logs = self.agents.iter().map(|a| a.log().unwrap_or_default());
        logs.collect::<Vec<_>>().join("\n---\n")
    }
}

/// The object of [`POOL`]; null if there is none.
pub(super) fn pool_object() -> Value {
    let target = format!("{GROUP}/namespaces/{NAMESPACE}/pools");
    let listed = block_on(async { Api::new().await.get(&target).await });
    let mut pools = listed["items"].as_array().unwrap().iter();
    let found = pools.find(|pool| pool["status"]["name"] == POOL);
    found.cloned().unwrap_or_default()
}

/// Whether an Event about [`POOL`] says this.
pub(super) fn has_event(text: &str) -> bool {
    let pool = pool_object();
    let name = pool["metadata"]["name"].as_str().unwrap();
    let events = block_on(async { events_about(&Api::new().await, NAMESPACE, name).await });
    let mut notes = events.iter().filter_map(|event| event["note"].as_str());
    notes.any(|note| note.contains(text))
}

pub(super) fn has_address(vm: &Vm) -> bool {
    let addresses = vm.ok("ip -o address").unwrap();
    addresses.contains(&format!(" {ADDRESS}/"))
}

/// A table for [`MAPPED`] as a word of the shell, with the target `linear` or `error`.
fn table(target: &str) -> String {
    format!("\"0 $(blockdev --getsz {DISK}) {target} {DISK} 0\"")
}

fn load_table(target: &str) -> String {
    let table = table(target);
    format!("dmsetup load {POOL} --table {table} && dmsetup resume --nolockfs --noudevsync {POOL}")
}

/// Makes every request of this host to [`MAPPED`] fail.
pub(super) fn fail_disk(vm: &Vm) {
    vm.ok(&load_table("error")).unwrap();
}

/// The command that undoes [`fail_disk`], and resumes the pool.
pub(super) fn restore_disk() -> String {
    format!("{} && zpool clear {POOL}", load_table("linear"))
}

impl Drop for Pair {
    fn drop(&mut self) {
        for agent in &self.agents {
            // Tests keep the pool busy for as long as that file exists.
            let release = "udevadm control --start-exec-queue; rm /run/held && sleep 3";
            let _ = agent.vm().run(release);
            let _ = agent.stop();
            let _ = agent.vm().run(&restore_disk());
        }
        for agent in &self.agents {
            let _ = scrub(agent.vm());
            let _ = agent.vm().ok(&format!(
                "zfs list -H -o name -r {POOL}/csi 2>/dev/null | grep -E '/csi/(block|fs|deleted)/' | xargs -r -n1 zfs destroy -R; \
                 zpool destroy -f {POOL}; ip address del {ADDRESS}/24 dev lan0; rm -f /etc/hostid; \
                 dmsetup remove --retry {POOL}; true"
            ));
        }
    }
}
