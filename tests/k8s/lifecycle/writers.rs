//! The pods of `writers.yaml`, and what they have confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use zvolt::model::DRIVER_NAME;

use super::fixture::{Admin, RECOVERY, STORAGE, lab};

const PODS: [&str; 2] = ["writer-0", "writer-1"];
/// This is less than an upgrade or a reinstall takes, and than the grace period of an NFS server that has restarted.
const MAX_PAUSE_SECONDS: u64 = 60;
/// Leaves a fifth of the pool's space.
const FILL_POOL: &str =
    "zfs create -u -o reservation=$(($(zfs list -Hpo available tank) * 4 / 5)) tank/other";

pub(super) struct Writers<'a> {
    admin: &'a Admin,
    /// The lines that each pod has logged so far, in all its containers.
    confirmed: BTreeMap<&'static str, BTreeSet<String>>,
}

impl<'a> Writers<'a> {
    pub(super) fn start(admin: &'a Admin) -> Self {
        Self::start_with(admin, &json!({"pool": "tank", "type": "filesystem"}))
    }

    /// Starts them with these parameters for the shared volume, and waits until they write.
    pub(super) fn start_with(admin: &'a Admin, parameters: &Value) -> Self {
        let class = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "shared"},
            "provisioner": DRIVER_NAME, "parameters": parameters,
        });
        lab().vm(STORAGE).ok(FILL_POOL).unwrap();
        admin.cluster.apply(&class.to_string()).unwrap();
        admin.cluster.apply(include_str!("writers.yaml")).unwrap();
        let mut writers = Self {
            admin,
            confirmed: BTreeMap::new(),
        };
        writers.check();
        let nodes = BTreeSet::from(PODS.map(|pod| writers.node_of(pod)));
        assert_eq!(
            nodes.len(),
            lab().vms().len().min(2),
            "both are on {nodes:?}"
        );
        admin.cluster.apply(include_str!("neighbour.yaml")).unwrap();
        admin.ok("kubectl rollout status daemonset/neighbour --timeout 10m");
        writers
    }

    /// Notes what the pods have confirmed. Call it right before a fault, which may take their logs away.
    pub(super) fn note_confirmed(&mut self) {
        for pod in PODS {
            // A pod that is starting has no log yet.
            let _ = self.read_log(pod);
        }
    }

    /// Runs something that stops the pods, and notes what they confirm until then.
    pub(super) fn note_during(&mut self, stop: impl FnOnce()) {
        let followers = PODS.map(|pod| {
            let log = NamedTempFile::new().unwrap();
            let mut follow = self
                .admin
                .cluster
                .shell(&format!("exec kubectl logs --follow {pod}"));
            (
                pod,
                follow.stdout(log.reopen().unwrap()).spawn().unwrap(),
                log,
            )
        });
        self.note_confirmed();
        stop();
        for (pod, mut follower, log) in followers {
            follower.kill().unwrap();
            follower.wait().unwrap();
            self.note(pod, &fs::read_to_string(log).unwrap());
        }
    }

    /// Waits until each pod confirms another write. Fails if a volume lacks a line that was ever confirmed.
    pub(super) fn check(&mut self) {
        for pod in PODS {
            RECOVERY.until(&format!("{pod} has a log"), || self.read_log(pod));
            RECOVERY.until(&format!("{pod} writes"), || {
                ensure!(self.read_log(pod)? > 0, "it has logged nothing new");
                Ok(())
            });
            for volume in ["block", "shared"] {
                let read =
                    format!("kubectl exec {pod} -- dd if=/{volume}/{pod} bs=1M iflag=direct");
                let stored = RECOVERY.until(&read, || self.admin.cluster.ok(&read));
                let lost: Vec<_> = self.confirmed[pod]
                    .iter()
                    .filter(|line| !stored.contains(*line))
                    .collect();
                assert!(lost.is_empty(), "/{volume}/{pod} has lost {lost:?}");
            }
        }
    }

    /// Like [`Self::check`], but also fails if a write has ever failed or waited for long.
    pub(super) fn check_uninterrupted(&mut self) {
        self.check();
        for (pod, lines) in &self.confirmed {
            let (runs, times): (BTreeSet<&str>, BTreeSet<u64>) = lines
                .iter()
                .map(|line| line.trim_end_matches('>').split_once(' ').unwrap())
                .map(|(run, uptime)| (run, uptime.parse::<u64>().unwrap()))
                .unzip();
            assert_eq!(runs.len(), 1, "{pod} was restarted");
            for (before, after) in times.iter().zip(times.iter().skip(1)) {
                let pause = after - before;
                assert!(pause < MAX_PAUSE_SECONDS, "{pod} has waited for {pause} s");
            }
        }
    }

    /// Moves each pod to another node.
    pub(super) fn move_each(&mut self) {
        for pod in PODS {
            let node = self.node_of(pod);
            let admin = self.admin;
            self.note_during(|| {
                admin.ok(&format!(
                    "kubectl cordon {node}; kubectl delete pod {pod} --timeout 10m"
                ));
            });
            self.check();
            self.admin.ok(&format!("kubectl uncordon {node}"));
        }
    }

    /// Deletes them with their claims, and fails if anything is left.
    pub(super) fn remove(self) {
        self.admin.ok("kubectl delete statefulset/writer storageclass/shared; kubectl delete pvc --all --timeout 10m");
        self.admin.assert_no_volumes();
        self.admin.ok("kubectl delete daemonset/neighbour");
        lab().vm(STORAGE).ok("zfs destroy tank/other").unwrap();
    }

    fn node_of(&self, pod: &str) -> String {
        self.admin.ok(&format!(
            "kubectl get pod {pod} --output jsonpath={{.spec.nodeName}}"
        ))
    }

    /// Returns how many lines are new.
    fn read_log(&mut self, pod: &'static str) -> Result<usize> {
        let log = self
            .admin
            .cluster
            .ok(&format!("kubectl logs {pod} --request-timeout 1m"))?;
        Ok(self.note(pod, &log))
    }

    fn note(&mut self, pod: &'static str, log: &str) -> usize {
        let confirmed = self.confirmed.entry(pod).or_default();
        let before = confirmed.len();
        confirmed.extend(
            log.lines()
                .filter(|line| line.starts_with('<') && line.ends_with('>'))
                .map(str::to_owned),
        );
        confirmed.len() - before
    }
}
