//! A stream has no properties, and a snapshot without them counts as foreign. So they are noted before it arrives, in case of a crash.

use zvolt_kernel::zfs::Properties;

use super::Held;
use crate::agent::copies::Copies;
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::property_name;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::model::names;
use crate::store::Store;

/// The user property with the GUID and the properties of the snapshot that a copy is receiving, as JSON.
pub(super) struct Note {
    dataset: String,
    property: String,
}

impl Note {
    /// The parent dataset has it until the copy `name` has a record.
    pub(super) fn of(name: &str, copy: Option<&Held>) -> Self {
        let (parent, handle) = name.rsplit_once('/').unwrap_or_default();
        let has_record = copy.is_some_and(|copy| copy.record.is_some());
        let tag = u64::from_be_bytes(names::tag(handle));
        Self {
            dataset: if has_record { name } else { parent }.to_owned(),
            property: property_name(&format!("incoming.{tag:016x}")),
        }
    }

    pub(super) fn write(
        &self,
        host: &impl CopyHost,
        guid: u64,
        properties: &Properties,
    ) -> Result<(), Failure> {
        let text = serde_json::to_string(&(guid, properties)).map_err(Failure::kernel)?;
        host.zfs()
            .set_property(&self.dataset, &self.property, &text)
            .map_err(zfs_failure)
    }

    /// Gives the snapshot of the copy `name` its properties if it has arrived, and removes the note.
    fn settle(&self, host: &impl CopyHost, name: &str) -> Result<(), Failure> {
        let found = host.dataset(&self.dataset)?;
        let Some(text) = found
            .as_ref()
            .and_then(|found| found.own.get(&self.property))
        else {
            return Ok(());
        };
        if let Ok((guid, properties)) = serde_json::from_str::<(u64, Properties)>(text)
            && let Some(arrived) = host.snapshots(name)?.iter().find(|s| s.guid == guid)
        {
            host.zfs()
                .set_properties(&arrived.name, &properties)
                .map_err(zfs_failure)?;
        }
        self.remove(host)
    }

    pub(super) fn remove(&self, host: &impl CopyHost) -> Result<(), Failure> {
        host.zfs()
            .inherit_property(&self.dataset, &self.property)
            .map_err(zfs_failure)
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Settles the note that a killed agent has left. A failure must not hold up a failover or a deletion.
    pub(super) fn settle_incoming(&self, name: &str, copy: Option<&Held>) {
        let note = Note::of(name, copy);
        let has_none = copy.is_some_and(|copy| {
            copy.name == note.dataset && !copy.dataset.own.contains_key(&note.property)
        });
        if !has_none && let Err(error) = note.settle(self.host(), name) {
            tracing::debug!(%error, name, "its newest snapshot may get its properties only later");
        }
    }
}
