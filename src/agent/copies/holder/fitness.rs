//! Checks whether this host could serve a copy: in each round of a replica, and before a move or a failover.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::{Held, Visit};
use crate::agent::copies::protocol::{Examination, Purpose};
use crate::agent::copies::{Copies, busy, plan};
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::KEY;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::reserve::margin;
use crate::agent::host::zfs::DatasetAct;
use crate::agent::volumes::plan::preconditions;
use crate::model::names;
use crate::model::volume::{Provisioning, Volume, VolumeSpec, reason};
use crate::ops::{Locked as _, clock};
use crate::store::Store;

/// A pool with fewer free bytes counts as full.
const LEAST_FREE: u64 = 1 << 20;
/// How long a key source may take for a mere trial.
const KEY_LIMIT: Duration = Duration::from_secs(10);
/// For how long rounds rely on a key that has worked.
const KEY_MEMORY: Duration = Duration::from_secs(3600);
/// For how long they rely on a failure, and on the state of the NFS server.
const SHORT_MEMORY: Duration = Duration::from_secs(100);

/// Whether a key stays loaded after its check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::agent::copies) enum KeyUse {
    Try,
    Keep,
}

/// An outcome, and until when it holds.
type Remembered = (Result<(), Failure>, Instant);

/// The outcomes of the checks that cost too much for each round.
#[derive(Default)]
pub(in crate::agent::copies) struct RecentChecks(Mutex<BTreeMap<String, Remembered>>);

impl RecentChecks {
    fn get_or_run(
        &self,
        subject: String,
        memory: Duration,
        check: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let now = clock::now();
        if let Some((outcome, _)) = self.0.locked().get(&subject).filter(|(_, end)| now < *end) {
            return outcome.clone();
        }
        let outcome = check();
        let memory = if outcome.is_ok() {
            memory
        } else {
            SHORT_MEMORY
        };
        let mut all = self.0.locked();
        all.retain(|_, (_, end)| now < *end);
        all.insert(subject, (outcome.clone(), now + memory));
        outcome
    }
}

