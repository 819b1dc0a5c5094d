//! What users and administrators do. Any of it may be refused, or take longer than its command waits.

use std::thread;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;
use serde_json::{Value, json};
use zvolt::model::volume::copies::parse_moment;

use super::ledger::Failover;
use super::workloads::{MEBIBYTES, NAMES, Workloads, claim_fields};
use super::{Deck, SAMPLING, now, say};
use crate::fixture::kubernetes::NAMESPACE;
use crate::fixture::machines::CONSUMERS;
use crate::fixture::objects::{SNAPSHOTS, claim_at, pod_at};
use crate::fixture::processes::zvolt_command;

#[derive(Debug, Clone, Copy)]
enum Operation {
    ReplacePod,
    Expand,
    /// Takes a VolumeSnapshot, and deletes the one before.
    Snapshot,
    /// Makes a clone, and deletes the one before.
    Clone,
    Move,
    FailOver,
}

/// Carries out one operation after the other.
pub(super) fn run_until(end: Instant, mut random: ChaCha8Rng, workloads: &Workloads) {
    use Operation::{Clone, Expand, FailOver, Move, ReplacePod, Snapshot};
    let objects = &workloads.objects;
    let mut deck = Deck::of(vec![
        ReplacePod, Expand, Snapshot, Clone, Move, Move, FailOver, FailOver,
    ]);
    let mut last_snapshot = None;
    let mut last_clone = None;
    for number in (1..).take_while(|_| Instant::now() < end) {
        let name = NAMES[random.random_range(0..NAMES.len())];
        let operation = deck.draw(1, &mut random)[0];
        let copy = format!("{name}-copy{number}");
        let mebibytes = MEBIBYTES + 4 * number;
        let mut outdated = None;
        say(&format!("{name}: {operation:?}"));
        match operation {
            ReplacePod => {
                // Only node0 has PostgreSQL's image.
                let nodes = if name == "postgres" {
                    1
                } else {
                    CONSUMERS.len()
                };
                let node =
                    json!({"kubernetes.io/hostname": CONSUMERS[random.random_range(0..nodes)]});
                workloads.change(name, &json!({"template": {"spec": {"nodeSelector": node}}}));
                outdated = Some(pod_at(&format!("{name}-0")));
            }
            Expand => {
                let fields = claim_fields(name, mebibytes);
                objects.patch(&claim_at(name), &json!({"spec": fields}));
            }
            Snapshot => {
                let snapshot = json!({
                    "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": copy},
                    "spec": {"volumeSnapshotClassName": "zvolt", "source": {"persistentVolumeClaimName": name}},
                });
                objects.create(SNAPSHOTS, &snapshot);
                outdated = last_snapshot.replace(format!("{SNAPSHOTS}/{copy}"));
            }
            // external-provisioner abandons an unfinished volume if its source outgrows it, or if it restarts after the claim's deletion.
            Clone => {
                let mut fields = claim_fields(name, MEBIBYTES + mebibytes);
                fields["dataSource"] = json!({"kind": "PersistentVolumeClaim", "name": name});
                objects.claim(&copy, name, fields);
                outdated = last_clone
                    .replace(claim_at(&copy))
                    .filter(|claim| is_bound(&objects.get(claim)));
            }
            Move => {
                let pool = other_pool(workloads, name);
                command(&format!(
                    "volume move default/{name} --to {pool} --timeout 30"
                ));
            }
            FailOver => fail_over(workloads, name),
        }
        if let Some(object) = outdated {
            objects.delete(&object);
        }
        thread::sleep(Duration::from_secs(random.random_range(20..50)));
    }
}

pub(super) fn is_bound(claim: &Value) -> bool {
    claim["status"]["phase"] == "Bound"
}

fn other_pool(workloads: &Workloads, name: &str) -> &'static str {
    let volume = workloads.objects.get(&workloads.volume(name));
    if volume["spec"]["pool"] == "tank" {
        "depot"
    } else {
        "tank"
    }
}

/// Runs a command, and returns all that it has said.
fn command(arguments: &str) -> String {
    let output = zvolt_command(NAMESPACE, arguments).output().unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(matches!(output.status.code(), Some(0 | 1)), "{said}");
    say(&format!("  {}", said.lines().last().unwrap_or_default()));
    said
}

/// The number of a Volume's last move or failover, unless one is under way.
pub(super) fn settled_arrival(volume: &Value) -> Option<u64> {
    let number = |part: &str| volume[part]["arrival"]["number"].as_u64().unwrap_or(0);
    (volume["spec"]["failovers"].is_null() && number("spec") == number("status"))
        .then(|| number("spec"))
}

fn fail_over(workloads: &Workloads, name: &str) {
    let objects = &workloads.objects;
    let path = workloads.volume(name);
    let pool = other_pool(workloads, name);
    let volume = objects.get(&path);
    let before = &volume["spec"]["arrival"];
    // With --to, the command would also take a former copy, and could not say what that lacks.
    let mut copies = volume["status"]["copies"].as_array().into_iter().flatten();
    if !copies.any(|copy| {
        copy["pool"] == pool && copy["state"] == "Following" && copy["asOf"].is_string()
    }) {
        say("  it has no complete replica");
        return;
    }
    let began_at = now();
    let said = command(&format!(
        "volume failover default/{name} --to {pool} --yes --timeout 90"
    ));
    let after = objects.wait_for(&path, "failed over, or as it was", |volume| {
        settled_arrival(volume).map(|_| volume["spec"]["arrival"].clone())
    });
    if let Some((_, rest)) = said.split_once("kept up to ")
        && after["kind"] == "Failover"
        && after["number"] != before["number"]
    {
        // A program that has just started on the old copy is yet to be seen.
        thread::sleep(SAMPLING);
        workloads.ledger(name).failovers.push(Failover {
            kept_until: rest.split(',').next().and_then(parse_moment).unwrap(),
            began_at,
            ended_at: now(),
        });
    }
}
