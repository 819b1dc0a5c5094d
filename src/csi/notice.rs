//! The notices that the controller sends to a node with direct attach, and their wire format.

use std::collections::HashMap;

use zvolt_proto::channel::{self as proto, notice::State};

/// The state of a node's admission to one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Notice {
    /// A pod of the node wants the volume, but the node is not admitted yet, for this reason.
    Waiting(String),
    /// The node may stage and publish the volume.
    Admitted {
        id: String,
        context: HashMap<String, String>,
    },
    /// No pod of the node uses the volume any more, so the node must release the admission with this ID.
    Ending(String),
}

impl Notice {
    /// Converts a notice to a message. `None` tells the node to forget the volume.
    pub(super) fn encode(volume: &str, notice: Option<Self>) -> proto::Notice {
        proto::Notice {
            volume: volume.to_owned(),
            waits: None,
            state: notice.map(|notice| match notice {
                Self::Waiting(reason) => State::Waiting(proto::Waiting { reason }),
                Self::Admitted { id, context } => State::Admitted(proto::Admitted {
                    id,
                    publish_context: context,
                }),
                Self::Ending(id) => State::Ending(proto::Ending { id }),
            }),
        }
    }

    /// Converts a message to the volume's handle and its notice.
    pub(super) fn decode(message: proto::Notice) -> (String, Option<Self>) {
        let notice = message.state.map(|state| match state {
            State::Waiting(waiting) => Self::Waiting(waiting.reason),
            State::Admitted(admitted) => Self::Admitted {
                id: admitted.id,
                context: admitted.publish_context,
            },
            State::Ending(ending) => Self::Ending(ending.id),
        });
        (message.volume, notice)
    }
}
