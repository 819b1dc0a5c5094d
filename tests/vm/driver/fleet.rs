//! The machines, the drivers on them, and the calls of a volume's life.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::thread;

use tonic::{Code, Status};
use zvolt_lab::durability::Writer;
use zvolt_lab::fleet::{
    Member, assert_clean, disconnect_pooled, leftovers, scrub, staging_path, target_path,
};
use zvolt_lab::orchestrator::{Csi, Wanted, single_writer};
use zvolt_lab::wait::Wait;
use zvolt_lab::{Lab, Vm};
use zvolt_proto::csi;

/// For what a machine does within a minute, unless it is busy.
pub(crate) const SOON: Wait = Wait::retries(120).every_ms(500);

static LAB: LazyLock<Lab> = LazyLock::new(|| {
    Lab::attach().expect("these tests need a lab: run them by `cargo lab test vm`")
});

/// All machines of the default lab.
pub(crate) const MACHINES: [&str; 3] = ["storage0", "node0", "node1"];

/// Removes the subsystems that pooled volumes have left for the next ones. An agent does that only when it starts.
const REMOVE_EMPTY_SUBSYSTEMS: &str = "cd /sys/kernel/config/nvmet 2>/dev/null && \
     for s in subsystems/*.pool:*; do \
       [ -e $s ] && [ -z \"$(ls $s/namespaces)\" ] || continue; \
       hosts=$(ls $s/allowed_hosts); \
       rm -f ports/*/$s $s/allowed_hosts/*; rmdir $s; (cd hosts; rmdir $hosts); \
     done; true";

/// The lab that all tests share.
pub(crate) fn lab() -> &'static Lab {
    &LAB
}

/// A driver on every machine.
pub(crate) struct Fleet {
    pub(crate) storage: Member<'static>,
    pub(crate) node0: Member<'static>,
    /// The controller's socket.
    pub(crate) controller: Csi,
    /// The sockets of all machines, by node ID. The storage host is a node too.
    pub(crate) nodes: HashMap<&'static str, Csi>,
}

impl Fleet {
    /// A driver on every machine, without leftovers of earlier tests. A driver that runs with the usual options on a clean
    /// machine is used as it is; otherwise the machine is cleaned and the driver restarted.
    pub(crate) fn fresh() -> Self {
        let lab = lab();
        let storage = Member::storage(lab);
        let nodes = ["node0", "node1"].map(|name| Member::node(lab, name));
        let all = [&nodes[0], &nodes[1], &storage];
        // A failed test may have left a machine without its network.
        all_at_once(&all, |member| member.vm().restore_network().unwrap());
        // The nodes come first: a controller whose subsystem is gone would try to reconnect.
        all_at_once(&all[..2], |node| disconnect_pooled(node.vm()).unwrap());
        storage.vm().ok(REMOVE_EMPTY_SUBSYSTEMS).unwrap();
        // A node's driver keeps adding paths through the portals of a host that has had multipath.
        let had_multipath = storage.vm().ok("pgrep -f 'zvolt .*--multi[p]ath'").is_ok();
        let is_usable = all_at_once(&all, |member| {
            !had_multipath
                && member.is_running_as_configured().unwrap()
                && leftovers(member.vm()).unwrap().is_empty()
        });
        let members = all.into_iter().zip(is_usable);
        let unusable: Vec<_> = members
            .filter_map(|(member, is_usable)| (!is_usable).then_some(member))
            .collect();
        for member in &unusable {
            scrub(member.vm()).unwrap();
        }
        all_at_once(&unusable, |member| member.start().unwrap());
        if !unusable.is_empty() {
            storage.wait_for_keys().unwrap();
        }
        let sockets = all_at_once(&all, |member| member.csi().unwrap());
        let sockets: HashMap<&'static str, Csi> = ["node0", "node1", "storage0"]
            .into_iter()
            .zip(sockets)
            .collect();
        let [node0, _] = nodes;
        Self {
            storage,
            node0,
            controller: sockets["storage0"].clone(),
            nodes: sockets,
        }
    }

    /// The same with another driver on the storage host.
    pub(crate) fn with_storage(mut self, storage: Member<'static>) -> Self {
        self.storage.stop().unwrap();
        storage.start().unwrap();
        self.controller = storage.csi().unwrap();
        self.nodes.insert("storage0", self.controller.clone());
        self.storage = storage;
        self
    }

    /// Starts the driver of the storage host again, also after a reboot.
    pub(crate) fn start_storage(&mut self) {
        self.storage.start().unwrap();
        self.controller = self.storage.csi().unwrap();
        self.nodes.insert("storage0", self.controller.clone());
    }

