//! Destroys the copies of deleted volumes. A deletion does not wait for another host: it leaves a note in the volume's pool, which is the
//! evidence that this very copy is to be destroyed (rule 15).

use super::Job;
use crate::agent::copies::Copies;
use crate::agent::copies::protocol::{Action, Subject};
use crate::agent::host::copies::CopyHost;
use crate::agent::host::copy_record::{Role, label};
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::property_name;
use crate::agent::volumes::plan::trash::seconds_for_data;
use crate::model::volume::copies::{CopyState, Place};
use crate::model::volume::{Volume, reason};
use crate::store::Store;

/// The beginning of the names of the notes. The text of each is a [`Subject`].
const NOTE: &str = "unused-copy.";

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    /// Empties the list of copies, for which the deletion of the volume waits.
    pub(super) fn leave_copies(&self, volume: &mut Volume) -> Result<(), Failure> {
        let is_retained = volume.keeps_data();
        // The Snapshots that came along can follow only while the Volume exists. Their data would otherwise stay here for good.
        if volume.awaits_snapshots() {
            return Ok(());
        }
        match self.observe_source(volume) {
            Ok(mut source) => {
                self.tidy(&volume.metadata.name, &mut source, &[])?;
                self.copies
                    .remove_deleted_snapshots(volume, &source.snapshots)?;
                for copy in volume
                    .status
                    .copies
                    .iter()
                    .filter(|_| !is_retained && source.record.role == Role::Served)
                {
                    let mut subject = source.subject(volume, &copy.place);
                    if seconds_for_data(volume) != Some(0) && copy.state != CopyState::Discarded {
                        subject.in_trash_of = self
                            .copies
                            .host()
                            .pool(&volume.spec.pool)?
                            .map(|pool| pool.guid);
                    }
                    self.note_unused(&subject);
                }
            }
            // Without its dataset, the copies may be all that is left of the volume, so they stay.
            Err(failure)
                if is_retained
                    || [reason::DATASET_MISSING, reason::DATASET_FOREIGN]
                        .contains(&failure.reason) => {}
            Err(failure) => return Err(failure),
        }
        self.update(volume, Volume::forget_copies)
    }

    /// A failure is only logged, because a volume must be deletable even in a full pool.
    fn note_unused(&self, subject: &Subject) {
        let name = property_name(&format!(
            "{NOTE}{}",
            label(&subject.lineage, &subject.place)
        ));
        let text = serde_json::to_string(subject).unwrap_or_default();
        let noted = self
            .copies
            .host()
            .write_key_note(subject.source.pool(), &name, Some(&text));
        if let Err(error) = noted.or_else(|_| self.tell(subject, Action::Discard)) {
            tracing::warn!(%error, volume = subject.handle, "its copy in {} stays: destroy it by hand", subject.place);
        }
        self.copies.has_notes.send_replace(true);
    }

    fn discard_noted_in(&self, pool: &str) -> Result<(), Failure> {
        let host = self.copies.host();
        let Some(_entered) = self.copies.reconciler.pool_gates.enter(pool) else {
            return Ok(());
        };
        let place = Place {
            node: self.copies.node().to_owned(),
            base: pool.to_owned(),
        };
        let mut outcome = match self.copies.usable_pool(&place) {
            // This is run again when the pool is adopted.
            Err(failure)
                if [reason::POOL_FOREIGN, reason::POOL_FORGOTTEN].contains(&failure.reason) =>
            {
                return Ok(());
            }
            found => self.copies.remove_withdrawn(&found?),
        };
        for (name, text) in host
            .key_notes(pool)?
            .iter()
            .filter(|(name, _)| name.starts_with(&property_name(NOTE)))
        {
            let Ok(mut subject) = serde_json::from_str::<Subject>(text) else {
                continue;
            };
            // The pool may have been on another host when it got the note.
            subject.source.node.clone_from(&place.node);
            match self.tell(&subject, Action::Discard) {
                Err(failure)
                    if failure.reason != reason::DATASET_FOREIGN
                        && !self.is_gone(&subject.place, &failure)? =>
                {
                    outcome = Err(failure)
                }
                answer => {
                    if let Err(error) = answer {
                        tracing::warn!(%error, volume = subject.handle, "its copy in {} stays: destroy it by hand", subject.place);
                    }
                    host.write_key_note(pool, name, None)?;
                }
            }
        }
        outcome
    }
}

/// Does what the notes of all pools and the records of withdrawn volumes ask for. Blocks.
pub(in crate::agent::copies) fn discard_noted<S: Store, H: CopyHost>(copies: &Copies<S, H>) {
    let job = Job::new(copies, "");
    let outcomes = copies
        .host()
        .pool_names()
        .map(|pools| Vec::from_iter(pools.iter().map(|pool| job.discard_noted_in(pool))));
    if let Err(error) = outcomes.and_then(Result::<(), _>::from_iter) {
        tracing::debug!(%error, "some copies of deleted volumes are left for later");
        copies.has_notes.send_replace(true);
    }
}
