//! Declares the mounts of volumes stale. That needs only the store, so it works before their pool is imported.

use super::{Error, Objects, time};
use crate::model::object::{Verdict, set_condition};
use crate::model::volume::{Volume, reason};
use crate::model::write_cache::STALE_CONDITION;

/// Asks the agent to end the mounts of a volume. Returns the volume as it was written; `None` if no node has it over the network.
pub async fn declare(
    volumes: &impl Objects<Volume>,
    mut volume: Volume,
    cause: &str,
) -> Result<Option<Volume>, Error> {
    let name = volume.metadata.name.clone();
    let verdict = Verdict {
        kind: STALE_CONDITION,
        status: "True",
        reason: reason::WRITE_CACHE_LOST,
        message: cause,
    };
    while !volume.admissions().is_empty() {
        set_condition(
            &mut volume.status.conditions,
            verdict,
            volume.metadata.generation,
            &time::now(),
        );
        match volumes.update_status(volume).await {
            Err(Error::Conflict(..) | Error::NotFound(..)) => {}
            written => return written.map(Some),
        }
        match volumes.get(&name).await? {
            Some(newest) => volume = newest,
            None => break,
        }
    }
    Ok(None)
}
