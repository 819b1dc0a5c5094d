//! Makes and mounts the volumes that are measured, through the driver or by hand.

use std::cell::Cell;

use anyhow::{Context, Result};
use zvolt_lab::fleet::{KUBELET, Member, STORAGE, scrub, staging_path, target_path};
use zvolt_lab::orchestrator::{SHARED, Wanted};
use zvolt_lab::{Lab, Vm};
use zvolt_support::progress;

use crate::measure::NODE;

/// The parent of the zvols that are made by hand.
const BY_HAND: &str = "tank/bench-io";

/// A mounted volume.
#[derive(Debug, Clone)]
pub(super) struct Mounted<'a> {
    /// Its name in the report.
    pub(super) name: String,
    pub(super) vm: &'a Vm,
    pub(super) folder: String,
    /// The TCP port on the storage host. `None` if the volume is mounted there.
    pub(super) port: Option<u16>,
}

impl Mounted<'_> {
    /// Waits until a shell condition holds, in which `$device` is the number of the volume's device.
    pub(super) fn wait_until(&self, condition: &str) -> Result<()> {
        let script = format!(
            "device=$(mountpoint -d {}); for _ in $(seq 60); do {condition} && exit 0; sleep 0.5; done; exit 1",
            self.folder
        );
        self.vm.ok(&script).map(drop)
    }

    /// Waits until the node has stopped sending flushes, which it does a second after the publish.
    pub(super) fn wait_for_write_through(&self) -> Result<()> {
        self.wait_until("grep -q through /sys/dev/block/$device/queue/write_cache")
            .context("the node still sends flushes")
    }

    pub(super) fn set_read_ahead(&self, kib: u32) -> Result<()> {
        let file = format!(
            "/sys/class/bdi/$(mountpoint -d {})/read_ahead_kb",
            self.folder
        );
        self.vm.ok(&format!("echo {kib} > {file}")).map(drop)
    }
}

/// How an export by hand differs from the defaults of ZFS and the kernel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Export<'a> {
    /// Options of `zfs create`.
    pub(super) zvol: &'a str,
    /// The port's `param_inline_data_size`; -1 is the default.
    pub(super) inline_bytes: i32,
    /// Options of `nvme connect`.
    pub(super) connect: &'a str,
}

impl Export<'_> {
    /// As durable as a volume of the driver: no write that was answered is lost in a power cut.
    pub(super) const DURABLE: Self = Self {
        zvol: "-o sync=always",
        inline_bytes: -1,
        connect: "",
    };
}

/// The drivers on a storage host and a node. All volumes are removed when this is dropped.
pub(super) struct Volumes<'a> {
    storage: Member<'a>,
    node: Member<'a>,
    count: Cell<u16>,
}

impl<'a> Volumes<'a> {
    pub(super) fn start(lab: &'a Lab) -> Result<Self> {
        let volumes = Self {
            storage: Member::storage(lab),
            node: Member::node(lab, NODE),
            count: Cell::new(0),
        };
        volumes.remove_all()?;
        // The exports by hand show what a flush costs.
        volumes.node.start_with(&[("ZVOLT_SKIP_FLUSHES", "true")])?;
        volumes.storage.start()?;
        // Before Linux 6.12.122, the worker of nvme-tcp spins while its socket is full. At its high priority, it would starve fio.
        lab.vm(NODE)
            .ok("renice -n 0 -p $(pgrep '^kworker/[0-9]+:[0-9]+H')")?;
        Ok(volumes)
    }

