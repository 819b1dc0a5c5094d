//! Answers the checks that come before a failover to this host, and keeps `status.failovers` of its StorageNode.

mod check;
pub(super) mod inquiry;
mod rivals;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::Copies;
use crate::agent::host::copies::CopyHost;
use crate::agent::reconcile::listing::list_when_reachable;
use crate::model::failover_check::{CheckResult, FailoverReport, Forgotten};
use crate::model::storage_node::StorageNode;
use crate::model::volume::Volume;
use crate::ops::{Locked as _, clock};
use crate::store::{self, Change, Objects, Store};

/// How often a report is renewed while it has failed, or lists volumes that wait for a peer.
const RETRY: Duration = Duration::from_secs(2);

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Finds out which volumes must not be served yet. Call it before any export is restored.
    pub(super) async fn load_reports(&self) -> Result<(), store::Error> {
        if self.reconciler.copy_endpoint.is_none() {
            return Ok(());
        }
        let mut last = FailoverReport::default();
        for host in list_when_reachable(self.store().storage_nodes())
            .await?
            .objects
        {
            match host.spec.node_name == self.node() {
                true => last = host.status.failovers.unwrap_or_default(),
                false => self.note_report(&Change::Stored(Arc::new(host))),
            }
        }
        if last.forgotten.is_empty() && last.boot.is_empty() {
            return Ok(());
        }
        // A mere restart of the agent withholds nothing new, since the kernel has gone on serving.
        let has_booted = !last.boot.is_empty() && last.boot != self.reconciler.site.boot_id;
        for volume in list_when_reachable(self.store().volumes()).await?.objects {
            let forgotten = last
                .forgotten
                .extract_if(.., |entry| entry.applies_to(&volume));
            self.forgotten
                .locked()
                .extend(forgotten.map(|entry| (entry.name.clone(), entry)));
            let uid = volume.metadata.uid;
            if volume
                .spec
                .replica
                .is_some_and(|replica| self.peers.is_awaited(&replica.node))
                && (has_booted || last.unconfirmed.contains(&uid))
            {
                self.reconciler.withheld.unconfirmed.locked().insert(uid);
            }
        }
        Ok(())
    }

    /// Notes what another host reports.
    fn note_report(&self, change: &Change<StorageNode>) {
        let mut elsewhere = self.reconciler.withheld.elsewhere.locked();
        match change {
            Change::Stored(host) => {
                let report = host.status.failovers.clone().unwrap_or_default();
                elsewhere.insert(host.metadata.name.clone(), report.forgotten)
            }
            Change::Removed(name) => elsewhere.remove(name),
        };
    }

    /// Notices a Volume that has gone back to the time before it came here. Call it while `self.volumes` has the state before.
    pub(super) fn note_if_forgotten(&self, change: &Change<Volume>) {
        let (name, now) = match change {
            Change::Stored(volume) => (&volume.metadata.name, Some(volume)),
            Change::Removed(name) => (name, None),
        };
        let before = self.volumes.locked().get(name).cloned();
        let mut forgotten = self.forgotten.locked();
        let old = forgotten.remove(name);
        let new = now.and_then(|now| match before {
            Some(before) if before.spec.owner_node == self.node() => {
                Forgotten::between(&before, now)
            }
            _ => old.clone().filter(|entry| entry.applies_to(now)),
        });
        if new != old {
            self.has_news.notify_one();
        }
        forgotten.extend(new.map(|entry| (name.clone(), entry)));
    }

    fn report(&self, results: &[CheckResult]) -> FailoverReport {
        FailoverReport {
            results: results.to_vec(),
            forgotten: self.forgotten.locked().values().cloned().collect(),
            boot: match self.peers.has_foreign() {
                true => self.reconciler.site.boot_id.clone(),
                false => String::new(),
            },
            unconfirmed: self
                .reconciler
                .withheld
                .unconfirmed
                .locked()
                .iter()
                .cloned()
                .collect(),
        }
    }
}

/// Runs until the store is closed.
pub(super) async fn run<S: Store, H: CopyHost>(copies: Arc<Copies<S, H>>) {
    if copies.reconciler.copy_endpoint.is_none() {
        return;
    }
    let mut changes = copies.store().storage_nodes().watch(None);
    let mut checks = Checks::default();
    loop {
        let is_settled = checks.renew(&copies).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "the report for failovers was not written");
            error.needs_newer_chart()
        });
        let retry_at = clock::now() + RETRY;
        loop {
            tokio::select! {
                change = changes.next() => match change {
                    None => return,
                    Some(Change::Stored(host)) if host.spec.node_name == copies.node() => {
                        if host.spec.failover_checks.is_empty() && host.status.failovers == Some(copies.report(&[])) {
                            continue;
                        }
                    }
                    Some(change) => {
                        copies.note_report(&change);
                        continue;
                    }
                },
                Some(result) = checks.running.join_next() => checks.results.extend(result.ok()),
                () = copies.has_news.notified() => {}
                () = sleep_until(retry_at.into()), if !is_settled => {}
            }
            break;
        }
    }
}

#[derive(Default)]
struct Checks {
    /// The IDs of those that are running or done.
    begun: BTreeSet<String>,
    running: JoinSet<CheckResult>,
    results: Vec<CheckResult>,
}

impl Checks {
    /// Starts the new checks, and writes the report. Returns whether that stays true until the next event.
    async fn renew<S: Store, H: CopyHost>(
        &mut self,
        copies: &Arc<Copies<S, H>>,
    ) -> Result<bool, store::Error> {
        let hosts = copies.store().storage_nodes();
        let Some(mut host) = hosts.get(&copies.reconciler.storage_node_name()).await? else {
            return Ok(true);
        };
        let asked = &host.spec.failover_checks;
        self.begun
            .retain(|id| asked.iter().any(|check| check.id == *id));
        self.results
            .retain(|result| self.begun.contains(&result.id));
        for check in asked {
            if self.begun.insert(check.id.clone()) {
                let copies = copies.clone();
                let check = check.clone();
                self.running
                    .spawn_blocking(move || copies.check_failovers(&check));
            }
        }
        let report = copies.report(&self.results);
        let is_settled = report.unconfirmed.is_empty();
        if host.status.failovers.as_ref() != Some(&report) {
            host.status.failovers = Some(report);
            hosts.update_status(host).await?;
        }
        Ok(is_settled)
    }
}
