//! Sends one snapshot.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::time::Duration;

use zvolt_kernel::zfs::{self, ResumePoint, Snapshot};

use super::route::Route;
use super::{Job, TICK};
use crate::agent::copies::protocol::{Action, Increment};
use crate::agent::copies::{busy, deadline, plan};
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::lock_key;
use crate::agent::host::locks::PoolLock;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::channel::peers::{self, Call, Pace, Upload};
use crate::model::names;
use crate::model::volume::copies::Progress;
use crate::model::volume::reason;
use crate::ops::Locked;
use crate::ops::bounded::Background;
use crate::ops::clock;
use crate::store::Store;

/// How often the progress of a transfer is written to the status.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// A transfer is given up when no byte was sent for this long, as when the other pool hangs.
const STALL_LIMIT: Duration = Duration::from_secs(600);

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    /// Sends a snapshot, or the rest of it if a part has arrived before.
    pub(super) fn send(&self, route: &mut Route, snapshot: &Snapshot) -> Result<(), Failure> {
        let (zfs, base) = (self.copies.zfs(), route.base()?);
        let from = base.as_ref().map(|base| base.name.as_str());
        let mut partial = route.found.partial.take();
        if partial
            .take_if(|p| {
                (p.guid, p.from_guid) != (snapshot.guid, base.as_ref().map(|base| base.guid))
            })
            .is_some()
        {
            self.tell(&route.subject, Action::Abort)?;
        }
        let mut progress = Progress {
            done_bytes: partial.map_or(0, |partial| partial.bytes),
            total_bytes: 0,
        };
        if self.pace() == Pace::Limited {
            progress.total_bytes = zfs.send_size(&snapshot.name, from).unwrap_or_default();
            reserve(
                route,
                progress.total_bytes.saturating_sub(progress.done_bytes),
            )?;
        }
        // A stream begins with the dataset's key as it is at that moment, so the key must not change until then.
        let lock = |reference| {
            lock_key(
                self.copies.host(),
                reference,
                self.deadline.get().unwrap_or_else(deadline),
            )
        };
        let key_lock = route.source.dataset.key_reference().map(lock).transpose()?;
        let key = self.key_of(&route.source)?;
        let increment = Increment {
            name: names::split_snapshot(&snapshot.name).1.to_owned(),
            guid: snapshot.guid,
            properties: snapshot.user_properties.clone(),
            key: key.clone(),
        };
        let (pipe, into) = peers::pipe().map_err(Failure::kernel)?;
        let upload = Upload {
            pipe,
            pace: self.pace(),
        };
        let mut call =
            self.copies
                .peers
                .call(&route.subject, Action::Receive(increment), Some(upload))?;
        let resume = partial.map(ResumePoint::from);
        let sender = self.start_sending(&snapshot.name, from, resume, into)?;
        let answer = self.wait_for_transfer(route, snapshot, &mut call, progress, key_lock);
        route.sent += call.sent();
        // This closes the pipe, which ends the send.
        drop(call);
        match (answer, sender.join()) {
            // Either failure may be the cause of the other.
            (Err(failure), Ok(Err(error))) if failure.reason == reason::PEER => Err(Failure {
                message: format!("{failure} (here: {})", zfs_failure(error)),
                ..failure
            }),
            (answer, _) => answer,
        }?;
        route.found.snapshots.push(plan::describe(snapshot));
        route.found.key = key;
        Ok(())
    }

    fn start_sending(
        &self,
        snapshot: &str,
        from: Option<&str>,
        resume: Option<ResumePoint>,
        into: OwnedFd,
    ) -> Result<Background<Result<(), zfs::Error>>, Failure> {
        let reconciler = self.copies.reconciler.clone();
        let snapshot = snapshot.to_owned();
        let from = from.map(str::to_owned);
        Ok(Background::start("zfs-send", move || {
            let zfs = reconciler.host.zfs();
            zfs.send(&snapshot, from.as_deref(), resume.as_ref(), into.as_fd())
        })?)
    }

    fn wait_for_transfer(
        &self,
        route: &mut Route,
        snapshot: &Snapshot,
        call: &mut Call,
        start: Progress,
        mut key_lock: Option<PoolLock>,
    ) -> Result<(), Failure> {
        let (reconciler, place) = (&self.copies.reconciler, &route.subject.place);
        let (mut reported, mut advanced, mut sent) = (clock::now(), clock::now(), 0);
        loop {
            if let Some(answer) = call.wait(TICK) {
                return self.copies.peers.parse_answer(&place.node, answer);
            }
            if call.sent() > sent {
                (advanced, sent) = (clock::now(), call.sent());
                drop(key_lock.take());
            }
            if reconciler
                .doomed_snapshots
                .locked()
                .contains(&snapshot.name)
            {
                return Err(busy(format!(
                    "{} was deleted while it was being sent, or its pool needed the space",
                    snapshot.name
                )));
            }
            if clock::since(advanced) > STALL_LIMIT {
                return Err(busy(format!(
                    "the transfer has stalled: see zpool status here and on {}",
                    place.node
                )));
            }
            let is_turn_over = self.pace() == Pace::Limited
                && self.turn_ends.get().is_some_and(|end| clock::now() > end);
            if is_turn_over || reconciler.pool_gates.is_closed(&route.volume.spec.pool) {
                self.stop.store(true, Ordering::Relaxed);
            }
            self.check_time()?;
            if self.pace() == Pace::Limited && clock::since(reported) > PROGRESS_INTERVAL {
                let done_bytes = start.done_bytes.saturating_add(sent);
                let progress = Some(Progress {
                    done_bytes,
                    total_bytes: start.total_bytes.max(done_bytes),
                });
                if let Err(error) =
                    self.update_copy(&mut route.volume, place, |copy| copy.progress = progress)
                {
                    tracing::debug!(%error, "the progress of a transfer was not reported");
                }
                reported = clock::now();
            }
        }
    }
}

/// Fails if a transfer would fill the other pool, whose own volumes would then get errors.
fn reserve(route: &mut Route, bytes: u64) -> Result<(), Failure> {
    let (free, place) = (route.found.available, &route.subject.place);
    let message = || {
        format!(
            "{place} has no space for the next {bytes} bytes, since only {free} are free: free some, or choose another pool"
        )
    };
    route.found.available = free
        .checked_sub(bytes)
        .ok_or_else(|| Failure::transient(reason::NO_SPACE, message()))?;
    Ok(())
}
