//! Passes on what an agent says about the limits and the flushes of volumes. Nothing in a message is trusted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use zvolt_proto::access as proto;

use super::moves::decode_namespace;
use crate::model::io_limits::IoLimits;
use crate::model::names::is_handle;
use crate::model::quote;
use crate::model::subsystem::pool_with_keys;
use crate::model::trim::TrimInterval;
use crate::node::io::{Instruction, Sender};
use crate::node::link::LinkedNode;
use crate::ops::clock;

/// For how many volumes a host may send instructions.
const VOLUMES_MAX: usize = 65_536;
/// How long a node waits for a drain before it answers KeepFlushes. The drain goes on, and the agent asks again.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns `None` if the message is invalid.
pub fn decode(message: proto::VolumeIo) -> Option<Instruction> {
    let namespace = match message.namespace {
        Some(named) => Some(decode_namespace(named)?),
        None => None,
    };
    let pool = namespace
        .as_ref()
        .and_then(|named| pool_with_keys(&named.nqn, None));
    let instruction = Instruction {
        namespace,
        nsid: message.nsid,
        trim_interval: TrimInterval::parse(&message.trim_interval),
        limits: match message.limits.as_str() {
            "" => IoLimits::default(),
            text => IoLimits::parse(text)?,
        },
        // A host can speak only for the subsystems of its own pools.
        may_skip_flushes: message.skip_flushes && pool == Some(message.pool),
    };
    is_handle(&message.volume).then_some(instruction)
}

/// What one agent has said on one connection. Dropping it withdraws all of that, so flushes are on whenever the agent is away.
pub(super) struct Instructions {
    node: Arc<dyn LinkedNode>,
    sender: Sender,
    /// Whether the agent runs on this machine. No other may speak of a local zvol.
    is_local: bool,
    /// The pools that belong to the host; `None` means all.
    pools: Option<Vec<u64>>,
    /// The pool and the instruction of each volume. They can arrive before the controller says that the pool belongs to the host.
    volumes: BTreeMap<String, (u64, Instruction)>,
}

impl Instructions {
    pub(super) fn new(node: &Arc<dyn LinkedNode>, host: &str, pools: Option<Vec<u64>>) -> Self {
        Self {
            node: node.clone(),
            sender: Sender::Host(host.to_owned()),
            is_local: host == node.id(),
            pools,
            volumes: BTreeMap::new(),
        }
    }

    pub(super) fn receive(&mut self, message: proto::VolumeIo) {
        let (volume, pool) = (message.volume.clone(), message.pool);
        self.volumes.remove(&volume);
        if !message.is_gone {
            match decode(message).filter(|given| self.is_local || given.namespace.is_some()) {
                Some(given) if self.volumes.len() < VOLUMES_MAX => {
                    self.volumes.insert(volume.clone(), (pool, given));
                }
                _ => {
                    tracing::warn!(sender = ?self.sender, volume = %quote(&volume), "the limits of a volume are ignored, because the message is invalid or there are too many")
                }
            }
        }
        self.pass_on(&volume);
    }

    pub(super) fn set_pools(&mut self, pools: Option<Vec<u64>>) {
        if self.pools != pools {
            self.pools = pools;
            self.volumes.keys().for_each(|volume| self.pass_on(volume));
        }
    }

    /// Ends the permission to skip flushes, so that it is not used for a disk that appears later either.
    pub(super) fn forbid_skipping(&mut self, volume: &str) {
        if let Some((_, given)) = self.volumes.get_mut(volume) {
            given.may_skip_flushes = false;
            self.pass_on(volume);
        }
    }

    fn pass_on(&self, volume: &str) {
        let is_own = |pool: &u64| self.pools.as_ref().is_none_or(|own| own.contains(pool));
        let believed = self.volumes.get(volume).filter(|(pool, _)| is_own(pool));
        self.node.instruct(
            &self.sender,
            volume,
            believed.map(|(_, given)| given.clone()),
        );
    }
}

impl Drop for Instructions {
    fn drop(&mut self) {
        self.node.withdraw_all(&self.sender);
    }
}

/// Follows the agent in this process, to which the node has no connection. Returns where that agent sends its messages.
pub fn follow_own_agent(node: Arc<dyn LinkedNode>) -> mpsc::UnboundedSender<proto::VolumeIo> {
    let (sender, mut messages) = mpsc::unbounded_channel();
    let mut instructions = Instructions::new(&node, node.id(), None);
    tokio::spawn(async move {
        while let Some(message) = messages.recv().await {
            instructions.receive(message);
        }
    });
    sender
}

/// Does what an agent has asked for. Blocks.
pub(super) fn answer(node: &dyn LinkedNode, asked: &proto::KeepFlushes) -> proto::PathAnswer {
    let outcome = node.keep_flushes_and_drain(&asked.volume, clock::now() + ANSWER_TIMEOUT);
    proto::PathAnswer {
        request: asked.request,
        has_path: false,
        problem: outcome.err().map(|error| error.message),
    }
}
