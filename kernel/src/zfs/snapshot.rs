//! Snapshots: creating them in groups, reading, destroying, and rolling back.

use std::ffi::{CStr, CString, c_int};
use std::ops::Deref;

use nix::errno::Errno;
use nix::libc;

use super::dataset::{if_found, open_dataset};
use super::ffi::Refusal;
use super::ffi::handle::Dataset;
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
    /// Creation time by the clock of ZFS, in Unix seconds.
    pub creation: i64,
    /// Space that destroying it would free, in bytes.
    pub used: u64,
    /// Size of the data that it refers to, in bytes.
    pub referenced: u64,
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

/// A snapshot, and the full dataset names of its clones. To find those takes ZFS longer the more there are.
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
    /// Destroy it now if possible; otherwise the kernel does so with the last clone or hold.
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
        let mut list = self.new_list(first)?;
        for name in names {
            add_name(&mut list, name)?;
        }
        let mut properties = self.new_list(first)?;
        for (property, value) in user_properties {
            let (name, text) = name::user_property(first, property, value)?;
            properties
                .add_string(&name, &text)
                .map_err(|errno| SysError::new("nvlist_add_string", first, errno))?;
        }
        self.with_core("lzc_snapshot", first, move |zfs| {
            zfs.snapshot(&mut list, &mut properties)
        })?
        .map_err(|refusal| {
            let (snapshot, code) = first_refused(names, &refusal);
            let dataset = name::dataset_of(snapshot);
            match (code, name::dataset(dataset)) {
                (libc::ENOENT, Ok(name)) => self.not_found(dataset, &name),
                (libc::ENOENT, Err(error)) => error,
                (code, _) => error::snapshot_failed(snapshot, code),
            }
        })
    }

    /// Sets a user property of a snapshot (`zfs_prop_set`).
    pub fn set_snapshot_property(
        &self,
        snapshot: &str,
        property: &str,
        value: &str,
    ) -> Result<(), Error> {
        let name = name::snapshot(snapshot)?;
        let (property_c, value_c) = name::user_property(snapshot, property, value)?;
        let (own, property, value) = (snapshot.to_owned(), property.to_owned(), value.to_owned());
        self.with_handle("zfs_prop_set", snapshot, move |handle| {
            let mut open = open_dataset(handle, &name, &own)?;
            open.set(&property_c, &value_c).map_err(|failure| {
                error::set_property_failed("zfs_prop_set", &own, &property, &value, failure)
            })
        })
    }

    /// The user properties that came with a snapshot from another pool.
    pub fn received_snapshot_properties(&self, snapshot: &str) -> Result<Properties, Error> {
        let (name, own) = (name::snapshot(snapshot)?, snapshot.to_owned());
        self.with_handle("zfs_open", snapshot, move |handle| {
            Ok(props::received(&open_dataset(handle, &name, &own)?))
        })
    }

    /// The snapshots of a dataset, without those of its children, oldest first. [`Error::NotFound`]
    /// when the dataset does not exist.
    pub fn snapshots(&self, dataset: &str) -> Result<Vec<SnapshotAndClones>, Error> {
        let name = name::dataset(dataset)?;
        let (own, open_name) = (dataset.to_owned(), name.clone());
        let found = self.with_handle("zfs_iter_snapshots", dataset, move |handle| {
            let open = open_dataset(handle, &open_name, &own)?;
            let snapshots = open
                .snapshots()
                .map_err(|failure| error::libzfs_failed("zfs_iter_snapshots", &own, failure))?;
            let mut snapshots = snapshots
                .iter()
                .map(read_properties)
                .collect::<Result<Vec<_>, _>>()?;
            snapshots.sort_by_key(|snapshot| snapshot.createtxg);
            Ok(snapshots)
        });
        self.confirm_not_found(dataset, &name, found)
    }

    /// The snapshots named `component` of all datasets directly below `parent`; none when the
    /// parent does not exist.
    pub fn snapshots_called(&self, parent: &str, component: &str) -> Result<Vec<Snapshot>, Error> {
        let name = name::dataset(parent)?;
        name::snapshot(&format!("{parent}@{component}"))?;
        let (own, open_name, component) = (parent.to_owned(), name.clone(), component.to_owned());
        let found = self.with_handle("zfs_iter_filesystems", parent, move |handle| {
            let open = open_dataset(handle, &open_name, &own)?;
            let children = open
                .children()
                .map_err(|failure| error::libzfs_failed("zfs_iter_filesystems", &own, failure))?;
            let mut found = Vec::new();
            for child in &children {
                let path = format!("{}@{component}", child.name());
                // If the name is too long, such a snapshot cannot exist.
                let Ok(path_c) = name::snapshot(&path) else {
                    continue;
                };
                if let Some(snapshot) = if_found(open_dataset(handle, &path_c, &path))? {
                    found.push(read_properties(&snapshot)?.snapshot);
                }
            }
            Ok(found)
        });
        self.empty_if_missing(parent, &name, found)
    }

    /// A single snapshot. [`Error::NotFound`] when it does not exist.
    ///
    /// libzfs would find all of its clones, too. A channel program reads only what is needed here.
    pub fn snapshot_info(&self, snapshot: &str) -> Result<Snapshot, Error> {
        let name = name::snapshot(snapshot)?;
        let pool = name::dataset(name::pool(snapshot))?;
        let mut arguments = self.new_list(snapshot)?;
        let dataset = name::dataset(name::dataset_of(snapshot))?;
        arguments
            .add_string(c"snapshot", &name)
            .and_then(|()| arguments.add_string(c"dataset", &dataset))
            .map_err(|errno| SysError::new("nvlist_add_string", snapshot, errno))?;
        let own = snapshot.to_owned();
        let answer = self.with_core("lzc_channel_program_nosync", snapshot, move |zfs| {
            let answer = zfs.read_by_program(&pool, READ, &mut arguments)?;
            let found = match answer.as_ref().get("return") {
                Some(Value::List(found)) => from_answer(&own, found),
                _ => return Ok(None),
            };
            let incomplete = |property| (libc::EBADMSG, format!("ZFS did not return {property}"));
            found.map(Some).map_err(incomplete)
        })?;
        match answer {
            Ok(Some(found)) => Ok(found),
            Ok(None) | Err((libc::ENOENT, _)) => Err(self.not_found(snapshot, &name)),
            Err((code, message)) => Err(error::read_snapshot_failed(snapshot, code, &message)),
        }
    }

    /// A single snapshot with its clones. [`Error::NotFound`] when it does not exist.
    pub fn snapshot_and_clones(&self, snapshot: &str) -> Result<SnapshotAndClones, Error> {
        let name = name::snapshot(snapshot)?;
        let (own, open_name) = (snapshot.to_owned(), name.clone());
        let found = self.with_handle("zfs_open", snapshot, move |handle| {
            let open = open_dataset(handle, &open_name, &own)?;
            read_properties(&open)
        });
        self.confirm_not_found(snapshot, &name, found)
    }

    /// Passes on a result, but confirms [`Error::NotFound`]: it only applies when the pool is
    /// imported.
    fn confirm_not_found<T>(
        &self,
        own: &str,
        name: &CStr,
        found: Result<T, Error>,
    ) -> Result<T, Error> {
        match found {
            Err(Error::NotFound { .. }) => Err(self.not_found(own, name)),
            other => other,
        }
    }

    /// Destroys a single snapshot (`lzc_destroy_snaps`), never its clones. [`Error::NotFound`] when
    /// it does not exist. [`Error::Busy`] when it has clones or holds and must be destroyed now,
    /// and in any case when it is being sent or its device is open.
    pub fn destroy_snapshot(&self, snapshot: &str, when: Destroy) -> Result<(), Error> {
        let name = name::snapshot(snapshot)?;
        // lzc_destroy_snaps succeeds for a snapshot that does not exist.
        if !self.is_there(snapshot, &name)? {
            return Err(Error::NotFound {
                name: snapshot.to_owned(),
            });
        }
        let mut list = self.new_list(snapshot)?;
        add_name(&mut list, snapshot)?;
        self.with_core("lzc_destroy_snaps", snapshot, move |zfs| {
            zfs.destroy_snapshots(&mut list, when == Destroy::Deferred)
        })?
        .map_err(|refusal| match code_of(snapshot, &refusal) {
            libc::ENOENT => self.not_found(snapshot, &name),
            code @ (libc::EEXIST | libc::EBUSY) => Error::Busy {
                name: snapshot.to_owned(),
                detail: error::why_snapshot_is_busy(
                    self.snapshot_and_clones(snapshot).ok().as_ref(),
                    code,
                ),
            },
            code => error::destroy_snapshot_failed(snapshot, code),
        })
    }

    /// Rolls a dataset back to its newest snapshot, which must be `snapshot`. [`Error::Busy`] when
    /// the dataset is open or mounted.
    ///
    /// `lzc_rollback_to` would change an open zvol while it is in use. A channel program refuses
    /// that, and it checks which snapshot is the newest in the same transaction group as the
    /// rollback.
    pub fn rollback_to(&self, snapshot: &str) -> Result<(), Error> {
        let name = name::snapshot(snapshot)?;
        let dataset = name::dataset_of(snapshot);
        let dataset_name = name::dataset(dataset)?;
        let pool = name::dataset(name::pool(snapshot))?;
        let mut arguments = self.new_list(snapshot)?;
        for (key, value) in [(c"dataset", &dataset_name), (c"snapshot", &name)] {
            arguments
                .add_string(key, value)
                .map_err(|errno| SysError::new("nvlist_add_string", snapshot, errno))?;
        }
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
            libc::ENOENT => self.not_found(dataset, &dataset_name),
            libc::EEXIST | libc::ESRCH => match self.is_there(snapshot, &name) {
                Ok(true) => error::rollback_failed(snapshot, libc::EEXIST, &message),
                Ok(false) => Error::NotFound {
                    name: snapshot.to_owned(),
                },
                Err(error) => error,
            },
            code => error::rollback_failed(snapshot, code, &message),
        })
    }
}

