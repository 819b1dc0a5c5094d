//! The mounts that nodes have reported as failed. This module does no I/O.

use super::problems::{Problem, Severity};
use crate::model::event::reason;
use crate::model::volume::Volume;

/// One problem for each admission of the volume that is marked.
pub(super) fn failed(volume: &Volume) -> impl Iterator<Item = Problem> {
    volume
        .status
        .mapped_initiators
        .iter()
        .filter_map(|mapping| {
            let fault = mapping.direct.as_ref()?.fault.as_ref()?;
            let (severity, reason, outlook) = match fault.cause.is_dead() {
                true => (
                    Severity::Fault,
                    reason::MOUNT_DEAD,
                    "If they are not replaced, their Event HealingWithheld says why",
                ),
                false => (
                    Severity::Warning,
                    reason::FILESYSTEM_ERRORS,
                    "It takes no new pod, and is checked when they have ended",
                ),
            };
            let mut message = format!(
                "on {} since {}, {}",
                mapping.node_name,
                fault.since,
                fault.cause.describe()
            );
            let pods: Vec<_> = fault.pods.iter().map(ToString::to_string).collect();
            if !pods.is_empty() {
                message.push_str(&format!(
                    ". Pods with this mount: {}. {outlook}",
                    pods.join(", ")
                ));
            }
            Some(Problem {
                severity,
                kind: "volume",
                name: volume.metadata.name.clone(),
                reason: reason.to_owned(),
                message,
                next: None,
            })
        })
}
