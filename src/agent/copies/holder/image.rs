//! Keeps half of a restored image from being mounted after a failover.
//!
//! A backup tool writes the superblock first, so the image itself does not show whether it is whole. Instead, each snapshot of a raw
//! volume's replica records whether a node had the device at the time.

use zvolt_kernel::zfs::{Properties, Snapshot};

use super::Held;
use super::aside::is_of_round;
use crate::agent::copies::protocol::Image;
use crate::agent::copies::{Copies, plan};
use crate::agent::host::copies::CopyHost;
use crate::agent::host::copy_record::Role;
use crate::agent::host::dataset::Format;
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::{PARTIAL_IMAGE, property_name};
use crate::agent::host::snapshots::user_property;
use crate::model::volume::{Volume, VolumeMode, reason};
use crate::store::Store;

/// The user property of such a snapshot, and its values.
const IMAGE: &str = "image";
const OPEN: &str = "open";
const CLOSED: &str = "closed";

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// The snapshot of a replica that has its data as of this moment, or its newest data.
    fn snapshot_as_of(&self, copy: &Held, as_of: Option<i64>) -> Result<Option<Snapshot>, Failure> {
        if copy.role() != Role::Replica || copy.dataset.volsize.is_none() {
            return Ok(None);
        }
        let mut snapshots = self.host().snapshots(&copy.name)?;
        let found = Vec::from_iter(snapshots.iter().map(|s| plan::describe(s)));
        let at = as_of
            .into_iter()
            .chain([i64::MAX])
            .find_map(|moment| plan::position_as_of(&found, moment));
        Ok(at.map(|at| snapshots.swap_remove(at).snapshot))
    }

    /// Marks the snapshot with which a round has ended. An open image also marks the interrupted rounds before it, because one of those
    /// is committed if this one does not fit.
    pub(super) fn mark_image(
        &self,
        volume: &Volume,
        copy: &Held,
        image: Image,
    ) -> Result<(), Failure> {
        // In the first round after a conversion, the copy is still raw.
        if volume.spec.volume_mode != VolumeMode::Block && copy.dataset.format != Format::Raw {
            return Ok(());
        }
        let Some(snapshot) = self.snapshot_as_of(copy, None)? else {
            return Ok(());
        };
        let mark = |snapshot: &Snapshot, value: &str| {
            let mark = Properties::from([(property_name(IMAGE), value.to_owned())]);
            self.set_properties(&snapshot.name, &mark)
        };
        match (user_property(&snapshot, IMAGE), image) {
            (None | Some(OPEN), Image::Closed) => mark(&snapshot, CLOSED),
            (_, Image::Closed) => Ok(()),
            (_, Image::Open) => self
                .host()
                .snapshots(&copy.name)?
                .iter()
                .filter(|s| is_of_round(s) && user_property(s, IMAGE).is_none())
                .try_for_each(|s| mark(s, OPEN)),
        }
    }

    /// Refuses the failover of a converted volume to the time at which its image was being written.
    pub(in crate::agent::copies) fn check_image(
        &self,
        volume: &Volume,
        copy: &Held,
        as_of: Option<i64>,
    ) -> Result<(), Failure> {
        plan::check_converted(volume, &copy.name, &copy.dataset.format)?;
        if as_of.is_some()
            && volume.filesystem_on_zvol().is_some()
            && let Some(snapshot) = self.snapshot_as_of(copy, as_of)?
            && user_property(&snapshot, IMAGE) == Some(OPEN)
        {
            let message = format!(
                "at the moment of its group, the volume may have had only a part of the restored image: restore the backup again; if you \
                 know that it was complete, run zfs set {}={CLOSED} {}",
                property_name(IMAGE),
                snapshot.name
            );
            return Err(Failure::permanent(reason::DATASET_MISSING, message));
        }
        Ok(())
    }

    /// Keeps a raw replica that takes over from being converted, unless it is known to be of a time when no node had the volume.
    /// One without any mark is from an older agent, and passes. After an interrupted round, the snapshot before it still has its mark.
    pub(in crate::agent::copies) fn note_partial_image(&self, copy: &Held) -> Result<(), Failure> {
        if copy.dataset.format == Format::Raw
            && let Some(snapshot) = self.snapshot_as_of(copy, None)?
            && user_property(&snapshot, IMAGE) != Some(CLOSED)
            && self
                .host()
                .snapshots(&copy.name)?
                .iter()
                .any(|s| user_property(s, IMAGE).is_some())
        {
            self.set_properties(
                &copy.name,
                &Properties::from([(property_name(PARTIAL_IMAGE), "yes".to_owned())]),
            )?;
        }
        Ok(())
    }
}
