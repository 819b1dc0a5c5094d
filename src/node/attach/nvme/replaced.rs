//! Deletes a path that is down, if it alone keeps a disk that the storage host has replaced.
//!
//! After a lost write cache, a namespace comes back under another ID (rule 14). The paths that are up drop the old one. A path that is down
//! does not hear of that, so the disk stays: its requests wait for ever, and the kernel refuses the new namespace as a duplicate.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use zvolt_kernel::nvme::{self, Controller, Namespace};

use super::disconnect::disconnect;
use super::gates::Purpose;
use crate::node::{Error, Node};

/// How long the target may take for an Identify command. The kernel resets the connection after that, so it is the kernel's own limit.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(60);

impl Node {
    /// Checks the controllers of a portal that does not answer. Its discovery connects them again when it is back. Blocks.
    pub(super) fn drop_paths_to_replaced_disks(&self, portal: SocketAddr) -> Result<(), Error> {
        // Only the address is compared, because connections with TLS have another port.
        let is_down = |c: &&Controller| {
            c.state == "connecting" && c.portal().is_some_and(|own| own.ip() == portal.ip())
        };
        for nqn in self.devices.connected_subsystems() {
            let all = self.devices.controllers(&nqn)?;
            for down in all.iter().filter(is_down) {
                let live = all
                    .iter()
                    .find(|c| c.state == "live" && c.host_nqn == down.host_nqn);
                if let Some(live) = live
                    && self.keeps_only_replaced_disks(down, live)?
                    && let Ok(_alone) = self.gates.enter(&nqn, Purpose::Replace, Instant::now())
                    && nvme::observe_again(&self.config.roots.sys, live)?
                        .is_some_and(|c| c.state == "live")
                {
                    self.drop_for_successor(down, live)?;
                }
            }
        }
        Ok(())
    }

    /// Deletes `down`, so that `live` can add the namespaces that have replaced its disks.
    pub(super) fn drop_for_successor(
        &self,
        down: &Controller,
        live: &Controller,
    ) -> Result<(), Error> {
        tracing::warn!(
            controller = down.name,
            subsystem = down.subsystem_nqn,
            "this path is down, and keeps a disk whose write cache was lost: it is deleted until its portal answers"
        );
        disconnect(self, std::slice::from_ref(down))?;
        nvme::rescan(&self.config.roots.sys, &live.name)?;
        Ok(())
    }

    /// Whether `down` keeps a replaced disk, and no disk in use that could work again. It is no evidence that `live` lacks a namespace,
    /// since the agent may still be adding it. The target must serve the same NGUID under another ID.
    pub(super) fn keeps_only_replaced_disks(
        &self,
        down: &Controller,
        live: &Controller,
    ) -> Result<bool, Error> {
        let roots = &self.config.roots;
        let working = nvme::paths_of(&roots.sys, &live.name)?;
        let mut stranded = Vec::new();
        for path in nvme::paths_of(&roots.sys, &down.name)? {
            if working.iter().all(|other| other.uuid != path.uuid) {
                stranded.extend(self.devices.namespace(path.uuid)?);
            }
        }
        if stranded.is_empty() {
            return Ok(false);
        }
        let count = stranded.len();
        for nsid in nvme::active_namespaces(&roots.dev, &live.name, IDENTIFY_TIMEOUT)? {
            let nguid = nvme::nguid_at_target(&roots.dev, &live.name, nsid, IDENTIFY_TIMEOUT)?;
            stranded.retain(|disk: &Namespace| disk.nguid != Some(nguid) || disk.nsid == nsid);
        }
        let is_unused = |disk: &Namespace| {
            disk.uuid
                .is_some_and(|uuid| self.is_disk_unused(uuid).unwrap_or(false))
        };
        Ok(stranded.len() < count && stranded.iter().all(is_unused))
    }
}
