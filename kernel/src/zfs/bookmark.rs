//! Bookmarks and holds, which keep the base of the next increment: a bookmark on the sender, and a hold on the receiver.

use std::ffi::CString;
use std::fs::File;
use std::sync::Arc;

use nix::libc;

use super::ffi::DEVICE;
use super::ffi::nvlist::NvList;
use super::{Error, Zfs, name, props};
use crate::error::{Errno, SysError};

/// A bookmark. It remembers the moment of a snapshot, but keeps none of its data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Bookmark {
    /// Full name, `dataset#bookmark`.
    pub name: String,
    /// The GUID of the snapshot.
    pub guid: u64,
    /// The transaction group in which the snapshot was created.
    pub createtxg: u64,
}

impl Zfs {
    /// Creates a bookmark of a snapshot, unless it exists. [`Error::Exists`] when a bookmark of another snapshot has this name.
    pub fn bookmark(&self, snapshot: &str, bookmark: &str) -> Result<(), Error> {
        let call = "lzc_bookmark";
        let pair = (name::bookmark(bookmark)?, name::snapshot(snapshot)?);
        name::same_pool(call, snapshot, bookmark)?;
        let mut list = NvList::of_strings(self.libraries, bookmark, &[pair])?;
        match self.with_core(call, snapshot, move |zfs| zfs.bookmark(&mut list))? {
            Err(libc::EEXIST) => {
                let guid = self.snapshot_info(snapshot)?.guid;
                let all = self.bookmarks(name::dataset_of(bookmark))?;
                match all.iter().any(|it| it.name == bookmark && it.guid == guid) {
                    true => Ok(()),
                    false => Err(Error::Exists {
                        name: bookmark.to_owned(),
                    }),
                }
            }
            Err(libc::ENOTSUP) => Err(SysError::new(call, bookmark, Errno::ENOTSUP)
                .with_detail("the pool lacks the feature bookmarks: zpool upgrade")
                .into()),
            created => created.map_err(|code| self.core_failed(call, snapshot, code)),
        }
    }

    /// The bookmarks of a dataset, oldest first. [`Error::NotFound`] when the dataset does not exist.
    pub fn bookmarks(&self, dataset: &str) -> Result<Vec<Bookmark>, Error> {
        let (call, name) = ("lzc_get_bookmarks", name::dataset(dataset)?);
        let mut wanted = NvList::new(self.libraries, dataset)?;
        wanted.add_name(dataset, c"guid")?;
        wanted.add_name(dataset, c"createtxg")?;
        let found = self
            .with_core(call, dataset, move |zfs| zfs.bookmarks(&name, &mut wanted))?
            .map_err(|code| self.core_failed(call, dataset, code))?;
        let mut bookmarks = Vec::new();
        for (component, all) in found.iter().flat_map(|found| found.as_ref().lists()) {
            let number = |property| {
                props::number_of(all, property)
                    .ok_or_else(|| SysError::new(call, dataset, Errno::EBADMSG))
            };
            bookmarks.push(Bookmark {
                name: format!("{dataset}#{component}"),
                guid: number("guid")?,
                createtxg: number("createtxg")?,
            });
        }
        bookmarks.sort_by_key(|bookmark| bookmark.createtxg);
        Ok(bookmarks)
    }

    /// Destroys bookmarks of one pool in one transaction group. Skips those that do not exist.
    pub fn destroy_bookmarks(&self, bookmarks: &[String]) -> Result<(), Error> {
        let call = "lzc_destroy_bookmarks";
        let Some(first) = bookmarks.first() else {
            return Ok(());
        };
        let mut list = NvList::new(self.libraries, first)?;
        for bookmark in bookmarks {
            list.add_name(bookmark, &name::bookmark(bookmark)?)?;
            name::same_pool(call, first, bookmark)?;
        }
        self.with_core(call, first, move |zfs| zfs.destroy_bookmarks(&mut list))?
            .map_err(|code| self.core_failed(call, name::dataset_of(first), code))
    }

    /// Protects a snapshot from being destroyed until [`Self::release`], also across reboots. Does nothing if it has a hold with this tag.
    pub fn hold(&self, snapshot: &str, tag: &str) -> Result<(), Error> {
        self.hold_until(snapshot, tag, None)
    }

    /// Like [`Self::hold`], but ZFS also releases the snapshot when the returned file is closed, and after a crash. A running stream keeps
    /// the file open until it ends, so call [`Self::release`] all the same.
    pub fn hold_temporarily(&self, snapshot: &str, tag: &str) -> Result<Arc<File>, Error> {
        let device = File::open(DEVICE).map_err(|e| SysError::io("open", DEVICE.as_ref(), &e))?;
        let device = Arc::new(device);
        self.hold_until(snapshot, tag, Some(device.clone()))?;
        Ok(device)
    }

    fn hold_until(&self, snapshot: &str, tag: &str, until: Option<Arc<File>>) -> Result<(), Error> {
        let (call, pair) = ("lzc_hold", (name::snapshot(snapshot)?, check_tag(tag)?));
        let mut list = NvList::of_strings(self.libraries, snapshot, &[pair])?;
        match self.with_core(call, snapshot, move |zfs| {
            zfs.hold(&mut list, until.as_deref())
        })? {
            // lzc_hold succeeds for a snapshot that does not exist.
            Ok(()) if !self.is_there(snapshot)? => Err(Error::not_found(snapshot)),
            Ok(()) | Err(libc::EEXIST) => Ok(()),
            Err(code) => Err(self.core_failed(call, snapshot, code)),
        }
    }

    /// Removes a hold. Does nothing if the hold or the snapshot does not exist.
    pub fn release(&self, snapshot: &str, tag: &str) -> Result<(), Error> {
        let call = "lzc_release";
        let mut tags = NvList::new(self.libraries, snapshot)?;
        tags.add_name(snapshot, &check_tag(tag)?)?;
        let mut list = NvList::new(self.libraries, snapshot)?;
        list.add_list(snapshot, &name::snapshot(snapshot)?, &tags)?;
        self.with_core(call, snapshot, move |zfs| zfs.release(&mut list))?
            .map_err(|code| self.core_failed(call, snapshot, code))
    }
}

fn check_tag(tag: &str) -> Result<CString, SysError> {
    let checked = CString::new(tag)
        .ok()
        .filter(|_| (1..=255).contains(&tag.len()));
    checked.ok_or_else(|| {
        SysError::new("hold tag", format!("{tag:?}"), Errno::EINVAL)
            .with_detail("it must have 1 to 255 bytes, and no NUL")
    })
}
