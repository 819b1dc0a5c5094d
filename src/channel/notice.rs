//! The notices that the controller sends to a node with direct attach, the node's reports about its mounts, and their wire format.

use std::collections::HashMap;

use zvolt_proto::channel::{self as proto, mount_report, notice::State};

use crate::model::healing::{Cause, MountFault, MountState};

/// The gRPC metadata key by which a controller says that it takes reports about mounts.
pub const MOUNT_REPORTS_KEY: &str = "zvolt-mount-reports";

const MOUNT_STATES: [(Option<Cause>, mount_report::State); 5] = [
    (None, mount_report::State::Works),
    (
        Some(Cause::FilesystemErrors),
        mount_report::State::FilesystemErrors,
    ),
    (
        Some(Cause::FilesystemShutDown),
        mount_report::State::FilesystemShutDown,
    ),
    (Some(Cause::StaleRoot), mount_report::State::StaleRoot),
    (Some(Cause::DeviceGone), mount_report::State::DeviceGone),
];

/// The state of a node's admission to one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// A pod of the node wants the volume, but the node is not admitted yet, for this reason.
    Waiting(String),
    /// The node may stage and publish the volume.
    Admitted {
        id: String,
        context: HashMap<String, String>,
        /// If the mount has failed, the UIDs of the pods that have it. No other pod may join them.
        only_for: Option<Vec<String>>,
    },
    /// No pod of the node uses the volume any more, so the node must release the admission with this ID.
    Ending(String),
}

impl Notice {
    /// Converts a notice to a message. `None` tells the node to forget the volume.
    pub fn encode(volume: &str, notice: Option<Self>) -> proto::Notice {
        proto::Notice {
            volume: volume.to_owned(),
            waits: None,
            question: 0,
            is_node_not_ready: false,
            state: notice.map(|notice| match notice {
                Self::Waiting(reason) => State::Waiting(proto::Waiting { reason }),
                Self::Admitted {
                    id,
                    context,
                    only_for,
                } => State::Admitted(proto::Admitted {
                    id,
                    publish_context: context,
                    only_for: only_for.map(|uids| proto::Pods { uids }),
                }),
                Self::Ending(id) => State::Ending(proto::Ending { id }),
            }),
        }
    }

    /// Converts a message to the volume's handle and its notice.
    pub fn decode(message: proto::Notice) -> (String, Option<Self>) {
        let notice = message.state.map(|state| match state {
            State::Waiting(waiting) => Self::Waiting(waiting.reason),
            State::Admitted(admitted) => Self::Admitted {
                id: admitted.id,
                context: admitted.publish_context,
                only_for: admitted.only_for.map(|pods| pods.uids),
            },
            State::Ending(ending) => Self::Ending(ending.id),
        });
        (message.volume, notice)
    }
}

/// What a node says about its mount of one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountReport {
    /// The ID of the admission.
    pub id: String,
    pub state: MountState,
    /// The number of the question that it answers; 0 if there was none.
    pub question: u64,
}

impl MountReport {
    pub fn encode(mut self, volume: String) -> proto::Released {
        let state = MOUNT_STATES
            .iter()
            .find(|(cause, _)| *cause == self.state.cause);
        self.state.pods.truncate(MountFault::MOST_PODS);
        proto::Released {
            mount: Some(proto::MountReport {
                volume,
                id: self.id,
                state: state.map_or(0, |(_, state)| (*state).into()),
                pod_uids: self.state.pods,
                question: self.question,
            }),
            ..proto::Released::default()
        }
    }

    /// Converts a message to the volume's handle and its report; `None` for a state that this release does not know.
    pub fn decode(mut message: proto::MountReport) -> Option<(String, Self)> {
        let (cause, _) = MOUNT_STATES
            .into_iter()
            .find(|(_, state)| *state == message.state())?;
        message.pod_uids.truncate(MountFault::MOST_PODS);
        let report = Self {
            id: message.id,
            state: MountState {
                cause,
                pods: message.pod_uids,
            },
            question: message.question,
        };
        Some((message.volume, report))
    }
}
