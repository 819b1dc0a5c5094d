//! A storage host beside the cluster: its agent runs as the package's service, with the account of an external host.

use std::path::Path;

use serde_json::Value;
use zvolt_lab::chart::NAMESPACE;
use zvolt_lab::install::DRIVER;
use zvolt_lab::orchestrator::{SHARED, Wanted};
use zvolt_lab::{Vm, quote};

use super::fixture::{Cluster, delete_all_objects, names_of};
use crate::fixture::machines::CERTIFICATE;
use crate::plane::{block_on, plane};

const UNIT: &str = include_str!("../../../deploy/packages/systemd/zvolt-agent.service");
const SETTINGS: &str = include_str!("../../../deploy/packages/settings/agent.env");
const UNIT_FILE: &str = "/run/systemd/system/zvolt-agent.service";
/// No Node has this name in these tests.
const HOST: &str = "storage0";

/// The package's service on a machine. Dropping the value removes it.
struct Service(&'static Vm);

impl Service {
    /// Installs and enables the service, but does not start it.
    fn install(vm: &'static Vm, token: &str) -> Self {
        let service = Self(vm);
        let settings = format!(
            "{SETTINGS}ZVOLT_PORTAL={}:4420\nZVOLT_NAMESPACE={NAMESPACE}\nZVOLT_KUBECONFIG=/etc/zvolt/agent.kubeconfig\n\
             ZVOLT_NODE_ID={HOST}\nZVOLT_ACCESS=closed\n\
             ZVOLT_REPORT_CONNECTIONS=true\nZVOLT_METRICS=127.0.0.1:9812\nZVOLT_KEY_FILES=/etc/zvolt/keys\n",
            vm.ipv4()
        );
        let [unit, settings, kubeconfig] = [
            UNIT.replace("/usr/bin/zvolt", DRIVER),
            settings,
            plane().kubeconfig_of(token, Path::new(CERTIFICATE)),
        ]
        .map(|text| quote(&text));
        let script = format!(
            "mkdir -p /etc/zvolt/keys && printf %s {unit} > {UNIT_FILE} && umask 077 && cd /etc/zvolt && \
             printf %s {settings} > agent.env && printf %s {kubeconfig} > agent.kubeconfig && \
             head -c 32 /dev/urandom | sha256sum | head -c 64 > keys/first && systemctl enable --runtime zvolt-agent"
        );
        vm.ok(&script).unwrap();
        service
    }

    /// Restarts the service while it has a process that no signal ends, like a helper that flushes a zvol of a hung pool.
    fn restart_beside_a_hung_child(&self) {
        let script = "set -e; cd $(mktemp -d); truncate -s 16M image; mkfs.ext4 -q image; mkdir frozen; mount -o loop image frozen; \
             fsfreeze --freeze frozen; trap 'fsfreeze --unfreeze frozen; wait; umount frozen; rm -r $PWD' EXIT; \
             touch frozen/file & echo $! > /sys/fs/cgroup/system.slice/zvolt-agent.service/cgroup.procs; \
             timeout 20 sh -c 'until pgrep --exact --runstates D touch; do sleep 0.1; done'; \
             timeout 80 systemctl restart zvolt-agent";
        self.0.ok(script).unwrap();
    }

    /// The findings of `zvolt doctor` about the API server.
    fn api_findings(&self) -> Vec<String> {
        let output = self.0.run(&format!("{DRIVER} doctor --role agent -o json"));
        let report: Value = serde_json::from_str(&output.unwrap().stdout).unwrap();
        let findings = report["findings"].as_array().unwrap().iter();
        let checks = findings.map(|finding| finding["check"].as_str().unwrap().to_owned());
        checks.filter(|check| check.starts_with("api.")).collect()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.0.ok("journalctl -o cat -n 60 -u zvolt-agent");
            eprintln!("{}", log.unwrap_or_default());
        }
        let _ = self.0.run(&format!(
            "systemctl disable --runtime --now zvolt-agent; rm -rf {UNIT_FILE} /etc/zvolt; systemctl daemon-reload"
        ));
    }
}

#[test]
fn the_packaged_agent_serves_volumes_with_the_account_of_an_external_host() {
    let cluster = Cluster::fresh();
    cluster.agent.stop().unwrap();
    block_on(delete_all_objects());
    let vm = cluster.vm(HOST);
    let service = Service::install(vm, &block_on(cluster.release.set_external_host(HOST)));
    let of_boot = |property: &str| {
        let units = vm.ok(&format!("systemctl show -p {property} multi-user.target"));
        units.unwrap().contains("zvolt-agent.service")
    };
    assert!(of_boot("Wants"), "it starts at a boot");
    assert!(!of_boot("After"), "a boot does not wait for the API server");

    let user = cluster.release.account(&format!("host-{HOST}"));
    let earlier = plane().audited(&user).unwrap().len();
    vm.ok("timeout 120 systemctl start zvolt-agent").unwrap();
    assert_eq!(block_on(names_of("storagenodes")), [HOST]);

    let csi = &cluster.controller.csi;
    let small = |name: &str| Wanted::named(name).size(64 << 20);
    let encrypted = small("pvc-beside").parameter("encryption", "file/first");
    let volume = cluster.volume(&csi.create(&encrypted).unwrap().volume_id);
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");
    volume.attach_and_mount("node1");
    assert_eq!(volume.read("node1"), sum);
    volume.unmount_and_detach("node1");
    volume.delete();

    service.restart_beside_a_hung_child();

    let shared = small("pvc-beside-shared")
        .fs(SHARED)
        .parameter("type", "filesystem")
        .parameter("nfsExportCIDRs", "10.77.0.0/24");
    let shared = cluster.volume_with(&csi.create(&shared).unwrap().volume_id, SHARED);
    shared.attach_and_mount("node0");
    shared.unmount_and_detach("node0");
    shared.delete();

    let scrape = "exec 3<>/dev/tcp/127.0.0.1/9812 && printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3 && cat <&3";
    let metrics = vm.ok(scrape).unwrap();
    assert!(metrics.contains("pool=\"tank\""), "{metrics}");
    let requests = plane().audited(&user).unwrap().split_off(earlier);
    let code = |request: &Value| request["responseStatus"]["code"].as_u64().unwrap_or(0);
    let refused = requests.iter().find(|r| matches!(code(r), 401 | 403));
    assert_eq!(refused, None);
    for resource in ["leases", "events"] {
        let is_written = |r: &Value| r["objectRef"]["resource"] == resource && code(r) < 300;
        assert!(requests.iter().any(is_written), "{resource}");
    }

    // The token of the test expires, unlike the one in the account's Secret.
    assert_eq!(service.api_findings(), ["api.token"]);
    vm.ok("echo ZVOLT_NODE_ID=other >> /etc/zvolt/agent.env")
        .unwrap();
    assert_eq!(service.api_findings(), ["api.access", "api.token"]);
    cluster.assert_clean();
}
