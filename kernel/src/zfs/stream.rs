//! Sends snapshots as streams, and receives them (`dmu_send.c`, `dmu_recv.c`).
//!
//! A receive that is interrupted, also by a crash, keeps what it has got. That of a first stream leaves the dataset itself, without a
//! snapshot. That of an increment leaves a hidden child, `%recv`, and the dataset is unchanged. Either must be resumed or aborted before the
//! dataset accepts another stream.

use std::ffi::{CString, c_int};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::fd::BorrowedFd;
use std::path::Path;

use nix::libc;

use super::ffi::BeginRecord;
use super::ffi::nvlist::{NvList, NvRef};
use super::{Error, PROC, Properties, Zfs, error, name, pool};
use crate::error::{Errno, SysError};

/// Where an interrupted receive continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResumePoint {
    /// The GUID of the snapshot that was being received.
    pub guid: u64,
    /// The object at which to continue.
    pub object: u64,
    /// The offset in that object, in bytes.
    pub offset: u64,
    /// How many bytes have arrived.
    pub bytes: u64,
    /// The GUID of the increment's base; `None` for a first stream.
    pub from_guid: Option<u64>,
}

impl Zfs {
    /// Writes a snapshot to a blocking pipe: all of it, or the changes since `from`, the full name of a snapshot or bookmark. Blocks stay
    /// compressed and encrypted, so no key is needed. The stream has no properties.
    ///
    /// The transfer has no deadline, and occupies none of the pool's workers. To end it, close the other end of the pipe (`EPIPE`).
    pub fn send(
        &self,
        snapshot: &str,
        from: Option<&str>,
        resume: Option<&ResumePoint>,
        into: BorrowedFd<'_>,
    ) -> Result<(), Error> {
        let (name, base) = (
            name::snapshot(snapshot)?,
            from.map(name::snapshot_or_bookmark).transpose()?,
        );
        // Without encryption, "raw" would only add embedded blocks, which cannot be received below an encrypted parent.
        let is_raw = is_encrypted(&self.properties(name::dataset_of(snapshot))?);
        let start = resume.map_or((0, 0), |point| (point.object, point.offset));
        let sent = self
            .libraries
            .send(&name, base.as_deref(), is_raw, start, into)?;
        sent.map_err(|code| self.comparison_failed("lzc_send", snapshot, from, code))
    }

    /// Estimates the bytes that [`Self::send`] writes. ZFS has counters for this, except from a bookmark in a pool without the feature
    /// `bookmark_written`, where it reads the metadata of the changes.
    pub fn send_size(&self, snapshot: &str, from: Option<&str>) -> Result<u64, Error> {
        let call = "lzc_send_space";
        let (name, base) = (
            name::snapshot(snapshot)?,
            from.map(name::snapshot_or_bookmark).transpose()?,
        );
        self.with_core(call, snapshot, move |zfs| {
            zfs.send_size(&name, base.as_deref())
        })?
        .map_err(|code| self.comparison_failed(call, snapshot, from, code))
    }

    /// The bytes of data and metadata that a dataset or snapshot has gained since `base`, the full name of a snapshot or bookmark.
    /// Counts only transaction groups that have ended, so call [`Self::sync_pool`] first.
    /// A bookmark needs the pool's feature `bookmark_written`.
    pub fn written_since(&self, dataset: &str, base: &str) -> Result<u64, Error> {
        let (call, checked) = (
            "zfs_prop_get_written_int",
            name::snapshot_or_bookmark(base)?,
        );
        self.with_dataset(call, name::dataset_or_snapshot(dataset)?, move |open| {
            Ok(open.written_since(&checked))
        })?
        .map_err(|code| self.comparison_failed(call, dataset, Some(base), code))
    }

    fn comparison_failed(
        &self,
        call: &'static str,
        subject: &str,
        base: Option<&str>,
        code: c_int,
    ) -> Error {
        match (code, base) {
            (libc::ENOENT | libc::ESRCH, Some(base)) => {
                self.not_found_or(subject, Error::not_found(base))
            }
            (libc::ENOENT, None) => self.not_found(subject),
            _ => error::send_failed(call, subject, code),
        }
    }

    /// Waits until all earlier writes to a pool are part of a transaction group on disk (`lzc_sync`).
    pub fn sync_pool(&self, pool: &str) -> Result<(), Error> {
        let (call, name) = ("lzc_sync", name::dataset(pool)?);
        let mut options = NvList::new(self.libraries, pool)?;
        options.add_false(pool, c"force")?;
        self.with_core(call, pool, move |zfs| zfs.sync(&name, &mut options))?
            .map_err(|code| self.core_failed(call, pool, code))
    }

