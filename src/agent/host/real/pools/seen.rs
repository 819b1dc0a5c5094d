//! Lists the pools on this host's disks, and the host that is using each one.

use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::Serialize;
use zvolt_kernel::zfs::{Label, Zfs};
use zvolt_kernel::{SysError, block, nvme};

use crate::agent::host::claim::read_claim;
use crate::model::subsystem::Subsystem;
use crate::ops::Locked as _;
use crate::ops::bounded::bounded;

/// How long the disks may take to answer.
const LIMIT: Duration = Duration::from_secs(2);
/// A disk is skipped while a read of its label has been hanging for this long.
const HUNG_AFTER: Duration = Duration::from_secs(25);

/// A pool on the disks of this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SeenPool {
    /// Its name.
    pub name: String,
    /// Whether it is imported here.
    pub is_here: bool,
    /// The host that is using it; `None` for an exported pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// When the pool was claimed (RFC 3339), if it is imported here and has volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

/// The pools on this host's disks. Blocks for at most two seconds, and returns an empty list if a disk does not answer in that time.
pub fn seen_pools(sys: &Path) -> Vec<SeenPool> {
    let sys = sys.to_owned();
    let look = move || Zfs::load().map_or_else(|_| Vec::new(), |zfs| find_pools(&zfs, &sys));
    let seen = bounded("pool-labels", Instant::now() + LIMIT, look);
    seen.ok().flatten().unwrap_or_default()
}

/// Lists the imported pools, and adds the other pools that the disk labels show.
fn find_pools(zfs: &Zfs, sys: &Path) -> Vec<SeenPool> {
    let here = zfs.pools().unwrap_or_default();
    let mut seen: Vec<SeenPool> = here
        .into_iter()
        .map(|pool| {
            let claim = read_claim(zfs, &pool.name).ok().flatten();
            SeenPool {
                is_here: true,
                host: claim.as_ref().map(|claim| claim.node.clone()),
                since: claim.map(|claim| claim.since),
                name: pool.name,
            }
        })
        .collect();
    for label in labels(zfs, sys).unwrap_or_default() {
        if seen.iter().all(|pool| pool.name != label.pool) {
            seen.push(SeenPool {
                name: label.pool,
                is_here: false,
                host: label.host,
                since: None,
            });
        }
    }
    seen
}

/// Reads the ZFS labels of all disks. Skips zvols and attached zvolt volumes, because reading them may hang.
pub(crate) fn labels(zfs: &Zfs, sys: &Path) -> Result<Vec<Label>, SysError> {
    let mut names = block::list_with_partitions(sys)?;
    names.retain(|name| {
        let is_other = ["zd", "loop", "ram", "sr"]
            .iter()
            .any(|prefix| name.starts_with(prefix));
        let is_volume = name.starts_with("nvme")
            && nvme::subsystem_of(sys, name)
                .ok()
                .flatten()
                .is_some_and(|s| Subsystem::parse(&s.nqn).is_some());
        !is_other && !is_volume
    });
    let read = |name: &String| {
        READS.unless_hung(name, HUNG_AFTER, || zfs.label(Path::new("/dev").join(name)))
    };
    Ok(names.iter().filter_map(read).collect())
}

/// The label reads in progress, each with its device name and start time.
struct LabelReads(Mutex<Vec<(String, Instant)>>);

static READS: LabelReads = LabelReads(Mutex::new(Vec::new()));

impl LabelReads {
    /// Runs `read`, unless an earlier read of this device has been running for `limit`. Otherwise one hanging disk would hide all pools,
    /// and block another thread on every scan.
    fn unless_hung<T>(
        &self,
        name: &str,
        limit: Duration,
        read: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        let hangs = |(other, since): &(String, Instant)| other == name && since.elapsed() >= limit;
        if self.0.locked().iter().any(hangs) {
            return None;
        }
        let own = (name.to_owned(), Instant::now());
        self.0.locked().push(own.clone());
        let found = read();
        self.0.locked().retain(|running| *running != own);
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_hangs_is_left_out_until_it_has_answered() {
        let reads = LabelReads(Mutex::default());
        let read = |name| reads.unless_hung(name, Duration::ZERO, || Some(()));
        let meanwhile =
            reads.unless_hung("sda", Duration::ZERO, || Some([read("sda"), read("sdb")]));
        assert_eq!(meanwhile, Some([None, Some(())]));
        assert_eq!(read("sda"), Some(()));
    }
}
