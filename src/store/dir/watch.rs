//! Watches a directory store with one thread and one inotify descriptor, which serve all subscribers.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::Errno;
use tokio::sync::mpsc;

use super::super::{Change, Error, Watch};
use super::files::{Files, io_error, object_name};
use crate::model::object::Object;
use crate::ops::Locked as _;

/// Size of the read buffer, enough for about 60 events.
const BUFFER: usize = 16 << 10;
/// Pause before we retry objects that could not be read.
const READ_AGAIN: Duration = Duration::from_millis(100);

/// Notifies all subscribers until it is dropped.
#[derive(Debug)]
pub(super) struct DirWatch<T> {
    fd: Arc<OwnedFd>,
    watch_descriptor: i32,
    subscribers: Arc<Subscribers<T>>,
}

#[derive(Debug)]
struct Subscriber<T> {
    name: Option<String>,
    sender: mpsc::UnboundedSender<Change<T>>,
}

/// The subscribers; `None` when the directory is gone or the thread has ended.
#[derive(Debug)]
struct Subscribers<T>(Mutex<Option<Vec<Subscriber<T>>>>);

/// The state that was last reported to the subscribers.
#[derive(Debug, Default)]
struct LastReported {
    /// The uid and the resource version of each object that was last reported, by name.
    versions: HashMap<String, (String, String)>,
    /// Objects whose removal was reported before its inotify event arrived.
    removed: HashSet<String>,
    /// Objects that have changed but could not be read, for example because no file descriptor was free. We retry them.
    unread: BTreeSet<String>,
}

impl<T: Object> DirWatch<T> {
    /// Starts the thread. The inotify watch is created before the objects are read, so that no change is missed.
    pub(super) fn start(files: Arc<Files<T>>) -> Result<Self, Error> {
        let dir = files.directory().to_owned();
        let fd = inotify::init(CreateFlags::CLOEXEC)
            .map_err(|e| io_error("inotify_init1", &dir, e.into()))?;
        let flags =
            WatchFlags::MOVED_TO | WatchFlags::DELETE | WatchFlags::MOVE_SELF | WatchFlags::ONLYDIR;
        let watch_descriptor = inotify::add_watch(&fd, &dir, flags)
            .map_err(|e| io_error("inotify_add_watch", &dir, e.into()))?;
        let fd = Arc::new(fd);
        let subscribers = Arc::new(Subscribers(Mutex::new(Some(Vec::new()))));
        let mut last = LastReported::default();
        for name in files.names()? {
            match files.read(&name) {
                Ok(Some(object)) => {
                    last.versions.insert(name, object.metadata().version());
                }
                Ok(None) => {}
                Err(error) => files.report(&name, &error),
            }
        }
        let watching = Self {
            fd: fd.clone(),
            watch_descriptor,
            subscribers: subscribers.clone(),
        };
        std::thread::Builder::new()
            .name("store-watch".into())
            .spawn(move || {
                read_events(&fd, &files, &subscribers, &mut last);
                subscribers.close();
            })
            .map_err(|e| io_error("clone", &dir, e))?;
        Ok(watching)
    }

    /// Watches all objects or one, from now on.
    pub(super) fn watch(&self, name: Option<&str>) -> Watch<T> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.subscribers.add(Subscriber {
            name: name.map(str::to_owned),
            sender,
        });
        Watch(receiver)
    }
}

impl<T> Drop for DirWatch<T> {
    fn drop(&mut self) {
        // The kernel then sends IN_IGNORED, which ends the thread.
        let _ = inotify::remove_watch(&*self.fd, self.watch_descriptor);
    }
}

