//! Access modes: several writers, readers that cannot write; and expansion under load.

use std::collections::HashMap;

use tonic::{Code, Status};
use zvolt_lab::Vm;
use zvolt_lab::fleet::KUBELET;
use zvolt_lab::orchestrator::{Wanted, create_request, single_writer};
use zvolt_proto::csi;
use zvolt_proto::csi::volume_capability::access_mode::Mode;
use zvolt_proto::csi::volume_capability::{AccessMode, AccessType, BlockVolume};

use crate::fleet::{Fleet, SOON, assert_refused};

/// A volume with one access mode.
struct Shared<'a> {
    fleet: &'a Fleet,
    id: &'static str,
    capability: csi::VolumeCapability,
}

impl<'a> Shared<'a> {
    fn raw(fleet: &'a Fleet, id: &'static str, mode: Mode) -> Self {
        let capability = csi::VolumeCapability {
            access_mode: Some(AccessMode { mode: mode.into() }),
            access_type: Some(AccessType::Block(BlockVolume {})),
        };
        let this = Self {
            fleet,
            id,
            capability,
        };
        let mut request = create_request(&Wanted::named(id).size(64 << 20));
        request.volume_capabilities = vec![this.capability.clone()];
        fleet.controller.create_raw(request).unwrap();
        this
    }

    /// A volume with a filesystem that exists already, for many readers.
    fn readers_of(fleet: &'a Fleet, id: &'static str, fs_type: &str) -> Self {
        let capability = csi::VolumeCapability {
            access_mode: Some(AccessMode {
                mode: Mode::MultiNodeReaderOnly.into(),
            }),
            ..single_writer(fs_type)
        };
        Self {
            fleet,
            id,
            capability,
        }
    }

    fn attach(&self, node: &str, readonly: bool) -> Result<HashMap<String, String>, Status> {
        let request = csi::ControllerPublishVolumeRequest {
            volume_id: self.id.into(),
            node_id: node.into(),
            volume_capability: Some(self.capability.clone()),
            readonly,
            ..Default::default()
        };
        let controller = &self.fleet.controller;
        let mut client = controller.controller();
        let reply =
            controller.call(client.controller_publish_volume(controller.request(request)))?;
        Ok(reply.publish_context)
    }

    /// Attaches, stages and publishes the volume on `node`.
    fn attach_and_mount(&self, node: &str, readonly: bool) {
        let context = self.attach(node, readonly).unwrap();
        let socket = &self.fleet.nodes[node];
        let stage = csi::NodeStageVolumeRequest {
            volume_id: self.id.into(),
            publish_context: context.clone(),
            staging_target_path: self.staging(),
            volume_capability: Some(self.capability.clone()),
            ..Default::default()
        };
        let mut client = socket.node();
        socket
            .call(client.node_stage_volume(socket.request(stage)))
            .unwrap();
        let publish = csi::NodePublishVolumeRequest {
            volume_id: self.id.into(),
            publish_context: context,
            staging_target_path: self.staging(),
            target_path: self.target(),
            volume_capability: Some(self.capability.clone()),
            readonly,
            ..Default::default()
        };
        let mut client = socket.node();
        socket
            .call(client.node_publish_volume(socket.request(publish)))
            .unwrap();
    }

    fn unmount_and_detach(&self, node: &str) {
        let socket = &self.fleet.nodes[node];
        socket.unpublish(self.id, &self.target()).unwrap();
        socket.unstage(self.id, &self.staging()).unwrap();
        self.fleet
            .controller
            .controller_unpublish(self.id, node)
            .unwrap();
    }

    /// Writes `word` through `node`. Returns whether that succeeded.
    fn write(&self, node: &str, word: &str) -> bool {
        let command = format!(
            "echo {word} | dd of={} bs=4k count=1 conv=sync,fsync,notrunc oflag=direct iflag=fullblock status=none",
            self.target()
        );
        self.fleet.vm(node).run(&command).unwrap().status == 0
    }

    fn read(&self, node: &str) -> String {
        let command = format!(
            "dd if={} bs=4k count=1 iflag=direct status=none | tr -d '\\0'",
            self.target()
        );
        self.fleet.vm(node).ok(&command).unwrap().trim().to_owned()
    }

    fn staging(&self) -> String {
        format!("{KUBELET}/plugins/{}", self.id)
    }

    fn target(&self) -> String {
        format!("{KUBELET}/pods/{}", self.id)
    }
}

