//! Snapshots: creating them in groups, reading, destroying, and rolling back.

use std::ffi::{CStr, c_int};
use std::ops::Deref;

use nix::errno::Errno;
use nix::libc;

use super::dataset::{if_found, open_dataset};
use super::ffi::Refusal;
use super::ffi::handle::{Dataset, Relatives};
use super::ffi::nvlist::{NvList, NvRef, Value};
use super::{Error, Properties, Zfs, error, name, props};
use crate::error::SysError;

/// A snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Full name, `dataset@snapshot`. The dataset changes when a clone is promoted, but the GUID
    /// does not.
    pub name: String,
    /// GUID.
    pub guid: u64,
    /// The transaction group in which it was created; the same for all snapshots of a group.
    pub createtxg: u64,
    /// Creation time as recorded by ZFS, in Unix seconds.
    pub creation: i64,
    /// Space that destroying it would free, in bytes.
    pub used: u64,
    /// Size of the data that it refers to, in bytes.
    pub referenced: u64,
    /// The same before compression.
    pub logical: u64,
    /// Size of the zvol at the time of the snapshot, in bytes; `None` for a snapshot of a
    /// filesystem.
    pub volsize: Option<u64>,
    /// Number of user holds (`userrefs`).
    pub holds: u64,
    /// Whether it will be destroyed together with its last clone or hold (`defer_destroy`).
    pub is_deferred: bool,
    /// User properties that are set on the snapshot itself.
    pub user_properties: Properties,
}

/// A snapshot, and the full dataset names of its clones. The more clones there are, the longer ZFS takes to list them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotAndClones {
    /// The snapshot.
    pub snapshot: Snapshot,
    /// Full dataset names.
    pub clones: Vec<String>,
}

impl Deref for SnapshotAndClones {
    type Target = Snapshot;

    fn deref(&self) -> &Snapshot {
        &self.snapshot
    }
}

/// When a snapshot is destroyed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destroy {
    /// Destroy it now, or fail.
    Now,
    /// Destroy it now if possible; otherwise the kernel destroys it when its last clone or hold is gone.
    Deferred,
}

impl Zfs {
    /// Creates all of the snapshots in one transaction group, or none (one `lzc_snapshot`). They
    /// must be of different datasets in one pool. Each gets the user properties.
    ///
    /// [`Error::Exists`] names the first that exists, [`Error::NotFound`] the dataset that is
    /// missing, and [`Error::NoSpace`] the snapshot that does not fit: with a refreservation, a
    /// snapshot needs the full size of the volume again.
    pub fn snapshot(
        &self,
        names: &[String],
        user_properties: &[(String, String)],
    ) -> Result<(), Error> {
        let first = check_group(names)?;
        let mut list = self.list_of_names(first, names)?;
        let checked = user_properties
            .iter()
            .map(|(key, value)| name::user_property(first, key, value));
        let checked: Vec<_> = checked.collect::<Result<_, _>>()?;
        let mut properties = NvList::of_strings(self.libraries, first, &checked)?;
        self.with_core("lzc_snapshot", first, move |zfs| {
            zfs.snapshot(&mut list, &mut properties)
        })?
        .map_err(|refusal| match first_refused(names, &refusal) {
            (snapshot, libc::ENOENT) => self.not_found(name::dataset_of(snapshot)),
            (snapshot, code) => error::snapshot_failed(snapshot, code),
        })
    }

    /// A list with the names of these snapshots, and no values.
    fn list_of_names(&self, subject: &str, snapshots: &[String]) -> Result<NvList, Error> {
        let mut list = NvList::new(self.libraries, subject)?;
        for snapshot in snapshots {
            list.add_name(snapshot, &name::snapshot(snapshot)?)?;
        }
        Ok(list)
    }

    /// Sets a user property of a snapshot (`zfs_prop_set`).
    pub fn set_snapshot_property(
        &self,
        snapshot: &str,
        property: &str,
        value: &str,
    ) -> Result<(), Error> {
        let name = name::snapshot(snapshot)?;
        self.set_checked(name, name::user_property(snapshot, property, value)?)
    }

    /// The user properties that came with a snapshot from another pool.
    pub fn received_snapshot_properties(&self, snapshot: &str) -> Result<Properties, Error> {
        let name = name::snapshot(snapshot)?;
        self.with_dataset("zfs_open", name, |open| Ok(props::received(open)))
    }