    /// Reads a stream from a blocking pipe, and stores it as `snapshot`. A first stream creates the dataset, whose parent must exist. If
    /// the stream is encrypted, the dataset becomes an encryption root. Otherwise it is encrypted if its parent is. A zvol may be open.
    ///
    /// Nothing is rolled back: [`Error::Diverged`] when the stream does not follow from what the dataset has. [`Error::Exists`] when the
    /// snapshot exists, and `EPIPE` when the stream ends early. Like [`Self::send`], it has no deadline.
    pub fn receive(&self, snapshot: &str, stream: BorrowedFd<'_>) -> Result<(), Error> {
        let (name, dataset) = (name::snapshot(snapshot)?, name::dataset_of(snapshot));
        pool::refuse_suspended(Path::new(PROC), name::pool(snapshot))?;
        let mut begin = BeginRecord([0; 312]);
        let read = stream
            .try_clone_to_owned()
            .and_then(|pipe| File::from(pipe).read_exact(&mut begin.0));
        read.map_err(|e| match e.kind() {
            ErrorKind::UnexpectedEof => error::truncated(snapshot),
            _ => SysError::io("read", snapshot.as_ref(), &e).into(),
        })?;
        self.own_receives.add(snapshot);
        let received = self.libraries.receive(&name, &begin, stream);
        if !matches!(received, Ok(Ok(()))) {
            self.own_receives.remove(snapshot);
        }
        let Err(code) = received? else {
            return Ok(());
        };
        let diverged = |detail| Error::diverged(dataset, detail);
        Err(match code {
            libc::ENOENT => self.not_found_or(
                name::parent(dataset).unwrap_or(dataset),
                diverged("it does not exist, and the stream has only a part of its data"),
            ),
            libc::EEXIST if !self.is_there(snapshot)? => {
                diverged("it exists, and the stream is not based on any of its snapshots")
            }
            libc::EINVAL if self.has_snapshot_after_base(dataset)? => {
                diverged("it got another snapshot while the stream was being received")
            }
            libc::EINVAL
                if begin.is_raw()
                    && self
                        .properties(dataset)
                        .is_ok_and(|all| !is_encrypted(&all)) =>
            {
                diverged("it is not encrypted, but the source is")
            }
            libc::EACCES if begin.is_raw() => {
                diverged("it was encrypted separately from the source")
            }
            code => error::receive_failed(snapshot, code),
        })
    }

    /// Whether the base of an interrupted increment is no longer the newest snapshot.
    fn has_snapshot_after_base(&self, dataset: &str) -> Result<bool, Error> {
        let Some(base) = self
            .resume_point(dataset)?
            .and_then(|point| point.from_guid)
        else {
            return Ok(false);
        };
        Ok(self
            .snapshots(dataset)?
            .last()
            .is_some_and(|newest| newest.guid != base))
    }

    /// Where the unfinished receive of a dataset stands; `None` when there is none, or no such dataset.
    pub fn resume_point(&self, dataset: &str) -> Result<Option<ResumePoint>, Error> {
        let call = "zfs_send_resume_token_to_nvlist";
        let found = self.with_dataset(call, name::dataset(dataset)?, move |open| {
            let token = open.properties().and_then(|all| all.list("receive_resume_token")?.text("value"));
            let Some(token) = token.filter(|token| !token.is_empty()) else {
                return Ok(None);
            };
            let fields = open.handle().decode_token(&CString::new(token).unwrap_or_default());
            match fields.and_then(|fields| point_of(fields.as_ref())) {
                Some(point) => Ok(Some(point)),
                None => Err(SysError::new(call, open.name(), Errno::EBADMSG)
                    .with_detail("the state of an interrupted receive cannot be read: discard it with zfs receive -A").into()),
            }
        });
        match found {
            Err(Error::NotFound { .. }) if !self.exists(dataset)? => Ok(None),
            found => found,
        }
    }

    /// Discards what an interrupted receive has left. That is the whole dataset if the stream was its first. Does nothing when there is no
    /// [`Self::resume_point`]. [`Error::Busy`] while the receive is running.
    pub fn abort_receive(&self, dataset: &str) -> Result<(), Error> {
        let Some(point) = self.resume_point(dataset)? else {
            return Ok(());
        };
        let (call, name) = ("lzc_destroy", name::dataset(dataset)?);
        let hidden = CString::new(format!("{dataset}/%recv")).unwrap_or_default();
        let destroyed = self.with_core(call, dataset, move |zfs| match zfs.destroy(&hidden) {
            // If the receive has ended in the meantime, the dataset has a snapshot, and the kernel refuses to destroy it.
            Err(libc::ENOENT) if point.from_guid.is_none() => zfs.destroy(&name),
            destroyed => destroyed,
        })?;
        match destroyed {
            Err(libc::ENOENT) => self.exists(dataset).map(drop),
            Err(libc::EBUSY) => Err(Error::busy(dataset, "it is still being received")),
            destroyed => destroyed.map_err(|code| error::destroy_failed(dataset, code)),
        }
    }
}

fn is_encrypted(properties: &Properties) -> bool {
    properties
        .get("encryption")
        .is_some_and(|cipher| cipher != "off")
}

fn point_of(token: NvRef<'_>) -> Option<ResumePoint> {
    Some(ResumePoint {
        guid: token.number("toguid")?,
        object: token.number("object")?,
        offset: token.number("offset")?,
        bytes: token.number("bytes")?,
        from_guid: token.number("fromguid"),
    })
}
