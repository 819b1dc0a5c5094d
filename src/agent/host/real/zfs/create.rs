//! Creates datasets, and the parent datasets that they inherit from.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use zvolt_kernel::mount;
use zvolt_kernel::zfs::{self, FilesystemSpec, ZvolSpec};

use super::zvols::DEVICE_TIMEOUT;
use super::{format, mount_dataset, write_user_properties};
use crate::agent::host::access::dataset_of;
use crate::agent::host::dataset::pool_of;
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::{NAMESPACES, property_name};
use crate::agent::host::real::keys::job::NewDataset;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::agent::host::real::{KernelHost, access};
use crate::agent::host::reserve;
use crate::model::names;
use crate::model::volume::{Provisioning, reason};
use crate::ops::Locked as _;

/// Tells tools that snapshot whole pools to skip volumes, because a foreign snapshot keeps a deleted volume around. An administrator who
/// wants such snapshots can set another value.
const NO_AUTO_SNAPSHOTS: (&str, &str) = ("com.sun:auto-snapshot", "false");

/// How long a volume waits while another one sets up their base.
const SETUP_LIMIT: Duration = Duration::from_secs(30);

impl KernelHost {
    pub(super) fn create(
        &self,
        spec: &ZvolSpec,
        provisioning: Provisioning,
        key: Option<&str>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let (pool, base) = (pool_of(&spec.dataset), names::base_of(&spec.dataset));
        self.ensure_parent_datasets(base)?;
        let mut spec = spec.clone();
        if provisioning == Provisioning::Thick {
            let bytes = self.full_reservation(pool, spec.volsize, spec.volblocksize)?;
            let reservation = ("refreservation".to_owned(), bytes.to_string());
            spec.properties.push(reservation);
        }
        self.zvols.expect_device(&spec.dataset);
        let created = match key {
            Some(key) => self.create_encrypted(key, NewDataset::from(&spec), deadline),
            None => match self.zfs.create_zvol(&spec) {
                Err(zfs::Error::Exists { .. }) => {
                    return self.finish_creation(&spec.dataset, None, &spec.user_properties);
                }
                created => created.map_err(zfs_failure),
            },
        };
        created.inspect_err(|_| {
            self.zvols.stop_expecting(&spec.dataset);
            self.forget_parent_datasets(base);
        })
    }

    pub(super) fn create_filesystem(
        &self,
        spec: &FilesystemSpec,
        key: Option<&str>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.ensure_filesystem_parent(names::base_of(&spec.dataset))?;
        if let Some(key) = key {
            return self.create_encrypted(key, NewDataset::from(spec), deadline);
        }
        match self.zfs.create_filesystem(spec) {
            Ok(()) => Ok(()),
            Err(zfs::Error::Exists { .. }) => {
                self.finish_creation(&spec.dataset, None, &spec.user_properties)
            }
            Err(error) => Err(zfs_failure(error)),
        }
    }

    /// Creates the parent datasets of filesystem volumes if they are missing. ZFS does not automatically mount anything below them.
    pub(crate) fn ensure_filesystem_parent(&self, base: &str) -> Result<(), Failure> {
        let parent = names::filesystem_parent(base);
        self.ensure_parent(&parent, &[("snapdir", "hidden")])
    }

    /// Creates the dataset into which copies are received, if it is missing.
    pub(crate) fn ensure_replica_parent(&self, base: &str) -> Result<(), Failure> {
        self.ensure_parent(
            &names::replica_parent(base),
            &[("volmode", "none"), ("snapdev", "hidden")],
        )
    }