    pub(super) fn storage(&self) -> &'a Vm {
        self.storage.vm()
    }

    fn remove_all(&self) -> Result<()> {
        for vm in [self.node.vm(), self.storage()] {
            vm.run(
                "pkill -KILL -x 'fio|postgres'; pidwait -x 'fio|postgres'; rm -f /tmp/.s.PGSQL.*",
            )?;
            scrub(vm)?;
        }
        let destroy = format!("udevadm settle; ! zfs list {BY_HAND} || zfs destroy -r {BY_HAND}");
        self.storage().ok(&destroy).map(drop)
    }

    fn next_number(&self) -> u16 {
        self.count.replace(self.count.get() + 1)
    }

    /// A volume of the driver with ext4 and these class parameters, on the node or on the storage host.
    pub(super) fn block(
        &self,
        name: &str,
        host: &str,
        parameters: &[(&str, &str)],
    ) -> Result<Mounted<'a>> {
        let wanted = parameters
            .iter()
            .fold(self.wanted(), |wanted, (key, value)| {
                wanted.parameter(key, value)
            });
        match host {
            STORAGE => self.publish(name, &wanted, &self.storage, &[], None),
            _ => self.publish(name, &wanted, &self.node, &[], Some(4420)),
        }
    }

    /// A filesystem volume of the driver on the node, with these mount options.
    pub(super) fn shared(&self, name: &str, options: &[&str]) -> Result<Mounted<'a>> {
        let network = format!("{}/32", self.node.vm().ipv4());
        let wanted = self
            .wanted()
            .fs(SHARED)
            .parameter("type", "filesystem")
            .parameter("nfsExportCIDRs", &network)
            .parameter("nfsRootSquash", "false");
        self.publish(name, &wanted, &self.node, options, Some(2049))
    }

    fn wanted(&self) -> Wanted {
        Wanted::named(&format!("pvc-bench-io-{}", self.next_number()))
    }

    fn publish(
        &self,
        name: &str,
        wanted: &Wanted,
        member: &Member<'a>,
        options: &[&str],
        port: Option<u16>,
    ) -> Result<Mounted<'a>> {
        let (controller, node, vm, fs) = (
            self.storage.csi()?,
            member.csi()?,
            member.vm(),
            &wanted.fs_type,
        );
        let id = controller.create(wanted)?.volume_id;
        let context = controller.controller_publish(&id, vm.name(), fs)?;
        let (staging, folder) = (staging_path(&id), target_path(&id, "bench"));
        vm.ok(&format!("mkdir -p {staging} $(dirname {folder})"))?;
        node.stage_with_flags(&id, &context, &staging, fs, options)?;
        node.publish(&id, &context, &staging, &folder, fs, false)?;
        Ok(Mounted {
            name: name.to_owned(),
            vm,
            folder,
            port,
        })
    }

    /// Creates a zvol with ext4, and gives its device. The inode tables are zeroed now, or the kernel would do so during the jobs.
    fn create_zvol(&self, number: u16, options: &str) -> Result<String> {
        let device = format!("/dev/zvol/{BY_HAND}/{number}");
        self.storage().ok(&format!(
            "zfs create -p -s -V 1G {options} {BY_HAND}/{number} && udevadm wait --timeout 60 {device} && \
             mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=1 {device}"
        ))?;
        Ok(device)
    }

    /// A write-through zvol that is mounted on its host, without the driver.
    pub(super) fn zvol(&self, name: &str) -> Result<Mounted<'a>> {
        let number = self.next_number();
        let device = self.create_zvol(number, Export::DURABLE.zvol)?;
        mount(name, self.storage(), &device, number, None)
    }

    /// A zvol on the node, exported on a port of its own and connected by nvme-cli. Its requests are limited to 4 MiB, because the
    /// kernel would send larger ones, which its target refuses.
    pub(super) fn by_hand(&self, name: &str, export: Export<'_>) -> Result<Mounted<'a>> {
        let number = self.next_number();
        let device = self.create_zvol(number, export.zvol)?;
        let (nqn, port, address) = (
            format!("nqn.2026-12.example:bench-io-{number}"),
            4500 + number,
            self.storage().ipv4(),
        );
        let uuid = self.storage().ok(&format!(
            "set -e; s=/sys/kernel/config/nvmet/subsystems/{nqn}; p=/sys/kernel/config/nvmet/ports/{port}; mkdir $s $s/namespaces/1 $p; \
             echo 1 > $s/attr_allow_any_host; cd $s/namespaces/1; echo {device} > device_path; echo 1 > enable; cat device_uuid; \
             cd $p; echo tcp > addr_trtype; echo ipv4 > addr_adrfam; echo {address} > addr_traddr; echo {port} > addr_trsvcid; \
             echo {} > param_inline_data_size; ln -s $s subsystems/{nqn}",
            export.inline_bytes
        ))?;
        let disk = format!("/dev/disk/by-id/nvme-uuid.{}", uuid.trim());
        self.node.vm().ok(&format!(
            "nvme connect -t tcp -a {address} -s {port} -n {nqn} {} && udevadm wait --timeout 60 {disk} && \
             for queue in /sys/block/$(basename $(realpath {disk}))/device/nvme*/nvme*/queue; do echo 4096 > $queue/max_sectors_kb; done",
            export.connect
        ))?;
        mount(name, self.node.vm(), &disk, number, Some(port))
    }
}

fn mount<'a>(
    name: &str,
    vm: &'a Vm,
    device: &str,
    number: u16,
    port: Option<u16>,
) -> Result<Mounted<'a>> {
    // In kubelet's folder, `scrub` unmounts it.
    let folder = format!("{KUBELET}/plugins/by-hand/{number}");
    vm.ok(&format!("mount --mkdir -t ext4 {device} {folder}"))?;
    Ok(Mounted {
        name: name.to_owned(),
        vm,
        folder,
        port,
    })
}

impl Drop for Volumes<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.remove_all() {
            progress::note(format!("the volumes were not removed: {error:#}"));
        }
    }
}
