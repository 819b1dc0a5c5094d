//! Asks the agents of the new places whether a failover could finish, before anything is changed.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::plan::Failover;
use crate::controller::requests::{have_same_group, is_stored};
use crate::model::failover_check::{Candidate, Check, CheckResult};
use crate::model::storage_node::StorageNode;
use crate::model::{names, random_uuid};
use crate::store::{Change, Error, Objects, Store, time};

/// How long an agent may take for a check, and how much longer for each volume in it.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
const LIMIT_PER_VOLUME: Duration = Duration::from_millis(500);
/// After so many seconds, nobody waits for a check any more.
const LIFETIME: i64 = 600;
/// For how long a failover waits for its obstacles to go, as after the restart of an agent, and how often it looks.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_secs(2);

/// What follows a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Nothing.
    DryRun,
    /// The failover, so the agents keep the keys loaded.
    Failover,
}

/// What the agents have found.
#[derive(Debug, Default)]
pub struct Findings {
    /// Why volumes cannot fail over, by their handles.
    pub obstacles: BTreeMap<String, String>,
    /// The hosts that cannot be asked, because their agents or the definitions are too old, or the caller lacks the right.
    pub unchecked: Vec<String>,
}

enum Answer {
    Result(CheckResult),
    Late,
    Cancelled,
    Unsupported,
}

/// Checks those of the failovers that are yet to be written. An obstacle of one volume is one of its whole group.
pub async fn check(
    store: &impl Store,
    failovers: &[Failover],
    hosts_off: &[String],
    purpose: Purpose,
) -> Result<Findings, Error> {
    let due = Vec::from_iter(
        failovers
            .iter()
            .filter(|f| f.needs_write && f.volume.pending_arrival().is_some()),
    );
    let mut by_host = BTreeMap::<&str, Vec<Candidate>>::new();
    for failover in &due {
        by_host
            .entry(&failover.volume.spec.owner_node)
            .or_default()
            .push(candidate(failover, hosts_off));
    }
    let mut findings = Findings::default();
    let retry_until = Instant::now() + PATIENCE;
    for (node, all) in by_host {
        for volumes in all.chunks(Check::MOST_VOLUMES) {
            let obstacles = &mut findings.obstacles;
            match ask(store.storage_nodes(), node, volumes, purpose, retry_until).await? {
                Answer::Result(result) => {
                    let own = result
                        .obstacles
                        .into_iter()
                        .filter(|it| volumes.iter().any(|v| v.name == it.name));
                    obstacles.extend(own.map(|it| (it.name, it.message)));
                }
                Answer::Late => {
                    let why = format!(
                        "the agent of {node} has not checked its copy in time: see whether it runs, and zpool status there"
                    );
                    obstacles.extend(volumes.iter().map(|v| (v.name.clone(), why.clone())));
                }
                Answer::Cancelled => {
                    obstacles.extend(due.iter().map(|f| {
                        (
                            f.volume.metadata.name.clone(),
                            "the failover was cancelled".to_owned(),
                        )
                    }));
                    return Ok(findings);
                }
                Answer::Unsupported => {
                    findings.unchecked.push(node.to_owned());
                    break;
                }
            }
        }
    }
    let (stuck, others): (Vec<_>, Vec<_>) = due
        .into_iter()
        .partition(|f| findings.obstacles.contains_key(&f.volume.metadata.name));
    for other in others {
        let is_mate = |f: &&&Failover| {
            have_same_group(&f.volume, &other.volume) && f.from.shares_pool_with(&other.from)
        };
        if let Some(mate) = stuck.iter().find(is_mate) {
            let mate = &mate.volume.metadata.name;
            let why = format!("{mate} of its group cannot: {}", findings.obstacles[mate]);
            findings
                .obstacles
                .insert(other.volume.metadata.name.clone(), why);
        }
    }
    Ok(findings)
}

