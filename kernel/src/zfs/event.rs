//! Listens for the kernel's pool events, the same ones that zed and `zpool events` read.

use std::collections::HashSet;
use std::fs::File;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};

use nix::sys::signal::SigSet;

use super::ffi::handle::{Failure, Handle};
use super::ffi::{DEVICE, Libraries};
use super::{Error, Zfs, error, new_handle};
use crate::error::SysError;

/// How many waits in a row may fail. A wait also fails when the process is stopped and continued.
const MAX_FAILURES: usize = 8;

/// The kind of change that an event reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PoolEvent {
    /// A pool was created, imported, exported or destroyed, or has got another GUID.
    Presence,
    /// A pool or one of its devices has changed its state or size.
    State,
    /// A dataset or a snapshot was created, changed or destroyed, and none of the following applies.
    History,
    /// This dataset was destroyed, renamed or rolled back.
    ContentLost(String),
    /// The property `sync` of this dataset was set to another value than `always`, or is inherited now.
    SyncRelaxed(String),
    /// A user property of a dataset was set.
    UserPropertySet {
        /// The dataset's full name.
        dataset: String,
        /// The property's name.
        property: String,
        /// Its new value.
        value: String,
    },
    /// This dataset was rolled back to a snapshot, or another process has received a stream into it.
    RolledBack(String),
    /// A pool has got a checkpoint.
    Checkpoint,
    /// The kernel has dropped events, because more than `zfs_zevent_len_max` were waiting.
    Missed,
}

/// The snapshots that this process is receiving, or whose event is still to come.
#[derive(Debug, Default)]
pub(super) struct OwnReceives(Mutex<HashSet<String>>);

impl OwnReceives {
    pub(super) fn add(&self, snapshot: &str) {
        self.lock().insert(snapshot.to_owned());
    }

    /// Returns whether the snapshot was among them.
    pub(super) fn remove(&self, snapshot: &str) -> bool {
        self.lock().remove(snapshot)
    }

    fn lock(&self) -> MutexGuard<'_, HashSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PoolEvent {
    /// The kind of event for a class (zpool-events(8), `sys/sysevent/eventdefs.h`, `sys/fm/fs/zfs.h`). `None` for all other events, such as
    /// the one that is sent for every single disk error.
    fn of(class: &str) -> Option<Self> {
        if let Some(what) = class.strip_prefix("sysevent.fs.zfs.") {
            return match what {
                "history_event" => Some(Self::History),
                // This event accompanies each of the others.
                "config_sync" => None,
                "pool_create" | "pool_import" | "pool_export" | "pool_destroy" | "pool_reguid" => {
                    Some(Self::Presence)
                }
                _ => Some(Self::State),
            };
        }
        // A pool sends `io_failure` when it suspends itself.
        let is_state =
            class.starts_with("resource.fs.zfs.") || class == "ereport.fs.zfs.io_failure";
        is_state.then_some(Self::State)
    }
}

impl Zfs {
    /// Starts a thread that calls `on_event` for every new event, until `on_event` returns `false`. Between events the thread blocks in the
    /// kernel, even while the process is exiting. An error is also passed to `on_event`, and stops the thread.
    pub fn on_pool_event(
        &self,
        on_event: impl FnMut(Result<PoolEvent, Error>) -> bool + Send + 'static,
    ) -> Result<(), Error> {
        let (libraries, own_receives) = (self.libraries, self.own_receives.clone());
        let (ready, started) = mpsc::sync_channel(1);
        let listen = move || match Listener::start(libraries, own_receives) {
            Ok(listener) => {
                drop(ready.send(Ok(())));
                listener.listen(on_event);
            }
            Err(error) => drop(ready.send(Err(error))),
        };
        std::thread::Builder::new()
            .name("zpool-events".to_owned())
            .spawn(listen)
            .map_err(|e| SysError::io("clone", "zpool-events thread".as_ref(), &e))?;
        started.recv().unwrap_or_else(|_| {
            Err(SysError::new("zpool_events_seek", DEVICE, nix::errno::Errno::EOWNERDEAD).into())
        })
    }
}

/// A libzfs handle and an open `/dev/zfs`. The kernel tracks our position in the event queue per open file.
struct Listener {
    handle: Handle,
    device: File,
    own_receives: Arc<OwnReceives>,
}

impl Listener {
    fn start(libraries: &'static Libraries, own_receives: Arc<OwnReceives>) -> Result<Self, Error> {
        let handle = new_handle(libraries)?;
        let device = File::options()
            .read(true)
            .write(true)
            .open(DEVICE)
            .map_err(|e| SysError::io("open", DEVICE.as_ref(), &e))?;
        // Block all signals on this thread, because they would interrupt the wait for an event.
        SigSet::all()
            .thread_block()
            .map_err(|errno| SysError::new("pthread_sigmask", "zpool-events", errno))?;
        handle
            .skip_events(device.as_fd())
            .map_err(|failure| failed("zpool_events_seek", failure))?;
        Ok(Self {
            handle,
            device,
            own_receives,
        })
    }

