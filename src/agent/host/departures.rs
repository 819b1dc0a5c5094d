//! A pool remembers the volumes that have left it for another one. A store that is restored to the time before a volume was Ready asks its
//! first host to create it, and nothing else there shows that it exists (rules 2 and 16).

use super::Host;
use super::failure::Failure;
use super::properties::property_name;
use crate::model::names;

/// The note with the tags of their UIDs, newest first.
const DEPARTED: &str = "departed";
/// So many fit into a ZFS property.
const MOST: usize = 480;

fn tag(uid: &str) -> String {
    format!("{:016x}", u64::from_be_bytes(names::tag(uid)))
}

fn read(host: &impl Host, pool: &str) -> Result<Vec<String>, Failure> {
    let text = host.key_notes(pool)?.remove(&property_name(DEPARTED));
    Ok(text
        .unwrap_or_default()
        .split_whitespace()
        .map(str::to_owned)
        .collect())
}

/// The caller holds the pool's lock.
pub(crate) fn note(host: &impl Host, pool: &str, uid: &str) -> Result<(), Failure> {
    let mut tags = read(host, pool)?;
    if tags.contains(&tag(uid)) {
        return Ok(());
    }
    tags.insert(0, tag(uid));
    tags.truncate(MOST);
    host.write_key_note(pool, &property_name(DEPARTED), Some(&tags.join(" ")))
}

/// Whether the volume with this UID has left the pool.
pub(crate) fn includes(host: &impl Host, pool: &str, uid: &str) -> Result<bool, Failure> {
    Ok(read(host, pool)?.contains(&tag(uid)))
}
