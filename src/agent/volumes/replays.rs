//! Keeps old mounts away from a volume whose intent log ZFS could not replay (rule 14).
//!
//! ZFS then drops the rest of that log, and offers the dataset without those writes. A full quota is enough for that.

use std::time::Instant;

use super::plan::ended;
use crate::agent::host::Host;
use crate::agent::host::continuity::Replayed;
use crate::agent::host::failure::Failure;
use crate::agent::host::nfs::NfsAct;
use crate::agent::host::nvme::NvmeAct;
use crate::agent::reconcile::Reconciler;
use crate::agent::reconcile::steps::VolumeAct;
use crate::model::volume::Volume;
use crate::store::Store;

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Whether this act must be left out, because it would serve such a volume to its old mounts. The volume's next plan then ends them.
    pub(crate) fn serves_failed_replay(
        &self,
        volume: &Volume,
        act: &VolumeAct,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let is_old = |nqn: &str, nsid| {
            volume
                .namespaces()
                .iter()
                .any(|old| old.target_nqn == nqn && old.nsid == nsid)
        };
        let replayed = match act {
            // A new admission has nothing cached, and should not wait for this.
            VolumeAct::Nvme(NvmeAct::Namespace(wanted)) if is_old(&wanted.nqn, wanted.nsid) => {
                Replayed::Zvol(&wanted.dataset)
            }
            // The mount for a new share can be what replays the log. The next agent must know that this share is not affected.
            VolumeAct::Nfs(NfsAct::Export(wanted)) => Replayed::Share(wanted),
            _ => return Ok(false),
        };
        let admissions: Vec<String> = volume.admissions().iter().map(ended::entry).collect();
        let is_stale = self
            .host
            .predates_failed_replay(replayed, &admissions, deadline)?;
        if is_stale {
            let cause = format!("ZFS could not replay the log of {}", volume.dataset());
            tracing::warn!("{cause}: the mounts of this volume are ended");
            self.record_stale_mounts(volume, &volume.admissions(), &cause);
        }
        Ok(is_stale)
    }
}
