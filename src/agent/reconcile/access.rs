//! Updates the keys of nodes in a pool, with what only the store knows.

use std::collections::BTreeSet;

use super::Reconciler;
use crate::agent::host::Host;
use crate::agent::host::failure::Failure;
use crate::model::names;
use crate::model::volume::Volume;
use crate::store::{Objects as _, Store};

impl<S: Store, H: Host> Reconciler<S, H> {
    /// Reads a pool's keys, unless that was done since its import. A failure is reported by the act that needs the keys, so that other
    /// work on the pool goes on.
    pub(crate) fn load_access(&self, pool: &str, guid: u64) {
        if let Some(access) = &self.access {
            access.note_in_use(guid);
            self.load_unless_backup(pool, guid);
        }
    }

    /// The same for the pool in which a volume's dataset was found. If that has another GUID, it may still be receiving a copy of the
    /// volume's pool, and new keys would be in the way of that stream.
    pub(crate) fn load_access_for(&self, volume: &Volume, pool: &str, guid: u64) {
        match &volume.status.pool_guid {
            Some(own) if own.parse() != Ok(guid) && volume.pending_arrival().is_none() => {
                self.load_unless_backup(pool, guid)
            }
            _ => self.load_access(pool, guid),
        }
    }

    fn load_unless_backup(&self, pool: &str, guid: u64) {
        if self
            .access
            .as_ref()
            .is_some_and(|access| !access.is_loaded(guid))
            && let Err(error) = self.update_access(pool, guid)
        {
            tracing::warn!(%error, pool, "the keys of nodes are not loaded");
        }
    }

    /// Reads the keys of a pool that has just arrived.
    pub(crate) fn reload_access(&self, pool: &str, guid: u64) {
        if let Some(access) = &self.access {
            access.drop_record(guid);
        }
        self.load_access(pool, guid);
    }

    /// Notes in which pool a volume's subsystems are. After `zpool reguid`, their names do not tell.
    pub(crate) fn note_subsystems(&self, volume: &Volume) {
        if volume.pending_arrival().is_some() {
            return; // The admissions are still those of the old pool.
        }
        let guid = volume
            .status
            .pool_guid
            .as_deref()
            .and_then(|guid| guid.parse().ok());
        if let Some((access, guid)) = self.access.as_ref().zip(guid) {
            for admission in volume.namespaces() {
                access.note_pool_of(&admission.target_nqn, admission.guest, guid);
            }
        }
    }

    /// Notes whether nodes use the keys of its pool for a volume of this host.
    pub(crate) fn note_attached(&self, volume: &Volume) {
        if let Some(access) = &self.access {
            let status = &volume.status;
            let guid = status
                .pool_guid
                .as_ref()
                .filter(|_| !status.published_initiators.is_empty());
            access.note_attached(
                &volume.metadata.name,
                guid.and_then(|guid| guid.parse().ok()),
            );
        }
    }

    /// Makes the next use of each pool read its keys again.
    pub(crate) fn forget_access(&self) {
        if let Some(access) = &self.access {
            access.forget_records();
        }
    }

    /// Brings a pool's keys up to date. Blocks.
    pub(crate) fn update_access(&self, pool: &str, guid: u64) -> Result<(), Failure> {
        let Some(access) = &self.access else {
            return Ok(());
        };
        if let Some(store) = self.store_identity.get() {
            self.claims.check(&self.host, store, (pool, guid))?;
        }
        let (store, runtime) = (self.store.clone(), self.runtime.clone());
        let (host, name) = (self.site.node.clone(), pool.to_owned());
        let list = move || {
            let listed = runtime.block_on(store.volumes().list_of_pool(&host, &name, guid));
            let listed = listed.map_err(Failure::kernel)?;
            Ok((
                admitted_nodes(&listed.objects, &name, guid),
                listed.unreadable.is_empty(),
            ))
        };
        access.update((pool, guid), None, Box::new(list))
    }
}

/// The labels of the nodes that use a volume of this pool over the network, or are about to.
fn admitted_nodes(volumes: &[Volume], pool: &str, guid: u64) -> BTreeSet<String> {
    // After a takeover, a volume without a GUID still names the previous host. So any host counts.
    let may_be_here = |v: &&Volume| v.is_in_pool(&v.spec.owner_node, (pool, guid));
    let mut nodes = BTreeSet::new();
    for volume in volumes.iter().filter(may_be_here) {
        let mapped = volume
            .status
            .mapped_initiators
            .iter()
            .map(|m| &m.initiator_id);
        // The storage host needs no login for its own zvols and shares.
        let remote = mapped
            .chain(&volume.status.published_initiators)
            .filter(|host| **host != volume.local_host());
        let namespaces = volume.namespaces();
        let hosts = remote.chain(namespaces.iter().map(|a| &a.initiator_id));
        nodes.extend(hosts.map(|host| names::node_of(host).to_owned()));
    }
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::conformance::{initiator, volume};

    #[test]
    fn a_volume_without_a_pool_guid_counts_for_each_pool_of_its_name() {
        let volumes = [
            ("moved-here", "b", "tank", Some("7")),
            ("former-pool", "a", "tank", Some("8")),
            ("no-guid-here", "a", "tank", None),
            ("no-guid-there", "b", "tank", None),
            ("no-guid-other-pool", "a", "fast", None),
        ];
        let volumes = volumes.map(|(node, host, pool, guid)| {
            let mut used = volume(node);
            (used.spec.owner_node, used.spec.pool) = (host.into(), pool.into());
            used.status.pool_guid = guid.map(Into::into);
            used.status.mapped_initiators = vec![initiator(node)];
            used
        });
        let nodes = admitted_nodes(&volumes, "tank", 7);
        let expected = ["moved-here", "no-guid-here", "no-guid-there"];
        assert_eq!(Vec::from_iter(nodes), expected);
    }
}