fn candidate(
    Failover {
        volume, arrival, ..
    }: &Failover,
    hosts_off: &[String],
) -> Candidate {
    let mut hosts_off = [&arrival.hosts_off[..], hosts_off].concat();
    hosts_off.sort();
    hosts_off.dedup();
    Candidate {
        name: volume.metadata.name.clone(),
        pool: volume.place().base,
        arrival: arrival.number,
        from: arrival.from.clone(),
        hosts_off,
        as_of: arrival.as_of.clone(),
        rebuilt: match is_stored(volume) {
            true => String::new(),
            false => serde_json::to_string(volume).unwrap_or_default(),
        },
    }
}

/// The check is in the store for all of this time, and whoever else removes it has cancelled the failover.
async fn ask(
    hosts: &impl Objects<StorageNode>,
    node: &str,
    volumes: &[Candidate],
    purpose: Purpose,
    retry_until: Instant,
) -> Result<Answer, Error> {
    let name = &names::handle_of(node);
    let new_check = || Check {
        id: random_uuid().to_string(),
        requested_at: time::now(),
        is_dry_run: purpose == Purpose::DryRun,
        volumes: volumes.to_vec(),
    };
    let limit = ANSWER_LIMIT + LIMIT_PER_VOLUME * u32::try_from(volumes.len()).unwrap_or_default();
    let mut check = new_check();
    match edit(hosts, name, |host| add(host, &check)).await {
        Ok(true) => {}
        Err(error) if !error.needs_newer_chart() => return Err(error),
        _ => return Ok(Answer::Unsupported),
    }
    loop {
        let answer = timeout_at(Instant::now() + limit, await_answer(hosts, name, &check.id))
            .await
            .unwrap_or(Ok(Answer::Late))?;
        let has_obstacles =
            matches!(&answer, Answer::Result(result) if !result.obstacles.is_empty());
        let next = (has_obstacles && purpose == Purpose::Failover && Instant::now() < retry_until)
            .then(new_check);
        if next.is_some() {
            sleep_until(Instant::now() + PAUSE).await;
        }
        let replace = |host: &mut StorageNode| {
            let checks = &mut host.spec.failover_checks;
            if checks.extract_if(.., |it| it.id == check.id).count() > 0 {
                checks.extend(next.clone());
            }
        };
        let was_there = edit(hosts, name, replace).await?;
        match next {
            _ if !was_there => return Ok(Answer::Cancelled),
            Some(next) => check = next,
            None => return Ok(answer),
        }
    }
}

/// Adds a check if the agent answers such, and drops those that interrupted commands have left.
fn add(host: &mut StorageNode, check: &Check) {
    if host.status.failovers.is_some() {
        let checks = &mut host.spec.failover_checks;
        let oldest = time::seconds(&check.requested_at).map(|now| now - LIFETIME);
        checks.retain(|old| time::seconds(&old.requested_at) >= oldest);
        checks.push(check.clone());
        checks.drain(..checks.len().saturating_sub(Check::MOST));
    }
}

async fn await_answer(
    hosts: &impl Objects<StorageNode>,
    name: &str,
    id: &str,
) -> Result<Answer, Error> {
    let mut changes = hosts.watch(Some(name));
    // The watch can show a state from before the check, so it only says when to read again.
    while let Some(host) = hosts.get(name).await?
        && host.spec.failover_checks.iter().any(|check| check.id == id)
    {
        let results = host.status.failovers.unwrap_or_default().results;
        if let Some(result) = results.into_iter().find(|result| result.id == id) {
            return Ok(Answer::Result(result));
        }
        if !matches!(changes.next().await, Some(Change::Stored(_))) {
            break;
        }
    }
    Ok(Answer::Cancelled)
}

/// Changes the spec of a StorageNode. Returns whether that has made a difference.
pub(super) async fn edit(
    hosts: &impl Objects<StorageNode>,
    name: &str,
    change: impl Fn(&mut StorageNode),
) -> Result<bool, Error> {
    while let Some(mut host) = hosts.get(name).await? {
        let before = host.spec.clone();
        change(&mut host);
        if host.spec == before {
            break;
        }
        match hosts.update_spec(host).await {
            Err(Error::Conflict(..)) => {}
            written => return written.map(|_| true),
        }
    }
    Ok(false)
}
