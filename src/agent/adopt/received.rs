//! Makes what `zfs receive` has brought count as this pool's own. The agent ignores received properties, since a backup has them too.

use zvolt_kernel::zfs::{self, Properties, Zfs};

use super::BackingDataset;
use super::copies::is_among_replicas;
use crate::agent::host::aside::{ASIDE, Aside, PURGE};
use crate::agent::host::copy_record::{COPY, CopyRecord, Role};
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::notes_dataset;
use crate::agent::host::properties::{NAMESPACES, property_name};
use crate::agent::host::real::zfs::write_user_properties;
use crate::agent::keys::notes;
use crate::model::names::{self, PROPERTY_PREFIX};

/// The native properties that a Volume's spec is read from, if they are the dataset's own.
const TUNING: [&str; 5] = [
    "compression",
    "logbias",
    "primarycache",
    "recordsize",
    "sync",
];

/// The original pool has given out more namespace IDs since it was sent. This many cover 256 starts of its agent.
const SKIPPED_IDS: u32 = 1 << 20;

/// The received properties that the dataset of a volume or a copy keeps when it is adopted; empty if none is zvolt's.
pub(super) fn of_dataset(zfs: &Zfs, name: &str) -> Result<Properties, zfs::Error> {
    let mut received = zfs.received_properties(name)?;
    received.retain(|key, text| is_kept(name, key, text));
    if !received.is_empty() {
        let native = zfs.received_native_properties(name)?.into_iter();
        received.extend(native.filter(|(key, _)| TUNING.contains(&key.as_str())));
    }
    if let Some(text) = received.get_mut(&property_name(ASIDE)) {
        // This pool numbers its transaction groups differently, so any snapshot may have been taken of the volume.
        let mut record = Aside::parse(text);
        record.served_until_txg = zfs.snapshots(name)?.last().map_or(0, |it| it.createtxg);
        *text = record.to_text();
    }
    Ok(received)
}

fn is_kept(dataset: &str, key: &str, text: &str) -> bool {
    if key == property_name(COPY) {
        // A backup that was sent from one of zvolt's replicas could never be served if it kept that role.
        return is_among_replicas(dataset) || CopyRecord::parse(text).role == Role::Served;
    }
    // A request to purge was meant for the original (rule 15).
    key.starts_with(PROPERTY_PREFIX) && key != property_name(PURGE)
}

/// Turns the received properties of a dataset, of its snapshots and of its pool's records into local ones. Blocks.
pub fn make_received_properties_local(backing: &BackingDataset) -> Result<(), Failure> {
    let zfs = Zfs::load().map_err(Failure::kernel)?;
    adopt_records(&zfs, names::pool_of(&backing.dataset)).map_err(Failure::kernel)?;
    if backing.received.is_empty() {
        return Ok(());
    }
    // Write the dataset's properties last. If we are interrupted, it is then still seen as a replica, and the next call starts over.
    for snapshot in &backing.snapshots {
        let properties = snapshot.user_properties.iter();
        for (key, value) in properties.filter(|(key, _)| key.starts_with(PROPERTY_PREFIX)) {
            let set = zfs.set_snapshot_property(&snapshot.name, key, value);
            set.map_err(Failure::kernel)?;
        }
    }
    // A running agent may rename or destroy the dataset once it is in the trash, and needs the record of its key for that.
    let mut properties = Vec::from_iter(&backing.received);
    properties.sort_by_key(|(key, _)| **key == property_name(ASIDE));
    write_user_properties(&zfs, &backing.dataset, properties.into_iter()).map_err(Failure::kernel)
}

/// Takes over the counter of namespace IDs, and the notes that keep a key. Notes that order a destruction may be out of date (rule 15).
fn adopt_records(zfs: &Zfs, pool: &str) -> Result<(), zfs::Error> {
    let received = |dataset: &str| match zfs.received_properties(dataset) {
        Err(zfs::Error::NotFound { .. }) => Ok(Properties::new()),
        found => found,
    };
    let dataset = notes_dataset(pool);
    let mut found = received(&dataset)?;
    found.retain(|name, _| notes::names_other_user(name));
    zfs.set_properties(&dataset, &found)?;

    let container = names::container(pool);
    let counter = property_name(NAMESPACES);
    match received(&container)?
        .get(&counter)
        .map(|text| text.parse::<u32>())
    {
        Some(Ok(next)) => {
            let next = next.saturating_add(SKIPPED_IDS);
            zfs.set_property(&container, &counter, &next.to_string())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_keeps_its_role_only_among_the_replicas_and_no_purge_is_taken_over() {
        let kept = |dataset, key, text| is_kept(dataset, &property_name(key), text);
        let replica = r#"{"role":"Replica"}"#;
        assert!(kept("tank/csi/replicas/v", COPY, replica));
        assert!(!kept("tank/csi/block/v", COPY, replica));
        assert!(kept("tank/csi/block/v", "handle", "v"));
        assert!(!kept("tank/csi/block/v", "purge", "1"));
    }
}
