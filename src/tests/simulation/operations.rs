//! Carries out what users and administrators do. A command that the product refuses is only noted.

use std::sync::Arc;
use std::time::Duration;

use tokio::sim;
use tokio::task::JoinHandle;
use zvolt_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};

use super::claims::Claim;
use super::cluster::{Cluster, POOLS, number_in};
use super::history::{Class, Operation};
use super::ledger::moment;
use super::network::{self, HOSTS};
use super::node::Attach;
use super::{pods, trash};
use crate::controller::failovers::check::{Purpose, check};
use crate::controller::failovers::plan::{Request, plan};
use crate::controller::failovers::{POD_PATIENCE, cancel, may_lose_writes, turn_of};
use crate::controller::intents;
use crate::controller::requests::{self, Destination, Observed, Setting};
use crate::model::volume::failover::PodRestart;
use crate::ops::Locked as _;

pub(super) fn begin(cluster: &Arc<Cluster>, number: usize, operation: Operation) -> JoinHandle<()> {
    let mut claims = cluster.claims.locked();
    let (class, source) = match operation {
        Operation::Create(class) => (class, None),
        Operation::FromTrash(source) => (claims[source].class, Some(claims[source].clone())),
        Operation::Clone(source) | Operation::Restore(source) => (
            Class {
                has_replica: false,
                ..claims[source].class
            },
            Some(claims[source].clone()),
        ),
        _ => return tokio::spawn(change(cluster.clone(), claims[number].clone(), operation)),
    };
    let claim = Claim::new(number, class, source.as_deref());
    let life = claim.life.clone().try_write_owned().unwrap();
    claims.push(claim.clone());
    let cluster = cluster.clone();
    tokio::spawn(async move {
        match source {
            None => claim.create(&cluster, None).await,
            Some(source) if matches!(operation, Operation::FromTrash(_)) => {
                trash::restore(&cluster, &claim, &source).await
            }
            Some(source) => derive(&cluster, &claim, &source, operation).await,
        }
        drop(life);
    })
}

async fn derive(cluster: &Cluster, claim: &Claim, source: &Claim, operation: Operation) {
    let _life = source.life.read().await;
    if source.volume_context.get().is_none() || source.state.locked().is_deleted {
        return;
    }
    let began = moment();
    if matches!(operation, Operation::Clone(_)) {
        claim
            .create(
                cluster,
                Some(Source::Volume(VolumeSource {
                    volume_id: source.name.clone(),
                })),
            )
            .await;
    } else {
        let (id, ledger) = source.snapshot(cluster).await;
        claim
            .create(
                cluster,
                Some(Source::Snapshot(SnapshotSource {
                    snapshot_id: id.clone(),
                })),
            )
            .await;
        source.state.locked().snapshots.push((id, ledger));
    }
    claim.state.locked().ledger = source.state.locked().ledger.as_of(began);
}

async fn change(cluster: Arc<Cluster>, claim: Arc<Claim>, operation: Operation) {
    if matches!(operation, Operation::Delete) {
        claim.state.locked().is_deleted = true;
        pods::stop_all(&cluster, &claim);
        while !claim.state.locked().pods.is_empty() {
            sim::delay(Duration::from_secs(1)).await;
        }
        let _life = claim.life.write().await;
        claim
            .state
            .locked()
            .deleted_at
            .get_or_insert(sim::elapsed());
        return claim.delete(&cluster).await;
    }
    let life = claim.life.read().await;
    match operation {
        Operation::DeleteSnapshot => claim.delete_oldest_snapshot(&cluster).await,
        _ if claim.volume_context.get().is_none() || claim.state.locked().is_deleted => {}
        Operation::Expand => claim.expand(&cluster).await,
        Operation::RotateKey => claim.rotate_key(&cluster).await,
        Operation::Snapshot => {
            let taken = claim.snapshot(&cluster).await;
            claim.state.locked().snapshots.push(taken);
        }
        Operation::RunOn(node) => {
            pods::stop_all(&cluster, &claim);
            pods::start(&cluster, &claim, node);
        }
        Operation::AddPod(node) => pods::start(&cluster, &claim, node),
        Operation::StopPods => pods::stop_all(&cluster, &claim),
        Operation::Fill(blocks) => claim.state.locked().to_fill = blocks,
        _ => {
            drop(life);
            if let Err(error) = command(&cluster, &claim.name, operation).await {
                sim::note(format_args!(
                    "{} {operation:?} is refused: {error}",
                    claim.name
                ));
            }
        }
    }
}

