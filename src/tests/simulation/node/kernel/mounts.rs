//! Filesystems and their mounts. There is no page cache.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sim;
use zvolt_kernel::mount::Access;

use super::State;
use super::nvme::Nvme;
use crate::model::publish::SharedTarget;
use crate::tests::simulation::io::{Answer, Request};
use crate::tests::simulation::{network, storage};

/// The place of a staging mount. The place of any other is its pod's UID.
pub(crate) const STAGING: &str = "staging";

/// A mounted filesystem, or the device node of a raw volume.
pub(crate) struct Filesystem {
    pub(crate) volume: String,
    pub(crate) backing: Backing,
    pub(crate) mounted_at: Duration,
    /// By their places. Without any, it still has to write before it can go.
    pub(crate) mounts: BTreeMap<String, Access>,
    /// The error that has shut it down.
    pub(crate) failure: Option<String>,
    /// Whether its unmount has to reach the storage host: for a journal, or for an NFS request that waits.
    pub(crate) is_dirty: bool,
}

#[derive(Clone, PartialEq)]
pub(crate) enum Backing {
    Disk(u32),
    RawDisk(u32),
    Share(SharedTarget),
}

impl Filesystem {
    pub(crate) fn pods(&self) -> impl Iterator<Item = &String> {
        self.mounts.keys().filter(|place| *place != STAGING)
    }

    pub(crate) fn disk(&self) -> Option<u32> {
        match self.backing {
            Backing::Disk(disk) | Backing::RawDisk(disk) => Some(disk),
            Backing::Share(_) => None,
        }
    }

    pub(crate) fn shut_down(&mut self, why: &str) {
        if self.failure.is_none() {
            sim::note(format_args!("the mount of {} is dead: {why}", self.volume));
            self.failure = Some(why.to_owned());
        }
    }

    fn send(&mut self, node: &'static str, nvme: &mut Nvme, request: &Request) -> Answer {
        if let Some(why) = &self.failure {
            return Answer::Failed(why.clone());
        }
        let answer = match &self.backing {
            Backing::RawDisk(disk) => return nvme.request(*disk, &self.volume, request),
            Backing::Disk(disk) => nvme.request(*disk, &self.volume, request),
            Backing::Share(target) => {
                let answer = ask_server(node, target, request);
                self.is_dirty =
                    answer == Answer::Waits && (self.is_dirty || *request != Request::Read);
                match answer {
                    Answer::Failed(why) if !why.contains("no space") => {
                        Answer::Failed(format!("stale: {why}"))
                    }
                    answer => return answer,
                }
            }
        };
        if let Answer::Failed(why) = &answer {
            self.shut_down(why);
        }
        answer
    }
}

pub(crate) fn reaches_server(node: &str, target: &SharedTarget) -> bool {
    network::machine_of(target.server.ip()).is_some_and(|host| network::is_open(node, host))
}

pub(crate) fn ask_server(node: &'static str, target: &SharedTarget, request: &Request) -> Answer {
    match storage::at(target.server.ip()).filter(|_| reaches_server(node, target)) {
        Some(server) => server.nfs_request(node, &target.share.path(), request),
        None => Answer::Waits,
    }
}

impl State {
    pub(crate) fn filesystems_of(&self, volume: &str) -> impl Iterator<Item = &Filesystem> {
        self.filesystems
            .values()
            .filter(move |found| found.volume == volume)
    }

    pub(crate) fn first_pod(&self, volume: &str) -> Option<String> {
        self.filesystems_of(volume)
            .flat_map(Filesystem::pods)
            .next()
            .cloned()
    }

    /// What is mounted at a place, and its number.
    pub(crate) fn mounted(&self, volume: &str, place: &str) -> Option<(u32, &Filesystem)> {
        let mut all = self.filesystems.iter();
        let (number, found) =
            all.find(|(_, found)| found.volume == volume && found.mounts.contains_key(place))?;
        Some((*number, found))
    }

    /// As in Linux, a filesystem that is still there is used again, even a dead one.
    pub(crate) fn mount(&mut self, volume: &str, place: &str, backing: Backing, access: Access) {
        sim::note(format_args!("{volume} is mounted for {place}"));
        let mut all = self.filesystems.values_mut();
        if let Some(found) = all.find(|found| found.volume == volume && found.backing == backing) {
            found.mounts.insert(place.to_owned(), access);
            return;
        }
        let filesystem = Filesystem {
            volume: volume.to_owned(),
            is_dirty: matches!(backing, Backing::Disk(_)) && access == Access::ReadWrite,
            backing,
            mounts: [(place.to_owned(), access)].into(),
            failure: None,
            mounted_at: sim::elapsed(),
        };
        self.last_filesystem += 1;
        self.filesystems.insert(self.last_filesystem, filesystem);
    }

    /// Removes a mount, and returns the number of its filesystem.
    pub(crate) fn detach(&mut self, volume: &str, place: &str) -> Option<u32> {
        let (number, _) = self.mounted(volume, place)?;
        sim::note(format_args!("{volume} is unmounted for {place}"));
        self.filesystems.get_mut(&number)?.mounts.remove(place);
        self.finish_unmounts();
        Some(number)
    }

    pub(super) fn finish_unmounts(&mut self) {
        self.filesystems.retain(|_, filesystem| {
            !filesystem.mounts.is_empty()
                || (filesystem.is_dirty
                    && filesystem.send(self.node, &mut self.nvme, &Request::Flush) == Answer::Waits)
        });
    }

    pub(crate) fn request(&mut self, volume: &str, place: &str, request: &Request) -> Answer {
        let Some((number, filesystem)) = self.mounted(volume, place) else {
            return Answer::Failed("not mounted".into());
        };
        match (filesystem.mounts[place], request) {
            (Access::ReadOnly, Request::Write(_)) => Answer::Failed("read-only mount".into()),
            (Access::ReadOnly, Request::Flush) => Answer::Done(BTreeMap::new()),
            _ => {
                self.filesystems
                    .get_mut(&number)
                    .unwrap()
                    .send(self.node, &mut self.nvme, request)
            }
        }
    }

    /// Asks the server for the root of an NFS mount; `None` if it does not answer.
    pub(crate) fn is_stale(&self, filesystem: &Filesystem) -> Option<bool> {
        match (&filesystem.backing, &filesystem.failure) {
            (Backing::Share(target), None) => match ask_server(self.node, target, &Request::Read) {
                Answer::Waits => None,
                answer => Some(matches!(answer, Answer::Failed(_))),
            },
            _ => Some(true),
        }
    }
}