    fn listen(self, mut on_event: impl FnMut(Result<PoolEvent, Error>) -> bool) {
        let (mut failures, mut next_id) = (0, None);
        loop {
            match self.handle.next_event(self.device.as_fd()) {
                Ok((event, has_dropped)) => {
                    failures = 0;
                    // The kernel also counts the reports of a failing disk that exceed its rate limit, but those leave no gap.
                    let id = event
                        .as_ref()
                        .and_then(|event| event.as_ref().number("eid"));
                    let has_missed = has_dropped && id != next_id;
                    next_id = id.map(|id| id + 1).or(next_id);
                    let event =
                        event.and_then(|event| self.parse(|name| event.as_ref().text(name)));
                    let mut events = has_missed
                        .then_some(PoolEvent::Missed)
                        .into_iter()
                        .chain(event);
                    if !events.all(|event| on_event(Ok(event))) {
                        return;
                    }
                }
                Err(_) if failures < MAX_FAILURES => failures += 1,
                Err(failure) => {
                    on_event(Err(failed("zpool_events_next", failure)));
                    return;
                }
            }
        }
    }

    /// `text` gives a field of the event by its name.
    fn parse(&self, text: impl Fn(&str) -> Option<String>) -> Option<PoolEvent> {
        // The history has the value as a number, and 1 is `ZFS_SYNC_ALWAYS` (`dsl_prop_set_sync_impl`).
        if let Some(change) = text("history_internal_str")
            && let Some(value) = change.strip_prefix("sync=")
            && (value != "1" || text("history_internal_name").as_deref() != Some("set"))
            && let Some(dataset) = text("history_dsname")
        {
            return Some(PoolEvent::SyncRelaxed(dataset));
        }
        let operation = text("history_internal_name").unwrap_or_default();
        if operation == "set"
            && let Some(change) = text("history_internal_str")
            && let Some((property, value)) = change.split_once('=')
            && property.contains(':')
            && let Some(dataset) = text("history_dsname").filter(|name| !name.contains('@'))
        {
            return Some(PoolEvent::UserPropertySet {
                dataset,
                property: property.to_owned(),
                value: value.to_owned(),
            });
        }
        if operation == "spa checkpoint" {
            return Some(PoolEvent::Checkpoint);
        }
        // A stream for a dataset that exists goes into a temporary clone (`dmu_recv_end_sync`).
        if operation == "finish receiving"
            && let Some(name) = text("history_dsname")
            && let Some(detail) = text("history_internal_str")
        {
            let existing = name.strip_suffix("/%recv");
            let snapshot = detail.trim_start_matches("snap=");
            let snapshot = format!("{}@{snapshot}", existing.unwrap_or(&name));
            if !self.own_receives.remove(&snapshot)
                && let Some(dataset) = existing
            {
                return Some(PoolEvent::RolledBack(dataset.to_owned()));
            }
        }
        if matches!(&*operation, "destroy" | "rename" | "clone swap")
            && let Some(name) = text("history_dsname").filter(|name| !name.contains('@'))
        {
            // A rollback swaps the dataset with a temporary clone, and then destroys that. Both events name the clone
            // (`dsl_dataset_rollback_sync`).
            let (dataset, clone) = name.split_once("/%").unwrap_or((&name, ""));
            return Some(match (&*operation, clone) {
                ("clone swap", "rollback") => PoolEvent::RolledBack(dataset.to_owned()),
                _ => PoolEvent::ContentLost(dataset.to_owned()),
            });
        }
        text("class").and_then(|class| PoolEvent::of(&class))
    }
}

fn failed(call: &'static str, failure: Failure) -> Error {
    error::libzfs_failed(call, DEVICE, failure)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_of_a_pool_or_dataset_are_reported() {
        for (class, event) in [
            ("sysevent.fs.zfs.pool_create", Some(PoolEvent::Presence)),
            ("sysevent.fs.zfs.pool_import", Some(PoolEvent::Presence)),
            ("sysevent.fs.zfs.pool_export", Some(PoolEvent::Presence)),
            ("sysevent.fs.zfs.vdev_add", Some(PoolEvent::State)),
            ("sysevent.fs.zfs.resilver_finish", Some(PoolEvent::State)),
            ("resource.fs.zfs.statechange", Some(PoolEvent::State)),
            ("ereport.fs.zfs.io_failure", Some(PoolEvent::State)),
            ("sysevent.fs.zfs.history_event", Some(PoolEvent::History)),
            ("sysevent.fs.zfs.config_sync", None),
            ("ereport.fs.zfs.checksum", None),
            ("", None),
        ] {
            assert_eq!(PoolEvent::of(class), event, "{class}");
        }
    }
}
