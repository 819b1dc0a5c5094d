//! The order in which a pod gets those of its volumes that only one node may have. Pure.
//!
//! Two pods that need the same two volumes could get one each, and wait for each other for ever. Neither could give its volume back,
//! because kubelet mounts each one as soon as it can. So every pod takes them in the order of their handles, as a program takes locks.
//! The next volume waits only for the write of the previous admission, and not for its export.

use super::view::View;
use crate::controller::facts::User;
use crate::model::workload::Pod;

/// The volumes that the pod takes in order.
fn ordered<'a>(view: &'a View, pod: &'a Pod) -> impl Iterator<Item = &'a str> {
    let mounted = pod.claims.iter().filter(|claim| claim.is_mounted);
    let sources = mounted.filter_map(|claim| view.source_of_claim(claim));
    sources
        .filter(|source| {
            !source
                .access_modes
                .iter()
                .any(|mode| mode.ends_with("Many"))
        })
        .map(|source| source.handle.as_str())
}

fn has(view: &View, node: &str, handle: &str) -> bool {
    let volume = view.volume(handle);
    volume.is_some_and(|volume| volume.holders().any(|holder| holder == node))
}

/// The first of the pod's volumes that its node lacks.
pub(super) fn next_volume<'a>(view: &'a View, pod: &'a Pod) -> Option<&'a str> {
    ordered(view, pod)
        .filter(|handle| !has(view, &pod.node, handle))
        .min()
}

/// A volume of the pod that another node has, while the pod itself has none. The pod then takes none of the others, because a rival can
/// inherit that volume out of order from an earlier pod of its node, as in a rollout or after healing.
fn taken_elsewhere<'a>(view: &'a View, pod: &'a Pod) -> Option<&'a str> {
    if ordered(view, pod).any(|handle| has(view, &pod.node, handle)) {
        return None;
    }
    ordered(view, pod).find(|handle| {
        let volume = view.volume(handle);
        volume.is_some_and(|volume| volume.holders().next().is_some())
    })
}

/// A volume that the node has to get before the volume of these users. `None` if one of the node's pods is ready for that.
pub(super) fn needed_first(view: &View, users: &[User], node: &str) -> Option<String> {
    let mut needed = None;
    for User { pod, source } in users {
        if pod.node != node || pod.is_terminating {
            continue;
        }
        let handle = ordered(view, pod).find(|handle| *handle == source.handle)?;
        let earlier = next_volume(view, pod).filter(|next| *next < handle);
        let taken = || taken_elsewhere(view, pod).filter(|taken| *taken != handle);
        needed = Some(earlier.or_else(taken)?);
    }
    needed.map(str::to_owned)
}