    /// The snapshots of a dataset, without those of its children, oldest first. [`Error::NotFound`]
    /// when the dataset does not exist.
    pub fn snapshots(&self, dataset: &str) -> Result<Vec<SnapshotAndClones>, Error> {
        let read = |snapshot: &Dataset<'_>| read_properties(snapshot).map(Some);
        let found = self.list(name::dataset(dataset)?, Relatives::Snapshots, read);
        let mut snapshots: Vec<SnapshotAndClones> = self.confirm_not_found(dataset, found)?;
        snapshots.sort_by_key(|snapshot| snapshot.createtxg);
        Ok(snapshots)
    }

    /// The snapshots named `component` of all datasets directly below `parent`; none when the
    /// parent does not exist.
    pub fn snapshots_called(&self, parent: &str, component: &str) -> Result<Vec<Snapshot>, Error> {
        name::dataset(parent)?;
        name::snapshot(&format!("{parent}@{component}"))?;
        let component = component.to_owned();
        self.read_children(parent, move |child| {
            // If the name is too long, such a snapshot cannot exist.
            let Ok(name) = name::snapshot(&format!("{}@{component}", child.name())) else {
                return Ok(None);
            };
            match if_found(open_dataset(child.handle(), &name))? {
                Some(open) => Ok(Some(read_properties(&open)?.snapshot)),
                None => Ok(None),
            }
        })
    }

    /// A single snapshot. [`Error::NotFound`] when it does not exist.
    ///
    /// Uses a channel program that reads only what we need, because libzfs would also list all clones of the snapshot.
    pub fn snapshot_info(&self, snapshot: &str) -> Result<Snapshot, Error> {
        let call = "lzc_channel_program_nosync";
        let mut arguments = self.program_arguments(snapshot)?;
        let (pool, own) = (name::dataset(name::pool(snapshot))?, snapshot.to_owned());
        let answer = self.with_core(call, snapshot, move |zfs| {
            let answer = zfs.read_by_program(&pool, READ, &mut arguments)?;
            let found = answer.as_ref().list("return");
            let found = found.map(|found| from_answer(&own, found)).transpose();
            found.map_err(|property| (libc::EBADMSG, format!("ZFS did not return {property}")))
        })?;
        match answer {
            Ok(Some(found)) => Ok(found),
            Ok(None) | Err((libc::ENOENT, _)) => Err(self.not_found(snapshot)),
            Err((code, message)) => Err(error::program_failed(call, snapshot, code, &message)),
        }
    }

    /// The arguments of [`READ`] and [`ROLLBACK`].
    fn program_arguments(&self, snapshot: &str) -> Result<NvList, Error> {
        let pairs = [
            (c"snapshot", name::snapshot(snapshot)?),
            (c"dataset", name::dataset(name::dataset_of(snapshot))?),
        ];
        Ok(NvList::of_strings(self.libraries, snapshot, &pairs)?)
    }

    /// A single snapshot with its clones. [`Error::NotFound`] when it does not exist.
    pub fn snapshot_and_clones(&self, snapshot: &str) -> Result<SnapshotAndClones, Error> {
        let name = name::snapshot(snapshot)?;
        let found = self.with_dataset("zfs_open", name, |open| read_properties(open));
        self.confirm_not_found(snapshot, found)
    }

    /// Returns `found`, but double-checks an [`Error::NotFound`]: `subject` is only known to be missing if its pool is imported.
    fn confirm_not_found<T>(&self, subject: &str, found: Result<T, Error>) -> Result<T, Error> {
        match found {
            Err(Error::NotFound { .. }) => Err(self.not_found(subject)),
            other => other,
        }
    }

    /// Destroys a single snapshot (`lzc_destroy_snaps`), never its clones. [`Error::NotFound`] when
    /// it does not exist. [`Error::Busy`] when it has clones or holds and must be destroyed now,
    /// and in any case when it is being sent or its device is open.
    pub fn destroy_snapshot(&self, snapshot: &str, when: Destroy) -> Result<(), Error> {
        name::snapshot(snapshot)?;
        // lzc_destroy_snaps succeeds for a snapshot that does not exist.
        if !self.is_there(snapshot)? {
            return Err(Error::not_found(snapshot));
        }
        let mut list = self.list_of_names(snapshot, &[snapshot.to_owned()])?;
        self.with_core("lzc_destroy_snaps", snapshot, move |zfs| {
            zfs.destroy_snapshots(&mut list, when == Destroy::Deferred)
        })?
        .map_err(|refusal| match code_of(snapshot, &refusal) {
            libc::ENOENT => self.not_found(snapshot),
            code @ (libc::EEXIST | libc::EBUSY) => {
                let found = self.snapshot_and_clones(snapshot).ok();
                Error::busy(snapshot, error::why_snapshot_is_busy(found.as_ref(), code))
            }
            code => error::lzc_failed("lzc_destroy_snaps", snapshot, code),
        })
    }

