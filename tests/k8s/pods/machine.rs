//! A machine as a node of the cluster, with containerd and kubelet as an administrator would set them up. Pods use the network of
//! the host, or one of their own that has only a loopback device.

use std::env;
use std::path::Path;
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use zvolt_lab::container::small_image;
use zvolt_lab::control_plane::{IMAGES, KUBELET, KUBELET_IN, RUNC, RUNTIME, RUNTIME_IN};
use zvolt_lab::fleet::scrub;
use zvolt_lab::kubernetes::kubelet_proxy::KUBELET_SERVER;
use zvolt_lab::{Vm, quote};

use super::fixture::CONSUMER_LABEL;
use crate::fixture::kubernetes::DRIVER;
use crate::fixture::machines::{CERTIFICATE, MACHINES, lab};
use crate::fixture::processes::path_from_env;
use crate::plane::plane;

const PROGRAMS: &str = "/usr/local/bin";
const SECCOMP: &str = "/usr/lib/x86_64-linux-gnu/libseccomp.so.2";
const KUBELET_VARIABLES: &str = "/run/kubelet.env";
const KUBELET_CONFIG: &str = "/etc/kubelet.json";
/// The kubeconfig file of kubelet on each machine, which has all rights.
pub(super) const KUBELET_ACCESS: &str = "/etc/kubelet.kubeconfig";
const RUNTIME_CONFIG: &str = "/etc/containerd/config.toml";
const RUNTIME_SOCKET: &str = "/run/containerd/containerd.sock";
/// The address at which pods reach the API server: the first one of the control plane's service range.
const API_SERVICE: &str = "10.0.0.1";
/// The command line client of containerd, in the namespace of kubelet's containers.
pub(crate) const CTR: &str = "ctr --connect-timeout 2m -n k8s.io";

/// How long a machine may take to boot.
const BOOT_TIMEOUT: Duration = Duration::from_secs(300);

/// Installs programs and images on the machines, once for all tests.
static INSTALLED: LazyLock<()> = LazyLock::new(|| on_all(install));

/// Removes what earlier tests have left on the machines. No kubelet runs afterwards.
pub(crate) fn prepare_all() {
    LazyLock::force(&INSTALLED);
    on_all(|vm| {
        stop(vm);
        scrub(vm).unwrap();
    });
}

/// Starts kubelet on every machine.
pub(super) fn start_all() {
    on_all(start);
}

/// Stops kubelet and every container on every machine.
pub(crate) fn stop_all() {
    on_all(stop);
}

pub(crate) fn machines() -> impl Iterator<Item = &'static Vm> {
    MACHINES.into_iter().map(|name| lab().vm(name))
}

/// Does something on every machine, on all at the same time.
pub(crate) fn on_all(act: impl Fn(&Vm) + Sync) {
    thread::scope(|scope| {
        for vm in machines() {
            let act = &act;
            scope.spawn(move || act(vm));
        }
    });
}

/// Linux's NVMe/TCP worker spins while a task that is sending waits for the CPU. A machine with only one then stands still for minutes.
/// So tests with many writers apply the remedy of `docs/production.md` before any node connects. Linux has that option since 6.9.
pub(super) fn send_from_workers() {
    let script = "[ $(nproc) -gt 1 ] || { echo options nvme-tcp wq_unbound=Y > /etc/modprobe.d/zvolt-nvme.conf && modprobe nvme-tcp && \
                  loaded=/sys/module/nvme_tcp/parameters/wq_unbound && { [ ! -e $loaded ] || echo Y > $loaded; }; }";
    on_all(|vm| drop(vm.ok(script).unwrap()));
}

fn write(vm: &Vm, path: &str, text: &str) {
    let (folder, _) = path.rsplit_once('/').unwrap();
    let script = format!("mkdir -p {folder} && printf %s {} > {path}", quote(text));
    vm.ok(&script).unwrap();
}

fn install(vm: &Vm) {
    // storage0 has the port of the API server since the lab was attached.
    if vm.name() != "storage0" {
        vm.reverse_forward(plane().port()).unwrap();
    }
    let put = |local: &Path, remote: &str| vm.put(local, remote).unwrap();
    for name in RUNTIME {
        put(
            &path_from_env(RUNTIME_IN).join(name),
            &format!("{PROGRAMS}/{name}"),
        );
    }
    let kubelet = path_from_env(KUBELET_IN).join(KUBELET);
    put(&kubelet, &format!("{PROGRAMS}/{KUBELET}"));
    put(&path_from_env(RUNC[0]), &format!("{PROGRAMS}/runc"));
    if vm.run(&format!("test -e {SECCOMP}")).unwrap().status != 0 {
        put(&path_from_env(RUNC[1]), SECCOMP);
    }
    put(&plane().certificate(), CERTIFICATE);
    write(vm, RUNTIME_CONFIG, &runtime_config());
    write(
        vm,
        "/etc/cni/net.d/10-none.conflist",
        &cni_config().to_string(),
    );
    write(vm, "/opt/cni/bin/none", CNI_PLUGIN);
    vm.ok("chmod +x /opt/cni/bin/none").unwrap();
    write(vm, KUBELET_CONFIG, &kubelet_config().to_string());
    write(vm, KUBELET_ACCESS, &admin_kubeconfig());
    forward_api_service(vm);
    install_units(vm);
    start_runtime(vm);
    import_images(vm, |image| needs(vm, image));
}

