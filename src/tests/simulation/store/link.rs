//! How the requests and watches of one client fare on their way.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sim;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::super::network::{self, API};
use super::ApiServer;
use super::table::Table;
use crate::model::workload::Update;
use crate::store::Error;
use crate::store::kube::{ANSWER_TIMEOUT, SILENCE_LIMIT};

pub(super) struct Link {
    pub(super) server: Arc<ApiServer>,
    pub(super) machine: String,
    /// An idle connection carries one more request when only the way back is cut.
    has_connection: AtomicBool,
}

impl Link {
    pub(super) fn new(server: Arc<ApiServer>, machine: &str) -> Self {
        Self {
            server,
            machine: machine.to_owned(),
            has_connection: false.into(),
        }
    }

    fn is_open(&self) -> bool {
        self.machine.is_empty() || network::is_open(&self.machine, API)
    }

    fn is_away(&self) -> bool {
        !self.machine.is_empty() && self.server.faults.borrow().is_away
    }

    pub(super) fn is_up(&self) -> bool {
        self.is_open() && !self.is_away()
    }

    async fn until_up(&self) {
        while !self.is_up() {
            network::until_open(&self.machine, API).await;
            let mut faults = self.server.faults.subscribe();
            drop(faults.wait_for(|faults| !faults.is_away).await);
        }
    }

    /// Runs `work` at the server. After an error, it may have run or not.
    pub(super) async fn request<R>(&self, work: impl FnOnce(&ApiServer) -> R) -> Result<R, Error> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        self.send(deadline).await?;
        let answer = work(&self.server);
        self.receive(deadline).await?;
        Ok(answer)
    }

    /// Like `request`, for a write that [`ApiServer::lose_answers`] can hit.
    pub(super) async fn write<R>(&self, work: impl FnOnce(&ApiServer) -> R) -> Result<R, Error> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let answer = self.request(work).await?;
        let is_lost = self.server.faults.send_if_modified(|faults| {
            let left = faults.answers_to_lose.get_mut(&self.machine);
            left.filter(|left| **left > 0)
                .map(|left| *left -= 1)
                .is_some()
        });
        if is_lost {
            sim::note("store: the answer to a write is lost");
            sleep_until(deadline).await;
            return Err(failed("the API server did not answer"));
        }
        Ok(answer)
    }

    async fn send(&self, deadline: Instant) -> Result<(), Error> {
        sim::delay(sim::millis(1..6)).await;
        if !self.is_open() {
            let had_connection = self.has_connection.swap(false, Ordering::Relaxed);
            if !(had_connection && network::reaches(&self.machine, API)) {
                self.retransmit(deadline).await?;
            }
        }
        if !self.is_away() {
            return Ok(());
        }
        // A server that is down refuses at once, and one that has lost its etcd hangs.
        if sim::random(0..4) > 0 {
            return Err(failed("connection refused"));
        }
        let back = timeout_at(deadline, self.until_up()).await;
        back.map_err(|_| failed("the API server did not answer"))
    }

    async fn receive(&self, deadline: Instant) -> Result<(), Error> {
        sim::delay(sim::millis(1..6)).await;
        if !self.is_open() {
            self.retransmit(deadline).await?;
        }
        if self.is_away() {
            return Err(failed("connection reset"));
        }
        self.has_connection.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn retransmit(&self, deadline: Instant) -> Result<(), Error> {
        let end = deadline.min(Instant::now() + SILENCE_LIMIT);
        let mended = timeout_at(end, network::until_open(&self.machine, API)).await;
        mended.map_err(|_| failed("connection timed out"))
    }

    /// Stands for the failed retries of a watch, and for what is left of its pause when the server can be reached again.
    async fn reconnect(&self) {
        self.until_up().await;
        sim::delay(sim::millis(50..5000)).await;
    }

    /// Lists all objects or the one named `only`, and then reports their changes, for ever.
    pub(super) async fn follow<T>(
        &self,
        table: &Table<T>,
        only: Option<&str>,
        mut report: impl FnMut(Update<Arc<T>>),
    ) {
        let is_wanted = |name: &str| only.is_none_or(|only| only == name);
        let mut changes = table.changes();
        let mut faults = self.server.faults.subscribe();
        loop {
            let Ok((rows, mut position)) = self.request(|_| (table.rows(), table.end())).await
            else {
                self.reconnect().await;
                continue;
            };
            report(Update::All(
                rows.into_iter()
                    .filter(|(name, _)| is_wanted(name))
                    .collect(),
            ));
            let latency = sim::millis(1..6);
            while let Ok(next) = table.entry(position) {
                let Some(entry) = next else {
                    drop(changes.changed().await);
                    continue;
                };
                let lag = faults.borrow_and_update().lags.get(&self.machine).copied();
                let due = entry.at + latency + lag.unwrap_or_default();
                if !is_wanted(&entry.name) {
                    position += 1;
                } else if Instant::now() < due {
                    drop(timeout_at(due, faults.changed()).await);
                } else if self.is_up() {
                    position += 1;
                    report(Update::One(entry.name.clone(), entry.object.clone()));
                } else {
                    self.reconnect().await;
                    // The server may have forgotten the changes in between.
                    if sim::random(0..2) == 0 {
                        break;
                    }
                }
            }
        }
    }
}

fn failed(problem: &str) -> Error {
    Error::Failed {
        verb: "call".into(),
        path: API.into(),
        problem: problem.into(),
    }
}
