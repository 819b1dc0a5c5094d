//! Sends and receives. The stream of an encrypted dataset is raw, and every receive can be resumed.

use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs::{Error, Properties, ResumePoint};

use crate::errors::{busy, diverged, exists, no_space, not_found, refused};
use crate::io::Purpose;
use crate::keys::{LOCATION, RootKeys};
use crate::{
    BLOCK, Block, Data, Dataset, Geometry, Handle, Moment, Pool, born_after, bytes_after,
    parent_of, split,
};

/// The size of a stream without data, in bytes.
const EMPTY_STREAM: u64 = 624;
const MODIFIED: &str = "it was modified, or has a snapshot that is newer than the stream's base";

/// What a send writes.
#[derive(Debug)]
pub struct Stream {
    /// The blocks in their order, each with the number of its write.
    pub blocks: Vec<(u64, u64)>,
    guid: u64,
    from_guid: Option<u64>,
    creation: i64,
    geometry: Option<Geometry>,
    keys: Option<RootKeys>,
    /// The bytes that a resumed stream leaves out.
    resumed_at: Option<u64>,
}

/// A receive that has not ended.
#[derive(Debug)]
pub(crate) struct Partial {
    guid: u64,
    from_guid: Option<u64>,
    /// The newest snapshot when it began.
    pub(crate) origin: Option<Moment>,
    pub(crate) data: Data,
    pub(crate) is_running: bool,
}

impl Dataset {
    /// Whether its first stream has not ended.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.partial
            .as_ref()
            .is_some_and(|it| it.from_guid.is_none())
    }

    pub(crate) fn is_receiving(&self) -> bool {
        self.partial.as_ref().is_some_and(|it| it.is_running)
    }
}

impl Pool {
    /// Finds a snapshot or bookmark, which must be in the history of dataset `name` before `txg`.
    fn base(&self, base: &str, name: &str, txg: u64) -> Result<Moment, Error> {
        let (owner, component) = split(base);
        let moment = match base.contains('@') {
            true => self.snapshot(base)?.moment,
            false => *self
                .datasets
                .get(owner)
                .and_then(|it| it.bookmarks.get(component))
                .ok_or_else(|| not_found(base))?,
        };
        match self.origin_of(self.dataset(name)?) {
            _ if owner == name && moment.txg < txg => Ok(moment),
            Some((source, origin)) => self.base(base, source, origin.moment.txg + 1),
            None => Err(refused(
                name,
                Errno::EXDEV,
                "the base is not an earlier state of this dataset",
            )),
        }
    }

    /// The bytes that were written since a snapshot or bookmark, without those of the open transaction group.
    pub fn written_since(&self, name: &str, base: &str) -> Result<u64, Error> {
        let (dataset, data) = match name.split_once('@') {
            Some((dataset, _)) => (dataset, &self.snapshot(name)?.data),
            None => (name, self.dataset(name)?.on_disk()),
        };
        Ok(bytes_after(data, self.base(base, dataset, u64::MAX)?.txg))
    }

    /// The size of a stream, in bytes.
    pub fn send_size(&self, snapshot: &str, from: Option<&str>) -> Result<u64, Error> {
        Ok(EMPTY_STREAM + self.stream(snapshot, from, None)?.blocks.len() as u64 * BLOCK)
    }

    /// The stream of a snapshot: all of it, or the changes since a snapshot or bookmark.
    pub fn stream(
        &self,
        name: &str,
        from: Option<&str>,
        resume: Option<&ResumePoint>,
    ) -> Result<Stream, Error> {
        let snapshot = self.snapshot(name)?;
        let dataset = split(name).0;
        let base = from
            .map(|from| self.base(from, dataset, snapshot.moment.txg))
            .transpose()?;
        let resumed_at = resume.map(|point| point.offset);
        let blocks = born_after(&snapshot.data, base.map_or(0, |it| it.txg));
        Ok(Stream {
            blocks: blocks
                .skip((resumed_at.unwrap_or(0) / BLOCK) as usize)
                .collect(),
            guid: snapshot.moment.guid,
            from_guid: base.map(|it| it.guid),
            creation: snapshot.creation,
            geometry: snapshot.geometry,
            keys: self
                .root_of(self.dataset(dataset)?)
                .map(|(_, keys)| RootKeys {
                    is_loaded: false,
                    ..keys.clone()
                }),
            resumed_at,
        })
    }

    /// Keeps a snapshot busy while its stream is written.
    pub fn begin_send(&mut self, name: &str) -> Result<Handle, Error> {
        let snapshot = self.snapshot_mut(name)?;
        snapshot.senders += 1;
        let purpose = Purpose::Send(snapshot.moment);
        self.handle(split(name).0, purpose)
    }

    /// Begins or resumes a receive. If the handle is closed before [`Self::end_receive`] has succeeded, what has arrived stays.
    pub fn begin_receive(&mut self, snapshot: &str, stream: &Stream) -> Result<Handle, Error> {
        let name = split(snapshot).0;
        self.dataset(parent_of(name).unwrap_or(name))?;
        if self.exists(name) {
            self.check_stream(snapshot, stream)?;
            self.check_room(name, 0)?;
        } else if stream.from_guid.is_some() || stream.resumed_at.is_some() {
            return Err(diverged(
                name,
                "it does not exist, and the stream has only a part of its data",
            ));
        } else {
            let new = Dataset {
                geometry: stream.geometry,
                keys: stream.keys.clone(),
                ..Dataset::default()
            };
            let location = stream
                .keys
                .as_ref()
                .map(|_| (LOCATION.into(), "prompt".into()));
            self.create(name, new, &Properties::from_iter(location))?;
        }
        let dataset = self.dataset_mut(name)?;
        dataset
            .partial
            .get_or_insert(Partial {
                guid: stream.guid,
                from_guid: stream.from_guid,
                origin: dataset.snapshots.last().map(|it| it.moment),
                data: Data::new(),
                is_running: false,
            })
            .is_running = true;
        self.sync();
        self.handle(name, Purpose::Receive)
    }