    /// Creates a parent dataset of volumes if it is missing, and sets the `inherited` properties on it. Also sets `readonly=off` and
    /// disables automatic snapshots, unless an administrator has set those properties on the parent itself.
    fn ensure_parent(&self, parent: &str, inherited: &[(&str, &str)]) -> Result<(), Failure> {
        let base = names::base_of(parent);
        // Otherwise each volume of a burst would repeat this work, or take the space before the reserve has it.
        let lock = self.base_locks.lock(base, Instant::now() + SETUP_LIMIT);
        let _lock = lock.map_err(|_| {
            let message = format!(
                "zvolt's own datasets in {base} wait for the disks: see zpool status {}",
                pool_of(base)
            );
            Failure::transient(reason::BUSY, message)
        })?;
        let found = match self.zfs.properties_and_sources(parent) {
            Err(zfs::Error::NotFound { .. }) => {
                // The volume does not need them all. The next call reports those that it does need.
                if let Err(error) = self.create_own_datasets(base) {
                    tracing::debug!(%error, parent, "not all of zvolt's datasets were created");
                }
                self.create_parent(parent).map_err(zfs_failure)?;
                self.prepare_for_full_pool(base);
                self.zfs.properties_and_sources(parent)
            }
            found => found,
        };
        let found = found.map_err(zfs_failure)?;
        let differs = |(property, value): &&(&str, &str)| {
            found.properties.get(*property).is_none_or(|v| v != value)
        };
        let defaults = [NO_AUTO_SNAPSHOTS, ("readonly", "off")];
        let is_unset = |(property, _): &&(&str, &str)| !found.own.contains_key(*property);
        let wrong = inherited.iter().filter(differs);
        let wrong = Vec::from_iter(wrong.chain(defaults.iter().filter(is_unset)));
        at_once(&wrong, |(property, value)| {
            self.zfs.set_property(parent, property, value)
        })
        .map_err(zfs_failure)
    }

    /// Creates all of zvolt's own datasets that the first volume of a base waits for.
    fn create_own_datasets(&self, base: &str) -> Result<(), Failure> {
        let pool = pool_of(base);
        self.create_containers(base).map_err(zfs_failure)?;
        let for_keys = self.access.settings.mode.map(|_| dataset_of(pool));
        let mut datasets = Vec::from_iter(for_keys.clone());
        for base in BTreeSet::from([pool, base]) {
            datasets.extend(reserve::needed_datasets(
                base,
                reserve::size_in(self, base)?,
            ));
        }
        let create = |dataset: &String| match for_keys.as_ref() == Some(dataset) {
            true => access::file::create_dataset(&self.zfs, pool),
            false => self.create_empty(dataset),
        };
        at_once(&datasets, create).map_err(zfs_failure)
    }

    /// Does not wait for the next report, because the first volume may take all the space.
    fn prepare_for_full_pool(&self, base: &str) {
        let mut bases = BTreeSet::from([pool_of(base), base]).into_iter();
        if let Err(error) = bases.try_for_each(|base| reserve::prepare(self, base)) {
            tracing::debug!(%error, base, "the working reserve is made later");
        }
    }

    /// Creates a parent dataset of volumes and its container. It never creates the base, which belongs to the user, and fails if that is
    /// missing.
    pub(super) fn create_parent(&self, parent: &str) -> Result<(), zfs::Error> {
        let base = names::base_of(parent);
        self.create_containers(base)?;
        self.create_empty(parent)?;
        // Reserve the room for the keys of nodes now, because the first volume may take all the rest.
        match self.access.settings.mode.is_some() {
            true => access::file::create_dataset(&self.zfs, pool_of(base)),
            false => Ok(()),
        }
    }

    /// The pool's own container comes first, even for another base: it records which cluster and which host the volumes belong to.
    fn create_containers(&self, base: &str) -> Result<(), zfs::Error> {
        self.create_empty(&names::container(pool_of(base)))?;
        self.create_empty(&names::container(base))
    }

    /// Creates a filesystem that is never mounted, unless it exists.
    pub(super) fn create_empty(&self, dataset: &str) -> Result<(), zfs::Error> {
        // Look first: if the key of a dataset is not loaded, ZFS refuses to create a child even if that exists already.
        if self.zfs.exists(dataset)? {
            return Ok(());
        }
        match self.zfs.create_parent_filesystem(dataset) {
            Err(zfs::Error::Exists { .. }) => Ok(()),
            created => created,
        }
    }

