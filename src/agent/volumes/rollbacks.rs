//! Answers the rollback of a volume that is in use (rule 14).

use super::status;
use crate::agent::host::Host;
use crate::agent::reconcile::Reconciler;
use crate::model::event;
use crate::model::volume::Volume;
use crate::store::{Store, time};

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Notes that the volume's dataset was rolled back. `zfs rollback` does that even while the dataset is in use.
    pub(crate) fn note_rolled_back(&self, volume: &Volume) {
        let cause = format!("{} was rolled back while it was in use", volume.dataset());
        self.record_stale_mounts(volume, &cause);
        if volume
            .local_consumer()
            .is_some_and(|local| volume.is_published(&local))
        {
            let message = format!(
                "{cause}, and pods on the storage host cannot be cut off: stop them at once, and then repeat the rollback"
            );
            let mut warned = volume.clone();
            status::set_lost(&mut warned.status, &message, volume, &time::now());
            for event in event::of_volume(volume, &warned) {
                self.store.publish_event(event);
            }
        }
    }
}
