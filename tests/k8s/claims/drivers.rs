//! The programs of the DaemonSets' pods, on the lab's machines. They get from their pods what kubelet would give them.

use std::path::Path;

use serde_json::{Value, json};
use zvolt_lab::fleet::Member;
use zvolt_lab::orchestrator::Csi;
use zvolt_lab::{Vm, quote};
use zvolt_proto::csi;

use super::channel;
use super::fixture::{CSI_NODES, DRIVER, NAMESPACE, in_release, token_of};
use super::objects::Objects;
use super::processes::free_port;
use crate::cluster::fixture::{CERTIFICATE, KUBECONFIG, lab};
use crate::plane::plane;

/// The folder of `--channel` and `--tickets-from` on the machines.
pub(crate) const CHANNEL_DIR: &str = "/etc/zvolt-channel";

/// Waits for the pod of a DaemonSet, `agent` or `node`, on this machine.
pub(super) fn pod_on(objects: &Objects, component: &str, machine: &str) -> Value {
    let pods = in_release("/api/v1", "pods");
    let target = format!(
        "{pods}?labelSelector=app.kubernetes.io/component={component}&fieldSelector=spec.nodeName={machine}"
    );
    objects.wait_for(&target, "scheduled", |listed| {
        listed["items"].get(0).cloned()
    })
}

/// The agent on storage0, which is not started yet.
pub(super) fn prepare_agent(objects: &Objects) -> Member<'static> {
    let vm = lab().vm("storage0");
    let pod = pod_on(objects, "agent", vm.name());
    let token = token_of(objects, &pod, &[]);
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = plane().kubeconfig_of(&token, Path::new(CERTIFICATE));
    std::fs::write(&file, text).unwrap();
    vm.put(file.path(), KUBECONFIG).unwrap();
    vm.put(&plane().certificate(), CERTIFICATE).unwrap();
    let agent = Member::agent(lab(), vm.name(), NAMESPACE, KUBECONFIG)
        .with_access(option_of(&pod, "--access="));
    if !pod["spec"].to_string().contains("ZVOLT_CHANGED_BLOCKS") {
        return agent;
    }
    // The controller runs on this machine, which cannot reach the lab's network.
    let port = free_port();
    vm.forward_port(port).unwrap();
    agent.with_options(&format!(
        "--changed-blocks --changed-blocks-address 127.0.0.1 --changed-blocks-port {port}"
    ))
}

/// The value of the driver's option that begins like this.
fn option_of<'a>(pod: &'a Value, beginning: &str) -> Option<&'a str> {
    let mut options = pod["spec"]["containers"][0]["args"].as_array()?.iter();
    options.find_map(|option| option.as_str()?.strip_prefix(beginning))
}

/// The driver of a node, which is not started yet. With a channel this waits until the controller has filled in the ConfigMap.
pub(super) fn prepare_node(objects: &Objects, machine: &str) -> Member<'static> {
    let mut member = match machine {
        "storage0" => Member::node(lab(), machine).beside_agent(),
        _ => Member::node(lab(), machine),
    };
    let pod = pod_on(objects, "node", machine);
    let Some(audience) = channel_audience(&pod) else {
        return member;
    };
    let [address, key] = channel_entries(objects);
    let token = token_of(objects, &pod, &[audience]);
    let files = [("address", address), ("key", key), ("token", token)];
    write_channel_files(member.vm(), &files);
    if option_of(&pod, "--channel=").is_some() {
        member = member.with_channel(CHANNEL_DIR);
    }
    if pod["spec"].to_string().contains("ZVOLT_TICKETS_FROM") {
        member = member.with_tickets_from(CHANNEL_DIR);
    }
    member
}

/// The audience of the token that kubelet would project into a node's pod; `None` without a channel.
pub(super) fn channel_audience(pod: &Value) -> Option<&str> {
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    let sources = volumes.filter_map(|volume| volume["projected"]["sources"].as_array());
    let mut sources = sources.flatten();
    sources.find_map(|source| source["serviceAccountToken"]["audience"].as_str())
}

/// Waits for the entries `address` and `key` of the ConfigMap.
pub(super) fn channel_entries(objects: &Objects) -> [String; 2] {
    let target = format!("{}/{}", in_release("/api/v1", "configmaps"), channel::NAME);
    objects.wait_for(&target, "filled in by the controller", |map| {
        let entry = |name| map["data"][name].as_str().map(str::to_owned);
        Some([entry("address")?, entry("key")?])
    })
}

/// Writes files of [`CHANNEL_DIR`], by name and text.
pub(crate) fn write_channel_files(vm: &Vm, files: &[(&str, String)]) {
    let mut script = format!("mkdir -p {CHANNEL_DIR}");
    for (name, text) in files {
        script += &format!(" && printf %s {} > {CHANNEL_DIR}/{name}", quote(text));
    }
    vm.ok(&script).unwrap();
}

/// Starts the driver of a node, and creates the CSINode that kubelet writes when a driver has registered itself.
pub(super) fn start_node(objects: &Objects, member: &Member<'_>) -> Csi {
    member.start().unwrap();
    let (name, node) = (member.vm().name(), member.csi().unwrap());
    let request = node.request(csi::NodeGetInfoRequest {});
    let info = node.call(node.node().node_get_info(request)).unwrap();
    assert_eq!(info.node_id, name);
    assert!(
        info.accessible_topology.is_none(),
        "without network domains a node has no topology"
    );
    let csi_node = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "CSINode", "metadata": {"name": name},
        "spec": {"drivers": [{
            "name": DRIVER, "nodeID": info.node_id, "topologyKeys": null,
            "allocatable": {"count": info.max_volumes_per_node},
        }]},
    });
    objects.delete(&format!("{CSI_NODES}/{name}"));
    objects.create(CSI_NODES, &csi_node);
    node
}
