//! The agents' Leases.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{ApiServer, merge};
use crate::store::connections::{self, Renewal};

#[derive(Clone)]
pub(super) struct Lease {
    object: Value,
    /// Parsed once, since a Lease is read more often than written.
    renewal: Renewal,
}

impl ApiServer {
    /// Returns the nodes that the Lease lists as seen. A new Lease gets no annotations.
    pub(super) fn renew(&self, node: &str, time: String, annotations: Value) -> BTreeSet<String> {
        let mut leases = self.leases.lock().unwrap();
        let mut object = leases
            .remove(node)
            .map_or(Value::Null, |lease| lease.object);
        if !object.is_null() {
            merge(&mut object["metadata"]["annotations"], annotations);
        }
        object["spec"]["renewTime"] = json!(time);
        let seen = connections::seen_in(&object);
        let renewal = Renewal {
            time,
            silences: connections::silences_in(&object),
        };
        leases.insert(node.to_owned(), Lease { object, renewal });
        seen
    }

    pub(crate) fn delete_lease(&self, node: &str) {
        self.leases.lock().unwrap().remove(node);
    }

    pub(super) fn renewals(&self) -> BTreeMap<String, Renewal> {
        let leases = self.leases.lock().unwrap();
        leases
            .iter()
            .map(|(node, lease)| (node.clone(), lease.renewal.clone()))
            .collect()
    }
}
