//! Sets datasets aside.

use std::time::Instant;

use super::{Effects, Reconciler};
use crate::agent::host::Host;
use crate::agent::host::aside::{
    ASIDE, Aside, Cause, PURGE, Purge, is_renamed, is_set_aside, name_aside,
};
use crate::agent::host::dataset::{Dataset, is_deleted};
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::property_name;
use crate::agent::host::snapshots::{Owner, owner};
use crate::agent::host::zfs::DatasetAct;
use crate::store::{Store, time};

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
        // A write that times out may still take effect.
        self.trash.note(name, guid);
        let act = DatasetAct::Set {
            dataset: name.to_owned(),
            guid,
            property: property_name(ASIDE),
            value: record.to_text(),
        };
        self.host.act_on_dataset(&act, deadline)?;
        // A round may have found no record meanwhile, and forgotten the dataset.
        self.trash.note(name, guid);
        Ok(())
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
        })
        .inspect_err(|_| drop(self.trash.note(&to, found.guid)))?;
        self.trash.forget(name);
        self.trash.note(&to, found.guid);
        Ok(to)
    }

    /// Sets aside a dataset that is kept for its snapshots, and could not go below `deleted`, as in a full pool or over a quota.
    pub(super) fn keep_in_place(
        &self,
        name: &str,
        refusal: Failure,
        deadline: Instant,
        effects: &mut Effects,
    ) -> Result<(), Failure> {
        let found = self.host.dataset(name)?.ok_or(refusal)?;
        let record = Aside::new(
            Cause::Snapshots,
            name,
            &self.host.snapshots(name)?,
            &time::now(),
        );
        self.set_aside(name, &found, &record, deadline, effects)
            .map(drop)
    }

    /// Before a deleted clone takes over the snapshots of `from`: no leave to destroy its own foreign snapshots may cover those (rule 15).
    pub(super) fn guard_foreign_snapshots(
        &self,
        from: &str,
        clone: &str,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let Some(found) = self
            .host
            .dataset(clone)?
            .filter(|found| is_set_aside(found) || is_deleted(clone))
        else {
            return Ok(());
        };
        let all = self.host.snapshots(from)?;
        let mut moving = all
            .iter()
            .rev()
            .skip_while(|s| Some(&s.name) != found.origin.as_ref());
        let Some(newest) = moving.find(|s| owner(s) == Owner::Foreign) else {
            return Ok(());
        };
        let mut record = Aside::of(&found)
            .unwrap_or_else(|| Aside::new(Cause::Snapshots, clone, &[], &time::now()));
        record.served_until_txg = record.served_until_txg.max(newest.createtxg);
        if Purge::of(&found, &record) == Some(Purge::ForeignSnapshots) {
            let act = DatasetAct::Set {
                dataset: clone.to_owned(),
                guid: found.guid,
                property: property_name(PURGE),
                value: Purge::Data.to_text(&record),
            };
            self.host.act_on_dataset(&act, deadline)?;
        }
        self.write_aside(clone, found.guid, &record, deadline)
    }
}
