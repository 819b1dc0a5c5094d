//! The history of a pool, as `zpool history -i` shows it. It is on the pool's disks, and can have up to 1 GiB.

use std::path::Path;

use super::ffi::nvlist::{NvRef, Value};
use super::pool::{open_pool, refuse_suspended};
use super::{Error, PROC, Zfs, error, name};

/// A record of a pool's history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HistoryRecord {
    /// The command line of `zpool` or `zfs`. It is recorded after its changes, and only if it has succeeded.
    Command(String),
    /// A change that the kernel has made.
    Change {
        /// The transaction group that has it.
        txg: u64,
        /// Such as `set` or `open`.
        operation: String,
        /// Empty for a change of the pool itself.
        dataset: String,
        /// Such as `quota=5`.
        detail: String,
    },
}

impl Zfs {
    /// Passes the records from `offset` on to `visit`, oldest first, and returns the offset of the history's end. The timeout of calls
    /// applies to each MiB.
    ///
    /// `offset` must be 0, or an earlier result for the same pool, because ZFS does not check that a record begins there. With 0, ZFS first
    /// waits for a transaction group.
    pub fn read_history(
        &self,
        pool: &str,
        mut offset: u64,
        mut visit: impl FnMut(HistoryRecord),
    ) -> Result<u64, Error> {
        const CALL: &str = "zpool_get_history";
        loop {
            let name = name::dataset(pool)?;
            let read = self.with_handle(CALL, pool, move |handle| {
                let part = open_pool(handle, &name)?.history(offset);
                let part =
                    part.map_err(|e| error::libzfs_failed(CALL, &name.to_string_lossy(), e))?;
                let list = part.list.as_ref().map(|list| list.as_ref());
                let records = match list.and_then(|list| list.get("history record")) {
                    Some(Value::Lists(records)) => records.into_iter().filter_map(parse).collect(),
                    _ => Vec::new(),
                };
                Ok((records, part.end, part.is_last))
            });
            if read.is_err() {
                // libzfs reports a pool that was suspended meanwhile as an I/O error.
                refuse_suspended(Path::new(PROC), pool)?;
            }
            let (records, end, is_last) = read?;
            records.into_iter().for_each(&mut visit);
            if is_last {
                return Ok(end);
            }
            offset = end;
        }
    }
}

/// `None` for the record of an ioctl.
fn parse(record: NvRef<'_>) -> Option<HistoryRecord> {
    if let Some(line) = record.text("history command") {
        return Some(HistoryRecord::Command(line));
    }
    Some(HistoryRecord::Change {
        txg: record.number("history txg")?,
        operation: record.text("internal_name")?,
        dataset: record.text("dsname").unwrap_or_default(),
        detail: record.text("history internal str").unwrap_or_default(),
    })
}