    /// Fails unless a dataset that exists accepts this stream (`recv_begin_check_existing_impl`).
    fn check_stream(&self, snapshot: &str, stream: &Stream) -> Result<(), Error> {
        let name = split(snapshot).0;
        let dataset = self.dataset(name)?;
        if dataset.is_receiving() || dataset.partial.is_some() && stream.resumed_at.is_none() {
            return Err(busy(
                name,
                "another receive is running, or was interrupted and must be resumed or aborted first",
            ));
        }
        if let Some(offset) = stream.resumed_at {
            return match self.resume_point(name) {
                Some(it)
                    if (it.guid, it.from_guid, it.offset)
                        == (stream.guid, stream.from_guid, offset) =>
                {
                    Ok(())
                }
                _ => Err(refused(
                    snapshot,
                    Errno::EINVAL,
                    "the stream does not continue the receive that was interrupted",
                )),
            };
        }
        if self.snapshot(snapshot).is_ok() {
            return Err(exists(snapshot));
        }
        let Some(from) = stream.from_guid else {
            return Err(diverged(
                name,
                "it exists, and the stream is not based on any of its snapshots",
            ));
        };
        match (&stream.keys, self.root_of(dataset)) {
            (None, _) => self.check_unlocked(name)?,
            (Some(_), None) => {
                return Err(diverged(name, "it is not encrypted, but the source is"));
            }
            (Some(sent), Some((_, own))) if sent.master != own.master => {
                return Err(diverged(
                    name,
                    "it was encrypted separately from the source",
                ));
            }
            (Some(_), Some(_)) => {}
        }
        let base = dataset.snapshots.iter().rfind(|it| it.moment.guid == from);
        let base = base
            .ok_or_else(|| diverged(name, "it lacks the snapshot on which the stream is based"))?
            .moment;
        // An empty snapshot after the base hinders only a raw stream.
        match bytes_after(&dataset.data, base.txg) > 0
            || stream.keys.is_some() && dataset.shared_until() != base.txg
        {
            true => Err(diverged(name, MODIFIED)),
            false => Ok(()),
        }
    }

    /// Stores the next of [`Stream::blocks`].
    pub fn receive_block(&mut self, handle: &Handle, (at, write): (u64, u64)) -> Result<(), Error> {
        let name = &self.name_of(handle)?;
        self.check_room(name, BLOCK)?;
        let birth = self.note_write(1);
        let partial = self
            .dataset_mut(name)?
            .partial
            .as_mut()
            .ok_or_else(|| not_found(name))?;
        partial.data.insert(at, Block { write, birth });
        Ok(())
    }

    /// Makes what has arrived the content of the dataset, and its newest snapshot (`dmu_recv_end_check`).
    pub fn end_receive(
        &mut self,
        handle: &Handle,
        snapshot: &str,
        stream: &Stream,
    ) -> Result<(), Error> {
        let name = &self.name_of(handle)?;
        let birth = self.next_birth();
        let dataset = self.dataset_mut(name)?;
        let partial = dataset.partial.as_ref().ok_or_else(|| not_found(name))?;
        if partial.origin != dataset.snapshots.last().map(|it| it.moment) {
            return Err(diverged(
                name,
                "it got another snapshot while the stream was being received",
            ));
        }
        if dataset.unique(&dataset.data) > 0 {
            return Err(diverged(name, MODIFIED));
        }
        let mut data = dataset.data.clone();
        data.extend(
            partial
                .data
                .iter()
                .map(|(at, block)| (*at, Block { birth, ..*block })),
        );
        if (1..bytes_after(&data, 0)).contains(&dataset.number("refquota")) {
            return Err(no_space(name, "the stream exceeds a quota of the dataset"));
        }
        dataset.data = data;
        dataset.partial = None;
        dataset.geometry = stream.geometry;
        dataset.unreplayed.clear();
        if let Some((own, sent)) = dataset.keys.as_mut().zip(stream.keys.as_ref()) {
            own.wrapping.clone_from(&sent.wrapping);
        }
        let moment = Moment {
            guid: stream.guid,
            txg: birth,
        };
        dataset.add_snapshot(
            split(snapshot).1,
            moment,
            stream.creation,
            Properties::new(),
        );
        self.destroy_deferred();
        self.sync();
        Ok(())
    }

    /// Where the unfinished receive of a dataset stands.
    pub fn resume_point(&self, name: &str) -> Option<ResumePoint> {
        let partial = self.datasets.get(name)?.partial.as_ref()?;
        let bytes = bytes_after(&partial.data, 0);
        Some(ResumePoint {
            guid: partial.guid,
            object: 1,
            offset: bytes,
            bytes,
            from_guid: partial.from_guid,
        })
    }

    pub(crate) fn abort_receive(&mut self, name: &str) -> Result<(), Error> {
        match self.datasets.get_mut(name) {
            Some(dataset) if dataset.is_receiving() => {
                return Err(busy(name, "it is still being received"));
            }
            Some(dataset) if dataset.is_incomplete() => self.destroy(name)?,
            Some(dataset) => dataset.partial = None,
            None => {}
        }
        Ok(())
    }
}