    /// The machine of this name.
    pub(crate) fn vm(&self, name: &str) -> &'static Vm {
        lab().vm(name)
    }

    /// Fails when anything is left of any volume anywhere.
    pub(crate) fn assert_clean(&self) {
        assert_clean(lab(), &MACHINES).unwrap();
    }

    /// CreateVolume.
    pub(crate) fn create(&self, wanted: &Wanted) -> TestVolume<'_> {
        let volume = self.controller.create(wanted).unwrap();
        TestVolume {
            fleet: self,
            id: volume.volume_id,
            fs_type: wanted.fs_type.clone(),
        }
    }
}

fn all_at_once<T: Send>(members: &[&Member<'_>], act: impl Fn(&Member<'_>) -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let threads: Vec<_> = members
            .iter()
            .map(|member| scope.spawn(|| act(member)))
            .collect();
        threads
            .into_iter()
            .map(|t| t.join().expect("a machine failed"))
            .collect()
    })
}

/// A volume, and the calls that an orchestrator makes for it.
pub(crate) struct TestVolume<'a> {
    pub(crate) fleet: &'a Fleet,
    pub(crate) id: String,
    pub(crate) fs_type: String,
}

impl TestVolume<'_> {
    pub(crate) fn staging(&self) -> String {
        staging_path(&self.id)
    }

    pub(crate) fn target(&self) -> String {
        target_path(&self.id, "pod-1")
    }

    pub(crate) fn attach(&self, node: &str) -> Result<HashMap<String, String>, Status> {
        self.fleet
            .controller
            .controller_publish(&self.id, node, &self.fs_type)
    }

    /// ControllerPublishVolume with `readonly`, which admits the node as a reader.
    pub(crate) fn attach_read_only(&self, node: &str) -> Result<HashMap<String, String>, Status> {
        let request = csi::ControllerPublishVolumeRequest {
            volume_id: self.id.clone(),
            node_id: node.into(),
            volume_capability: Some(single_writer(&self.fs_type)),
            readonly: true,
            ..Default::default()
        };
        let controller = &self.fleet.controller;
        let mut client = controller.controller();
        let reply = controller.call(client.controller_publish_volume(controller.request(request)));
        Ok(reply?.publish_context)
    }

    pub(crate) fn detach(&self, node: &str) -> Result<(), Status> {
        self.fleet.controller.controller_unpublish(&self.id, node)
    }

    /// NodeStageVolume, with the staging path made first, as kubelet does.
    pub(crate) fn stage(
        &self,
        node: &str,
        context: &HashMap<String, String>,
    ) -> Result<(), Status> {
        // That fails on a dead mount, and kubelet then goes on too.
        let make = format!("mkdir -p {}", self.staging());
        self.fleet.vm(node).run(&make).unwrap();
        self.fleet.nodes[node].stage(&self.id, context, &self.staging(), &self.fs_type)
    }

    /// NodePublishVolume, with the directory above the target made first, as kubelet does.
    pub(crate) fn publish(
        &self,
        node: &str,
        context: &HashMap<String, String>,
        readonly: bool,
    ) -> Result<(), Status> {
        let target = self.target();
        let (parent, _) = target.rsplit_once('/').unwrap();
        self.fleet
            .vm(node)
            .ok(&format!("mkdir -p {parent}"))
            .unwrap();
        self.fleet.nodes[node].publish(
            &self.id,
            context,
            &self.staging(),
            &target,
            &self.fs_type,
            readonly,
        )
    }

    pub(crate) fn unpublish(&self, node: &str) -> Result<(), Status> {
        self.fleet.nodes[node].unpublish(&self.id, &self.target())
    }

    pub(crate) fn unstage(&self, node: &str) -> Result<(), Status> {
        self.fleet.nodes[node].unstage(&self.id, &self.staging())
    }

    /// Attaches, stages and publishes the volume on `node`.
    pub(crate) fn attach_and_mount(&self, node: &str) -> HashMap<String, String> {
        let context = self.attach(node).unwrap();
        self.stage(node, &context).unwrap();
        self.publish(node, &context, false).unwrap();
        context
    }

    /// Unpublishes, unstages and detaches the volume.
    pub(crate) fn unmount_and_detach(&self, node: &str) {
        self.unpublish(node).unwrap();
        self.unstage(node).unwrap();
        self.detach(node).unwrap();
    }

    /// Starts a process on `node` that writes to the volume all the time.
    pub(crate) fn start_writer(&self, node: &str) -> Writer<'static> {
        Writer::resume(self.fleet.vm(node), &self.id, &self.target()).unwrap()
    }

    pub(crate) fn delete(&self) {
        self.fleet.controller.delete(&self.id).unwrap();
    }

    /// ControllerExpandVolume. Gives the new size in bytes.
    pub(crate) fn expand(&self, bytes: i64) -> Result<i64, Status> {
        let controller = &self.fleet.controller;
        let request = csi::ControllerExpandVolumeRequest {
            volume_id: self.id.clone(),
            capacity_range: at_least(bytes),
            ..Default::default()
        };
        let mut client = controller.controller();
        let call = client.controller_expand_volume(controller.request(request));
        Ok(controller.call(call)?.capacity_bytes)
    }

    /// NodeExpandVolume, which grows the filesystem.
    pub(crate) fn expand_on_node(&self, node: &str, bytes: i64) -> Result<(), Status> {
        let socket = &self.fleet.nodes[node];
        let request = csi::NodeExpandVolumeRequest {
            volume_id: self.id.clone(),
            volume_path: self.target(),
            staging_target_path: self.staging(),
            capacity_range: at_least(bytes),
            volume_capability: Some(single_writer(&self.fs_type)),
            ..Default::default()
        };
        let mut client = socket.node();
        let call = client.node_expand_volume(socket.request(request));
        socket.call(call).map(drop)
    }

    /// ControllerModifyVolume with one parameter.
    pub(crate) fn modify(&self, parameter: &str, value: &str) -> Result<(), Status> {
        self.modify_by(&self.fleet.controller, parameter, value)
    }

    pub(crate) fn modify_by(
        &self,
        controller: &Csi,
        parameter: &str,
        value: &str,
    ) -> Result<(), Status> {
        let request = csi::ControllerModifyVolumeRequest {
            volume_id: self.id.clone(),
            mutable_parameters: HashMap::from([(parameter.into(), value.into())]),
            ..Default::default()
        };
        let mut client = controller.controller();
        let call = client.controller_modify_volume(controller.request(request));
        controller.call(call).map(drop)
    }

    /// Unmounts, detaches and deletes the volume, by a controller that was restarted since the fleet was made.
    pub(crate) fn unmount_and_delete_by(&self, controller: &Csi, node: &str) {
        self.unpublish(node).unwrap();
        self.unstage(node).unwrap();
        controller.controller_unpublish(&self.id, node).unwrap();
        controller.delete(&self.id).unwrap();
    }

    /// Writes 2 MiB through `node`, synced; returns their checksum.
    pub(crate) fn write(&self, node: &str) -> String {
        let target = self.target();
        let out = self.fleet.vm(node).ok(&format!(
            "dd if=/dev/urandom of={target}/data bs=1M count=2 conv=fsync status=none && sha256sum < {target}/data"
        ));
        out.unwrap().trim().to_owned()
    }

    /// Asserts that a write to the volume fails on `node`, where it is still mounted.
    #[track_caller]
    pub(crate) fn assert_takes_no_write(&self, node: &str) {
        let write = format!(
            "timeout 30 dd if=/dev/zero of={}/late bs=4k count=1 oflag=direct conv=fsync status=none",
            self.target()
        );
        let late = self.fleet.vm(node).run(&write).unwrap();
        assert_ne!(late.status, 0, "{} has written to {}", node, self.id);
    }

    /// The checksum of what [`TestVolume::write`] wrote, read through `node`.
    pub(crate) fn read(&self, node: &str) -> String {
        let out = self
            .fleet
            .vm(node)
            .ok(&format!("sha256sum < {}/data", self.target()));
        out.unwrap().trim().to_owned()
    }
}