/// Returns a snapshot's properties, and below `user` the user properties that are set on the snapshot itself; `false` if it does
/// not exist.
const READ: &CStr = c"
    local arg = ...
    local name = arg['snapshot']
    if not zfs.exists(name) then
        return false
    end
    local found = {user = {}}
    local properties = {'guid', 'createtxg', 'creation', 'used', 'referenced', 'userrefs', 'defer_destroy'}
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

/// Returns an errno, or 0 on success. `prevsnap` is the newest snapshot of the dataset.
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

fn add_name(list: &mut NvList, snapshot: &str) -> Result<(), Error> {
    let name: CString = name::snapshot(snapshot)?;
    list.add_name(&name)
        .map_err(|errno| SysError::new("nvlist_add_boolean", snapshot, errno).into())
}

/// Checks the names for [`Zfs::snapshot`] and returns the first. For a wrong group, the kernel only
/// returns `EXDEV`.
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

/// The first name, in the order of the request, that the kernel refused, and why. `EAGAIN` does not
/// count: it remains from an earlier transaction group in which another snapshot was created.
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
    let Some(Value::List(user)) = all.get("user") else {
        return Err("user");
    };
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
        volsize: unsigned("volsize").ok(),
        holds: unsigned("userrefs")?,
        is_deferred: matches!(all.get("defer_destroy"), Some(Value::Text(on)) if on == "on"),
        user_properties: user.pairs().filter_map(text).collect(),
    })
}

fn read_properties(open: &Dataset<'_>) -> Result<SnapshotAndClones, Error> {
    let name = open.name();
    match open.properties().map(|all| from_properties(&name, all)) {
        Some(Ok(snapshot)) => Ok(snapshot),
        Some(Err(property)) => Err(SysError::new("zfs_get_all_props", &name, Errno::EBADMSG)
            .with_detail(format!("ZFS did not return {property}"))
            .into()),
        None => Err(SysError::new("zfs_get_all_props", &name, Errno::EBADMSG).into()),
    }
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
