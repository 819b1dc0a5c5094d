//! Asks other agents which copies of some volumes they have. The answer comes from their pools, because the store may be from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::agent::copies::Copies;
use crate::agent::copies::protocol::Refusal;
use crate::agent::host::copies::CopyHost;
use crate::agent::host::copy_record::{CopyRecord, Role};
use crate::agent::host::failure::Failure;
use crate::model::names;
use crate::model::volume::copies::Place;
use crate::model::volume::{Volume, VolumeType};
use crate::ops::clock;
use crate::store::Store;

/// How long the other agents may take.
const ANSWER_LIMIT: Duration = Duration::from_secs(12);
/// The same at the end of a move, for which pods may be waiting.
const MOVE_LIMIT: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::agent::copies) struct Inquiry {
    pub(super) copies_of: Vec<Sought>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Sought {
    pub handle: String,
    pub volume_type: VolumeType,
    pub lineage: String,
}

/// A copy that is served, or was once.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::agent::copies) struct ListedCopy {
    pub(super) base: String,
    pub(super) record: CopyRecord,
}

/// What an inquiry has shown of one host.
#[derive(Debug)]
pub(super) enum Reply {
    /// Those in its working pools.
    Copies(Vec<ListedCopy>),
    /// Its agent runs, but is too old for the question, or cannot read its pools.
    Unknown,
    /// Its kernel refuses the connection, so it has power, but no agent.
    NoAgent,
    Silent(String),
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Asks these hosts at once. Blocks.
    pub(super) fn inquire(
        &self,
        mut nodes: BTreeSet<String>,
        inquiry: &Inquiry,
    ) -> BTreeMap<String, Reply> {
        nodes.remove(self.node());
        let end = clock::now() + ANSWER_LIMIT;
        let calls = Vec::from_iter(
            nodes
                .iter()
                .map(|node| self.peers.send_now(self.node(), node, inquiry, None)),
        );
        let own = self
            .list_copies(inquiry)
            .map_or(Reply::Unknown, Reply::Copies);
        let mut replies = BTreeMap::from([(self.node().to_owned(), own)]);
        for (node, call) in nodes.into_iter().zip(calls) {
            let reply = match call.map(|mut call| call.wait(clock::until(end))) {
                Ok(Some(Ok(bytes))) => parse_reply(&bytes),
                Ok(Some(Err(error))) if error.kind() == ErrorKind::ConnectionRefused => {
                    Reply::NoAgent
                }
                Ok(Some(Err(error))) => Reply::Silent(error.to_string()),
                Ok(None) => Reply::Silent("it takes too long, as if a pool hangs".into()),
                Err(failure) => Reply::Silent(failure.message),
            };
            replies.insert(node, reply);
        }
        replies
    }

    /// Asks the replica's host whether it has taken over from the copy with this record. Returns where the volume is then. Blocks.
    pub(in crate::agent::copies) fn find_successor(
        &self,
        volume: &Volume,
        own: &CopyRecord,
    ) -> Option<Place> {
        let node = &volume.spec.replica.as_ref()?.node;
        let inquiry = Inquiry {
            copies_of: vec![Sought {
                handle: volume.metadata.name.clone(),
                volume_type: volume.spec.volume_type,
                lineage: own.lineage.clone(),
            }],
        };
        let mut call = self
            .peers
            .send_now(self.node(), node, &inquiry, None)
            .ok()?;
        let bytes = call.wait(MOVE_LIMIT)?.ok()?;
        let Reply::Copies(copies) = parse_reply(&bytes) else {
            return None;
        };
        copies
            .into_iter()
            .filter_map(|ListedCopy { base, record }| match record.role {
                // A replica that had not heard of the move can take over with the same epoch.
                Role::Served if record.epoch >= own.epoch => Some(Place {
                    node: node.clone(),
                    base,
                }),
                _ if record.epoch > own.epoch => record.source,
                _ => None,
            })
            .find(|place| *place != volume.place())
    }

    /// Answers an inquiry. Only who knows the lineage of a copy learns of it.
    pub(in crate::agent::copies) fn list_copies(
        &self,
        inquiry: &Inquiry,
    ) -> Result<Vec<ListedCopy>, Failure> {
        let mut listed = Vec::new();
        for pool in self.host().pools()?.iter().filter(|pool| pool.is_usable()) {
            let nested = pool.datasets.iter().flatten().filter(|base| base.used > 0);
            for base in nested.map(|base| &base.name).chain([&pool.name]) {
                for sought in inquiry
                    .copies_of
                    .iter()
                    .filter(|it| names::is_handle(&it.handle))
                {
                    let found = self
                        .host()
                        .dataset(&sought.volume_type.dataset(base, &sought.handle))?;
                    if let Some(record) = found.as_ref().and_then(CopyRecord::of)
                        && record.lineage == sought.lineage
                    {
                        listed.push(ListedCopy {
                            base: base.clone(),
                            record,
                        });
                    }
                }
            }
        }
        Ok(listed)
    }
}

fn parse_reply(bytes: &[u8]) -> Reply {
    match serde_json::from_slice::<Result<_, Refusal>>(bytes) {
        Ok(Ok(copies)) => Reply::Copies(copies),
        _ => Reply::Unknown,
    }
}

/// Parses a text as an inquiry and as its answer ([`crate::fuzz`]).
#[cfg(debug_assertions)]
pub(in crate::agent::copies) fn fuzz(text: &str) {
    let _ = serde_json::from_str::<Inquiry>(text);
    parse_reply(text.as_bytes());
}
