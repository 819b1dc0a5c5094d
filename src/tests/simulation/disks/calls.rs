//! Calls to ZFS as the kernel crate makes them: they take time, fail without their pool, and are given up if it hangs.

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sim::{self, Process};
use zvolt_kernel::SysError;
use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs::{
    Bookmark, Counter, Error, FilesystemSpec, PoolState, Properties, ResumePoint,
};
use zvolt_sim_zfs::Change;

use super::{Disks, State};
use crate::agent::host::aside::{ASIDE, Aside, Cause};
use crate::agent::host::copies::{HoldGuard, ZfsCalls};
use crate::agent::host::copy_record::Role;
use crate::agent::host::ended;
use crate::agent::host::machine::HostEvent;
use crate::agent::host::properties::property_name;
use crate::agent::host::real::nvme::namespace_ids::Counters;
use crate::agent::host::real::zfs::ended_admissions::{Batch, Records};
use crate::model::names;
use crate::ops::{Locked as _, clock};
use crate::tests::simulation::{safety, trash};

/// When a call is given up.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A change that waits for a hung pool. It takes effect even if its caller has given up or was killed.
pub(super) struct Queued {
    change: Change,
    outcome: Mutex<Option<Result<(), Error>>>,
}

impl Queued {
    pub(super) fn finish(&self, state: &mut State) {
        *self.outcome.locked() = Some(state.apply(&self.change));
    }
}

impl State {
    /// Makes a change at once, and sends its events.
    pub(super) fn apply(&mut self, change: &Change) -> Result<(), Error> {
        if let Change::DestroySnapshot(name, _) = change
            && self
                .pool
                .snapshot_info(name)
                .is_ok_and(|it| self.foreign_snapshots.contains(&it.guid) && !self.may_lose(&it))
        {
            sim::violate(
                "rule 15",
                format_args!("the foreign snapshot {name} is destroyed"),
            );
        }
        if let Change::Set(name, new) = change
            && self.role(name) == Role::Diverged
            && new
                .get(&property_name(ASIDE))
                .is_some_and(|text| Aside::parse(text).cause != Cause::Diverged)
        {
            safety::check_loss_of_diverged(name);
        }
        if let Change::Destroy(name) | Change::Rollback(name) = change {
            let (dataset, _) = names::split_snapshot(name);
            trash::check_loss(&self.pool, dataset);
            if self.role(dataset) == Role::Diverged
                && self.pool.local(dataset, &property_name(ASIDE)).is_none()
            {
                safety::check_loss_of_diverged(dataset);
            }
        }
        self.pool
            .apply(change)
            .inspect_err(|error| sim::note(format_args!("zfs refuses {change:?}: {error}")))?;
        sim::note(format_args!("zfs {change:?}"));
        self.announce_devices();
        self.events.send(match change {
            Change::Sync | Change::LoadKey(..) | Change::UnloadKey(_) => return Ok(()),
            Change::Set(name, new) if new.get("sync").is_some_and(|it| it != "always") => {
                HostEvent::SyncRelaxed(name.clone())
            }
            Change::Inherit(name, property) if property == "sync" => {
                HostEvent::SyncRelaxed(name.clone())
            }
            Change::Rollback(name) => HostEvent::RolledBack(names::split_snapshot(name).0.into()),
            _ => HostEvent::Datasets,
        });
        Ok(())
    }
}

fn pool_in(subject: &str) -> &str {
    subject.split(['/', '@', '#']).next().unwrap_or_default()
}

/// Lets the time of a change pass. Fails in the destructors of a killed process.
fn take_time() -> Result<(), Error> {
    if !Process::current().is_alive() {
        return Err(SysError::new("ioctl", "/dev/zfs", Errno::EINTR).into());
    }
    sim::pause(sim::millis(1..20));
    Ok(())
}

impl Disks {
    fn stuck(&self) -> Error {
        Error::Stuck {
            pool: self.name.clone(),
            call: "a change".into(),
            time: TIMEOUT,
        }
    }

