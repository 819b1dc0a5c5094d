//! The volumes that the store gives to this host, but that another host may have taken over (rule 16). No export of them is built.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use crate::agent::host::failure::Failure;
use crate::agent::host::site::Site;
use crate::model::failover_check::Forgotten;
use crate::model::names;
use crate::model::volume::copies::{CopyState, Place, gone_to};
use crate::model::volume::{Volume, reason};
use crate::ops::Locked as _;

#[derive(Debug, Default)]
pub(crate) struct Withheld {
    /// The UIDs of the volumes whose replica is on a standalone peer that has not answered since the boot.
    pub(crate) unconfirmed: Mutex<BTreeSet<String>>,
    /// What other hosts report that a restored store has forgotten, by the name of their StorageNodes.
    pub(crate) elsewhere: Mutex<BTreeMap<String, Vec<Forgotten>>>,
}

impl Withheld {
    /// Fails if the volume must not be served now. Only the replica's host is believed, which could also stop the volume in any round.
    pub(crate) fn check(&self, volume: &Volume, site: &Site) -> Result<(), Failure> {
        let Some(Place { node, .. }) = &volume.spec.replica else {
            return Ok(());
        };
        if volume.is_deleting() || volume.is_changing_pools() {
            return Ok(());
        }
        if let Some(reported) = self.elsewhere.locked().get(&names::handle_of(node))
            && let Some(entry) = reported.iter().find(|entry| entry.applies_to(volume))
        {
            let place = Place {
                node: node.clone(),
                base: entry.pool.clone(),
            };
            return Err(not_served(volume, Some(&place), site));
        }
        let could_take_over = volume
            .replica()
            .is_some_and(|copy| copy.state == CopyState::Following && copy.as_of.is_some());
        if could_take_over && self.unconfirmed.locked().contains(&volume.metadata.uid) {
            let message = format!(
                "it may have failed over to {node}, which has not answered since this host has booted: start {node}, or, if you know \
                 that it has not taken over, restart this agent with --await-peers false"
            );
            return Err(Failure::transient(reason::BUSY, message));
        }
        Ok(())
    }

    /// Notes that the copy in this place has not taken over.
    pub(crate) fn confirm(&self, volume: &Volume, place: &Place) {
        if volume.spec.replica.as_ref() == Some(place) {
            self.unconfirmed.locked().remove(&volume.metadata.uid);
        }
    }
}

/// The failure of a volume whose copy in the place `now` is served instead of its dataset.
pub(crate) fn not_served(volume: &Volume, now: Option<&Place>, site: &Site) -> Failure {
    let gone = now.map_or(gone_to("another pool"), gone_to);
    let message = format!(
        "{} on {} is not served, because {gone}",
        volume.dataset(),
        site.node
    );
    match volume.status.was_ready {
        true => Failure::permanent(reason::NOT_SERVED, message),
        // The controller would replace a new volume that has failed for good.
        false => Failure::transient(reason::NOT_SERVED, message),
    }
}
