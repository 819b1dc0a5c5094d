//! Takes persistent reservations on a pool's disks before the import, so that the previous host can no longer write to them.
//!
//! A host registers with the disks only when it is about to import the pool. A host that finds the pool already imported does not register:
//! it may have lost the pool in the meantime, and would regain write access. Reservations are never released, because a frozen host may
//! resume at any time.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Instant;

use zvolt_kernel::zfs::{Label, LastHost, host_id};
use zvolt_kernel::{block, reservation};

/// A host's reservation key is "zvol" in ASCII, followed by its host ID.
const KEY_PREFIX: u64 = 0x7a76_6f6c << 32;

/// Reserves the disks of the pool with this GUID. `labels` are those of all pools that this host sees. The error says why the pool must
/// not be imported. Blocks.
pub(crate) fn reserve_disks(
    sys: &Path,
    labels: &[Label],
    guid: u64,
    last: LastHost,
    deadline: Instant,
) -> Result<(), String> {
    let disks_of = |label: &Label| {
        let name = label.device.file_name().unwrap_or_default();
        block::disks_below(sys, &name.to_string_lossy())
    };
    let disks = find_disks(labels, guid, disks_of);
    let key = KEY_PREFIX | host_id().unwrap_or(0);
    let take =
        |disks: &[Vec<PathBuf>]| reservation::take(disks, key, deadline).map_err(|e| e.to_string());
    let LastHost::Other { unseen } = last else {
        // This host was the pool's last user, and the pool must be able to return here after a move failed to reserve the disks. So reserve
        // as many disks as we can, and only warn about the others.
        let outcomes = disks.map_or_else(
            |error| vec![Err(error)],
            |disks| disks.chunks(1).map(take).collect(),
        );
        for error in outcomes.into_iter().filter_map(Result::err) {
            tracing::warn!(error, "a disk of the pool was not reserved");
        }
        return Ok(());
    };
    let reserved = match unseen.first() {
        // Refuse if we cannot see one of the disks, because the other host could keep writing to that side of a mirror.
        Some(disk) => Err(format!("this host cannot open {disk}")),
        None => disks.and_then(|disks| take(&disks)),
    };
    reserved.map_err(|error| format!(
        "its disks cannot be reserved against that host: {error}; see --reserve-disks in docs/moving-pools.md"
    ))
}

/// The whole disks that a pool is on, each with its paths. Fails if another pool uses a part of one of these disks, because a reservation
/// would block that pool's host too.
fn find_disks(
    labels: &[Label],
    guid: u64,
    disks_of: impl Fn(&Label) -> Vec<String>,
) -> Result<Vec<Vec<PathBuf>>, String> {
    let (own, others): (Vec<_>, Vec<_>) = labels.iter().partition(|label| label.guid == guid);
    let paths_of = |label| BTreeSet::from_iter(disks_of(label));
    let found: BTreeSet<BTreeSet<String>> = own.into_iter().map(paths_of).collect();
    // Each path of a multipath device shows the label too. Skip these paths: reserving one as a separate disk would fence the others.
    let is_path =
        |one: &&BTreeSet<String>| found.iter().any(|all| all != *one && all.is_superset(one));
    let disks: Vec<_> = found.iter().filter(|one| !is_path(one)).collect();
    let is_own = |name: &&String| disks.iter().any(|paths| paths.contains(*name));
    for other in others {
        if let Some(disk) = disks_of(other).iter().find(is_own) {
            return Err(format!(
                "the disk {disk} also has a label of pool {} ({})",
                other.pool,
                other.device.display()
            ));
        }
    }
    let devices = |paths: &&BTreeSet<String>| {
        paths
            .iter()
            .map(|name| Path::new("/dev").join(name))
            .collect()
    };
    Ok(disks.iter().map(devices).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(labels: &[(&str, u64)]) -> Result<Vec<Vec<PathBuf>>, String> {
        let labels = labels.iter().map(|(device, guid)| Label {
            device: device.into(),
            pool: format!("p{guid}"),
            guid: *guid,
            host: None,
            is_own: false,
        });
        let disk = |label: &Label| match label.device.to_str().unwrap() {
            "dm-0" => vec!["sda".to_owned(), "sdb".to_owned()],
            name => vec![name[..3].to_owned()],
        };
        find_disks(&labels.collect::<Vec<_>>(), 7, disk)
    }

    #[test]
    fn only_the_pools_own_disks_are_reserved() {
        let found = find(&[("sda1", 7), ("sda2", 7), ("sdb1", 7), ("sdc1", 8)]);
        assert_eq!(
            found.unwrap(),
            ["/dev/sda", "/dev/sdb"].map(|disk| [PathBuf::from(disk)])
        );
    }

    #[test]
    fn rule_04_a_pool_is_not_taken_over_if_this_host_cannot_see_all_its_disks() {
        let last = LastHost::Other {
            unseen: vec!["/dev/sdb1".into()],
        };
        let error =
            reserve_disks(Path::new("/nonexistent"), &[], 7, last, Instant::now()).unwrap_err();
        assert!(error.contains("cannot open /dev/sdb1"), "{error}");
    }

    #[test]
    fn a_multipath_device_and_its_paths_are_one_disk() {
        let found = find(&[("dm-0", 7), ("sda", 7), ("sdb", 7)]);
        assert_eq!(
            found.unwrap(),
            [["/dev/sda", "/dev/sdb"].map(PathBuf::from)]
        );
    }

    #[test]
    fn a_disk_that_two_pools_share_is_not_reserved() {
        let error = find(&[("sda1", 7), ("sdb1", 7), ("sdb2", 8)]).unwrap_err();
        assert_eq!(error, "the disk sdb also has a label of pool p8 (sdb2)");
    }
}
