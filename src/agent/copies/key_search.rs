//! Carries the [search for the users of a key](crate::agent::keys::elsewhere) to the other agents of the cluster.

use std::io;
use std::time::Duration;

use serde_json::Value;

use super::{Copies, busy};
use crate::agent::host::copies::CopyHost;
use crate::agent::host::failure::Failure;
use crate::agent::keys::acts::is_own;
use crate::agent::keys::elsewhere::{KeySearch, OtherHosts, SearchedPool};
use crate::model::volume::Volume;
use crate::model::volume::copies::Place;
use crate::ops::clock;
use crate::store::{Objects, Store};

/// How long a deletion waits for the other agents. After that the key is left for later.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

impl<S: Store, H: CopyHost> OtherHosts for Copies<S, H> {
    fn search(&self, search: &KeySearch) -> Result<Vec<SearchedPool>, Failure> {
        if self.reconciler.copy_endpoint.is_none() {
            return Ok(Vec::new());
        }
        let listed = self.stored(self.store().storage_nodes().list())?;
        if let Some(name) = listed.unreadable.first() {
            return Err(busy(format!("the StorageNode {name} cannot be read")));
        }
        let own = listed
            .objects
            .iter()
            .find(|host| host.spec.node_name == self.node());
        let own_domain = own.and_then(|own| own.status.network_domain.as_ref());
        let mut nodes = Vec::new();
        for host in &listed.objects {
            // No volume leaves its network domain, and the hosts of two domains may not reach each other.
            let domains = own_domain.zip(host.status.network_domain.as_ref());
            let is_apart = domains.is_some_and(|(own, other)| own != other);
            if host.spec.node_name != self.node() && host.status.copies.is_some() && !is_apart {
                nodes.push(host.spec.node_name.as_str());
            }
        }
        self.search_on(&nodes, search)
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    fn search_on(&self, nodes: &[&str], search: &KeySearch) -> Result<Vec<SearchedPool>, Failure> {
        let end = clock::now() + ANSWER_LIMIT;
        let calls = nodes
            .iter()
            .map(|node| self.peers.send(self.node(), node, search, None));
        let calls = calls.collect::<Result<Vec<_>, _>>()?;
        let mut searched = Vec::new();
        for (node, mut call) in nodes.iter().zip(calls) {
            let answer = call.wait(clock::until(end));
            let answer = answer.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
            searched.extend(self.peers.parse_answer::<Vec<SearchedPool>>(node, answer)?);
        }
        Ok(searched)
    }

    pub(super) fn answer_key_search(
        &self,
        peer: &str,
        search: &KeySearch,
    ) -> Result<Value, Failure> {
        if self.peers.is_foreign(peer) {
            return Err(busy(
                "only an agent with the same store may search its pools",
            ));
        }
        let searched = self.reconciler.keys().search_here(search, None)?;
        serde_json::to_value(searched).map_err(Failure::kernel)
    }

    /// Notes that a volume takes its key to another pool.
    pub(super) fn note_moving_key(&self, volume: &Volume, to: &Place) {
        let reference = volume.spec.encryption_key_ref.as_ref();
        let Some(reference) = reference.filter(|_| !self.peers.is_foreign(&to.node)) else {
            return;
        };
        let ask = |search: &KeySearch| self.search_on(&[&to.node], search);
        let keys = self.reconciler.keys();
        warn_if_failed(
            reference,
            keys.note_parting(&volume.spec.pool, reference, ask),
        );
    }

    /// Notes that the trash in this place needs the volume's key. No object says so any more.
    pub(super) fn note_key_in_trash(&self, volume: &Volume, place: &Place) {
        if let Some(reference) = &volume.spec.encryption_key_ref
            && is_own(reference)
            && !self.peers.is_foreign(&place.node)
        {
            let ask = |search: &KeySearch| self.search_on(&[&place.node], search);
            let keys = self.reconciler.keys();
            warn_if_failed(
                reference,
                keys.note_in_both(&volume.spec.pool, reference, ask),
            );
        }
    }

    /// Notes in `pool` which pool has last served the volume. Both sides of a failover do that, whatever else uses the key, because the
    /// former pool may be out of reach.
    pub(super) fn note_last_pool(&self, volume: &Volume, pool: &str) {
        if let Some(reference) = volume
            .spec
            .encryption_key_ref
            .as_ref()
            .filter(|r| is_own(r))
            && let Some(guid) = &volume.status.pool_guid
        {
            let keys = self.reconciler.keys();
            warn_if_failed(reference, keys.note_other_pool(pool, reference, guid));
        }
    }
}

/// A note that fails stops nothing, because a volume must be able to leave a full pool, and to move to an older agent.
fn warn_if_failed(reference: &str, noted: Result<(), Failure>) {
    if let Err(error) = noted {
        tracing::warn!(%error, reference, "keep both pools imported while volumes with this key are deleted");
    }
}
