//! Samples the counters of block devices (`Documentation/admin-guide/iostats.rst`). Reading them never waits for a device.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::attr::{self, check_name};
use crate::error::SysError;

/// The reads, writes and discards of a device together. The sums wrap around.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Activity {
    /// The number of finished requests.
    pub done: u64,
    /// The sum of their durations in milliseconds.
    pub millis: u32,
    /// Requests begun and not finished.
    pub in_flight: u64,
}

impl Activity {
    /// The counters of the device `name`; `None` when it does not exist.
    pub fn of(sys: &Path, name: &str) -> Result<Option<Self>, SysError> {
        let path = sys.join("class/block").join(check_name(name)?).join("stat");
        attr::parse_if_present(&path, |text| Self::parse(text.split_ascii_whitespace()))
    }

    fn parse<'a>(fields: impl Iterator<Item = &'a str>) -> Option<Self> {
        let numbers: Vec<u64> = fields.map_while(|field| field.parse().ok()).collect();
        let sum = |places: [usize; 3]| {
            let mut places = places.into_iter();
            places.try_fold(0_u64, |sum, at| Some(sum.wrapping_add(*numbers.get(at)?)))
        };
        Some(Self {
            done: sum([0, 4, 11])?,
            // The kernel prints times with 32 bits.
            millis: sum([3, 7, 14])? as u32,
            in_flight: *numbers.get(8)?,
        })
    }
}

/// The open file `/proc/diskstats`, which has the counters of all devices.
#[derive(Debug)]
pub struct DiskStats {
    path: PathBuf,
    file: File,
    last: Vec<u8>,
}

impl DiskStats {
    /// Opens the file below `proc`.
    pub fn open(proc: &Path) -> Result<Self, SysError> {
        let path = proc.join("diskstats");
        let file = File::open(&path).map_err(|e| SysError::io("open", &path, &e))?;
        Ok(Self {
            path,
            file,
            last: Vec::new(),
        })
    }

    /// The counters that may have changed since the last call, of the devices whose names begin with `prefix`.
    pub fn changes(&mut self, prefix: &str) -> Result<HashMap<String, Activity>, SysError> {
        let mut bytes = Vec::with_capacity(self.last.len());
        let mut page = [0; 4096];
        loop {
            match self.file.read_at(&mut page, bytes.len() as u64) {
                Ok(0) => break,
                Ok(length) => bytes.extend_from_slice(&page[..length]),
                Err(error) => return Err(SysError::io("pread", &self.path, &error)),
            }
        }
        let before = std::mem::replace(&mut self.last, bytes);
        let before = String::from_utf8_lossy(&before);
        let mut old_lines = before.lines();
        let parse = |line: &str| {
            let mut fields = line.split_ascii_whitespace();
            let name = fields.nth(2).filter(|name| name.starts_with(prefix))?;
            Some((name.to_owned(), Activity::parse(fields)?))
        };
        let text = String::from_utf8_lossy(&self.last);
        let changed = text.lines().filter(|line| old_lines.next() != Some(*line));
        Ok(changed.filter_map(parse).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_of_a_device_is_reported_once() {
        let proc = tempfile::tempdir().unwrap();
        let counters = "1 0 8 10 2 0 8 20 7 0 0 4 0 8 40 9 9";
        let text = format!(" 8 0 sda {counters}\n230 0 zd0 {counters}\n230 16 zd16 1\n");
        std::fs::write(proc.path().join("diskstats"), text).unwrap();
        let mut stats = DiskStats::open(proc.path()).unwrap();
        let activity = Activity {
            done: 7,
            millis: 70,
            in_flight: 7,
        };
        assert_eq!(
            stats.changes("zd").unwrap(),
            HashMap::from([("zd0".into(), activity)])
        );
        assert!(stats.changes("zd").unwrap().is_empty());
    }
}
