//! Passes one stream to ZFS, and stops it as soon as it cannot end.

use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use zvolt_kernel::zfs;

use super::Held;
use super::bookings::{Booking, Stage};
use super::foreign_snapshots::{check_not_overtaken, check_takes_raw};
use crate::agent::copies::protocol::Increment;
use crate::agent::copies::{Copies, is_blocked, plan};
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::failure::Failure;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::channel::peers;
use crate::ops::bounded::Background;
use crate::ops::clock;
use crate::store::Store;

/// How often a running stream looks at the free space and for foreign snapshots.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Receives a stream into the dataset `name`, which is `copy` if it exists. Keeps a part of it only if that can be resumed.
    pub(super) fn take_stream(
        &self,
        name: &str,
        copy: Option<&Held>,
        increment: &Increment,
        stream: &OwnedFd,
    ) -> Result<(), Failure> {
        let outcome = self.try_stream(name, copy, increment, stream);
        if outcome.as_ref().is_err_and(is_blocked) {
            self.zfs().abort_receive(name).map_err(zfs_failure)?;
        }
        outcome
    }

    fn try_stream(
        &self,
        name: &str,
        copy: Option<&Held>,
        increment: &Increment,
        stream: &OwnedFd,
    ) -> Result<(), Failure> {
        let before = self.clear_way(name, increment)?;
        check_not_overtaken(&before)?;
        let partial = self.zfs().resume_point(name).map_err(zfs_failure)?;
        let stage = match partial {
            _ if increment.shrinks => Stage::Shrinking,
            Some(_) => Stage::Begun,
            None => Stage::New,
        };
        let mut booking = Booking::new(self, name, increment.bytes, stage)?;

        let (pipe, into) = peers::pipe().map_err(Failure::kernel)?;
        let reconciler = self.reconciler.clone();
        let snapshot = format!("{name}@{}", increment.name);
        let receiver = Background::start("zfs-receive", move || {
            reconciler.host.zfs().receive(&snapshot, pipe.as_fd())
        })?;
        let relayed = relay(stream, into, &mut booking, || match before.is_empty() {
            true => Ok(()),
            false => check_not_overtaken(&self.clear_way(name, increment)?),
        });
        let outcome = receiver.join()?.or_else(|error| {
            relayed?;
            let (Some(copy), zfs::Error::Diverged { .. }) = (copy, &error) else {
                return Err(zfs_failure(error));
            };
            let after = self.host().snapshots(name)?;
            check_not_overtaken(&after)?;
            check_takes_raw(copy, &after)?;
            check_takes_raw(copy, &before)?;
            Err(plan::diverged(&error.to_string()))
        });
        booking.end(&outcome);
        outcome
    }
}

/// Passes the stream on while it has space and `check_way` succeeds. Then closes `into`, which ends the receive.
fn relay<S: Store, H: CopyHost>(
    stream: &OwnedFd,
    into: OwnedFd,
    booking: &mut Booking<'_, S, H>,
    check_way: impl Fn() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut space_due = clock::now() + CHECK_INTERVAL;
    let mut way_due = space_due;
    while let Some(bytes) =
        peers::relay(stream, &into, booking.allowance()?, space_due).map_err(Failure::kernel)?
    {
        booking.passed += bytes;
        let now = clock::now();
        if now >= space_due {
            booking.check()?;
            if now >= way_due {
                check_way()?;
                // Thousands of snapshots take long to list, and the stream waits meanwhile.
                way_due = now + 20 * clock::since(now);
            }
            space_due = clock::now() + CHECK_INTERVAL;
        }
    }
    Ok(())
}
