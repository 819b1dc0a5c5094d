//! Changes the key of an encryption root once for each label.
//!
//! On a slow pool, ZFS commits the new key only after the helper process has given up. So we remember the old key, and a retry looks
//! whether it has changed. A restart forgets that, which only costs one more key.

use std::time::Instant;

use super::job::Job;
use crate::agent::host::failure::Failure;
use crate::agent::host::key_record::KeyRecord;
use crate::agent::host::keys::SourceKind;
use crate::agent::host::properties::{KEY, property_name};
use crate::agent::host::real::KernelHost;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::model::volume::reason;
use crate::ops::Locked as _;

/// A rotation that has begun, and whose label is not written yet.
#[derive(Debug, Clone)]
pub(super) struct Rotation {
    label: String,
    before: KeyState,
}

/// What ZFS says about the key of a dataset.
#[derive(Debug, Clone)]
struct KeyState {
    /// The GUID of the dataset.
    guid: Option<String>,
    root: String,
    /// The root's record in `keylocation`, which changes together with the key. A replica has only the user property.
    record: Option<KeyRecord>,
    /// The root's user property with the record.
    property: Option<String>,
}

impl KernelHost {
    /// Gives the dataset's encryption root a new key, unless an earlier try with this label has. The caller must hold the key's lock.
    pub(super) fn change_key_once(
        &self,
        dataset: &str,
        reference: &str,
        label: &str,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let mut now = self.key_state(dataset)?;
        let earlier = self.keys.rotations.locked().get(dataset).cloned();
        let earlier = earlier.filter(|it| it.label == label && it.before.guid == now.guid);
        if let Some(Rotation { before, .. }) = earlier {
            if now.record == before.record
                && let Some(text) = &now.property
            {
                // Wait for a change that is still queued. This takes one transaction group, and a sync of the pool would take three.
                self.set_record(&now.root, text)?;
                now = self.key_state(dataset)?;
            }
            if let Some(new) = now.record.as_ref().filter(|_| now.record != before.record) {
                let text = new.to_string();
                return match now.property.as_ref() == Some(&text) {
                    true => Ok(()),
                    false => self.set_record(&now.root, &text),
                };
            }
        }
        let rotation = Rotation {
            label: label.to_owned(),
            before: now,
        };
        let rotations = &self.keys.rotations;
        rotations.locked().insert(dataset.to_owned(), rotation);
        let change = Job::Change(dataset.to_owned());
        let outcome = self.keys.run(SourceKind::of(reference), change, deadline);
        // Only a timeout can leave a change queued.
        if outcome.as_ref().is_err_and(|e| e.reason != reason::KERNEL) {
            self.forget_rotation(dataset);
        }
        outcome
    }

    pub(super) fn forget_rotation(&self, dataset: &str) {
        self.keys.rotations.locked().remove(dataset);
    }

    fn key_state(&self, dataset: &str) -> Result<KeyState, Failure> {
        let own = self.zfs.properties(dataset).map_err(zfs_failure)?;
        let root = own.get("encryptionroot").map_or(dataset, String::as_str);
        let found = self.zfs.properties(root).map_err(zfs_failure)?;
        let property = found.get(&property_name(KEY));
        let mut texts = found.get("keylocation").into_iter().chain(property);
        Ok(KeyState {
            guid: own.get("guid").cloned(),
            root: root.to_owned(),
            record: texts.find_map(|text| KeyRecord::parse(text)),
            property: property.cloned(),
        })
    }

    fn set_record(&self, root: &str, text: &str) -> Result<(), Failure> {
        let set = self.zfs.set_property(root, &property_name(KEY), text);
        set.map_err(zfs_failure)
    }
}
