//! Keeps the key of a deleted volume for a time, because backups that zvolt knows nothing of may need it.

use super::acts::OwnKey;
use super::keeper::{KeyKeeper, now};
use super::notes;
use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::store::Store;

/// The reason that we report for keeping such a key.
pub(super) const HELD: &str = "the keepDeletedKey of a deleted volume is not over";

impl<S: Store, H: Host> KeyKeeper<'_, S, H> {
    /// Keeps a key for at least so many seconds from now.
    pub(super) fn hold(&self, key: &OwnKey, seconds: u64) -> Result<(), Failure> {
        let until = self
            .held_until(&key.pool, &key.reference)?
            .max(now().saturating_add(seconds));
        self.host.write_key_note(
            &key.pool,
            &notes::held_name(&key.reference),
            Some(&until.to_string()),
        )
    }

    pub(super) fn is_held(&self, pool: &str, reference: &str) -> Result<bool, Failure> {
        Ok(self.held_until(pool, reference)? > now())
    }

    /// A note that cannot be read keeps the key for good.
    fn held_until(&self, pool: &str, reference: &str) -> Result<u64, Failure> {
        let note = self
            .host
            .key_notes(pool)?
            .remove(&notes::held_name(reference));
        Ok(note.map_or(0, |text| text.parse().unwrap_or(u64::MAX)))
    }
}
