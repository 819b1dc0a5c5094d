//! Turns flushes on, and waits until that is done (rule 14).
//!
//! Before a volume stops being write-through, that is not enough. A write that has lost its flag FUA may still be on its way, and would
//! then be answered before it is durable. So the disk is also drained. The kernel has no barrier for a multipath head. Instead, each round
//! of a drain checks that the head passes requests on, and then waits for the requests on its paths.

use std::sync::{Arc, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;
use zvolt_kernel::SysError;
use zvolt_kernel::nvme::{self, flushes};

use super::plan::Drain;
use super::{DiskSettings, Entry, FlushPolicy, Table};
use crate::model::names::{self, Tag};
use crate::node::Error;
use crate::node::devices::Owner;
use crate::ops::Locked;
use crate::ops::bounded::{Background, bounded};

/// How long the start and the end of the driver wait until all flushes are on.
const KEEP_ALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two rounds of a drain.
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// A round does not count if its read takes longer, because the read may have waited through an outage.
const SLOW_READ: Duration = Duration::from_secs(5);
/// A round is quiet if fewer writes are in flight. Then no backlog from an outage is waiting for room on the paths.
const FEW_WRITES: u32 = 32;
/// A drain ends after so many quiet rounds in a row.
const QUIET_ROUNDS: u32 = 2;
/// On a disk that is never quiet, it ends after so many rounds in a row.
const BUSY_ROUNDS: u32 = 30;

impl DiskSettings {
    /// Whether this node would use a permission to skip flushes.
    pub(crate) fn may_skip_flushes(&self) -> bool {
        flushes::can_skip(&self.roots.proc)
            && self.table.locked().policy == FlushPolicy::SkipIfAllowed
    }

    /// Turns the flushes of all volumes on, side by side. The policy must be `Keep`. Blocks.
    pub(super) fn keep_all_flushes(self: &Arc<Self>) {
        let (sys, deadline) = (&self.roots.sys, Instant::now() + KEEP_ALL_TIMEOUT);
        let heads = nvme::namespaces_by_nqn(sys).inspect_err(
            |error| tracing::warn!(%error, "the disks that skip flushes cannot be listed"),
        );
        let mut running = Vec::new();
        for (nqn, head) in heads.unwrap_or_default() {
            let Some(owner) = Owner::of_namespace(&head, &nqn) else {
                continue;
            };
            let tag = owner.tag();
            // A worker that has read the policy earlier may be about to turn the flushes off.
            let is_busy = self
                .table
                .locked()
                .volumes
                .get(&tag)
                .is_some_and(Entry::is_busy);
            if is_busy || flushes::are_skipped(sys, &head.block) != Ok(false) {
                let (this, block) = (self.clone(), head.block.clone());
                running.push((
                    head.block,
                    Background::start("keep-flushes", move || this.keep(tag, &block)),
                ));
            }
        }
        for (block, work) in running {
            let problem = match work.and_then(|work| work.wait(deadline)) {
                Ok(Some(Ok(()))) => continue,
                Ok(Some(Err(error))) | Err(error) => error.to_string(),
                Ok(None) => "its queue does not respond".to_owned(),
            };
            tracing::warn!(
                problem,
                "a disk may still skip flushes: echo write back > /sys/block/{block}/queue/write_cache"
            );
        }
    }

    fn keep(&self, tag: Tag, block: &str) -> Result<(), SysError> {
        self.in_turn(tag, || flushes::keep(&self.roots.sys, block))?;
        self.devices.disks_changed.add([tag]);
        Ok(())
    }

    /// Turns the flushes of a volume's disk on for good. Blocks.
    pub(in crate::node) fn keep_flushes(
        self: &Arc<Self>,
        volume: &str,
        head: &nvme::Namespace,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (this, tag, block) = (self.clone(), names::tag(volume), head.block.clone());
        self.change(tag, |table| {
            table.bar(tag, head.uuid.unwrap_or_default());
        });
        match bounded("keep-flushes", deadline, move || this.keep(tag, &block))? {
            Some(outcome) => Ok(outcome?),
            None => Err(Error::deadline_exceeded(
                "its flushes could not be turned on in time",
            )),
        }
    }

    /// Turns the flushes of a volume on for good, and waits for its earlier writes. It does so even if the flushes are on, because they
    /// may have been off a moment ago. After the deadline the work goes on, so that a later call can succeed. Blocks.
    pub(crate) fn keep_flushes_and_drain(
        self: &Arc<Self>,
        volume: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (sys, tag) = (&self.roots.sys, names::tag(volume));
        let mut heads = Vec::new();
        for block in self.devices.blocks(volume) {
            if nvme::is_multipath(sys, &block)? {
                heads.extend(nvme::namespace(sys, &block)?);
            }
        }
        // This keeps the entry in the table, even if the volume is not published.
        let turn = self.table.locked().entry(tag).turn.clone();
        let outcome = heads
            .into_iter()
            .try_for_each(|head| self.await_drain(tag, head, deadline));
        self.change(tag, |_| drop(turn));
        outcome
    }

    fn await_drain(
        self: &Arc<Self>,
        tag: Tag,
        head: nvme::Namespace,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (this, uuid) = (self.clone(), head.uuid.unwrap_or_default());
        let mut table = self.table.locked();
        if *table.bar(tag, uuid) == Drain::NotRunning {
            let turn = table.entry(tag).turn.clone();
            Background::start("drain", move || {
                let reached = match this.drain(tag, &head) {
                    Ok(()) => Drain::Done,
                    Err(error) => {
                        tracing::warn!(%error, disk = head.block, "the disk could not be drained");
                        Drain::NotRunning
                    }
                };
                this.change(tag, |table| {
                    *table.bar(tag, uuid) = reached;
                    drop(turn);
                });
                this.drain_ended.notify_all();
            })?;
            *table.bar(tag, uuid) = Drain::Running;
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let waited = self
            .drain_ended
            .wait_timeout_while(table, left, |table| *table.bar(tag, uuid) == Drain::Running);
        let (mut table, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let rule = table.entry(tag).facts.settings().rule;
        match *table.bar(tag, uuid) {
            Drain::Done => Ok(()),
            Drain::Running if rule.requests[0] > 0 || rule.bytes[0] > 0 => Err(Error::unavailable(
                "it still waits for its earlier writes, and the volume's read limit can hold up that check: raise readIOPS or readBandwidth",
            )),
            Drain::Running => Err(Error::unavailable(
                "it still waits for its earlier writes to the volume",
            )),
            Drain::NotRunning => Err(Error::internal(
                "it could not wait for its earlier writes: see the log of its driver",
            )),
        }
    }

    /// Returns when the earlier writes have ended, or the disk is gone.
    #[expect(
        clippy::disallowed_methods,
        reason = "no event says that a multipath head has no requests left"
    )]
    fn drain(&self, tag: Tag, head: &nvme::Namespace) -> Result<(), SysError> {
        let sys = &self.roots.sys;
        self.keep(tag, &head.block)?;
        let (mut rounds, mut quiet_rounds) = (0, 0);
        while nvme::namespace(sys, &head.block)?.as_ref() == Some(head)
            && let Some(subsystem) = nvme::subsystem_of(sys, &head.block)?
            && !subsystem.controllers.is_empty()
        {
            (rounds, quiet_rounds) = match self.drain_once(head, &subsystem)? {
                Some(writes) if writes < FEW_WRITES => (rounds + 1, quiet_rounds + 1),
                Some(_) => (rounds + 1, 0),
                None => (0, 0),
            };
            if quiet_rounds == QUIET_ROUNDS || rounds == BUSY_ROUNDS {
                break;
            }
            thread::sleep(ROUND_PAUSE);
        }
        Ok(())
    }

    /// Runs one round, and returns how many writes were in flight. `None` if requests may have stayed in the head, or gone back to it.
    fn drain_once(
        &self,
        head: &nvme::Namespace,
        subsystem: &nvme::Subsystem,
    ) -> Result<Option<u32>, SysError> {
        let live = || -> Result<Vec<nvme::Controller>, SysError> {
            let mut controllers = self.devices.controllers(&subsystem.nqn)?;
            controllers.retain(|controller| controller.state == "live");
            Ok(controllers)
        };
        let (before, began) = (live()?, Instant::now());
        if before.is_empty() {
            return Ok(None);
        }
        flushes::read_from_target(&self.roots.dev, &head.block)?;
        if began.elapsed() > SLOW_READ {
            return Ok(None);
        }
        let mut writes = 0_u32;
        for controller in &subsystem.controllers {
            writes = writes.saturating_add(flushes::drain_path(&self.roots.sys, controller, head)?);
        }
        Ok((live()? == before).then_some(writes))
    }
}

impl Table {
    /// Bars a namespace from skipping flushes, unless it is barred already, and returns the state of its drain.
    fn bar(&mut self, tag: Tag, uuid: Uuid) -> &mut Drain {
        self.entry(tag).facts.barred.entry(uuid).or_default()
    }
}
