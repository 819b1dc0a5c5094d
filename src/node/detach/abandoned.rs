//! Removes the mounts of pods that kubelet has lost track of. They would keep their volume on this node for ever.
//!
//! A missing control group alone is no evidence: kubelet can mount a volume before it creates that group, and the pod would then start
//! on an empty directory. So this runs only in a release, when the controller has said that no pod of this node needs the volume.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::node::{Error, Node, kubelet};
use crate::ops::{Locked as _, clock};

/// How long kubelet gets. It repeats a failed call at least every two minutes.
const GRACE: Duration = Duration::from_secs(300);
/// A release looks every few seconds. After a longer gap, it is another one.
const LONGEST_GAP: Duration = Duration::from_secs(60);

/// When a release has first and last found each path without its pod.
#[derive(Debug, Default)]
pub(in crate::node) struct Abandoned(Mutex<HashMap<PathBuf, [Instant; 2]>>);

impl Abandoned {
    fn is_due(&self, path: &Path, living: &HashSet<String>, now: Instant) -> bool {
        let mut seen = self.0.locked();
        seen.retain(|_, [_, last]| now < *last + LONGEST_GAP);
        if kubelet::pod_of_path(path).is_none_or(|pod| living.contains(pod)) {
            return false;
        }
        let [first, last] = seen.entry(path.to_owned()).or_insert([now; 2]);
        *last = now;
        now >= *first + GRACE
    }
}

impl Node {
    /// Unpublishes those of a volume's mounts whose pods have long gone.
    pub(in crate::node) fn unpublish_abandoned(
        &self,
        volume: &str,
        mounts: &[PathBuf],
        deadline: Instant,
    ) -> Result<(), Error> {
        let Some(living) = kubelet::living_pods(&self.config.roots.sys) else {
            return Ok(());
        };
        for path in mounts {
            if self.kubelet_dir().below(path).is_some()
                && self.abandoned.is_due(path, &living, clock::now())
            {
                self.unpublish(volume, path, deadline)?;
                self.note_path(path, None);
                tracing::warn!(volume, path = %path.display(), "removed the mount of a pod that is gone, which kubelet had left");
                kubelet::remove_volume_data(path)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_abandoned_after_five_minutes_of_one_release_without_its_pod() {
        let first_due = |path: &str, step: usize| {
            let abandoned = Abandoned::default();
            let living = HashSet::from(["alive".to_owned()]);
            let start = Instant::now();
            (0..900).step_by(step).find(|seconds| {
                abandoned.is_due(
                    Path::new(path),
                    &living,
                    start + Duration::from_secs(*seconds),
                )
            })
        };
        let of = |pod| format!("/k/pods/{pod}/volumes/kubernetes.io~csi/pv/mount");
        assert_eq!(first_due(&of("gone"), 5), Some(300));
        assert_eq!(first_due(&of("gone"), 400), None);
        assert_eq!(first_due(&of("alive"), 5), None);
        assert_eq!(first_due("/k/mnt", 5), None);
    }
}
