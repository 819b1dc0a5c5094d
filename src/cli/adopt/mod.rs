//! `zvolt adopt`: brings the Volume and Snapshot objects in line with the pools of this host. It recreates lost objects, and corrects
//! objects whose pool has moved, has a new GUID, or is a replica.

mod objects;
mod output;
mod restored;

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use serde::Serialize;

use super::options::{
    host_name, parse_network_domain, parse_node_id, parse_pool, parse_storage_class,
    split_namespaced,
};
use super::output::{print, print_json};
use super::store_options::{StoreOptions, with_store};
use super::{Exit, current_thread_runtime};
use crate::agent::adopt::{
    BackingDataset, FoundSnapshot, claim_pools, find_volume_datasets, foreign_pools, is_served,
    make_received_properties_local, pool_guids, snapshots,
};
use crate::controller::forget;
use crate::model::forgotten::Forgettable as _;
use crate::model::volume::{Volume, VolumeSpec};
use crate::model::{names, pool};
use crate::store::{Objects, Store};
use objects::{Adopter, Outcome};

/// Options of `zvolt adopt`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Pools of this host. Default: all imported pools
    #[arg(value_name = "POOL", value_parser = parse_pool)]
    pools: Vec<String>,
    /// The --node-id of the agent that will serve the volumes. Default: the host name
    #[arg(long, value_name = "ID", env = "ZVOLT_NODE_ID", value_parser = parse_node_id, default_value_t = host_name(), hide_default_value = true)]
    node_id: String,
    /// The --network-domain of the agent that will serve the volumes
    #[arg(long, value_name = "NAME", env = "ZVOLT_NETWORK_DOMAIN", value_parser = parse_network_domain)]
    network_domain: Option<String>,
    #[command(flatten)]
    store: StoreOptions,
    /// Write the objects. Without this, only print what would be written
    #[arg(long, short = 'y')]
    yes: bool,
    /// Adopt replicas (made by zfs receive) in place of volumes whose own datasets are lost. Everything that was written
    /// after the replica was sent is lost
    #[arg(long)]
    replica: bool,
    /// StorageClass of the printed PersistentVolumes. Default: none. A claim binds only to a volume of its own class
    #[arg(long, value_name = "NAME", default_value = "", value_parser = parse_storage_class)]
    storage_class: String,
    /// Secret that the printed PersistentVolumes refer to if their volumes need authentication. Use the one in the chart's
    /// authentication.secret
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = parse_secret)]
    node_secret: Option<(String, String)>,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

/// The format of the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    /// Text for people.
    Table,
    /// A JSON array with an object for each dataset.
    Json,
    /// A List for kubectl, with a PersistentVolume for each existing Volume. Each is reserved for its original claim.
    PersistentVolumes,
}

fn parse_secret(text: &str) -> Result<(String, String), &'static str> {
    split_namespaced(text).ok_or("expected a Secret as NAMESPACE/NAME")
}

/// What adoption found or did for a Volume or Snapshot object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    /// The object exists and is correct.
    Known,
    /// The object would be written with --yes.
    Adoptable,
    /// The object was written.
    Adopted,
    /// The dataset or snapshot cannot be adopted.
    Refused,
    /// The volume was deleted, and gets no object. Its dataset is kept for its snapshots.
    Deleted,
    /// The dataset is a copy of a volume that is served elsewhere, and gets no object.
    Copy,
}

/// The result for one dataset.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct DatasetReport {
    dataset: String,
    state: State,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// Information that the pool does not record, and what was assumed instead.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    snapshots: usize,
    /// The state of each Snapshot object of this dataset, by name. A group snapshot is listed under each of its volumes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    snapshot_states: BTreeMap<String, State>,
    #[serde(skip_serializing_if = "Option::is_none")]
    volume: Option<Volume>,
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    let domain = options.network_domain.as_deref();
    // Find the datasets of all volumes, including deleted volumes that are kept for their snapshots.
    let datasets = find_volume_datasets(&options.node_id, domain, &options.pools)?;
    let adopter = Adopter {
        may_write: options.yes,
        may_use_replicas: options.replica,
        is_served,
    };
    let reports = current_thread_runtime()?.block_on(async {
        let node = &options.node_id;
        let store = options.store.open().await?;
        with_store!(store, {
            take_back_forgotten(&*store, options).await?;
            adopt_all(&*store, datasets, adopter, node).await
        })
    })?;
    match options.output {
        Output::Table => print(&output::table(&reports, options.yes))?,
        Output::Json => print_json(&reports)?,
        Output::PersistentVolumes => {
            let secret = options.node_secret.as_ref();
            let (list, warnings) =
                output::persistent_volumes(&reports, &options.storage_class, secret);
            for warning in warnings {
                eprintln!("zvolt: {warning}");
            }
            print_json(&list)?;
        }
    }
    let is_any_refused = reports.iter().any(|report| report.state == State::Refused);
    Ok(Exit::success_if(!is_any_refused))
}

async fn take_back_forgotten(store: &impl Store, options: &Options) -> Result<()> {
    for guid in pool_guids(&options.pools)? {
        let found = store.pools().get(&pool::name_of(&guid.to_string())).await?;
        let Some(pool) = found.filter(pool::Pool::is_forgotten) else {
            continue;
        };
        let name = &pool.status.name;
        if options.yes {
            forget::take_back(store, &pool, &options.node_id).await?;
            eprintln!("zvolt: pool {name} was forgotten, and is served again");
        } else {
            eprintln!("zvolt: pool {name} was forgotten: with --yes, it is served again");
        }
    }
    Ok(())
}

