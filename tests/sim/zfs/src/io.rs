//! Reads and writes, and what a power cut leaves of them: the transaction groups that have ended, and the intent log.

use std::mem;
use std::time::Duration;

use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs::Error;

use crate::errors::{busy, no_space, refused};
use crate::{BLOCK, Block, Blocks, Moment, Pool, born_after, bytes_after};

/// How long a transaction group stays open after its first write (`zfs_txg_timeout`).
const TXG_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps a dataset or snapshot busy until [`Pool::close`] or a power cut. It follows renames.
#[derive(Debug)]
pub struct Handle {
    guid: u64,
    power_cuts: u64,
    purpose: Purpose,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose {
    Io,
    Send(Moment),
    Receive,
}

impl Pool {
    /// Sets the time since the Unix epoch, and ends the open transaction group if it is due.
    pub fn advance_to(&mut self, now: Duration) {
        self.now = now;
        if self
            .dirty_since
            .is_some_and(|since| now >= since + TXG_TIMEOUT)
        {
            self.sync();
        }
    }

    pub(crate) fn sync(&mut self) {
        for dataset in self.datasets.values_mut() {
            dataset.synced = None;
            dataset.logged.clear();
        }
        self.synced = self.sequence;
        self.dirty_since = None;
        // The uberblock.
        self.written += 4096;
    }

    /// Loses all that is only in memory: writes, keys and handles.
    pub fn power_cut(&mut self) {
        for dataset in self.datasets.values_mut() {
            if let Some(synced) = dataset.synced.take() {
                dataset.data = synced;
            }
            dataset.unreplayed.append(&mut dataset.logged);
            dataset.openers = 0;
            dataset.snapshots.iter_mut().for_each(|it| it.senders = 0);
            if let Some(keys) = &mut dataset.keys {
                keys.is_loaded = false;
            }
            if let Some(partial) = &mut dataset.partial {
                partial.is_running = false;
                partial.data.retain(|_, block| block.birth <= self.synced);
            }
        }
        self.power_cuts += 1;
        self.is_imported = false;
        self.dirty_since = None;
        self.written = 0;
    }

    /// Imports the pool after a power cut, which creates the devices of its zvols.
    pub fn import(&mut self) {
        self.is_imported = true;
        self.replay_zvols();
    }

    /// Whether it is imported. The other calls do not check that, so that a test can look at the disks of a machine that is off.
    pub fn is_imported(&self) -> bool {
        self.is_imported
    }

    /// The bytes that were written since the import.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Whether this is a zvol with a device.
    pub fn has_device(&self, name: &str) -> bool {
        self.is_imported
            && self
                .datasets
                .get(name)
                .is_some_and(|it| it.geometry.is_some() && !it.is_incomplete())
            && self.effective(name, "volmode") != Some("none")
            && self.check_unlocked(name).is_ok()
    }

    pub(crate) fn replay_zvols(&mut self) {
        let due = self
            .datasets
            .iter()
            .filter(|(name, it)| !it.unreplayed.is_empty() && self.has_device(name));
        for name in Vec::from_iter(due.map(|(name, _)| name.clone())) {
            self.replay(&name);
        }
    }

    fn replay(&mut self, name: &str) {
        let birth = self.next_birth();
        if let Some(dataset) = self
            .datasets
            .get_mut(name)
            .filter(|it| !it.unreplayed.is_empty())
        {
            for (at, write) in mem::take(&mut dataset.unreplayed) {
                dataset.data.insert(at, Block { write, birth });
            }
            self.sync();
        }
    }

    /// Opens the device of a zvol.
    pub fn open_device(&mut self, name: &str) -> Result<Handle, Error> {
        if !self.has_device(name) {
            return Err(refused(name, Errno::ENXIO, "it has no device"));
        }
        self.dataset_mut(name)?.openers += 1;
        self.handle(name, Purpose::Io)
    }

    /// Mounts a filesystem, which replays its intent log.
    pub fn mount(&mut self, name: &str) -> Result<Handle, Error> {
        self.check_unlocked(name)?;
        let dataset = self.dataset_mut(name)?;
        if dataset.geometry.is_some() {
            return Err(refused(name, Errno::EINVAL, "it is a zvol"));
        }
        if dataset.is_incomplete() {
            return Err(busy(name, "it is being received"));
        }
        dataset.openers += 1;
        self.replay(name);
        self.handle(name, Purpose::Io)
    }