/// Each command ends as soon as it has recorded its intent, as after Ctrl-C.
async fn command(cluster: &Arc<Cluster>, name: &str, operation: Operation) -> requests::Result<()> {
    let Some(volume) = cluster.api.volume(name) else {
        return Ok(());
    };
    let store = &*cluster.api.client("");
    let setting = &Setting::default();
    let host = number_in(&HOSTS, &volume.spec.owner_node).unwrap();
    let further = |steps: usize| Destination {
        to: Some(POOLS[(host + steps) % POOLS.len()].into()),
        host: None,
    };
    match operation {
        Operation::Move(steps) => {
            drop(intents::request_move(store, setting, name, &further(steps)).await?)
        }
        Operation::CancelMove => drop(intents::cancel_move(store, setting, name).await?),
        Operation::Resync => drop(intents::request_resync(store, setting, name).await?),
        Operation::CancelFailover => {
            let request = Request {
                volume: Some(name.into()),
                ..Request::default()
            };
            cancel(store, setting, &request).await?;
        }
        Operation::FailOver | Operation::DeclareOff(_) => {
            let is_declared =
                |host| matches!(operation, Operation::DeclareOff(off) if HOSTS[off] == host);
            let off = HOSTS
                .into_iter()
                .filter(|host| !network::has_power(host) || is_declared(*host))
                .map(str::to_owned);
            let request = Request {
                volume: Some(name.into()),
                host_is_off: Vec::from_iter(off),
                ..Request::default()
            };
            cluster
                .claims
                .locked()
                .iter()
                .for_each(|claim| claim.state.locked().is_rewound = false);
            let restarts = fail_over(cluster, &request).await?;
            if cluster.modes.attach == Attach::Attacher {
                delete_overdue_pods(cluster, &restarts).await;
            }
        }
        Operation::Drain => {
            intents::request_drain(store, HOSTS[host], &further(1)).await?;
            sim::delay(Duration::from_secs(30)).await;
            intents::uncordon(store, HOSTS[host]).await?;
        }
        Operation::RotateLogins => cluster.rotate_logins(host),
        _ => unreachable!("{operation:?} is no command"),
    }
    Ok(())
}

/// Has a failover checked, and records it with its pods, as the command does.
pub(super) async fn fail_over(
    cluster: &Cluster,
    request: &Request,
) -> requests::Result<Vec<PodRestart>> {
    let store = &*cluster.api.client("");
    let setting = &Setting::default();
    let draft = plan(&Observed::read(store, setting).await?, request)?;
    let found = check(
        store,
        &draft.failovers,
        &request.host_is_off,
        Purpose::Failover,
    )
    .await?;
    let request = &Request {
        obstacles: found.obstacles,
        ..request.clone()
    };
    let mut restarts = Vec::new();
    for failover in plan(&Observed::read(store, setting).await?, request)?.failovers {
        let claim = cluster.claim(&failover.volume.metadata.name).unwrap();
        cluster.faults.locked().has_ended_pooled |=
            claim.class.is_pooled && !request.host_is_off.is_empty();
        restarts.extend(claim.state.locked().pods.iter().filter_map(|pod| {
            let pod = cluster.api.pod(&pod.name)?;
            Some(PodRestart {
                pod: pod.id.clone(),
                turn: turn_of(&pod, &failover, &request.host_is_off)?,
                volumes: vec![claim.name.clone()],
            })
        }));
    }
    intents::request_failover(store, setting, request, &restarts).await?;
    Ok(restarts)
}

/// Does what the running command does for a slow failover, in place of a controller that may not delete pods.
async fn delete_overdue_pods(cluster: &Cluster, restarts: &[PodRestart]) {
    sim::delay(Duration::from_secs(POD_PATIENCE)).await;
    for restart in restarts {
        if cluster
            .api
            .volume(&restart.volumes[0])
            .is_some_and(|volume| may_lose_writes(&volume))
        {
            cluster.api.delete_pod(&restart.pod.name);
        }
    }
}