fn at_least(bytes: i64) -> Option<csi::CapacityRange> {
    Some(csi::CapacityRange {
        required_bytes: bytes,
        limit_bytes: 0,
    })
}

/// Repeats a call with a short deadline until its error names the cause. On a busy host, an error may only say that the work
/// continues, and a repeated call may be refused because the first one still runs.
pub(crate) fn retry_until_explained<T>(call: impl Fn() -> Result<T, Status>) -> Result<T, Status> {
    Wait::seconds(60).every_ms(200).repeat(call, |outcome| {
        outcome.as_ref().is_err_and(|status| {
            // On a busy host, the caller's own timer can come first, or the agent may not have answered yet.
            matches!(status.code(), Code::Aborted | Code::Cancelled)
                || status.message().contains("has not ended in time")
                || status.message().contains("see whether the agent")
        })
    })
}

/// Repeats a call after an outage. The kernel may still be busy with what the call has begun before, and until that has ended, the
/// call is refused.
pub(crate) fn retry_while_busy(call: impl Fn() -> Result<(), Status>) {
    let look = || {
        call().inspect_err(|status| {
            let is_busy = matches!(
                status.code(),
                Code::Aborted | Code::Unavailable | Code::DeadlineExceeded
            );
            assert!(is_busy, "{status:?}");
        })
    };
    Wait::seconds(120).every_ms(0).until("the call ends", look);
}

/// Asserts that a call failed with this code, and that its message contains all of these words.
#[track_caller]
pub(crate) fn assert_refused<T: std::fmt::Debug>(
    outcome: Result<T, Status>,
    code: Code,
    words: &[&str],
) {
    let status = outcome.expect_err("the call must be refused");
    assert_eq!(status.code(), code, "{}", status.message());
    for word in words {
        assert!(
            status.message().contains(word),
            "{word:?} is missing in: {}",
            status.message()
        );
    }
}
