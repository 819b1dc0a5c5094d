//! The other agents: those that have a StorageNode in our store, and standalone hosts with stores of their own, which we call *foreign*.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::CopySettings;
use super::protocol::{Action, Refusal, Request, Subject};
use crate::agent::host::failure::Failure;
use crate::channel::messages::addresses_in;
use crate::channel::peers::{self, Call, Handler, Peer, Transport, Upload};
use crate::model::names;
use crate::model::storage_node::StorageNode;
use crate::model::volume::reason;
use crate::ops::Locked;
use crate::ops::clock;
use crate::store::Change;

/// After a peer has not answered, calls to it fail at once for this long. Otherwise its volumes would each wait for the timeout in turn,
/// and hold up the copies to other hosts.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Peers {
    links: Option<Box<dyn Transport>>,
    foreign: Vec<Peer>,
    awaits_foreign: bool,
    /// By the name of their StorageNodes.
    listed: Mutex<HashMap<String, Peer>>,
    failures: Mutex<HashMap<String, (Instant, Failure)>>,
}

impl Peers {
    pub(super) fn new(settings: Option<CopySettings>) -> Result<Self, Failure> {
        let Some(CopySettings {
            links,
            peers,
            awaits_peers,
        }) = settings
        else {
            return Ok(Self::default());
        };
        Ok(Self {
            links: Some(peers::start(links).map_err(Failure::kernel)?),
            foreign: peers,
            awaits_foreign: awaits_peers,
            ..Self::default()
        })
    }

    pub(super) fn serve(&self, handler: Arc<dyn Handler>) -> Result<(), Failure> {
        let served = self
            .links
            .as_ref()
            .map_or(Ok(()), |links| links.serve(handler));
        served.map_err(|error| {
            Failure::kernel(format!("{error}: choose another port with --copy-port"))
        })
    }

    pub(super) fn make_way(&self) {
        self.links.iter().for_each(|links| links.make_way());
    }

    pub(super) fn has_foreign(&self) -> bool {
        !self.foreign.is_empty()
    }

    pub(super) fn is_foreign(&self, node: &str) -> bool {
        self.foreign.iter().any(|peer| peer.name == node)
    }

    /// Whether the volumes with a replica on this host wait for it after a boot.
    pub(super) fn is_awaited(&self, node: &str) -> bool {
        self.awaits_foreign && self.is_foreign(node)
    }

    pub(super) fn names(&self) -> BTreeSet<String> {
        let listed = self.listed.locked();
        listed
            .values()
            .chain(&self.foreign)
            .map(|peer| peer.name.clone())
            .collect()
    }

    pub(super) fn find(&self, node: &str) -> Option<Peer> {
        let foreign = self.foreign.iter().find(|peer| peer.name == node).cloned();
        let found = foreign.or_else(|| self.listed.locked().get(&names::handle_of(node)).cloned());
        found.filter(|peer| peer.name == node)
    }

    /// Notes a change of a StorageNode. Returns whether its agent has a new key or address, as after a restart.
    pub(super) fn note(&self, change: &Change<StorageNode>) -> bool {
        let (name, peer) = match change {
            Change::Removed(name) => (name, None),
            Change::Stored(host) => (&host.metadata.name, peer_of(host)),
        };
        let mut listed = self.listed.locked();
        let before = listed.remove(name);
        let Some(peer) = peer else { return false };
        let is_new = before.as_ref() != Some(&peer);
        if is_new {
            self.failures.locked().remove(&peer.name);
        }
        listed.insert(name.clone(), peer);
        is_new
    }

    /// Sends a request to the agent that holds a copy.
    pub(super) fn call(
        &self,
        subject: &Subject,
        action: Action,
        upload: Option<Upload>,
    ) -> Result<Call, Failure> {
        let request = Request {
            subject: subject.clone(),
            action,
        };
        self.send(&subject.source.node, &subject.place.node, &request, upload)
    }

    /// Sends any message from this host, which is called `own`, to the agent of `node`.
    pub(super) fn send(
        &self,
        own: &str,
        node: &str,
        request: &impl Serialize,
        upload: Option<Upload>,
    ) -> Result<Call, Failure> {
        if let Some((at, failure)) = self.failures.locked().get(node)
            && clock::since(*at) < PAUSE_AFTER_FAILURE
        {
            return Err(failure.clone());
        }
        self.send_now(own, node, request, upload)
    }

    /// Like [`Self::send`], even if the last call has failed a moment ago.
    pub(super) fn send_now(
        &self,
        own: &str,
        node: &str,
        request: &impl Serialize,
        upload: Option<Upload>,
    ) -> Result<Call, Failure> {
        let missing = |message: String| Failure::transient(reason::PEER, message);
        let links = self
            .links
            .as_ref()
            .ok_or_else(|| missing(format!("the agent of {own} runs without --copy-port")))?;
        let peer = self.find(node).ok_or_else(|| {
            missing(format!("storage host {node} is not known: start its agent with --copy-port, or name it with --peer if it is standalone"))
        })?;
        let request = serde_json::to_vec(request);
        Ok(links.call(&peer, request.map_err(Failure::kernel)?, upload))
    }

    /// Parses the result of a call to this host.
    pub(super) fn parse_answer<T: DeserializeOwned>(
        &self,
        node: &str,
        answer: io::Result<Vec<u8>>,
    ) -> Result<T, Failure> {
        match answer.and_then(|bytes| Ok(serde_json::from_slice::<Result<T, Refusal>>(&bytes)?)) {
            Ok(answer) => answer.map_err(|refusal| refusal.into_failure(node)),
            Err(error) => {
                let failure = Failure::transient(
                    reason::PEER,
                    format!("the agent of {node} does not answer: {error}"),
                );
                self.failures
                    .locked()
                    .insert(node.to_owned(), (clock::now(), failure.clone()));
                Err(failure)
            }
        }
    }
}

fn peer_of(host: &StorageNode) -> Option<Peer> {
    let endpoint = host.status.copies.as_ref()?;
    Some(Peer {
        name: host.spec.node_name.clone(),
        key: endpoint.key.parse().ok()?,
        addresses: addresses_in(&endpoint.addresses),
    })
}