    /// Handles a creation that found the dataset already there. If a power cut left it without its user properties, this writes them. If it
    /// has any of them, the next observation decides who owns it.
    pub(crate) fn finish_creation(
        &self,
        dataset: &str,
        origin: Option<&str>,
        user_properties: &[(String, String)],
    ) -> Result<(), Failure> {
        let found = self.zfs.properties(dataset).map_err(zfs_failure)?;
        if user_properties
            .iter()
            .any(|(property, _)| found.contains_key(property))
        {
            return Ok(());
        }
        // Take the dataset only if it looks newly created: a clone of the right origin, an empty filesystem, or a blank zvol.
        let is_new = match origin {
            Some(origin) => found.get("origin").is_some_and(|found| found == origin),
            None if names::is_filesystem(dataset) => {
                let tree = mount_dataset(dataset)?;
                mount::is_empty(&tree)?
            }
            None => {
                let deadline = Instant::now() + DEVICE_TIMEOUT;
                let device = self.zvols.appear(dataset, deadline)?.device;
                format::is_blank(&device)?
            }
        };
        if !is_new {
            return Err(Failure::permanent(
                reason::DATASET_FOREIGN,
                format!(
                    "{dataset} is there, holds something, and no property says whose it is: rename it out of the way, or \
                     delete the claim"
                ),
            ));
        }
        let pairs = user_properties.iter().map(|(key, value)| (key, value));
        write_user_properties(&self.zfs, dataset, pairs).map_err(zfs_failure)
    }

    /// Makes the next creation check the parent datasets again, because they may be gone.
    pub(crate) fn forget_parent_datasets(&self, base: &str) {
        self.parent_datasets.locked().remove(base);
    }

    /// Creates the container of a base and `block` in it, if they are missing. Zvols inherit `volmode=dev` and `snapdev=hidden` from the
    /// latter, so each zvol has a device and its snapshots have none. It starts no counter of namespace IDs, which would hide one that
    /// `zfs receive` brings later.
    pub(super) fn ensure_block_parent(&self, base: &str) -> Result<(), Failure> {
        let devices = [("volmode", "dev"), ("snapdev", "hidden")];
        self.ensure_parent(&names::block_parent(base), &devices)
    }

    /// Makes a base ready for a zvol, if this has not been done yet.
    pub(crate) fn ensure_parent_datasets(&self, base: &str) -> Result<(), Failure> {
        let pool = pool_of(base);
        let state = self.zfs.pool_state(pool).map_err(zfs_failure)?;
        let missing = || {
            zfs_failure(zfs::Error::NotFound {
                name: pool.to_owned(),
            })
        };
        let guid = state.ok_or_else(missing)?.guid;
        if self.parent_datasets.locked().get(base) == Some(&guid) {
            return Ok(());
        }
        self.ensure_block_parent(base)?;
        // Without a counter this is the pool's first zvol, and no report has finished a set-up that was interrupted.
        let records = self.zfs.properties(&names::container(pool));
        if records.is_ok_and(|found| !found.contains_key(&property_name(NAMESPACES))) {
            self.prepare_for_full_pool(base);
        }
        self.parent_datasets.locked().insert(base.to_owned(), guid);
        self.namespace_ids.reserve_ahead(pool, guid);
        Ok(())
    }

    /// The `refreservation` of a thick zvol: what it takes in this pool when it is full, which is more than its size.
    pub(crate) fn full_reservation(
        &self,
        pool: &str,
        volsize: u64,
        block: u64,
    ) -> Result<u64, Failure> {
        self.zfs
            .reservation_for(pool, volsize, block)
            .map_err(zfs_failure)
    }
}

/// Makes a change for each item, all at the same time, so that they share their transaction groups. Returns the first error.
fn at_once<T: Sync>(
    items: &[T],
    change: impl Fn(&T) -> Result<(), zfs::Error> + Sync,
) -> Result<(), zfs::Error> {
    thread::scope(|scope| {
        let spawn = |item| {
            let change = &change;
            thread::Builder::new().spawn_scoped(scope, move || change(item))
        };
        let threads = Vec::from_iter(items.iter().map(spawn));
        threads
            .into_iter()
            .zip(items)
            .try_for_each(|(thread, item)| match thread {
                Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
                Err(_) => change(item),
            })
    })
}
