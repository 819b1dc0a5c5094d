//! What the controller tells a node about one volume, with direct attach.

use std::collections::HashMap;

use zvolt_proto::channel::{self as proto, notice::State};

/// How a node stands with a volume that concerns it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Notice {
    /// A pod of the node wants the volume, but the node is not admitted yet, for this reason.
    Waiting(String),
    /// The node may stage and publish the volume.
    Admitted {
        id: String,
        context: HashMap<String, String>,
    },
    /// No pod of the node uses the volume any more, and the node is to release the admission with this ID.
    Ending(String),
}

impl Notice {
    /// The message for a notice, or for its end.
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

    /// The volume and the notice in a message.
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