/// The zvol is exported in the pooled subsystems of both writers, and for the reader in a subsystem of its own.
#[test]
fn rule_05_many_nodes_write_one_raw_device_until_one_may_only_read_it() {
    if !crate::can_protect_writes() {
        return;
    }
    let fleet = Fleet::fresh();
    let volume = Shared::raw(&fleet, "pvc-rwx", Mode::MultiNodeMultiWriter);
    volume.attach_and_mount("node0", false);
    volume.attach_and_mount("node1", false);
    volume.attach_and_mount("storage0", false);
    for (writer, reader) in [
        ("node0", "node1"),
        ("node1", "storage0"),
        ("storage0", "node0"),
    ] {
        assert!(volume.write(writer, writer));
        assert_eq!(volume.read(reader), writer);
    }
    volume.unmount_and_detach("node1");
    assert!(
        volume.write("node0", "later"),
        "the remaining nodes can still write"
    );
    volume.unmount_and_detach("node0");
    volume.unmount_and_detach("storage0");
    volume.attach_and_mount("node1", true);
    assert_eq!(volume.read("node1"), "later");
    assert!(!volume.write("node1", "no"), "a reader must not write");
    volume.unmount_and_detach("node1");
    fleet.controller.delete(volume.id).unwrap();
    fleet.assert_clean();
}

/// Keeps udev from handling events on a machine until the value is dropped.
struct PausedUdev(&'static Vm);

impl PausedUdev {
    fn on(vm: &'static Vm) -> Self {
        vm.ok("udevadm control --stop-exec-queue").unwrap();
        Self(vm)
    }
}

impl Drop for PausedUdev {
    fn drop(&mut self) {
        let _ = self.0.ok("udevadm control --start-exec-queue");
    }
}

/// The page cache of the zvol on the storage host has to be flushed and dropped on unstage, because the next node may access the
/// volume through the target.
#[test]
fn a_zvol_that_udev_has_not_linked_yet_is_flushed_all_the_same() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let paused = PausedUdev::on(storage);
    let volume = Shared::raw(&fleet, "pvc-unlinked", Mode::SingleNodeWriter);
    volume.attach_and_mount("storage0", false);
    assert!(volume.write("storage0", "here"));
    storage
        .ok("! test -e /dev/zvol/tank/csi/block/pvc-unlinked")
        .unwrap();
    volume.unmount_and_detach("storage0");
    drop(paused);
    let all = fleet.controller.operations(volume.id).unwrap();
    let unstage = all.iter().find(|o| o.name == "NodeUnstageVolume").unwrap();
    let steps: Vec<_> = unstage.steps.iter().map(|step| &step.name).collect();
    assert!(steps.iter().any(|name| *name == "zvol.flush"), "{steps:?}");
    volume.attach_and_mount("node0", false);
    assert_eq!(volume.read("node0"), "here");
    volume.unmount_and_detach("node0");
    fleet.controller.delete(volume.id).unwrap();
    fleet.assert_clean();
}

/// The target itself refuses writes, so that a node cannot write by clearing the read-only flag of its device.
#[test]
fn rule_05_readers_cannot_write_whatever_they_do() {
    if !crate::can_protect_writes() {
        return;
    }
    let fleet = Fleet::fresh();
    let volume = Shared::raw(&fleet, "pvc-rox", Mode::SingleNodeWriter);
    volume.attach_and_mount("node0", false);
    assert!(volume.write("node0", "first"));
    volume.unmount_and_detach("node0");
    let mut readers = volume;
    readers.capability.access_mode = Some(AccessMode {
        mode: Mode::MultiNodeReaderOnly.into(),
    });
    for node in ["node0", "node1"] {
        readers.attach_and_mount(node, true);
        assert_eq!(readers.read(node), "first");
        assert!(!readers.write(node, "no"), "{node} must not write");
        let device = fleet.vm(node).ok("ls -d /sys/block/nvme*n* | head -n 1");
        let flag = format!("cat {}/ro", device.unwrap().trim());
        assert_eq!(
            fleet.vm(node).ok(&flag).unwrap().trim(),
            "1",
            "{node}'s device"
        );
        // The target refuses writes even without the flag of the host.
        fleet
            .vm(node)
            .ok("blockdev --setrw /dev/nvme*n1 || true")
            .unwrap();
        assert!(!readers.write(node, "no"), "{node} must not write");
    }
    let mut writer = Shared {
        fleet: &fleet,
        id: readers.id,
        capability: readers.capability.clone(),
    };
    writer.capability.access_mode = Some(AccessMode {
        mode: Mode::SingleNodeWriter.into(),
    });
    assert_refused(
        writer.attach("storage0", false),
        Code::FailedPrecondition,
        &["node0"],
    );
    readers.unmount_and_detach("node0");
    readers.unmount_and_detach("node1");
    // A reader on the storage host makes the zvol itself read-only, which is no fault.
    readers.attach_and_mount("storage0", true);
    let listed = fleet.vm("storage0").ok("zvolt volumes").unwrap();
    assert!(
        listed.contains("pvc-rox") && !listed.contains("ZvolReadOnly"),
        "{listed}"
    );
    readers.unmount_and_detach("storage0");
    writer.attach_and_mount("node1", false);
    assert!(
        writer.write("node1", "again"),
        "a writer can be admitted again"
    );
    writer.unmount_and_detach("node1");
    fleet.controller.delete(writer.id).unwrap();
    fleet.assert_clean();
}

