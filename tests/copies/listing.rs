//! What the pools and the NVMe target of a host say about its volumes.

use serde_json::Value;
use zvolt::model::{DRIVER_NAME, names};

use super::Hosts;
use super::machines::NAMESPACES;

/// A line for each namespace and each dataset of a host.
pub(crate) struct Listing(String);

impl Hosts {
    pub(crate) fn listing(&self, host: usize) -> Listing {
        Listing(self.ok(
            host,
            &format!("{NAMESPACES}; zfs list -Ho name,{DRIVER_NAME}:copy"),
        ))
    }
}

impl Listing {
    /// The roles that the volume's datasets have by their records.
    pub(crate) fn roles(&self, id: &str) -> Vec<String> {
        let role = |(parent, record): (&str, &str)| match serde_json::from_str::<Value>(record) {
            Ok(record) => record["role"].as_str().unwrap().to_owned(),
            Err(_) if parent.ends_with("/replicas") => "Replica".to_owned(),
            Err(_) => "Served".to_owned(),
        };
        let name = format!("/{id}\t");
        self.0
            .lines()
            .filter_map(|line| line.split_once(&name))
            .map(role)
            .collect()
    }

    fn namespaces(&self, id: &str) -> impl Iterator<Item = &str> {
        let tag = format!("{:016x}", u64::from_be_bytes(names::tag(id)));
        self.0.lines().filter(move |line| {
            line.split_once(" group=")
                .is_some_and(|(nguid, _)| nguid.contains(&tag))
        })
    }

    /// Whether the volume has a namespace that is enabled, and neither paused nor fenced.
    pub(crate) fn is_open(&self, id: &str) -> bool {
        let closed = ["group=126", "group=127", "enabled=0"];
        self.namespaces(id)
            .any(|line| !closed.iter().any(|word| line.contains(word)))
    }

    /// Whether either the record or the target says that the host serves the volume.
    pub(crate) fn serves(&self, id: &str) -> bool {
        self.is_open(id) || self.roles(id).iter().any(|role| role == "Served")
    }

    /// Whether the volume has any dataset or namespace.
    pub(crate) fn has(&self, id: &str) -> bool {
        !self.roles(id).is_empty() || self.namespaces(id).next().is_some()
    }
}