    pub(crate) fn handle(&self, name: &str, purpose: Purpose) -> Result<Handle, Error> {
        Ok(Handle {
            guid: self.dataset(name)?.guid,
            power_cuts: self.power_cuts,
            purpose,
        })
    }

    /// Ends the use of a handle. Call it once. The last close of a dataset brings its writes to disk.
    pub fn close(&mut self, handle: &Handle) {
        let Ok(dataset) = self
            .name_of(handle)
            .and_then(|name| self.dataset_mut(&name))
        else {
            return;
        };
        match handle.purpose {
            Purpose::Io => {
                dataset.openers -= 1;
                if dataset.openers == 0 && dataset.synced.is_some() {
                    self.sync();
                }
            }
            Purpose::Send(moment) => dataset
                .snapshots
                .iter_mut()
                .filter(|it| it.moment == moment)
                .for_each(|it| it.senders -= 1),
            Purpose::Receive => dataset
                .partial
                .iter_mut()
                .for_each(|it| it.is_running = false),
        }
    }

    /// The present name of a handle's dataset. Fails after a power cut.
    pub fn name_of(&self, handle: &Handle) -> Result<String, Error> {
        let found = self
            .with_guid(handle.guid)
            .filter(|_| handle.power_cuts == self.power_cuts);
        found
            .map(|(name, _)| name.clone())
            .ok_or_else(|| refused("handle", Errno::EBADF, "the power was cut"))
    }

    /// The `volsize` or `refquota` in bytes; 0 if there is none.
    pub fn size_of(&self, handle: &Handle) -> u64 {
        self.with_guid(handle.guid).map_or(0, |(_, it)| {
            it.geometry
                .map_or_else(|| it.number("refquota"), |it| it.volsize)
        })
    }

    /// What a reader of a dataset or snapshot would find, after the replay of the intent log.
    pub fn read(&self, name: &str) -> Result<Blocks, Error> {
        if name.contains('@') {
            return Ok(born_after(&self.snapshot(name)?.data, 0).collect());
        }
        let dataset = self.dataset(name)?;
        let mut blocks = Blocks::from_iter(born_after(&dataset.data, 0));
        blocks.extend(&dataset.unreplayed);
        Ok(blocks)
    }

    /// Writes all of these blocks or none. Even an overwrite needs a free block, and the last write may exceed the `refquota`.
    pub fn write(&mut self, handle: &Handle, blocks: &Blocks) -> Result<(), Error> {
        let name = &self.name_of(handle)?;
        let dataset = self.dataset(name)?;
        if self.effective(name, "readonly") == Some("on") {
            return Err(refused(name, Errno::EROFS, "it is read-only"));
        }
        let takes_space = |at: &&u64| {
            dataset
                .data
                .get(at)
                .is_none_or(|old| old.birth <= dataset.shared_until())
        };
        let needed = blocks.keys().filter(takes_space).count().max(1) as u64 * BLOCK;
        if needed > self.free() + dataset.unused_reservation(&dataset.data) {
            return Err(no_space(name, "ENOSPC"));
        }
        if (1..=bytes_after(&dataset.data, 0)).contains(&dataset.number("refquota")) {
            return Err(no_space(name, "EDQUOT"));
        }
        let birth = self.note_write(blocks.len());
        let dataset = self.dataset_mut(name)?;
        dataset.synced.get_or_insert_with(|| dataset.data.clone());
        dataset.data.extend(
            blocks
                .iter()
                .map(|(&at, &write)| (at, Block { write, birth })),
        );
        match self.effective(name, "sync") {
            Some("always") => self.flush(handle),
            _ => Ok(()),
        }
    }

    /// Adds so many blocks to the open transaction group, and returns their birth.
    pub(crate) fn note_write(&mut self, blocks: usize) -> u64 {
        self.dirty_since.get_or_insert(self.now);
        self.written += blocks as u64 * BLOCK;
        self.next_birth()
    }

    /// Puts the dataset's earlier writes into the intent log, unless it has `sync=disabled`.
    pub fn flush(&mut self, handle: &Handle) -> Result<(), Error> {
        let name = &self.name_of(handle)?;
        if self.effective(name, "sync") != Some("disabled") {
            let synced = self.synced;
            let dataset = self.dataset_mut(name)?;
            dataset.logged = born_after(&dataset.data, synced).collect();
        }
        Ok(())
    }
}
