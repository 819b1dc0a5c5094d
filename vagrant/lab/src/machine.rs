//! The lab's machines, and QEMU's arguments for each.

use std::os::fd::RawFd;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::accelerator::Accelerator;
use crate::hub::MAC_PREFIX;
use crate::image::Image;

/// Kernel parameters that make emulated machines faster, and change nothing that is tested.
const FAST: &str = "mitigations=off nokaslr init_on_alloc=0 lsm=capability audit=0 cryptomgr.notests \
                         no_timer_check rcupdate.rcu_expedited=1 rcupdate.rcu_normal_after_boot=1 psi=0 nowatchdog";

/// Size in GiB of the (sparse) disk for pool `tank`.
pub(crate) const POOL_GIB: u64 = 8;

/// One machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    /// Host name.
    pub name: String,
    /// Last byte of its addresses on the private network.
    pub number: u8,
    /// Number of CPUs.
    pub cpus: u8,
    /// Memory in MiB.
    pub memory: u32,
    /// Whether its kernel has control groups for memory.
    #[serde(default)]
    pub memory_groups: bool,
    /// Whether it has a second disk with pool `tank`.
    pub pool: bool,
    /// Whether it has a third disk, `SHELF`, which all such machines share.
    pub shelf: bool,
}

/// The file of the disk that storage hosts share. On the machines it is `/dev/vdc`.
pub(crate) const SHELF: &str = "shelf.raw";

/// The machines of a lab: `storage0`…, then `node0`…. Several storage hosts share a disk.
pub fn machines(storage: u8, nodes: u8) -> Vec<Spec> {
    let shelf = storage > 1;
    (0..storage)
        .map(|index| Spec {
            shelf,
            ..Spec::storage(index)
        })
        .chain((0..nodes).map(Spec::node))
        .collect()
}

/// The same machines, with two CPUs and 2 GiB of memory each.
pub fn large_machines(storage: u8, nodes: u8) -> Vec<Spec> {
    let mut machines = machines(storage, nodes);
    for machine in &mut machines {
        machine.cpus = 2;
        machine.memory = 2048;
        machine.memory_groups = true;
    }
    machines
}

/// Large machines, with one CPU each unless the host has a core for every CPU. Kubelets and I/O benchmarks wake their threads so
/// often that CPUs which wait for each other would use up the host.
pub fn machines_that_fit(storage: u8, nodes: u8) -> Vec<Spec> {
    let mut machines = large_machines(storage, nodes);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    if cores < machines.iter().map(|m| usize::from(m.cpus)).sum() {
        machines.iter_mut().for_each(|machine| machine.cpus = 1);
    }
    machines
}

/// The names of machines, for people.
pub(crate) fn names(machines: &[Spec]) -> String {
    let names: Vec<&str> = machines.iter().map(|m| m.name.as_str()).collect();
    names.join(", ")
}

impl Spec {
    /// It has one CPU, because emulated ones hold each other up: with two, starting a program takes half as long again.
    fn storage(index: u8) -> Self {
        Self {
            name: format!("storage{index}"),
            number: 10 + index,
            cpus: 1,
            memory: 2048,
            memory_groups: false,
            pool: true,
            shelf: false,
        }
    }

    fn node(index: u8) -> Self {
        Self {
            name: format!("node{index}"),
            number: 20 + index,
            cpus: 1,
            memory: 1024,
            memory_groups: false,
            pool: false,
            shelf: false,
        }
    }

    /// Its IPv4 address on the private network.
    pub(crate) fn ipv4(&self) -> String {
        format!("10.77.0.{}", self.number)
    }

    /// Its IPv6 address on the private network, which ends with the same digits.
    pub(crate) fn ipv6(&self) -> String {
        format!("fd77::{}", self.number)
    }