impl<S: Store, H: CopyHost> Visit<'_, S, H> {
    /// Checks the destination of a move, loads its key, and reserves its space.
    pub(super) fn check(&self, copy: &Held, spec: VolumeSpec) -> Result<(), Failure> {
        let copies = self.copies;
        let volume = self.moved(spec)?;
        copies.check_services(&volume)?;
        copies.check_key(&volume, copy, KeyUse::Keep)?;
        let base = copies.host().dataset(volume.spec.base())?;
        let is_thick = volume.spec.tuning.provisioning == Provisioning::Thick;
        let kept_free = base
            .filter(|_| is_thick)
            .map_or(0, |base| margin(&base.space));
        match copies.check_space(&volume, copy, kept_free)? {
            0 => Ok(()),
            // All its data is shared with the last snapshot, so the reservation takes just so many bytes more.
            needed => copies.set_reservation(
                copy,
                &(copy.dataset.space.refreservation + needed).to_string(),
            ),
        }
    }

    /// Says why a replica could not be served.
    pub(super) fn examine(
        &self,
        copy: &Held,
        asked: Examination,
    ) -> Result<Option<String>, Failure> {
        let copies = self.copies;
        let is_destination = asked.spec.move_to.as_ref() == Some(&self.subject.place);
        let volume = &self.moved(*asked.spec)?;
        // A cancelled move leaves its reservation.
        if !is_destination && copy.dataset.space.refreservation > 0 {
            copies.set_reservation(copy, "none")?;
        }
        let services = || copies.check_services(volume);
        let recent = &copies.recent_checks;
        let try_key = || copies.check_key(volume, copy, KeyUse::Try);
        let marked = asked
            .image
            .map_or(Ok(()), |image| copies.mark_image(volume, copy, image));
        let reachable = match volume.is_zvol() {
            true => services(),
            false => recent.get_or_run(
                format!(
                    "NFS {:?} {:?}",
                    volume.spec.authentication, volume.spec.nfs_export_cidrs
                ),
                SHORT_MEMORY,
                services,
            ),
        };
        let outcome = reachable
            .and_then(|()| copies.check_space(volume, copy, 0))
            .and_then(|_| match copy.dataset.property(KEY) {
                Some(key) => recent.get_or_run(key.to_owned(), KEY_MEMORY, try_key),
                None => try_key(),
            });
        Ok(outcome.and(marked).err().map(|failure| failure.message))
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Fails if nodes could not reach the volume on this host.
    pub(in crate::agent::copies) fn check_services(&self, volume: &Volume) -> Result<(), Failure> {
        match volume.is_zvol() {
            true => preconditions::check_node_secrets(volume, &self.reconciler.site),
            false => {
                preconditions::check_networks(volume, &self.reconciler.site)?;
                self.host().check_nfs(volume)
            }
        }
    }

    /// Fails unless this host can open the copy.
    pub(in crate::agent::copies) fn check_key(
        &self,
        volume: &Volume,
        copy: &Held,
        key_use: KeyUse,
    ) -> Result<(), Failure> {
        let Some(root) = copy
            .dataset
            .locked_by
            .as_ref()
            .filter(|_| volume.is_encrypted())
        else {
            return preconditions::check_unlocked(Some(&copy.dataset), &self.reconciler.site);
        };
        let load = DatasetAct::LoadKey {
            dataset: copy.name.clone(),
        };
        if key_use == KeyUse::Keep {
            return self.act(load);
        }
        self.host()
            .act_on_dataset(&load, clock::now() + KEY_LIMIT)?;
        if let Err(error) = self.zfs().unload_key(root) {
            tracing::debug!(%error, dataset = root, "its key has come into use, and stays loaded");
        }
        Ok(())
    }

    /// Returns the bytes that the copy has yet to reserve. Fails unless they are free, beside those that are `booked` for others.
    pub(in crate::agent::copies) fn check_space(
        &self,
        volume: &Volume,
        copy: &Held,
        booked: u64,
    ) -> Result<u64, Failure> {
        let space = &copy.dataset.space;
        let is_thick = volume.spec.tuning.provisioning == Provisioning::Thick;
        let needed = match is_thick {
            true => self
                .bytes_to_reserve(volume, copy)?
                .saturating_sub(space.unused_refreservation),
            false => 0,
        };
        // The copy's own figure depends on its quota and its reservation.
        let parent = self
            .host()
            .dataset(names::ancestors(&copy.name).nth(1).unwrap_or_default())?;
        let free = parent
            .ok_or_else(|| busy("the copy has vanished"))?
            .space
            .available
            .saturating_sub(booked);
        let place = volume.place();
        let message = match is_thick {
            true if free < needed => format!(
                "{place} has no space to reserve for this thick volume, which takes up to {} MiB: free some, or make the volume thin",
                volume.spec.capacity >> 20
            ),
            false if free < LEAST_FREE => format!("{place} has no space left: free some"),
            _ => return Ok(needed),
        };
        Err(Failure::transient(reason::NO_SPACE, message))
    }

    /// Only data that no snapshot shares counts towards a reservation. The snapshots of rounds go once the copy is served.
    fn bytes_to_reserve(&self, volume: &Volume, copy: &Held) -> Result<u64, Failure> {
        let full = match copy.dataset.volblocksize {
            Some(block) => {
                self.host()
                    .reservation_of_zvol(&volume.spec.pool, volume.spec.capacity, block)?
            }
            None => volume.spec.capacity,
        };
        let snapshots = self.host().snapshots(&copy.name)?;
        let unshared = match snapshots
            .iter()
            .rfind(|s| !matches!(plan::describe(s).purpose, Purpose::Round(_)))
        {
            Some(lasting) => self
                .zfs()
                .written_since(&copy.name, &lasting.name)
                .map_err(zfs_failure)?,
            None => copy.dataset.space.referenced,
        };
        Ok(full.saturating_sub(unshared))
    }

    fn set_reservation(&self, copy: &Held, value: &str) -> Result<(), Failure> {
        self.zfs()
            .set_property(&copy.name, "refreservation", value)
            .map_err(zfs_failure)
    }
}