fn read_events<T: Object>(
    fd: &OwnedFd,
    files: &Files<T>,
    subscribers: &Subscribers<T>,
    last: &mut LastReported,
) {
    let mut buffer = vec![MaybeUninit::uninit(); BUFFER];
    let mut reader = inotify::Reader::new(fd, &mut buffer);
    let mut flags = OFlags::empty();
    loop {
        // Use non-blocking reads while there are objects to retry, so that the retry does not wait for the next event.
        let wanted = match last.unread.is_empty() {
            true => OFlags::empty(),
            false => OFlags::NONBLOCK,
        };
        if flags != wanted && fcntl_setfl(fd, wanted).is_ok() {
            flags = wanted;
        }
        let event = match reader.next() {
            Ok(event) => event,
            Err(Errno::INTR) => continue,
            Err(Errno::AGAIN) => {
                std::thread::park_timeout(READ_AGAIN);
                for name in std::mem::take(&mut last.unread) {
                    report_difference(&name, files, subscribers, last);
                }
                continue;
            }
            Err(error) => {
                tracing::error!(%error, "cannot read the store's inotify descriptor: the watch ends");
                return;
            }
        };
        if event
            .events()
            .intersects(ReadFlags::IGNORED | ReadFlags::MOVE_SELF)
        {
            return;
        }
        if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
            if let Err(error) = report_all_differences(files, subscribers, last) {
                tracing::error!(%error, "inotify events were lost and the store cannot be read: the watch ends");
                return;
            }
        } else if let Some(name) = event
            .file_name()
            .and_then(|n| n.to_str().ok())
            .and_then(object_name)
        {
            let is_removal = event.events().contains(ReadFlags::DELETE);
            handle_event(name, is_removal, files, subscribers, last);
        }
    }
}

/// Handles an inotify event. If an object was created and removed before it could be read, its removal is still
/// reported, because the process that created it may be waiting for that.
fn handle_event<T: Object>(
    name: &str,
    is_removal: bool,
    files: &Files<T>,
    subscribers: &Subscribers<T>,
    last: &mut LastReported,
) {
    let was_there = last.versions.contains_key(name);
    report_difference(name, files, subscribers, last);
    if last.versions.contains_key(name) {
        return;
    }
    match (was_there, is_removal) {
        (true, false) => drop(last.removed.insert(name.to_owned())),
        (false, true) if !last.removed.remove(name) => {
            subscribers.send(name, &Change::Removed(name.to_owned()));
        }
        _ => {}
    }
}

/// Compares all objects with what the subscribers know, after inotify events were lost.
fn report_all_differences<T: Object>(
    files: &Files<T>,
    subscribers: &Subscribers<T>,
    last: &mut LastReported,
) -> Result<(), Error> {
    let mut names = files.names()?;
    names.extend(last.versions.keys().cloned());
    names
        .iter()
        .for_each(|name| report_difference(name, files, subscribers, last));
    Ok(())
}

/// Reads an object, and reports how it differs from what the subscribers know. The kind of inotify event does not
/// matter, so late and repeated events do no harm.
fn report_difference<T: Object>(
    name: &str,
    files: &Files<T>,
    subscribers: &Subscribers<T>,
    last: &mut LastReported,
) {
    let now = match files.read(name) {
        Ok(now) => now,
        Err(error) => {
            files.report(name, &error);
            if matches!(error, Error::Io { .. }) {
                last.unread.insert(name.to_owned());
            }
            return;
        }
    };
    let after = now.as_ref().map(|object| object.metadata().version());
    let before = match &after {
        Some(version) => last.versions.insert(name.to_owned(), version.clone()),
        None => last.versions.remove(name),
    };
    if before == after {
        return;
    }
    // Also report a removal if the object was replaced by one with another UID.
    if before.is_some_and(|(uid, _)| after.is_none_or(|(now, _)| now != uid)) {
        subscribers.send(name, &Change::Removed(name.to_owned()));
    }
    if let Some(object) = now {
        subscribers.send(name, &Change::Stored(Arc::new(object)));
    }
}

impl<T> Subscribers<T> {
    fn add(&self, subscriber: Subscriber<T>) {
        let mut subscribers = self.0.locked();
        if let Some(subscribers) = subscribers.as_mut() {
            subscribers.retain(|s| !s.sender.is_closed());
            subscribers.push(subscriber);
        }
    }

    fn send(&self, name: &str, change: &Change<T>)
    where
        Change<T>: Clone,
    {
        let mut subscribers = self.0.locked();
        if let Some(subscribers) = subscribers.as_mut() {
            subscribers.retain(|s| {
                s.name.as_deref().is_some_and(|wanted| wanted != name)
                    || s.sender.send(change.clone()).is_ok()
            });
        }
    }

