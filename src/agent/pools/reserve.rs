//! Reserves a pool's disks before its import, so that the host that had it before cannot write to it any more.
//!
//! Only a host that is about to import a pool ever registers with its disks. One that finds the pool imported may have lost it
//! meanwhile, and would let itself back in. Nothing releases a reservation: a host that stands still may run on at any time.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use zvolt_kernel::zfs::{Label, LastHost, host_id};
use zvolt_kernel::{block, reservation};

/// "zvol" in ASCII, followed by the host ID, is a host's key.
const KEY_PREFIX: u64 = 0x7a76_6f6c << 32;

/// Reserves the disks of the pool with this GUID. `labels` are those of all pools that this host sees. The error says why the pool must
/// not be imported. Blocks.
pub(super) fn reserve_disks(
    sys: &Path,
    labels: &[Label],
    guid: u64,
    last: LastHost,
) -> Result<(), String> {
    let disks_of = |label: &Label| {
        let name = label.device.file_name().unwrap_or_default();
        block::disks_below(sys, &name.to_string_lossy())
    };
    let reserved = find_disks(labels, guid, disks_of).and_then(|disks| {
        let errors = reservation::take(&disks, KEY_PREFIX | host_id().unwrap_or(0));
        errors
            .first()
            .map_or(Ok(()), |first| Err(first.to_string()))
    });
    match (reserved, last) {
        (Ok(()), _) => Ok(()),
        // No other host has had the pool since, and a move that has failed for this reason has to end here.
        (Err(error), LastHost::This) => {
            tracing::warn!(error, "the pool's disks were not reserved");
            Ok(())
        }
        (Err(error), LastHost::Other) => Err(format!(
            "its disks cannot be reserved against that host: {error}; \
             mend that, or start the agents without --reserve-disks"
        )),
    }
}

/// The whole disks that a pool is on. A reservation would also keep the host of another pool from writing to its part of a disk.
fn find_disks(
    labels: &[Label],
    guid: u64,
    disks_of: impl Fn(&Label) -> Vec<String>,
) -> Result<Vec<PathBuf>, String> {
    let (own, others): (Vec<_>, Vec<_>) = labels.iter().partition(|label| label.guid == guid);
    let disks: BTreeSet<String> = own.into_iter().flat_map(&disks_of).collect();
    for other in others {
        if let Some(disk) = disks_of(other).iter().find(|disk| disks.contains(*disk)) {
            return Err(format!(
                "the disk {disk} also has a label of pool {} ({})",
                other.pool,
                other.device.display()
            ));
        }
    }
    Ok(disks.iter().map(|d| Path::new("/dev").join(d)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(labels: &[(&str, u64)]) -> Result<Vec<PathBuf>, String> {
        let labels = labels.iter().map(|(device, guid)| Label {
            device: device.into(),
            pool: format!("p{guid}"),
            guid: *guid,
            host: None,
            is_own: false,
        });
        let disk = |label: &Label| vec![label.device.to_string_lossy()[..3].to_owned()];
        find_disks(&labels.collect::<Vec<_>>(), 7, disk)
    }

    #[test]
    fn only_the_pools_own_disks_are_reserved() {
        let found = find(&[("sda1", 7), ("sda2", 7), ("sdb1", 7), ("sdc1", 8)]);
        assert_eq!(found.unwrap(), ["/dev/sda", "/dev/sdb"].map(PathBuf::from));
    }

    #[test]
    fn a_disk_that_two_pools_share_is_not_reserved() {
        let error = find(&[("sda1", 7), ("sdb1", 7), ("sdb2", 8)]).unwrap_err();
        assert_eq!(error, "the disk sdb also has a label of pool p8 (sdb2)");
    }
}
