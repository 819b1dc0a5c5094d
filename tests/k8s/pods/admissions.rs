//! Which nodes have a volume, by its Volume object.

use serde_json::Value;

use crate::fixture::kubernetes::driver_objects;
use crate::fixture::objects::{Bound, Objects};

/// The path of a claim's Volume.
pub(super) fn volume_of(bound: &Bound) -> String {
    driver_objects(&format!("volumes/{}", bound.handle))
}

fn list<'a>(volume: &'a Value, field: &str) -> &'a [Value] {
    volume["status"][field]
        .as_array()
        .map_or(&[], Vec::as_slice)
}

/// What the controller has recorded about a node's admission by direct attach.
pub(super) fn direct_admission<'a>(volume: &'a Value, node: &str) -> Option<&'a Value> {
    let mut all = list(volume, "mappedInitiators").iter();
    all.find(|mapped| mapped["nodeName"] == node)?.get("direct")
}

/// Waits until exactly these nodes are admitted, and the agent has fenced all others.
pub(super) fn wait_for_admissions(objects: &Objects, bound: &Bound, nodes: &[&str]) {
    objects.wait_for(
        &volume_of(bound),
        &format!("given to {nodes:?}"),
        |volume| {
            let mapped = list(volume, "mappedInitiators").iter();
            let are_these = mapped.map(|mapped| &mapped["nodeName"]).eq(nodes);
            (are_these && list(volume, "publishedInitiators").len() == nodes.len()).then_some(())
        },
    );
}