    /// QEMU's arguments. `disks` is the folder with its disks, `console` the file for its serial console, `lan` the file
    /// descriptor of its port on the hub, and `ssh_port` the port on this host's loopback that leads to its SSH server.
    pub(crate) fn qemu_arguments(
        &self,
        accelerator: &Accelerator,
        image: &Image,
        disks: &Path,
        console: &Path,
        lan: RawFd,
        ssh_port: u16,
    ) -> Vec<String> {
        let name = &self.name;
        // The host's page cache outlives QEMU, so that `unsafe` loses nothing when QEMU is killed.
        let disk = |file: String, format: &str| {
            let path = escape(&disks.join(file));
            format!("if=virtio,format={format},cache=unsafe,discard=unmap,file={path}")
        };
        // QEMU emulates locked instructions without their memory barrier unless there is room for a second CPU. Its virtio threads then
        // miss a notification now and then, and that disk or network card stops for good.
        let smp = format!("{},maxcpus={}", self.cpus, self.cpus.max(2));
        let mut options = vec![
            ("-name", name.clone()),
            ("-smp", smp),
            ("-m", self.memory.to_string()),
            ("-kernel", image.kernel().to_string_lossy().into_owned()),
            ("-initrd", image.initrd().to_string_lossy().into_owned()),
            ("-append", self.kernel_parameters()),
            (
                "-chardev",
                format!("file,id=console,append=on,path={}", escape(console)),
            ),
            ("-serial", "chardev:console".to_owned()),
            ("-device", "virtio-rng-pci".to_owned()),
            ("-drive", disk(format!("{name}.qcow2"), "qcow2")),
        ];
        if self.pool {
            options.push(("-drive", disk(format!("{name}-tank.raw"), "raw")));
        }
        if self.shelf {
            let path = escape(&disks.join(SHELF));
            let drive =
                format!("if=none,id=shelf,format=raw,cache=unsafe,file.locking=off,file={path}");
            // The last slot, so that the other disks keep their names.
            let device = "virtio-blk-pci,drive=shelf,serial=shelf,share-rw=on,addr=0x1e";
            options.extend([("-drive", drive), ("-device", device.to_owned())]);
        }
        let control =
            format!("user,id=control,restrict=on,hostfwd=tcp:127.0.0.1:{ssh_port}-10.0.2.15:22");
        options.extend([
            ("-netdev", format!("socket,id=lan,fd={lan}")),
            ("-device", self.network_card("lan", MAC_PREFIX[4])),
            ("-netdev", control),
            ("-device", self.network_card("control", 0x01)),
        ]);
        let options = options.into_iter();
        let words = options.flat_map(|(option, value)| [option.to_owned(), value]);
        accelerator.arguments().into_iter().chain(words).collect()
    }

    /// QEMU's value for a card on one of its networks. The fifth byte of the MAC address tells the two networks apart.
    fn network_card(&self, netdev: &str, fifth: u8) -> String {
        let mut mac = [0; 6];
        mac[..4].copy_from_slice(&MAC_PREFIX[..4]);
        mac[4..].copy_from_slice(&[fifth, self.number]);
        let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
        format!("virtio-net-pci,netdev={netdev},romfile=,mac={mac}")
    }

    /// A kernel that panics boots again (`panic=-1`): emulated CPUs now and then do so at boot, because one runs code that another
    /// is changing.
    fn kernel_parameters(&self) -> String {
        // Starting a program is a fifth faster without memory groups. Large machines keep them, as real nodes have them.
        let groups = match self.memory_groups {
            true => "",
            false => "cgroup_disable=memory",
        };
        format!(
            "root=/dev/vda rw rootfstype=ext4 console=ttyS0 quiet loglevel=4 net.ifnames=0 fsck.mode=skip panic=-1 \
             {FAST} {groups} possible_cpus={} systemd.show_status=0 systemd.hostname={} \
             systemd.machine_id=7a766f6c746c61620000000000000{:03x} zvolt.lan4={}/24 zvolt.lan6={}/64",
            self.cpus,
            self.name,
            self.number,
            self.ipv4(),
            self.ipv6()
        )
    }
}

/// A path as a value in a QEMU option, where a comma is doubled.
fn escape(path: &Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_machine_has_its_own_cards_and_addresses() {
        let arguments = |spec: &Spec| {
            spec.qemu_arguments(
                &Accelerator::Tcg,
                &Image::at("/i".into()),
                Path::new("/d,1"),
                Path::new("/c"),
                7,
                2222,
            )
            .join(" ")
        };
        let storage = arguments(&Spec::storage(0));
        assert!(
            storage.contains("mac=52:54:00:77:00:0a") && storage.contains("mac=52:54:00:77:01:0a")
        );
        assert!(storage.contains("file=/d,,1/storage0-tank.raw"));
        assert!(storage.contains("zvolt.lan4=10.77.0.10/24 zvolt.lan6=fd77::10/64"));
        let node = arguments(&Spec::node(1));
        assert!(node.contains("mac=52:54:00:77:00:15") && !node.contains("tank"));
        assert!(node.contains("restrict=on,hostfwd=tcp:127.0.0.1:2222-10.0.2.15:22"));
    }
}
