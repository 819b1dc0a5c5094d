//! Tests of the volume planner, and the helpers that they share. Each test checks the plan for a given observed state.

mod changes;
mod creation;
mod delete;
mod encryption;
mod export;
mod format1;
mod imports;
mod preconditions;
mod quota;
mod record;
mod source;

use uuid::Uuid;
use zvolt_kernel::nvmet::{ObservedNamespace, ObservedSubsystem};
use zvolt_kernel::zfs::{PoolState, Properties};

use super::restoration::{Restoration, plan_restoration};
use super::*;
use crate::agent::export::nvme::namespaces::ObservedExport;
use crate::agent::host::dataset::{Dataset, Format, Reserved, Storage};
use crate::agent::host::failure::Class;
use crate::agent::host::properties::property_name;
use crate::agent::reconcile::operation;
use crate::agent::reconcile::steps::Finalize;
use crate::agent::tests::sim::{LOOP_PORT, NODE, site};
use crate::agent::volumes::{plan, status};
use crate::model::names;
use crate::model::subsystem::Subsystem;
use crate::model::volume::{
    Claim, DeletionPolicy, FsType, NamespaceAdmission, Provisioning, State, Tuning, VolumeMode,
    VolumeStatus,
};
use crate::model::write_cache::CacheMode;
use crate::ops::Step as _;
use crate::store::conformance::{initiator, volume};

/// The pool's GUID.
const POOL: u64 = 77;
/// The zvol's GUID.
const GUID: u64 = 4711;
const NOW: &str = "2026-11-01T12:00:00Z";
/// The steps that admit the first node.
const ADMISSION: [&str; 8] = [
    "zvol.released",
    "nvmet.subsystem",
    "nvmet.namespace",
    "nvmet.allow-host",
    "nvmet.link",
    "nvmet.link",
    "zvol.released",
    "store.status",
];

/// Plans as if the dataset's record of the volume were up to date. The tests in [`record`] cover missing and outdated records.
fn plan(volume: &Volume, seen: &ObservedVolume, site: &Site) -> Result<Plan, Failure> {
    let mut seen = seen.clone();
    let dataset = seen.storage.as_mut().and_then(|s| s.dataset.as_mut());
    if let Some(dataset) = dataset.filter(|dataset| dataset.handle.is_some()) {
        dataset.own.extend(super::record::properties(volume));
    }
    plan::plan(volume, &seen, site)
}

fn identity() -> names::Identity {
    names::Identity::new(POOL, GUID)
}

/// A Volume that the agent has not seen yet.
fn new_volume() -> Volume {
    let mut volume = volume("v");
    volume.metadata.uid = "uid-1".into();
    volume.metadata.generation = 1;
    volume
}

fn dataset() -> Dataset {
    Dataset {
        guid: GUID,
        volsize: Some(1 << 30),
        volblocksize: Some(16 << 10),
        space: Default::default(),
        reserved: Reserved::Nothing,
        cache: CacheMode::WriteThrough,
        own: Properties::from([("sync".into(), "always".into())]),
        origin: None,
        handle: Some("v".into()),
        uid: Some("uid-1".into()),
        format: Format::Made(FsType::Ext4, identity().filesystem_uuid),
        locked_by: None,
        encryption_root: None,
    }
}

fn storage(dataset: Option<Dataset>) -> Storage {
    Storage {
        pool: Some(PoolState {
            name: "tank".into(),
            guid: POOL,
            health: "ONLINE".into(),
        }),
        dataset,
    }
}

/// A node's admission to a namespace of its own: `node0` has namespace 2000, and so on.
fn admission(node: &str) -> NamespaceAdmission {
    let nsid = 2000 + node.trim_start_matches("node").parse::<u32>().unwrap();
    let subsystem = Subsystem::Volume {
        pool: POOL,
        node,
        handle: "v",
        nsid,
    };
    NamespaceAdmission {
        portal: Some(site().portal(&new_volume())),
        ..NamespaceAdmission::new(&names::host_nqn(node), subsystem.nqn(), "v", POOL, nsid)
    }
}

