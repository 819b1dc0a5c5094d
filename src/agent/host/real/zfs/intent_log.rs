//! Replays the intent log of a dataset before a snapshot is taken of it (rule 14).

use std::time::Instant;

use zvolt_kernel::error::Errno;

use super::mount_dataset;
use super::zvols::DEVICE_TIMEOUT;
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::KeyHost as _;
use crate::agent::host::real::KernelHost;
use crate::agent::host::zfs::Datasets as _;
use crate::model::volume::reason;

impl KernelHost {
    /// Makes ZFS replay the intent log of a dataset. After a power cut, the log contains the last writes that fsync confirmed, and a
    /// snapshot would miss them. ZFS replays the log when it creates the device of a zvol, or when a filesystem is mounted.
    pub(crate) fn replay_intent_log(&self, name: &str) -> Result<(), Failure> {
        let Some(dataset) = self.dataset(name)? else {
            return Ok(()); // The snapshot itself will fail.
        };
        let deadline = Instant::now() + DEVICE_TIMEOUT;
        match (&dataset.locked_by, dataset.key_reference()) {
            (None, _) => {}
            (Some(_), Some(_)) => self.load_keys(vec![name.to_owned()], deadline)?,
            (Some(root), None) => {
                return Err(Failure::transient(
                    reason::KEY_NOT_LOADED,
                    format!(
                        "without its key, ZFS cannot recover the last writes to {name}, and a snapshot could lack them: \
                         zfs load-key {root}"
                    ),
                ));
            }
        }
        match dataset.volsize {
            Some(_) => self.zvols.appear(name, deadline).map(drop),
            None => match mount_dataset(name) {
                // It is mounted read-only already.
                Err(error) if error.errno == Errno::EBUSY => Ok(()),
                mounted => mounted.map(drop).map_err(Failure::kernel),
            },
        }
    }
}