/// Gives the storage host the images that only nodes have otherwise.
pub(super) fn import_node_images() {
    let storage = lab().vm("storage0");
    import_images(storage, |image| !needs(storage, image));
}

fn import_images(vm: &Vm, is_wanted: impl Fn(&str) -> bool) {
    let images = env::var(IMAGES).expect("run these tests by `cargo lab test k8s`");
    for image in images.lines().filter(|image| is_wanted(image)) {
        let there = "/var/tmp/image.tar";
        vm.put(Path::new(image), there).unwrap();
        let script = format!("{CTR} images import --local {there} && rm {there}");
        vm.ok(&script).unwrap();
    }
    // Some tests cut the power of the machine.
    vm.ok("sync").unwrap();
}

/// Whether pods on a machine use the image in this file. An import takes an emulated machine up to a minute.
fn needs(vm: &Vm, image: &str) -> bool {
    let file = image.rsplit('/').next().unwrap();
    let is_for_agents = file.starts_with(concat!("zvolt-", env!("CARGO_PKG_VERSION")));
    file.starts_with("zvolt-lab-small-") || is_for_agents == (vm.name() == "storage0")
}

/// Waits until a machine has booted, and lets it reach the API server again.
pub(super) fn reconnect(name: &str) {
    let vm = lab().vm(name);
    vm.wait_ready(BOOT_TIMEOUT).unwrap();
    vm.reverse_forward(plane().port()).unwrap();
    forward_api_service(vm);
    // The machine may be reached before it has imported its pool. This waits for that, and does nothing on a node.
    vm.ok("systemctl start zvolt-lab-pool").unwrap();
}

/// Stops kubelet, but not its containers, as a crash of kubelet would.
pub(super) fn stop_kubelet(name: &str) {
    lab().vm(name).ok("systemctl stop kubelet").unwrap();
}

/// Waits until kubelet has cleaned up after its pods' volumes. With direct attach the Node lists none, so only its files show that.
pub(super) fn wait_for_no_volumes(name: &str) {
    let of_volumes = "/var/lib/kubelet/pods/*/volumes/kubernetes.io~csi/*";
    let wait = format!(
        "for _ in {{1..150}}; do compgen -G '{of_volumes}' || exit 0; sleep 1; done; false"
    );
    lab().vm(name).ok(&wait).unwrap();
}

/// Starts kubelet again.
pub(super) fn start_kubelet(name: &str) {
    start(lab().vm(name));
}

/// Forwards the service address of the API server, which is the only one that the pods need, as kube-proxy would.
fn forward_api_service(vm: &Vm) {
    let port = plane().port();
    let script = format!(
        "ip address replace {API_SERVICE}/32 dev lo && \
         systemctl stop zvolt-service.socket zvolt-service.service 2>/dev/null; \
         systemd-run --quiet --collect --unit=zvolt-service --socket-property=ListenStream={API_SERVICE}:443 \
         /usr/lib/systemd/systemd-socket-proxyd 127.0.0.1:{port}"
    );
    vm.ok(&script).unwrap();
}

/// By default, containerd asks every container for its statistics each second, which keeps an emulated machine busy.
fn runtime_config() -> String {
    let image = small_image();
    format!(
        "version = 3\n\
         [plugins.'io.containerd.cri.v1.images'.pinned_images]\n\
         sandbox = '{image}'\n\
         [plugins.'io.containerd.cri.v1.runtime']\n\
         stats_collect_period = '10m'\n\
         [plugins.'io.containerd.cri.v1.runtime'.cni]\n\
         use_internal_loopback = true\n\
         [plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.runc]\n\
         runtime_type = 'io.containerd.runc.v2'\n\
         [plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.runc.options]\n\
         BinaryName = '{PROGRAMS}/runc'\n\
         SystemdCgroup = false\n"
    )
}

fn cni_config() -> Value {
    json!({"cniVersion": "0.4.0", "name": "none", "plugins": [{"type": "none"}]})
}

/// The CNI plugin of this network. It reports an address, but creates no device: a pod has only its loopback.
const CNI_PLUGIN: &str = r#"#!/bin/sh
[ "$CNI_COMMAND" != ADD ] || echo "{\"cniVersion\": \"0.4.0\",
  \"interfaces\": [{\"name\": \"$CNI_IFNAME\", \"sandbox\": \"$CNI_NETNS\"}],
  \"ips\": [{\"version\": \"4\", \"interface\": 0, \"address\": \"192.0.2.1/32\"}]}"
"#;

