//! Records in the journal how long each pod waited for its volume. This is done after the pod's NodePublishVolume has been answered.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use super::{Attach, Moments, assemble};
use crate::model::names::is_object_name;
use crate::node::KubeletDir;
use crate::node::link::admissions::Admissions;
use crate::ops::Journal;
use crate::ops::timeline::unix_nanos;

#[derive(Debug)]
pub struct PodWaits {
    journal: Journal,
    kubelet_dir: Arc<KubeletDir>,
    admissions: Option<Arc<Admissions>>,
    /// When this process started. Earlier times are ignored, because after a reboot we publish volumes for pods that are months old.
    started: u64,
}

/// A NodePublishVolume for a pod.
#[derive(Debug)]
pub struct PodCall {
    volume: String,
    /// `namespace/name`.
    pod: String,
    uid: String,
    arrived: u64,
    attach: Attach,
}

impl PodCall {
    /// `None` if the request names no pod, as with orchestrators other than Kubernetes.
    pub fn of(
        volume: &str,
        volume_context: &HashMap<String, String>,
        publish_context: &HashMap<String, String>,
    ) -> Option<Self> {
        let field = |key: &str| volume_context.get(key).filter(|text| is_object_name(text));
        let uid = field("csi.storage.k8s.io/pod.uid")?;
        let namespace = field("csi.storage.k8s.io/pod.namespace")?;
        let name = field("csi.storage.k8s.io/pod.name")?;
        Some(Self {
            volume: volume.to_owned(),
            pod: format!("{namespace}/{name}"),
            uid: uid.clone(),
            arrived: unix_nanos(SystemTime::now()),
            attach: match publish_context.is_empty() {
                true => Attach::Direct,
                false => Attach::Kubernetes,
            },
        })
    }
}

impl PodWaits {
    pub fn new(
        journal: Journal,
        kubelet_dir: Arc<KubeletDir>,
        admissions: Option<Arc<Admissions>>,
    ) -> Self {
        Self {
            journal,
            kubelet_dir,
            admissions,
            started: unix_nanos(SystemTime::now()),
        }
    }

    /// Records, in the background, the wait that ended with this call.
    pub fn record_later(self: &Arc<Self>, call: PodCall) {
        let waits = self.clone();
        tokio::spawn(async move {
            // Yield, so that the connection's task can send the answer first.
            tokio::task::yield_now().await;
            tokio::task::spawn_blocking(move || waits.record(&call));
        });
    }

    fn record(&self, call: &PodCall) {
        let progress = self.admissions.as_ref().map(|all| all.progress());
        let bound = progress.and_then(|p| p.bound(&call.volume, &call.uid));
        let held_until = progress.and_then(|p| p.held_until(&call.volume));
        let directory = created(&self.kubelet_dir.path().join("pods").join(&call.uid));
        let seen =
            |moment: Option<SystemTime>| moment.map(unix_nanos).filter(|at| *at >= self.started);
        let moments = Moments {
            bound: seen(bound),
            directory: seen(directory),
            held_until: seen(held_until).unwrap_or_default(),
            forgotten_until: self.journal.forgotten_until(),
            last_call: call.arrived,
            attach: call.attach,
        };
        let operations = self.journal.operations(Some(&call.volume));
        if let Some(wait) = assemble(&call.pod, &moments, &operations) {
            self.journal.push(wait);
        }
    }
}

/// The birth time of `path`; `None` if it is missing, or the filesystem does not record birth times.
fn created(path: &Path) -> Option<SystemTime> {
    path.symlink_metadata().ok()?.created().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::Timeline;

    fn call(uid: &str) -> Option<PodCall> {
        let fields = [("uid", uid), ("namespace", "shop"), ("name", "db-0")];
        let fields =
            fields.map(|(key, value)| (format!("csi.storage.k8s.io/pod.{key}"), value.to_owned()));
        PodCall::of("pvc-1", &fields.into(), &HashMap::new())
    }

    #[test]
    fn rule_12_a_pod_uid_that_is_not_a_valid_name_is_ignored() {
        assert!(call("0b5c-51c7").is_some());
        for uid in ["", "..", "a/b", "/etc"] {
            assert!(call(uid).is_none(), "{uid}");
        }
    }

    #[test]
    fn a_wait_is_recorded_unless_the_pod_is_older_than_the_process() {
        let kubelet = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(kubelet.path().join("pods/u")).unwrap();
        let made = unix_nanos(created(&kubelet.path().join("pods/u")).unwrap());
        let recorded = |started| {
            let (journal, dir) = (Journal::new(8), KubeletDir::at(kubelet.path()));
            let waits = PodWaits {
                started,
                ..PodWaits::new(journal.clone(), Arc::new(dir), None)
            };
            let call = call("u").unwrap();
            let mut publish = Timeline::start("NodePublishVolume", "pvc-1", Some(&journal));
            publish.record_wait("mount.bind");
            publish.finish(Ok(()));
            waits.record(&call);
            let wait = journal.operations(None).pop().unwrap();
            wait.pod.map(|pod| (pod, wait.started))
        };
        assert_eq!(recorded(made), Some(("shop/db-0".into(), made)));
        assert_eq!(recorded(made + 1), None);
    }
}