/// The subsystem of an admission, as it is observed on the target.
fn subsystem(admission: &NamespaceAdmission) -> ObservedSubsystem {
    ObservedSubsystem {
        nqn: admission.target_nqn.clone(),
        serial: Subsystem::parse(&admission.target_nqn)
            .unwrap()
            .serial(uuid::Uuid::nil()),
        allowed_hosts: vec![admission.initiator_id.clone()],
        namespaces: vec![ObservedNamespace {
            nsid: admission.nsid,
            device: "/dev/zd16".into(),
            uuid: admission.device_uuid.unwrap(),
            nguid: admission.nguid().unwrap(),
            enabled: true,
            is_inaccessible: false,
            is_paused: false,
        }],
        ports: vec![1, 2],
    }
}

/// The target with the namespaces of these nodes.
fn exported(nodes: &[&str]) -> ObservedExport {
    let admissions = nodes.iter().map(|node| admission(node));
    target_with(admissions.map(|a| subsystem(&a)).collect())
}

/// The target with these subsystems.
fn target_with(subsystems: Vec<ObservedSubsystem>) -> ObservedExport {
    let mut observed = ObservedExport {
        ports: vec![1, 2],
        ..ObservedExport::default()
    };
    for subsystem in subsystems {
        let key = (
            subsystem.nqn.clone(),
            subsystem.namespaces.first().map_or(1, |n| n.nsid),
        );
        observed.namespaces.entry(key).or_default().subsystem = Some(subsystem);
    }
    observed
}

/// Adds pending admissions for these nodes to an observed target.
fn admitting(mut observed: ObservedExport, nodes: &[&str]) -> ObservedExport {
    observed.pending = nodes.iter().map(|node| admission(node)).collect();
    observed
}

fn seen(export: Option<ObservedExport>, storage: Option<Storage>) -> ObservedVolume {
    ObservedVolume {
        base: None,
        export: export.unwrap_or_else(|| target_with(Vec::new())),
        shares: Default::default(),
        storage,
        source: None,
        dependents: Some(Default::default()),
        may_be_used: false,
        must_check_write_cache: false,
        stale_mounts: None,
        new_namespace_ids: Vec::new(),
        now: NOW.into(),
    }
}

/// A Volume that is Ready, with the nodes that the controller asked for (`mapped`) and those that the agent admitted (`published`).
fn ready(mapped: &[&str], published: &[&str]) -> Volume {
    let mut volume = new_volume();
    let found = storage(Some(dataset()));
    volume.status = status::ready(
        &volume,
        Exported {
            admissions: published.iter().map(|n| admission(n).into()).collect(),
            pool: found.pool.as_ref().unwrap(),
            dataset: &dataset(),
            filesystem: Some(identity().filesystem_uuid),
            published: published.iter().map(|n| names::host_nqn(n)).collect(),
            changes: Changes::Applied,
        },
        &site(),
        NOW,
    );
    volume.status.mapped_initiators = mapped.iter().map(|n| initiator(n)).collect();
    volume
}

fn deleting(mut volume: Volume) -> Volume {
    volume.metadata.deletion_timestamp = Some(NOW.into());
    volume
}

fn steps(plan: &Plan) -> Vec<&'static str> {
    match plan {
        Plan::Run(_, steps) => steps.iter().map(|s| s.name()).collect(),
        Plan::Finish(acts) => {
            let acts = acts.iter().map(|act| act.name());
            acts.chain([Finalize.name()]).collect()
        }
        _ => Vec::new(),
    }
}

/// The plan's operation and the names of its steps.
fn run(volume: &Volume, seen: &ObservedVolume) -> (&'static str, Vec<&'static str>) {
    let plan = plan(volume, seen, &site()).unwrap();
    match &plan {
        Plan::Run(operation, _) => (operation, steps(&plan)),
        Plan::Finish(_) => (operation::DELETE, steps(&plan)),
        other => panic!("{other:?}"),
    }
}

fn failure(volume: &Volume, seen: &ObservedVolume) -> Failure {
    plan(volume, seen, &site()).unwrap_err()
}

/// The last status that the plan writes.
fn written(volume: &Volume, seen: &ObservedVolume) -> VolumeStatus {
    match plan(volume, seen, &site()).unwrap() {
        Plan::Run(_, steps) => {
            let mut written = steps.into_iter().filter_map(|step| match step {
                VolumeStep::Status(status) => Some(*status),
                _ => None,
            });
            written.next_back().expect("the plan writes a status")
        }
        other => panic!("{other:?}"),
    }
}
