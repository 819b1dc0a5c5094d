//! Makes the status of a copy say what its pool shows.

use super::Job;
use super::route::Route;
use super::source::Source;
use crate::agent::copies::plan;
use crate::agent::copies::protocol::{Action, Found};
use crate::agent::host::copies::CopyHost;
use crate::agent::host::copy_record::{Role, label};
use crate::agent::host::failure::Failure;
use crate::model::volume::Volume;
use crate::model::volume::copies::{CopyState, CopyStatus, MovePhase, Place};
use crate::model::{event, truncate};
use crate::store::Store;

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    /// Records that a place has no complete copy, as after its pool was rebuilt.
    pub(super) fn note_incomplete(
        &self,
        volume: &mut Volume,
        place: &Place,
    ) -> Result<(), Failure> {
        self.update_copy(volume, place, |copy| {
            copy.as_of = None;
            copy.group.clear();
        })
    }

    /// Gives a copy another try if only an earlier agent has found it diverged, and it was never served. Older versions took a foreign
    /// snapshot for a divergence. Returns whether it follows again.
    pub(super) fn revive(
        &self,
        volume: &mut Volume,
        source: &Source,
        copy: &CopyStatus,
    ) -> Result<bool, Failure> {
        let handle = &volume.metadata.name;
        let place = &copy.place;
        let is_doubtful = copy.state == CopyState::Diverged
            && (copy.as_of.is_some() || copy.sent_bytes > 0)
            && plan::destinations(volume).any(|wanted| wanted == place)
            && !self
                .copies
                .attempts
                .of(handle, &label(handle, place))
                .has_diverged;
        if !is_doubtful {
            return Ok(false);
        }
        let found: Found = self.ask(&source.subject(volume, place), Action::Observe)?;
        let may_follow = found
            .record
            .is_none_or(|record| record.role == Role::Replica)
            && plan::base(&found.snapshots, &source.snapshots, &source.bookmarks).is_ok();
        if may_follow {
            self.update_copy(volume, place, |copy| copy.state = CopyState::Following)?;
        }
        Ok(may_follow)
    }

    /// Warns once if the copy of a plain volume is going to be encrypted. Storing it plain would defeat the purpose of its parent's key.
    pub(super) fn warn_of_key(&self, route: &mut Route) -> Result<(), Failure> {
        let (Some(root), None) = (
            &route.found.inherited_key,
            &route.source.dataset.encryption_root,
        ) else {
            return Ok(());
        };
        if self.tally(route, |tally| {
            std::mem::replace(&mut tally.has_warned_of_key, true)
        }) {
            return Ok(());
        }
        let place = &route.subject.place;
        let note = format!(
            "the volume is not encrypted, but its copy in {place} gets the key of {}. Once it is served there, its replica is sent anew \
             and needs that key too: keep the key outside of {}, or choose a destination without encryption",
            truncate(root, 255),
            place.node
        );
        tracing::warn!(volume = route.subject.handle, "{note}");
        for event in event::of_gained_key(&route.volume, note.clone()) {
            self.copies.store().publish_event(event);
        }
        match route.is_for_move() {
            true => self.update(&mut route.volume, |v| {
                v.delay_move(MovePhase::Copying, &note)
            }),
            false => Ok(()),
        }
    }
}
