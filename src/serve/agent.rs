//! The agent as a task in this process.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, spawn_blocking};

use super::signals::Signals;
use crate::agent::{self, Agent, AgentConfig, Pools};
use crate::model::readiness::Readiness;
use crate::ops::Journal;
use crate::store::Store;

/// A running agent, and how to stop it.
pub(super) struct AgentTask {
    task: JoinHandle<Result<(), agent::Error>>,
    stop: watch::Sender<bool>,
    ready: oneshot::Receiver<()>,
    pools: Pools,
    readiness: watch::Receiver<Readiness>,
}

impl AgentTask {
    pub(super) async fn start<S: Store>(
        config: AgentConfig,
        store: Arc<S>,
        journal: Journal,
        add_parts: impl FnOnce(Agent<S>) -> Agent<S>,
    ) -> Result<Self> {
        let agent = spawn_blocking(move || Agent::new(config, store, journal)).await?;
        let agent = add_parts(agent.context("start the agent")?);
        let (pools, readiness) = (agent.pools(), agent.readiness());
        let (ready, is_ready) = oneshot::channel();
        let (stop, stopped) = watch::channel(false);
        Ok(Self {
            task: tokio::spawn(agent.run(ready, stopped)),
            stop,
            ready: is_ready,
            pools,
            readiness,
        })
    }

    /// The pools of this host, as they were last reported.
    pub(super) fn pools(&self) -> Pools {
        self.pools.clone()
    }

    /// Whether every volume that a node uses is exported.
    pub(super) fn readiness(&self) -> watch::Receiver<Readiness> {
        self.readiness.clone()
    }

    /// Waits until the agent has restored all exports. Returns `false` when a signal arrives first.
    pub(super) async fn wait_until_ready(&mut self, signals: &mut Signals) -> Result<bool> {
        tokio::select! {
            ready = &mut self.ready => match ready {
                Ok(()) => Ok(true),
                Err(_) => Err(self.wait_for_end().await),
            },
            () = signals.next() => Ok(false),
        }
    }

    /// Waits until the agent ends by itself, which is an error. Without an agent it waits for ever.
    pub(super) async fn ended(task: &mut Option<Self>) -> anyhow::Error {
        match task {
            Some(task) => task.wait_for_end().await,
            None => std::future::pending().await,
        }
    }

    async fn wait_for_end(&mut self) -> anyhow::Error {
        match (&mut self.task).await {
            Ok(Ok(())) => anyhow!("the agent has stopped without being asked to"),
            Ok(Err(error)) => anyhow::Error::new(error).context("the agent"),
            Err(error) => anyhow::Error::new(error).context("the agent"),
        }
    }

    /// Asks the agent to stop, and waits until it has finished what it is doing.
    pub(super) async fn stop(self) -> Result<()> {
        self.stop.send_replace(true);
        self.task.await?.context("the agent")
    }
}
