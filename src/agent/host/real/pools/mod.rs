//! Implements `PoolHost` on the real kernel: imports and exports pools, and moves their addresses.

mod claim;
mod devices;
pub(crate) mod reserve;
pub(crate) mod seen;

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use zvolt_kernel::net::{self, OwnAddress};
use zvolt_kernel::nvmet::ObservedSubsystem;
use zvolt_kernel::{block, nfsd, process, zfs};

use self::reserve::reserve_disks;
use super::nvme::drain::DRAIN_TIMEOUT;
use super::zfs_errors::zfs_failure;
use super::{KernelHost, shutdown};
use crate::agent::host::dataset::pool_of;
use crate::agent::host::failure::Failure;
use crate::agent::host::nvme::{NvmeAct, NvmeTarget as _};
use crate::agent::host::pools::PoolHost;
use crate::model::subsystem::Subsystem;
use crate::model::volume::{Volume, reason};
use crate::ops::bounded::bounded;

/// How long we wait for local processes to close the zvols of a pool that is leaving. udev opens devices briefly.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(50);
/// How long we wait for the NFS server's last requests to a pool that is leaving.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
/// How long the address of a pool may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// The time limit for reading the disk labels to see which host imported a pool last.
const LABEL_LIMIT: Duration = Duration::from_secs(5);
/// How long the search for the disks of a pool may take. Disks that have to spin up need most of it.
const SEARCH_LIMIT: Duration = Duration::from_secs(30);

impl PoolHost for KernelHost {
    fn pools_on_disks(&self, name: &str) -> Result<Vec<u64>, Failure> {
        let labels = self.labels_of(name, SEARCH_LIMIT)?;
        Ok(labels.into_iter().map(|label| label.guid).collect())
    }

    fn check_importable(&self, name: &str, guid: u64) -> Result<(), Failure> {
        for address in self.addresses_of(name)? {
            address.check_interface()?;
        }
        match self.pools_on_disks(name)?.contains(&guid) {
            true => Ok(()),
            false => Err(Failure::kernel(format!(
                "this host sees no disk of pool {name} (GUID {guid}): see zpool import"
            ))),
        }
    }

    fn has_own_labels(&self, name: &str, guid: u64) -> bool {
        let mut labels = self.labels_of(name, LABEL_LIMIT).unwrap_or_default();
        labels.retain(|label| label.guid == guid);
        !labels.is_empty() && labels.iter().all(|label| label.is_own)
    }

    fn import_pool(&self, name: &str, guid: u64, deadline: Instant) -> Result<(), Failure> {
        // Its last host may have died in a key rotation.
        self.keys.doubt_records(name);
        let mut labels = self.labels(SEARCH_LIMIT)?;
        let own = labels.iter().filter(|label| label.guid == guid);
        let devices: Vec<PathBuf> = own.map(|label| label.device.clone()).collect();
        let (zfs, sys, reserves_disks) = (self.zfs.clone(), self.sys.clone(), self.reserves_disks);
        let fence = move |last| {
            if !reserves_disks {
                return Ok(());
            }
            // Read the labels again, because ZFS also uses disks that appeared during its check.
            labels.extend(seen::labels(&zfs, &sys).map_err(|error| error.to_string())?);
            reserve_disks(&sys, &labels, guid, last, deadline)
        };
        let zfs = self.zfs.with_deadline(deadline);
        let Err(error) = zfs.import(name, guid, &devices, fence) else {
            return Ok(());
        };
        let mut failure = match error {
            zfs::Error::InUse { .. } => Failure::transient(reason::BUSY, error.to_string()),
            error => zfs_failure(error),
        };
        if let Ok(version) = self.zfs.version()
            && refuses_incomplete_pools(&version.module)
        {
            failure.message.push_str(&format!(
                "; ZFS {} also refuses a pool with multihost=on that has a degraded two-way mirror or a removed vdev",
                version.module
            ));
        }
        Err(failure)
    }

