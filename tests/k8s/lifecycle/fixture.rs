//! The cluster in the state in which a test begins.

use std::sync::LazyLock;
use std::thread;

use zvolt_lab::kubernetes::cluster::{Cluster, STORAGE_LABEL};
use zvolt_lab::kubernetes::test_groups::DRIVER_HERE;
use zvolt_lab::wait::{Wait, accept};
use zvolt_lab::{BOOT, Lab};

use crate::fixture::processes::path_from_env;

pub(super) const STORAGE: &str = "storage0";
/// kubelet alone can wait five minutes before it starts a container again, and two before it mounts a volume.
pub(super) const RECOVERY: Wait = Wait::seconds(900).every_ms(5000);
/// Helm's options for each installation and upgrade.
pub(super) const RELEASE: &str = "--namespace zvolt-system --create-namespace --wait --timeout 15m";

static LAB: LazyLock<Lab> =
    LazyLock::new(|| Lab::attach().expect("run these tests by `cargo lab test k8s`"));

pub(crate) fn lab() -> &'static Lab {
    &LAB
}

/// The cluster's administrator. After a failure, dropping the value prints what the cluster shows.
pub(crate) struct Admin {
    pub(crate) cluster: Cluster<'static>,
}

impl Admin {
    /// Switches on what a failed test has left off.
    fn attach() -> Self {
        let cluster = Cluster::attach(lab()).unwrap();
        cluster.start_control_plane().unwrap();
        for machine in &Lab::attach().unwrap().state().machines {
            if machine.pid.is_none() {
                lab().vm(&machine.spec.name).start().unwrap();
            }
        }
        cluster.wait_for_nodes().unwrap();
        Self { cluster }
    }

    /// A cluster that knows nothing of zvolt or of snapshots, and has neither a pool nor the modules for NVMe.
    pub(crate) fn with_empty_disk() -> Self {
        let admin = Self::with_pool();
        lab().vm(STORAGE).ok("zpool destroy tank").unwrap();
        for vm in lab().vms() {
            vm.ok("modprobe -r nvme-loop nvmet-tcp nvmet nvme-tcp nvme-fabrics")
                .unwrap();
        }
        admin
    }

    /// A cluster that knows nothing of zvolt or of snapshots, with the empty pool `tank`.
    pub(super) fn with_pool() -> Self {
        let admin = Self::attach();
        let has_pool = lab().vm(STORAGE).ok("zpool list tank").is_ok();
        if !has_pool || !admin.ok("kubectl get crd --output name").is_empty() {
            admin.start_over();
        }
        admin
    }

    /// A cluster with zvolt's defaults and no claims. Starting over takes minutes, so such a cluster is only brought up to date.
    pub(super) fn with_zvolt() -> Self {
        let admin = Self::attach();
        let is_usable = "helm get values zvolt --namespace zvolt-system | grep -x 'pool: tank'
            helm status zvolt --namespace zvolt-system | grep -x 'STATUS: deployed'
            [ -z \"$(kubectl get pvc,pv,zvoltvol --all-namespaces --output name)\" ]";
        if admin.cluster.ok(is_usable).is_ok() {
            admin.helm("upgrade", "--set pool=tank");
            return admin;
        }
        let admin = Self::with_pool();
        admin.cluster.install(&path_from_env(DRIVER_HERE)).unwrap();
        admin
    }

    /// Runs a script with kubectl and Helm, which has to succeed.
    #[track_caller]
    pub(super) fn ok(&self, script: &str) -> String {
        self.cluster.ok(script).unwrap()
    }

    /// Installs or upgrades the release, with the chart and the driver of this checkout.
    pub(super) fn helm(&self, verb: &str, values: &str) {
        let driver = path_from_env(DRIVER_HERE);
        let images = self.cluster.push_driver(&driver).unwrap();
        self.ok(&format!(
            "helm {verb} zvolt deploy/chart {RELEASE} {images} {values}"
        ));
    }

    /// Fails unless all volumes and snapshots go away, in the API and in the pool.
    pub(crate) fn assert_no_volumes(&self) {
        RECOVERY.until("no volume is left", || {
            let left = self
                .ok("kubectl get zvoltvol,zs,pv,volumeattachments --all-namespaces --output name");
            accept(left, String::is_empty)
        });
        let datasets = lab().vm(STORAGE).ok("zfs list -o name").unwrap();
        assert!(!datasets.contains("pvc-"), "{datasets}");
    }

    /// Removes zvolt, the snapshot controller, the pods of tests and all data.
    fn start_over(&self) {
        self.ok(include_str!("start_over.sh"));
        self.ok(&format!("kubectl label nodes --all {STORAGE_LABEL}-"));
        // The pool is busy until the machine has booted without it.
        let host = lab().vm(STORAGE);
        host.ok("chmod -x /usr/local/sbin/zvolt-lab-pool").unwrap();
        for vm in lab().vms() {
            vm.ok("systemctl disable --now --no-reload kubelet && sync -f /")
                .unwrap();
            vm.reboot_hard().unwrap();
        }
        for vm in lab().vms() {
            vm.wait_ready(BOOT).unwrap();
            vm.ok("rm -rf /var/lib/zvolt /var/lib/kubelet/{pods,plugins,plugins_registry} && chmod +x /usr/local/sbin/zvolt-lab-pool
                [ ! -e /dev/vdb ] || { blkdiscard --force /dev/vdb && systemctl restart zvolt-lab-pool; } &&
                systemctl enable --now --no-reload kubelet && sync").unwrap();
        }
        self.cluster.wait_for_nodes().unwrap();
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        if thread::panicking() {
            let seen = self.cluster.ok(
                "kubectl get nodes,pods,pvc,volumeattachments --all-namespaces --output wide
                kubectl events --all-namespaces --types Warning | tail -n 40
                kubectl --namespace zvolt-system logs --selector app.kubernetes.io/name=zvolt --ignore-errors --prefix --tail 40",
            );
            eprintln!("{}", seen.unwrap_or_else(|error| format!("{error:#}")));
        }
    }
}