    /// Rolls a dataset back to its newest snapshot, which must be `snapshot`. [`Error::Busy`] when
    /// the dataset is open or mounted.
    ///
    /// Uses a channel program, because `lzc_rollback_to` would roll back a zvol even while it is open. The program refuses to do that. It
    /// also checks, in the same transaction group as the rollback, that `snapshot` is the newest.
    pub fn rollback_to(&self, snapshot: &str) -> Result<(), Error> {
        let mut arguments = self.program_arguments(snapshot)?;
        let pool = name::dataset(name::pool(snapshot))?;
        let answer = self.with_core("zfs.sync.rollback", snapshot, move |zfs| {
            zfs.run_program(&pool, ROLLBACK, &mut arguments)
        })?;
        let (code, message) = match answer {
            Ok(0) => return Ok(()),
            Ok(code) => (
                c_int::try_from(code).unwrap_or(libc::EBADMSG),
                String::new(),
            ),
            Err(failure) => failure,
        };
        Err(match code {
            libc::ENOENT => self.not_found(name::dataset_of(snapshot)),
            libc::EEXIST | libc::ESRCH => {
                let not_newest = error::rollback_failed(snapshot, libc::EEXIST, &message);
                self.not_found_or(snapshot, not_newest)
            }
            code => error::rollback_failed(snapshot, code, &message),
        })
    }
}

/// A channel program that returns a snapshot's properties, or `false` if the snapshot does not exist. The `user` table contains the user
/// properties that are set on the snapshot itself.
const READ: &CStr = c"
    local arg = ...
    local name = arg['snapshot']
    if not zfs.exists(name) then
        return false
    end
    local found = {user = {}}
    local properties = {'guid', 'createtxg', 'creation', 'used', 'referenced', 'logicalreferenced', 'userrefs', 'defer_destroy'}
    for _, property in ipairs(properties) do
        found[property] = zfs.get_prop(name, property)
    end
    -- Of a filesystem, the kernel reads it from an object that may hold anything.
    local kind = zfs.get_prop(arg['dataset'], 'type')
    if kind == 'volume' then
        found['volsize'] = zfs.get_prop(name, 'volsize')
    end
    for property, value, source in zfs.list.user_properties(name) do
        if source == name then
            found.user[property] = value
        end
    end
    return found
";

/// The channel program for a rollback. Returns an errno, or 0 on success. `prevsnap` is the newest snapshot of the dataset.
const ROLLBACK: &CStr = c"
    local arg = ...
    if not zfs.exists(arg['dataset']) then
        return 2
    end
    local newest = zfs.get_prop(arg['dataset'], 'prevsnap')
    if newest ~= arg['snapshot'] then
        return 17
    end
    local errno = zfs.sync.rollback(arg['dataset'])
    return errno
";

/// Checks the names for [`Zfs::snapshot`] and returns the first. This gives a better error than the kernel, which returns only `EXDEV`.
fn check_group(names: &[String]) -> Result<&str, Error> {
    let call = "lzc_snapshot";
    let bad = |name: &str, errno, detail: &str| {
        Err(SysError::new(call, name, errno).with_detail(detail).into())
    };
    let Some(first) = names.first() else {
        return bad("", Errno::EINVAL, "no snapshot was named");
    };
    for (at, snapshot) in names.iter().enumerate() {
        name::snapshot(snapshot)?;
        name::same_pool(call, first, snapshot)?;
        let dataset = name::dataset_of(snapshot);
        if names[..at].iter().any(|n| name::dataset_of(n) == dataset) {
            return bad(
                snapshot,
                Errno::EINVAL,
                "a call can only create one snapshot of each dataset",
            );
        }
    }
    Ok(first)
}

/// The first name, in the order of the request, that the kernel refused, and why. `EAGAIN` is ignored: it is left over from an earlier
/// transaction group in which another snapshot was created.
fn first_refused<'a>(names: &'a [String], refusal: &Refusal) -> (&'a str, c_int) {
    let refused = |name: &&String| {
        let reported = refusal.names.iter().find(|(n, _)| n == *name);
        reported.is_some_and(|&(_, code)| code != libc::EAGAIN)
    };
    match names.iter().find(refused).or(names.first()) {
        Some(name) => (name, code_of(name, refusal)),
        None => ("", refusal.code),
    }
}

