//! Sets datasets aside.

use std::time::Instant;

use super::{Effects, Reconciler};
use crate::agent::host::Host;
use crate::agent::host::aside::{ASIDE, Aside, is_renamed, name_aside};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::property_name;
use crate::agent::host::zfs::DatasetAct;
use crate::store::Store;

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Puts a dataset that nobody uses into the trash, and returns its name there. If it has snapshots, the caller holds the pool's lock.
    pub(crate) fn set_aside(
        &self,
        name: &str,
        found: &Dataset,
        record: &Aside,
        deadline: Instant,
        effects: &mut Effects,
    ) -> Result<String, Failure> {
        self.write_aside(name, found.guid, record, deadline)?;
        let name = self
            .move_aside(name, found, deadline, effects)
            .unwrap_or_else(|error| {
                tracing::warn!(%error, dataset = name, "it keeps its name in the trash for now");
                name.to_owned()
            });
        tracing::info!(dataset = name, cause = ?record.cause, "it is in the trash: see zvolt trash list");
        Ok(name)
    }

    pub(crate) fn write_aside(
        &self,
        name: &str,
        guid: u64,
        record: &Aside,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let act = DatasetAct::Set {
            dataset: name.to_owned(),
            guid,
            property: property_name(ASIDE),
            value: record.to_text(),
        };
        self.host.act_on_dataset(&act, deadline)
    }

    /// Takes the reservation, the device and the name from a dataset that is set aside. Returns its new name.
    pub(crate) fn move_aside(
        &self,
        name: &str,
        found: &Dataset,
        deadline: Instant,
        effects: &mut Effects,
    ) -> Result<String, Failure> {
        if is_renamed(name) {
            return Ok(name.to_owned());
        }
        let mut act = |act: DatasetAct| self.act(&act.into(), deadline, effects);
        if found.space.refreservation > 0 {
            act(DatasetAct::Unreserve {
                dataset: name.to_owned(),
            })?;
        }
        if found.volsize.is_some() && found.own.get("volmode").is_none_or(|mode| mode != "none") {
            act(DatasetAct::Set {
                dataset: name.to_owned(),
                guid: found.guid,
                property: "volmode".into(),
                value: "none".into(),
            })?;
        }
        let to = name_aside(name, found.guid);
        act(DatasetAct::Rename {
            from: name.to_owned(),
            to: to.clone(),
        })?;
        Ok(to)
    }
}