    fn export_pool(&self, name: &str, deadline: Instant) -> Result<(), Failure> {
        // Finish our own pending writes first, because they would keep the pool busy.
        self.ended_admissions.flush(Some(name), deadline);
        let had_shares = self.nfs.let_go_of(name)?;
        let zfs = self.zfs.with_deadline(deadline);
        let limit = if had_shares {
            REQUEST_LIMIT
        } else {
            2 * DRAIN_TIMEOUT
        };
        let end = deadline.min(Instant::now() + limit);
        loop {
            match zfs.export(name) {
                // A running NFS request keeps its dataset mounted, and not every kernel reports when the request ends. In some releases
                // of ZFS, an open zvol also fails the export, and we may still hold one that was fenced while the pool hung. So retry.
                Err(zfs::Error::Busy { .. }) if Instant::now() < end => {
                    std::thread::park_timeout(PAUSE);
                    if had_shares {
                        self.nfs.release_datasets()?;
                    }
                }
                Err(error) => return Err(zfs_failure(error)),
                Ok(()) => break,
            }
        }
        self.nfs.forget_fences(name);
        self.ended_admissions.abandon(name);
        Ok(())
    }

    fn restore_devices(&self, pool: &str, zvols: &[String]) -> Result<(), Failure> {
        devices::restore(self, pool, zvols)
    }

    fn check_pool_unused(&self, name: &str) -> Result<(), Failure> {
        let end = Instant::now() + CLOSE_LIMIT;
        loop {
            match self.find_user_of(name)? {
                None => return Ok(()),
                Some(user) if Instant::now() >= end => {
                    return Err(Failure::transient(
                        reason::BUSY,
                        format!(
                            "pool {name} is used on this host itself, and cannot leave: {user}"
                        ),
                    ));
                }
                // Poll, because the kernel's close notifications cover only one device at a time.
                Some(_) => std::thread::park_timeout(PAUSE),
            }
        }
    }