fn kubelet_config() -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": format!("unix://{RUNTIME_SOCKET}"),
        "cgroupDriver": "cgroupfs",
        // Only programs of the machine and the API server, which has no client certificate, can connect.
        "address": KUBELET_SERVER.0, "port": KUBELET_SERVER.1,
        "authentication": {"anonymous": {"enabled": true}, "webhook": {"enabled": false}},
        "authorization": {"mode": "AlwaysAllow"},
        "failSwapOn": false,
        // Otherwise no container starts on the machines of `cargo lab up`, which have no memory groups.
        "singleProcessOOMKill": true,
        // The default is 110, whatever the machine can do.
        "maxPods": 2000,
        "resolvConf": "",
        "makeIPTablesUtilChains": false,
        // Without these, kubelet collects no statistics every ten seconds, which takes an emulated machine seconds.
        "evictionHard": {}, "localStorageCapacityIsolation": false, "containerLogMonitorInterval": "10m",
        "imageGCHighThresholdPercent": 100,
        // The interval at which kubelet checks the volumes of a pod, for an expansion among other things.
        "syncFrequency": "10s",
        // Emulated machines are slow.
        "runtimeRequestTimeout": "10m",
    })
}

/// A kubeconfig file with all rights, because the rights of kubelet are not tested.
fn admin_kubeconfig() -> String {
    let text = std::fs::read_to_string(plane().kubeconfig("tests")).unwrap();
    let mut config: Value = serde_json::from_str(&text).unwrap();
    config["clusters"][0]["cluster"]["certificate-authority"] = CERTIFICATE.into();
    config.to_string()
}

/// Installs the units of containerd and kubelet. Transient ones could not be started again while systemd still has them loaded.
fn install_units(vm: &Vm) {
    let containerd = format!(
        "Type=notify\nDelegate=yes\nKillMode=process\nTimeoutStartSec=300\nExecStartPre=modprobe -a overlay loop\n\
         ExecStart={PROGRAMS}/containerd --config {RUNTIME_CONFIG}"
    );
    // The benchmark takes its times from the log. Level 2 is what most clusters have.
    let kubelet = format!(
        "EnvironmentFile={KUBELET_VARIABLES}\n\
         ExecStart={PROGRAMS}/{KUBELET} --config={KUBELET_CONFIG} --kubeconfig={KUBELET_ACCESS} --housekeeping-interval=10m \
         --v=2 --vmodule=volume_manager=3 --hostname-override={} --node-ip={} $LABELS",
        vm.name(),
        vm.ipv4()
    );
    for (name, service) in [("containerd", containerd), ("kubelet", kubelet)] {
        // The machines have more memory to spare than processor time, so Go collects less often.
        let unit = format!("[Service]\nEnvironment=GOGC=400\n{service}\n");
        write(vm, &format!("/etc/systemd/system/{name}.service"), &unit);
    }
    vm.ok("systemctl daemon-reload").unwrap();
}

fn start_runtime(vm: &Vm) {
    vm.ok("systemctl start containerd").unwrap();
}

fn start(vm: &Vm) {
    let label = match vm.name() {
        "storage0" => format!("{DRIVER}/storage=true"),
        _ => format!("{}={}", CONSUMER_LABEL.0, CONSUMER_LABEL.1),
    };
    start_runtime(vm);
    let script = format!(
        "echo LABELS=--node-labels={label} > {KUBELET_VARIABLES} && systemctl start kubelet"
    );
    vm.ok(&script).unwrap();
}

/// Waits while kubelet ends the pods that are gone from the API, then stops it and removes the containers that are left. Their shims
/// are killed too, and the loop devices with which kubelet holds their raw volumes are detached.
fn stop(vm: &Vm) {
    let script = format!(
        "SECONDS=0; systemctl is-active --quiet kubelet && while [ $SECONDS -lt 45 ]; do \
           [ -z \"$({CTR} tasks ls -q)\" ] && break; sleep 1; \
         done; \
         systemctl stop kubelet 2>/dev/null; \
         tasks=$({CTR} tasks ls -q); \
         if [ -n \"$tasks\" ]; then \
           for task in $tasks; do {CTR} tasks rm -f $task; done; \
           for one in $({CTR} containers ls -q); do {CTR} containers rm $one; done; \
           systemctl stop containerd; \
           group=/sys/fs/cgroup/system.slice/containerd.service; \
           [ -d $group ] && echo 1 > $group/cgroup.kill; \
           for second in $(seq 30); do [ -d $group ] || break; sleep 1; done; \
         fi; \
         losetup --detach-all; \
         rm -rf /var/lib/kubelet/plugins_registry /var/log/pods; true"
    );
    vm.ok(&script).unwrap();
}

/// The end of the logs of kubelet and every container.
pub(crate) fn logs() -> String {
    let script = "journalctl --no-pager -o cat -u kubelet | grep -v '^I' | tail -n 25; \
                  tail -n 15 /var/log/pods/*/*/*.log; true";
    let ends = machines().map(|vm| {
        let log = vm.ok(script).unwrap_or_else(|error| format!("{error:#}"));
        format!("--- {}\n{log}", vm.name())
    });
    ends.collect::<Vec<_>>().join("\n")
}