    fn close(&self) {
        *self.0.locked() = None;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use tokio::time::timeout;

    use super::super::files::Durable;
    use super::*;
    use crate::model::volume::Volume;
    use crate::store::conformance::volume;

    #[test]
    fn each_removal_is_reported_once_even_if_its_inotify_event_comes_late() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _to_sync) = Files::open(dir.path()).unwrap();
        let subscribers = Subscribers(Mutex::new(Some(Vec::new())));
        let (sender, mut receiver) = mpsc::unbounded_channel();
        subscribers.add(Subscriber { name: None, sender });
        let mut last = LastReported::default();
        let mut changes_after_event = |is_removal| {
            handle_event("v", is_removal, &files, &subscribers, &mut last);
            std::iter::from_fn(|| receiver.try_recv().ok())
                .map(|change| matches!(change, Change::Removed(_)))
                .collect::<Vec<_>>()
        };
        let write = || {
            let lock = files.lock("v").unwrap();
            files.write(&volume("v"), Durable::Now, &lock).unwrap();
        };
        let remove = || files.remove("v", &files.lock("v").unwrap()).unwrap();
        write();
        remove();
        assert_eq!(
            (changes_after_event(false), changes_after_event(true)),
            (vec![], vec![true]),
            "removed before it was read"
        );
        write();
        assert_eq!(changes_after_event(false), [false]);
        write();
        remove();
        assert_eq!(
            (changes_after_event(false), changes_after_event(true)),
            (vec![true], vec![]),
            "seen before its event"
        );
    }

    #[tokio::test]
    async fn an_object_that_cannot_be_read_for_a_moment_is_reported_later() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _to_sync) = Files::<Volume>::open(dir.path()).unwrap();
        let files = Arc::new(files);
        let watching = DirWatch::start(files.clone()).unwrap();
        let mut watch = watching.watch(None);
        let mut next_name = async || {
            let change = timeout(Duration::from_secs(10), watch.next()).await;
            match change.expect("within 10 s") {
                Some(Change::Stored(volume)) => volume.metadata.name.clone(),
                other => panic!("{other:?}"),
            }
        };
        // A link to itself cannot be opened (ELOOP).
        let (link, target) = (files.directory().join("new"), dir.path().join("target"));
        symlink(&target, &target).unwrap();
        symlink(&target, &link).unwrap();
        fs::rename(&link, files.directory().join("v.json")).unwrap();
        let lock = files.lock("w").unwrap();
        files.write(&volume("w"), Durable::Now, &lock).unwrap();
        assert_eq!(next_name().await, "w");
        let readable = dir.path().join("readable");
        fs::write(&readable, serde_json::to_vec(&volume("v")).unwrap()).unwrap();
        fs::rename(&readable, &target).unwrap();
        assert_eq!(next_name().await, "v");
    }

    #[test]
    fn after_an_overflow_only_the_differences_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _to_sync) = Files::open(dir.path()).unwrap();
        let write = |name: &str, uid: &str, version: &str| {
            let mut volume = volume(name);
            volume.metadata.uid = uid.into();
            volume.metadata.resource_version = version.into();
            files
                .write(&volume, Durable::Now, &files.lock(name).unwrap())
                .unwrap();
        };
        let subscribers = Subscribers(Mutex::new(Some(Vec::new())));
        let (sender, mut receiver) = mpsc::unbounded_channel();
        subscribers.add(Subscriber { name: None, sender });
        let mut last = LastReported::default();
        let mut differences = |last: &mut LastReported| {
            report_all_differences(&files, &subscribers, last).unwrap();
            std::iter::from_fn(|| receiver.try_recv().ok())
                .map(|change| match change {
                    Change::Stored(v) => {
                        format!("{} {}", v.metadata.name, v.metadata.resource_version)
                    }
                    Change::Removed(name) => format!("{name} gone"),
                })
                .collect::<Vec<_>>()
        };
        for name in ["changed", "removed", "replaced", "same"] {
            write(name, "1", "1");
        }
        assert_eq!(differences(&mut last).len(), 4);
        write("added", "1", "1");
        write("changed", "1", "3");
        write("replaced", "2", "1");
        files
            .remove("removed", &files.lock("removed").unwrap())
            .unwrap();
        assert_eq!(
            differences(&mut last),
            [
                "added 1",
                "changed 3",
                "removed gone",
                "replaced gone",
                "replaced 1"
            ]
        );
        assert!(differences(&mut last).is_empty());
    }
}