    /// `None` unless this pool is imported here.
    pub(crate) fn pool_state(&self, name: &str) -> Option<PoolState> {
        (name == self.name && self.is_imported()).then(|| PoolState {
            name: name.into(),
            guid: self.guid,
            health: "ONLINE".into(),
        })
    }

    /// Fails unless the pool of `subject` is imported here.
    pub(super) fn imported(&self, subject: &str) -> Result<MutexGuard<'_, State>, Error> {
        let state = self.state();
        match state.pool.is_imported() && pool_in(subject) == self.name {
            true => Ok(state),
            false => Err(Error::NotFound {
                name: pool_in(subject).into(),
            }),
        }
    }

    /// The state, for a call that reads. It fails while a change that nobody waits for can still take effect.
    pub(super) fn look(&self, subject: &str) -> Result<MutexGuard<'_, State>, Error> {
        let state = self.imported(subject)?;
        match state.queued.iter().any(|call| Arc::strong_count(call) == 1) {
            true => Err(self.stuck()),
            false => Ok(state),
        }
    }

    /// The state, for work that needs the disks. Blocks while the pool hangs.
    pub(super) fn when_ready(
        &self,
        subject: &str,
        deadline: Option<Instant>,
    ) -> Result<MutexGuard<'_, State>, Error> {
        take_time()?;
        sim::block_until(deadline, || (!self.is_hung()).then_some(()))
            .ok_or_else(|| self.stuck())?;
        self.imported(subject)
    }

    /// Makes a change in the pool of `subject`. Blocks.
    pub(super) fn change(&self, subject: &str, change: Change) -> Result<(), Error> {
        take_time()?;
        let mut state = self.look(subject)?;
        if !state.is_hung {
            return state.apply(&change);
        }
        let call = Arc::new(Queued {
            change,
            outcome: Mutex::default(),
        });
        state.queued.push(call.clone());
        drop(state);
        sim::block_until(Some(clock::now() + TIMEOUT), || {
            call.outcome.locked().take()
        })
        .unwrap_or_else(|| Err(self.stuck()))
    }

    /// Creates a filesystem and those above it, unless they exist.
    pub(super) fn ensure_filesystem(
        &self,
        name: &str,
        properties: &[(&str, &str)],
    ) -> Result<(), Error> {
        if self.look(name)?.pool.exists(name) {
            return Ok(());
        }
        self.ensure_filesystem(name.rsplit_once('/').unwrap().0, &[])?;
        let properties = properties
            .iter()
            .map(|&(property, value)| (property.into(), value.into()))
            .collect();
        let spec = FilesystemSpec {
            dataset: name.into(),
            properties,
            user_properties: Vec::new(),
        };
        match self.change(name, Change::CreateFilesystem(spec, None)) {
            Err(Error::Exists { .. }) => Ok(()),
            created => created,
        }
    }
}

impl Counters for Disks {
    fn reserve_numbers(&self, counter: &Counter, count: u32) -> Result<Range<u32>, Error> {
        let Counter {
            dataset,
            property,
            first,
        } = counter;
        self.ensure_filesystem(dataset, &[])?;
        let mut state = self.when_ready(dataset, Some(clock::now() + TIMEOUT))?;
        let next = state
            .pool
            .local(dataset, property)
            .map_or(*first, |text| text.parse().unwrap());
        state.apply(&Change::set(dataset, property, &(next + count).to_string()))?;
        Ok(next..next + count)
    }

    fn pool_state(&self, name: &str) -> Result<Option<PoolState>, Error> {
        Ok(Self::pool_state(self, name))
    }
}

impl Records for Disks {
    fn write(&self, pool: &str, batch: &Batch) -> Result<(), Error> {
        drop(self.look(pool)?);
        let mut state = self.when_ready(pool, None)?;
        for (dataset, words) in batch {
            if state.pool.exists(dataset) {
                let old = state.pool.properties(dataset)?.own;
                let mut changed = old.clone();
                ended::add_to(&mut changed, words);
                changed.retain(|name, value| old.get(name) != Some(value));
                state.apply(&Change::Set(dataset.clone(), changed))?;
            }
        }
        Ok(())
    }
}