/// The error code for this name, or that of the whole call.
fn code_of(name: &str, refusal: &Refusal) -> c_int {
    let reported = refusal.names.iter().find(|(n, _)| n == name);
    match reported {
        Some(&(_, code)) if code != libc::EAGAIN => code,
        _ => refusal.code,
    }
}

/// Builds a snapshot from the answer of [`READ`]. The error is the name of a missing property.
fn from_answer(name: &str, all: NvRef<'_>) -> Result<Snapshot, &'static str> {
    let number = |property: &'static str| match all.get(property) {
        Some(Value::I64(number)) => Ok(number),
        _ => Err(property),
    };
    let unsigned = |property| number(property).map(i64::cast_unsigned);
    let user = all.list("user").ok_or("user")?;
    let text = |(property, value)| match value {
        Value::Text(value) => Some((property, value)),
        _ => None,
    };
    Ok(Snapshot {
        name: name.to_owned(),
        guid: unsigned("guid")?,
        createtxg: unsigned("createtxg")?,
        creation: number("creation")?,
        used: unsigned("used")?,
        referenced: unsigned("referenced")?,
        logical: unsigned("logicalreferenced")?,
        volsize: unsigned("volsize").ok(),
        holds: unsigned("userrefs")?,
        is_deferred: all.text("defer_destroy").is_some_and(|on| on == "on"),
        user_properties: user.pairs().filter_map(text).collect(),
    })
}

fn read_properties(open: &Dataset<'_>) -> Result<SnapshotAndClones, Error> {
    let name = open.name();
    let unreadable = || SysError::new("zfs_get_all_props", &name, Errno::EBADMSG);
    let lacks = |property| unreadable().with_detail(format!("ZFS did not return {property}"));
    let all = open.properties().ok_or_else(unreadable)?;
    Ok(from_properties(&name, all).map_err(lacks)?)
}

/// Builds a snapshot from its properties. The error is the name of a missing property.
fn from_properties(name: &str, all: NvRef<'_>) -> Result<SnapshotAndClones, &'static str> {
    let number = |property: &'static str| props::number_of(all, property).ok_or(property);
    let clones = match props::names_of(all, "clones") {
        Some(clones) => clones,
        None if number("numclones")? == 0 => Vec::new(),
        None => return Err("clones"),
    };
    let snapshot = Snapshot {
        name: name.to_owned(),
        guid: number("guid")?,
        createtxg: number("createtxg")?,
        creation: i64::try_from(number("creation")?).map_err(|_| "creation")?,
        used: number("used")?,
        referenced: number("referenced")?,
        logical: number("logicalreferenced")?,
        volsize: props::number_of(all, "volsize"),
        holds: number("userrefs")?,
        is_deferred: number("defer_destroy")? != 0,
        user_properties: props::user_properties(all, name),
    };
    Ok(SnapshotAndClones { snapshot, clones })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(names: &[&str]) -> Result<(), Error> {
        let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
        check_group(&names).map(drop)
    }

    #[test]
    fn a_group_has_different_datasets_of_one_pool() {
        assert!(group(&["t/a@s"]).is_ok());
        assert!(group(&["t/a@s", "t/b@s", "t@other"]).is_ok());
        for (names, errno, says) in [
            (&[][..], Errno::EINVAL, "no snapshot"),
            (&["t/a@s", "u/a@s"], Errno::EXDEV, "pool t"),
            (&["t/a@s", "t/b@s", "t/a@r"], Errno::EINVAL, "one snapshot"),
            (&["t/a@s", "t/b"], Errno::EINVAL, "dataset@snapshot"),
        ] {
            let error = group(names).unwrap_err();
            assert!(matches!(&error, Error::Sys(e) if e.errno == errno));
            assert!(error.to_string().contains(says), "{error}");
        }
    }

    #[test]
    fn an_error_names_the_first_snapshot_that_was_refused() {
        let names = ["t/a@s", "t/b@s", "t/c@s"].map(str::to_owned);
        let refuse = |code, names: &[(&str, c_int)]| Refusal {
            code,
            names: names.iter().map(|&(n, c)| (n.to_owned(), c)).collect(),
        };
        let refusal = refuse(libc::ENOENT, &[("t/c@s", 2), ("t/b@s", libc::EEXIST)]);
        assert_eq!(first_refused(&names, &refusal), ("t/b@s", libc::EEXIST));
        let refusal = refuse(libc::EEXIST, &[("t/a@s", libc::EAGAIN), ("t/c@s", 17)]);
        assert_eq!(first_refused(&names, &refusal), ("t/c@s", libc::EEXIST));
        assert_eq!(
            first_refused(&names, &refuse(libc::ENOENT, &[])),
            ("t/a@s", 2)
        );
    }
}