async fn adopt_all<S: Store>(
    store: &S,
    datasets: Vec<BackingDataset>,
    adopter: Adopter,
    node: &str,
) -> Result<Vec<DatasetReport>> {
    // Ignore an error: the RBAC rules of an older release may not allow reading the cluster's identity.
    let identity = store.identity().await.ok();
    let foreign = match &identity {
        Some(identity) => foreign_pools(&datasets, identity)?,
        None => BTreeMap::new(),
    };
    if let Some(identity) = identity.filter(|_| adopter.may_write) {
        claim_pools(&datasets, &identity, node)?;
    }
    let mut found_snapshots = snapshots(&datasets);
    found_snapshots.sort_by_key(|found| found.is_on_copy);
    let mut reports = Vec::new();
    for backing in datasets {
        let name = backing.dataset.clone();
        let report = adopt_dataset(store, backing, adopter).await;
        let mut report = report.with_context(|| format!("adopt {name}"))?;
        let pool = name.split('/').next().unwrap_or_default();
        let owner = foreign.get(pool).filter(|_| !adopter.may_write);
        let foreign_pool_warning = owner.map(|owner| {
            format!("pool {pool} belongs to another cluster ({owner}), which must be gone: with --yes, this one takes it")
        });
        report.reason = report.reason.or(foreign_pool_warning);
        reports.push(report);
    }
    for found in found_snapshots {
        let adopted = adopt_snapshot(store, &found, adopter, &mut reports).await;
        adopted.with_context(|| format!("adopt snapshot {}", found.snapshot.metadata.name))?;
    }
    Ok(reports)
}

async fn adopt_dataset<S: Store>(
    store: &S,
    backing: BackingDataset,
    adopter: Adopter,
) -> Result<DatasetReport> {
    let mut report = DatasetReport {
        dataset: backing.dataset.clone(),
        state: State::Deleted,
        reason: backing.volume.as_ref().err().cloned(),
        notes: Vec::new(),
        snapshots: backing.snapshots.len(),
        snapshot_states: BTreeMap::new(),
        volume: None,
    };
    let gets_no_object = backing.is_deleted() || backing.copy.is_some();
    if gets_no_object && adopter.may_write && adopter.may_use_replicas {
        make_received_properties_local(&backing)?;
    }
    if backing.is_set_aside {
        report.reason = Some("it is in the trash: see zvolt trash list".to_owned());
    }
    if backing.is_deleted() {
        return Ok(report);
    }
    if let Some(why) = backing.why_not_served() {
        (report.state, report.reason) = (State::Copy, Some(why));
        return Ok(report);
    }
    let Ok(volume) = &backing.volume else {
        report.state = State::Refused;
        return Ok(report);
    };
    let stored = store.volumes().get(&volume.metadata.name).await?;
    let outcome = adopter.adopt_volume(store.volumes(), &backing, volume);
    let Outcome { state, reason } = outcome.await?;
    (report.state, report.reason) = (state, reason);
    let mut volume = volume.clone();
    match (state, stored) {
        (State::Refused, _) => {}
        // An object that exists keeps its spec, so the notes about assumed values do not apply.
        (State::Known, Some(stored)) => volume.spec = stored.spec,
        // The volume existed before. Keep its spec, but take the owner and the network domain from this host.
        (_, Some(stored)) if stored.status.was_ready => {
            volume.spec = VolumeSpec {
                owner_node: volume.spec.owner_node,
                network_domain: volume.spec.network_domain,
                ..stored.spec
            };
        }
        _ => report.notes.clone_from(&backing.notes),
    }
    report.volume = Some(volume);
    if adopter.may_write && state != State::Refused {
        make_received_properties_local(&backing)?;
    }
    Ok(report)
}

/// Adopts a snapshot, and adds it to the reports of its members' datasets. Does nothing if one of those datasets was refused.
async fn adopt_snapshot<S: Store>(
    store: &S,
    found: &FoundSnapshot,
    adopter: Adopter,
    reports: &mut [DatasetReport],
) -> Result<()> {
    let (snapshot, members) = (&found.snapshot, &found.snapshot.status.members);
    let has_member = |report: &&mut DatasetReport| {
        let mut members = members.iter();
        members.any(|member| names::split_snapshot(&member.snapshot_path).0 == report.dataset)
    };
    let reports: Vec<_> = reports.iter_mut().filter(has_member).collect();
    if reports.iter().any(|report| report.state == State::Refused) {
        return Ok(());
    }
    // A snapshot that has followed its volume must not be pointed back at the former copy.
    if found.is_on_copy
        && let Some(stored) = store.snapshots().get(&snapshot.metadata.name).await?
        && stored.spec.pool_guid != snapshot.spec.pool_guid
        && (stored.spec.owner_node != snapshot.spec.owner_node
            || stored.spec.pool != snapshot.spec.pool)
    {
        return Ok(());
    }
    let outcome = adopter.adopt_snapshot(store.snapshots(), snapshot).await?;
    let name = &snapshot.metadata.name;
    for report in reports {
        report.snapshot_states.insert(name.clone(), outcome.state);
        if members.len() < found.group_size {
            report.notes.push(format!(
                "snapshot {name} was taken of {} volumes, and the pool has it of only {}",
                found.group_size,
                members.len()
            ));
        }
    }
    Ok(())
}