impl ZfsCalls for Disks {
    fn properties(&self, dataset: &str) -> Result<Properties, Error> {
        Ok(self.look(dataset)?.pool.properties(dataset)?.properties)
    }

    fn set_property(&self, dataset: &str, property: &str, value: &str) -> Result<(), Error> {
        self.change(dataset, Change::set(dataset, property, value))
    }

    fn set_properties(&self, subject: &str, properties: &Properties) -> Result<(), Error> {
        match properties.is_empty() {
            true => Ok(()),
            false => self.change(subject, Change::Set(subject.into(), properties.clone())),
        }
    }

    fn inherit_property(&self, dataset: &str, property: &str) -> Result<(), Error> {
        self.change(dataset, Change::Inherit(dataset.into(), property.into()))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        self.change(from, Change::Rename(from.into(), to.into()))
    }

    fn destroy(&self, dataset: &str) -> Result<(), Error> {
        self.change(dataset, Change::Destroy(dataset.into()))
    }

    fn unload_key(&self, root: &str) -> Result<(), Error> {
        self.change(root, Change::UnloadKey(root.into()))
    }

    fn snapshot(
        &self,
        names: &[String],
        user_properties: &[(String, String)],
    ) -> Result<(), Error> {
        let first = names
            .first()
            .ok_or_else(|| SysError::new("lzc_snapshot", "", Errno::EINVAL))?;
        self.change(
            first,
            Change::Snapshot(names.into(), user_properties.into()),
        )
    }

    fn hold(&self, snapshot: &str, tag: &str) -> Result<(), Error> {
        self.change(snapshot, Change::Hold(snapshot.into(), tag.into()))
    }

    fn hold_temporarily(&self, snapshot: &str, tag: &str) -> Result<HoldGuard, Error> {
        let guard = self.state().guard_hold(tag);
        self.hold(snapshot, tag).map(|()| guard)
    }

    fn release(&self, snapshot: &str, tag: &str) -> Result<(), Error> {
        self.change(snapshot, Change::Release(snapshot.into(), tag.into()))
    }

    fn bookmark(&self, snapshot: &str, bookmark: &str) -> Result<(), Error> {
        self.change(snapshot, Change::Bookmark(snapshot.into(), bookmark.into()))
    }

    fn bookmarks(&self, dataset: &str) -> Result<Vec<Bookmark>, Error> {
        self.look(dataset)?.pool.bookmarks(dataset)
    }

    fn destroy_bookmarks(&self, bookmarks: &[String]) -> Result<(), Error> {
        bookmarks.first().map_or(Ok(()), |first| {
            self.change(first, Change::DestroyBookmarks(bookmarks.into()))
        })
    }

    fn written_since(&self, dataset: &str, base: &str) -> Result<u64, Error> {
        self.look(dataset)?.pool.written_since(dataset, base)
    }

    fn sync_pool(&self, pool: &str) -> Result<(), Error> {
        self.change(pool, Change::Sync)
    }

    fn send_size(&self, snapshot: &str, from: Option<&str>) -> Result<u64, Error> {
        self.look(snapshot)?.pool.send_size(snapshot, from)
    }

    fn send(
        &self,
        snapshot: &str,
        from: Option<&str>,
        resume: Option<&ResumePoint>,
        into: BorrowedFd<'_>,
    ) -> Result<(), Error> {
        self.write_stream(snapshot, from, resume, into)
    }

    fn receive(&self, snapshot: &str, stream: BorrowedFd<'_>) -> Result<(), Error> {
        let outcome = self.read_stream(snapshot, stream);
        sim::note(format_args!("zfs receive {snapshot}: {outcome:?}"));
        outcome
    }

    fn resume_point(&self, dataset: &str) -> Result<Option<ResumePoint>, Error> {
        Ok(self.look(dataset)?.pool.resume_point(dataset))
    }

    fn abort_receive(&self, dataset: &str) -> Result<(), Error> {
        self.resume_point(dataset)?.map_or(Ok(()), |_| {
            self.change(dataset, Change::AbortReceive(dataset.into()))
        })
    }
}
