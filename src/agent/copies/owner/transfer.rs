//! Sends one snapshot.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::time::Duration;

use zvolt_kernel::SysError;
use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs::{self, ResumePoint, Snapshot};

use super::route::Route;
use super::{Job, TICK};
use crate::agent::copies::protocol::{Action, Increment, Purpose};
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
/// How often a stream is sent at once if ZFS refuses it. Right after a foreign snapshot, there is most time until the next one.
const TRIES: usize = 3;
/// A snapshot is worth a hold if its stream has so many bytes.
const WORTH_A_HOLD: u64 = 16 << 20;

impl<S: Store, H: CopyHost> Job<'_, S, H> {
    /// Sends a snapshot. `sizes` has the bytes of its stream and of those that follow, as far as they are known.
    pub(super) fn send(
        &self,
        route: &mut Route,
        snapshot: &Snapshot,
        sizes: &[u64],
    ) -> Result<(), Failure> {
        let mut outcome = Ok(());
        for _ in 0..TRIES {
            let failure = match self.send_once(route, snapshot, sizes) {
                Err(failure)
                    if [reason::DIVERGED, reason::COPY_SNAPSHOTTED].contains(&failure.reason) =>
                {
                    failure
                }
                other => return other,
            };
            outcome = Err(self.look_again(route, failure)?);
        }
        outcome
    }

    /// Observes a copy that has refused a stream, and returns why it has. Fails if another try is of no use.
    fn look_again(&self, route: &mut Route, failure: Failure) -> Result<Failure, Failure> {
        let base = route.base()?;
        route.found = self.ask(&route.subject, Action::Observe)?;
        if route.base()? != base {
            return Err(busy("the copy has changed since the transfer began"));
        }
        route.check_receptive()?;
        // An older agent calls a copy with a foreign snapshot diverged, and keeps the increment that cannot end.
        let was_overtaken = route.found.partial.take().is_some();
        if was_overtaken {
            self.tell(&route.subject, Action::Abort)?;
        }
        let is_raw = route.source.dataset.encryption_root.is_some() && route.found.key.is_some();
        if failure.reason == reason::DIVERGED
            && (was_overtaken || is_raw)
            && route.ends_with_foreign()?
        {
            let message = format!(
                "another program's snapshot of the copy is in the way: see zfs list -t snapshot on {}",
                route.subject.place.node
            );
            return Ok(Failure::transient(reason::COPY_SNAPSHOTTED, message));
        }
        Ok(failure)
    }

    /// Sends a snapshot, or the rest of it if a part has arrived before.
    fn send_once(
        &self,
        route: &mut Route,
        snapshot: &Snapshot,
        sizes: &[u64],
    ) -> Result<(), Failure> {
        let base = route.base()?;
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
        let progress = Progress {
            done_bytes: partial.map_or(0, |partial| partial.bytes),
            total_bytes: sizes.first().copied().unwrap_or(0),
        };
        // The copy does not learn that a snapshot was deleted on its way, and has to prune it.
        let arrived = plan::describe(&Snapshot {
            is_deferred: false,
            ..snapshot.clone()
        });
        if arrived.purpose == Purpose::Object && progress.total_bytes >= WORTH_A_HOLD {
            self.copies.hold_for(route, snapshot);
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
            base: base.as_ref().map(|base| base.guid),
            bytes: Some(
                sizes
                    .iter()
                    .sum::<u64>()
                    .saturating_sub(progress.done_bytes),
            ),
            shrinks: route.shrinks,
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
        let sent = sender.join();
        if answer.is_err()
            && self.is_doomed(snapshot)
            && self.copies.holds.of(&route.label).as_ref() == Some(&snapshot.name)
        {
            // The deletion has only this moment, because the job goes on at once.
            self.copies.destroy_sent(&snapshot.name)?;
            self.stop.store(true, Ordering::Relaxed);
        }
        match (answer, sent) {
            (Err(_), Ok(Err(zfs::Error::Sys(error))))
                if [Errno::EIO, Errno::EBADE].contains(&error.errno) =>
            {
                Err(self.after_read_error(route, arrived.purpose, &error))
            }
            // Either failure may be the cause of the other.
            (Err(failure), Ok(Err(error))) if failure.reason == reason::PEER => Err(Failure {
                message: format!("{failure} (here: {})", zfs_failure(error)),
                ..failure
            }),
            (answer, _) => answer,
        }?;
        self.copies.release_hold(&route.label);
        route.found.snapshots.push(arrived);
        route.found.key = key;
        Ok(())
    }

    fn is_doomed(&self, snapshot: &Snapshot) -> bool {
        self.copies
            .reconciler
            .doomed_snapshots
            .locked()
            .contains(&snapshot.name)
    }

    /// A snapshot keeps an unreadable block after its file was replaced. But a new one has to be sent from its start, so that is tried
    /// ever more rarely, and in the end about once an hour.
    fn after_read_error(&self, route: &mut Route, purpose: Purpose, error: &SysError) -> Failure {
        if purpose == Purpose::Object {
            self.copies.release_hold(&route.label);
            return Failure::kernel(format!("{error}: delete this snapshot"));
        }
        let count = self.tally(route, |tally| {
            tally.read_errors += 1;
            tally.read_errors
        });
        if count.is_power_of_two() || count.is_multiple_of(128) {
            self.give_up(route);
        }
        Failure::kernel(format!(
            "{error}: overwrite the damaged data, or delete and trim it"
        ))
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
                self.tally(route, |tally| tally.advanced_at = Some(advanced));
            }
            if self.is_doomed(snapshot) {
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
                if snapshot.is_deferred && self.copies.is_burden(&snapshot.name) {
                    let message = format!(
                        "{} was deleted, and its pool needs the space",
                        snapshot.name
                    );
                    return Err(Failure::transient(reason::NO_SPACE, message));
                }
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
