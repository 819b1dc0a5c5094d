//! How many requests a block device has finished and how many are in flight
//! (`Documentation/block/stat.rst`).

use std::path::Path;

use nix::libc;

use crate::attr::{self, check_name};
use crate::error::SysError;

/// Request counters of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Requests {
    /// Requests finished since the device appeared.
    pub done: u64,
    /// Requests begun and not finished.
    pub in_flight: u64,
}

/// The request counters of the device `name`; `None` when it does not exist.
pub fn requests(sys: &Path, name: &str) -> Result<Option<Requests>, SysError> {
    let path = sys.join("class/block").join(check_name(name)?).join("stat");
    attr::parse_if_present(&path, |text| {
        let numbers: Vec<u64> = text.split_whitespace().flat_map(str::parse).collect();
        // The fields with finished reads (0), writes (4), discards (11) and flushes (15). Kernels before 5.5 have no field for flushes.
        let finished = [0, 4, 11, 15].iter().filter_map(|at| numbers.get(*at));
        Some(Requests {
            // The sum wraps around, like the kernel's own counters.
            done: finished.fold(0, |sum: u64, n| sum.wrapping_add(*n)),
            in_flight: *numbers.get(8)?,
        })
    })
}

/// The finished reads or the finished writes of a device or a filesystem.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of requests.
    pub requests: u64,
    /// Their data in bytes.
    pub bytes: u64,
    /// The sum of their durations in milliseconds.
    pub millis: u64,
}

/// The reads and the writes of the device `name`; `None` when it does not exist.
///
/// Before Linux 6.2, an NVMe multipath head counts nothing. Then this is the sum of its paths, which shrinks when a path is removed.
pub fn traffic(sys: &Path, name: &str) -> Result<Option<[Traffic; 2]>, SysError> {
    let Some(mut total) = own_traffic(sys, name)? else {
        return Ok(None);
    };
    // The paths of `nvme0n1` have names such as `nvme0c3n1`.
    if total == [Traffic::default(); 2]
        && name.starts_with("nvme")
        && let Some(at) = name.rfind('n')
    {
        let (subsystem, namespace) = name.split_at(at);
        let paths = super::list(sys, &format!("{subsystem}c"))?;
        for path in paths.iter().filter(|path| path.ends_with(namespace)) {
            for (sum, part) in total
                .iter_mut()
                .zip(own_traffic(sys, path)?.unwrap_or_default())
            {
                sum.requests = sum.requests.wrapping_add(part.requests);
                sum.bytes = sum.bytes.wrapping_add(part.bytes);
                sum.millis = sum.millis.wrapping_add(part.millis);
            }
        }
    }
    Ok(Some(total))
}

fn own_traffic(sys: &Path, name: &str) -> Result<Option<[Traffic; 2]>, SysError> {
    let path = sys.join("class/block").join(check_name(name)?).join("stat");
    attr::parse_if_present(&path, |text| {
        let numbers: Vec<u64> = text.split_whitespace().flat_map(str::parse).collect();
        // Each direction has four fields: requests, merges, sectors and time.
        let from = |first: usize| {
            Some(Traffic {
                requests: *numbers.get(first)?,
                bytes: numbers.get(first + 2)?.wrapping_mul(512),
                millis: *numbers.get(first + 3)?,
            })
        };
        Some([from(0)?, from(4)?])
    })
}

/// Makes the device write its volatile cache to stable storage. This also waits for earlier flushes that are still pending, which
/// [`requests`] does not count as in flight. Blocks for as long as the device does not respond.
pub fn flush_write_cache(path: &Path) -> Result<(), SysError> {
    match super::open(path)?.sync_data() {
        // A read-only device has nothing to flush.
        Err(error) if error.raw_os_error() == Some(libc::EROFS) => Ok(()),
        done => done.map_err(|e| SysError::io("fdatasync", path, &e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_every_kind_are_counted() {
        let sys = tempfile::tempdir().expect("a directory");
        let device = sys.path().join("class/block/zd0");
        std::fs::create_dir_all(&device).expect("mkdir");
        let write = |text: &str| std::fs::write(device.join("stat"), text).expect("write");
        write("  10 0 80 1  20 0 160 2  3 4 5  30 0 0 0  40 6\n");
        let found = requests(sys.path(), "zd0").expect("read").expect("there");
        assert_eq!((found.done, found.in_flight), (100, 3));
        write("10 0 80 1 20 0 160 2 0 4 5\n");
        let found = requests(sys.path(), "zd0").expect("read").expect("there");
        assert_eq!((found.done, found.in_flight), (30, 0));
        write("18446744073709551615 0 80 1 2 0 160 2 0 4 5\n");
        let found = requests(sys.path(), "zd0").expect("read").expect("there");
        assert_eq!(found.done, 1);
        write("10 0\n");
        assert!(requests(sys.path(), "zd0").is_err());
        assert_eq!(requests(sys.path(), "zd16").expect("read"), None);
    }

    #[test]
    fn a_head_that_counts_nothing_has_the_traffic_of_its_paths() {
        let sys = tempfile::tempdir().unwrap();
        for (name, n) in [
            ("nvme1n1", 0),
            ("nvme1c1n1", 1),
            ("nvme1c2n1", 2),
            ("nvme11c3n1", 4),
            ("nvme1n11", 8),
            ("nvme1c1n11", 16),
        ] {
            let device = sys.path().join("class/block").join(name);
            std::fs::create_dir_all(sys.path().join("block").join(name)).unwrap();
            std::fs::create_dir_all(&device).unwrap();
            std::fs::write(device.join("stat"), format!("0 0 0 0 {n} 0 {n} {n} 0\n")).unwrap();
        }
        for (head, n) in [("nvme1n1", 3), ("nvme1n11", 8)] {
            let [_, writes] = traffic(sys.path(), head).unwrap().unwrap();
            assert_eq!(
                (writes.requests, writes.bytes, writes.millis),
                (n, n * 512, n)
            );
        }
    }
}