    fn has_address(&self, pool: &str) -> Result<bool, Failure> {
        for address in self.addresses_of(pool)? {
            if !address.is_here()? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn is_answering(&self, portal: SocketAddr) -> bool {
        TcpStream::connect_timeout(&portal, ANSWER_LIMIT).is_ok()
    }

    fn take_address(&self, pool: &str) -> Result<(), Failure> {
        if !self.has_address(pool)? {
            self.nvme.ports.begin_silence(pool)?;
        }
        for address in self.addresses_of(pool)? {
            net::blackhole(SocketAddr::new(address.ip, nfsd::PORT))?;
            address.add()?;
        }
        self.nvme.ports.add_pool(pool);
        shutdown::include(pool);
        Ok(())
    }

    fn announce_address(&self, pool: &str) -> Result<(), Failure> {
        self.nvme.ports.end_silence(pool)?;
        for address in self.addresses_of(pool)? {
            net::unblackhole(SocketAddr::new(address.ip, nfsd::PORT))?;
            if let Err(error) = address.announce() {
                tracing::warn!(%error, pool, "the network was not told that the pool's address is here now: nodes may look for it for some seconds");
            }
        }
        Ok(())
    }

    fn drop_address(&self, pool: &str) -> Result<(), Failure> {
        for address in self.addresses_of(pool)? {
            address.remove()?;
            net::unblackhole(SocketAddr::new(address.ip, nfsd::PORT))?;
        }
        Ok(())
    }

    fn note_lost(&self, pool: &str) {
        self.ended_admissions.abandon(pool);
        shutdown::exclude(pool);
    }

    fn expect_shares(&self, volumes: &[&Volume]) {
        self.nfs.expect(volumes);
    }

    fn remove_exports(&self, pool: &str, guid: u64, deadline: Instant) -> Result<(), Failure> {
        for subsystem in self.subsystems()? {
            if self.serves_pool(&subsystem, pool, guid) {
                let teardown = NvmeAct::Teardown {
                    nqn: subsystem.nqn,
                    dataset: Some(pool.to_owned()),
                };
                // Retry, because one teardown waits only briefly for the pool's requests: its timeout is meant for a fence.
                while let Err(failure) = self.act_on_target(&teardown, deadline) {
                    if failure.reason != reason::BUSY || Instant::now() >= deadline {
                        return Err(failure);
                    }
                    std::thread::park_timeout(PAUSE);
                }
            }
        }
        self.access.release(guid)?;
        self.nvme.ports.remove_pool(pool)
    }
}

impl KernelHost {
    /// Whether a subsystem serves volumes of this pool. If its NQN names no pool, we check the zvols behind its namespaces.
    fn serves_pool(&self, subsystem: &ObservedSubsystem, pool: &str, guid: u64) -> bool {
        if let Some(named) = Subsystem::parse(&subsystem.nqn).and_then(|s| s.pool()) {
            return named == guid;
        }
        let enabled = subsystem.namespaces.iter().filter(|n| n.enabled);
        let mut zvols = enabled.filter_map(|n| self.zvol_behind(n).ok().flatten());
        zvols.any(|zvol| pool_of(&zvol) == pool)
    }

    fn addresses_of(&self, pool: &str) -> Result<&[OwnAddress], Failure> {
        let missing = || Failure::kernel(format!("pool {pool} has no address: see --pool-address"));
        let found = self.pool_addresses.get(pool);
        found.map(Vec::as_slice).ok_or_else(missing)
    }

    fn labels_of(&self, pool: &str, limit: Duration) -> Result<Vec<zfs::Label>, Failure> {
        let mut labels = self.labels(limit)?;
        labels.retain(|label| label.pool == pool);
        Ok(labels)
    }

    fn labels(&self, limit: Duration) -> Result<Vec<zfs::Label>, Failure> {
        let (zfs, sys) = (self.zfs.clone(), self.sys.clone());
        let deadline = Instant::now() + limit;
        let read = bounded("pool-labels", deadline, move || seen::labels(&zfs, &sys));
        let read = read?;
        let read = read.ok_or_else(|| Failure::kernel("a disk of this host does not answer"))?;
        read.map_err(Failure::kernel)
    }

    /// Describes a local user of one of the pool's zvols, other than the NVMe target; `None` if there is none.
    fn find_user_of(&self, pool: &str) -> Result<Option<String>, Failure> {
        let mut devices = Vec::new();
        for name in block::list(&self.sys, "zd")? {
            let found = self.zvols.identify(&name)?;
            let zvol = found.filter(|zvol| pool_of(&zvol.dataset) == pool);
            if let Some(zvol) = zvol {
                devices.push((zvol.id, zvol.device.clone(), zvol.dataset.clone()));
            }
        }
        for (_, device, dataset) in &devices {
            if block::is_held(device)? {
                let device = device.display();
                return Ok(Some(format!(
                    "{dataset} ({device}) is mounted or held: see zvolt holders {device}"
                )));
            }
        }
        let ids: Vec<_> = devices.iter().map(|(id, ..)| *id).collect();
        let loops = block::loops_on_devices(&self.sys, "/dev".as_ref())?;
        if let Some((name, _)) = loops.iter().find(|(_, below)| ids.contains(below)) {
            return Ok(Some(format!(
                "one of its zvols is behind a loop device: losetup --detach /dev/{name}"
            )));
        }
        let openers = process::openers("/proc".as_ref(), &ids)?;
        Ok(openers.first().map(|pid| {
            format!("process {pid} has one of its zvols open: see ls -l /proc/{pid}/fd")
        }))
    }
}

/// Whether this ZFS release refuses to take over a pool with a degraded two-way mirror or a removed vdev. Before it imports a pool that
/// another host used last, it requires writes to more disks than such a pool has.
fn refuses_incomplete_pools(release: &str) -> bool {
    matches!(
        zfs::release_numbers(release),
        Some([2, 3, 6..=8] | [2, 4, 1..=3])
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_releases_that_cannot_take_over_an_incomplete_pool_are_known() {
        for release in ["2.3.6-1", "2.3.8-1~bpo13+1", "2.4.1", "2.4.3-1"] {
            assert!(refuses_incomplete_pools(release), "{release}");
        }
        for release in ["2.2.7-1", "2.3.5-1", "2.3.9-1", "2.4.0", "2.4.10-1", ""] {
            assert!(!refuses_incomplete_pools(release), "{release}");
        }
    }
}