/// The reader on the storage host makes the zvol read-only, and the kernel's target opens no such device.
#[test]
fn rule_05_other_nodes_read_beside_a_reader_on_the_storage_host() {
    if !crate::can_protect_writes() {
        return;
    }
    let fleet = Fleet::fresh();
    for (id, fs_type) in [("pvc-rox-ext4", "ext4"), ("pvc-rox-xfs", "xfs")] {
        let volume = fleet.create(&Wanted::named(id).fs(fs_type).size(400 << 20));
        volume.attach_and_mount("node0");
        let write = format!("echo first > {}/file", volume.target());
        fleet.vm("node0").ok(&write).unwrap();
        volume.unmount_and_detach("node0");
        let readers = Shared::readers_of(&fleet, id, fs_type);
        let (nodes, file) = (["storage0", "node0"], readers.target() + "/file");
        for node in nodes {
            readers.attach_and_mount(node, true);
        }
        let digest = || {
            let script = format!("dd if=/dev/zvol/tank/csi/block/{id} bs=4M iflag=direct | cksum");
            fleet.vm("storage0").ok(&script).unwrap()
        };
        let before = digest();
        for node in nodes {
            let check = format!("! touch {file} && cat {file}");
            assert_eq!(fleet.vm(node).ok(&check).unwrap(), "first\n");
            readers.unmount_and_detach(node);
        }
        assert_eq!(digest(), before, "a reader has written to {id}");
        // A stage that fails leaves the flag behind.
        let set_flag = format!("blockdev --setro /dev/zvol/tank/csi/block/{id}");
        fleet.vm("storage0").ok(&set_flag).unwrap();
        readers.attach_and_mount("node0", true);
        readers.unmount_and_detach("node0");
        fleet.vm("storage0").ok(&set_flag).unwrap();
        volume.attach_and_mount("node0");
        fleet.vm("node0").ok(&(write + " && sync")).unwrap();
        volume.unmount_and_detach("node0");
        volume.delete();
    }

    // Only that flag protects a raw volume, so it stays.
    let raw = Shared::raw(&fleet, "pvc-rox-raw", Mode::MultiNodeReaderOnly);
    raw.attach_and_mount("storage0", true);
    let refused = raw.attach("node0", true).unwrap_err();
    assert!(
        refused.message().contains("has made it read-only"),
        "{refused}"
    );
    assert!(!raw.write("storage0", "no"), "storage0 must not write");
    raw.unmount_and_detach("storage0");
    SOON.until("node0 is admitted", || raw.attach("node0", true));
    raw.unmount_and_detach("node0");
    fleet.controller.delete(raw.id).unwrap();
    fleet.assert_clean();
}

/// Some kernels shut a filesystem down when its zvol grows while it is mounted on the storage host and written to.
#[test]
fn a_mounted_local_volume_grows_under_load() {
    let fleet = Fleet::fresh();
    expand_under_load(&fleet, "storage0");
    expand_under_load(&fleet, "node0");
    fleet.assert_clean();
}

fn expand_under_load(fleet: &Fleet, node: &str) {
    const SIZE: i64 = 256 << 20;
    let wanted = Wanted::named(&format!("pvc-grow-{node}")).size(64 << 20);
    let volume = fleet.create(&wanted);
    volume.attach_and_mount(node);
    let (vm, target) = (fleet.vm(node), volume.target());
    vm.ok("touch /run/load").unwrap();
    let load = vm
        .spawn(&format!(
            "while [ -e /run/load ]; do dd if=/dev/zero of={target}/load bs=1M count=8 conv=fsync status=none || exit 1; done"
        ))
        .unwrap();
    assert_eq!(volume.expand(SIZE).unwrap(), SIZE);
    volume.expand_on_node(node, SIZE).unwrap();
    let size = vm
        .ok(&format!("df -B1M --output=size {target} | tail -n 1"))
        .unwrap();
    let mib: u64 = size.trim().parse().unwrap();
    assert!(mib > 200, "{node}: the filesystem has {mib} MiB");
    vm.ok(&format!(
        "dd if=/dev/zero of={target}/more bs=1M count=100 conv=fsync status=none && rm -f /run/load"
    ))
    .unwrap();
    assert_eq!(load.wait().unwrap().status, 0, "{node}: no write failed");
    volume.unmount_and_detach(node);
    volume.delete();
}
