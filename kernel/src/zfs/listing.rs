//! Lists the children or the snapshots of a dataset. With thousands of them on slow disks, that takes minutes in a pool that works.
//!
//! So the timeout counts from the last dataset that was read. A listing that is given up ends at the next one, because it blocks all other
//! calls on its pool.

use std::ffi::CString;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::dataset::open_dataset;
use super::ffi::handle::{Dataset, Relatives};
use super::{DEFAULT_TIMEOUT, Error, Zfs, error};

/// When the listing has last read a dataset; `None` once its caller has stopped waiting.
struct LastStep(Mutex<Option<Instant>>);

impl LastStep {
    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a step. Returns whether the listing is still wanted.
    fn renew(&self) -> bool {
        let mut last = self.lock();
        *last = last.map(|_| Instant::now());
        last.is_some()
    }
}

impl Zfs {
    /// Calls `read` on each child or snapshot of a dataset, and collects the results that are not `None`.
    pub(super) fn list<T: Send + 'static>(
        &self,
        name: CString,
        relatives: Relatives,
        read: impl Fn(&Dataset<'_>) -> Result<Option<T>, Error> + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        let call = match relatives {
            Relatives::Children => "zfs_iter_filesystems",
            Relatives::Snapshots => "zfs_iter_snapshots",
        };
        let subject = name.to_string_lossy().into_owned();
        let begin = Instant::now();
        let last_step = Arc::new(LastStep(Mutex::new(Some(begin))));
        let step = last_step.clone();
        let pending = self.queue(call, &subject, move |handle| {
            let open = open_dataset(handle.get()?, &name)?;
            let (mut results, mut read_error) = (Vec::new(), None);
            // Each dataset is closed before the next, because an open one takes tens of KiB.
            let walked = open.for_each_relative(relatives, &mut |one| {
                match read(one) {
                    Ok(result) => results.extend(result),
                    Err(error) => read_error = Some(error),
                }
                read_error.is_none() && step.renew()
            });
            if let Some(error) = read_error {
                return Err(error);
            }
            // A listing that `renew` has ended fails here with an unrelated error, but nobody waits for it.
            walked.map_err(|failure| error::libzfs_failed(call, &open.name(), failure))?;
            // If the pool is exported meanwhile, libzfs ends the list early and reports no error (`zfs_do_list_ioctl`).
            open_dataset(open.handle(), &name).map(|_| results)
        })?;
        let timeout = || last_step.lock().unwrap_or(begin) + DEFAULT_TIMEOUT;
        let listed = pending.wait_until(|| self.deadline.unwrap_or_else(timeout));
        *last_step.lock() = None;
        listed
    }
}
