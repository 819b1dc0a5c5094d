//! Stands in for the agent of a storage host. It has that agent's client, cache and watch of Volumes, and confirms each volume, admission
//! and fence at once.

use std::sync::Arc;

use uuid::Uuid;
use zvolt::channel::ServerKey;
use zvolt::model::host_access::{AccessLevel, AccessStatus};
use zvolt::model::names;
use zvolt::model::object::{Verdict, set_condition};
use zvolt::model::storage_node::{PoolStatus, StorageNode};
use zvolt::model::subsystem::Subsystem;
use zvolt::model::volume::{Admission, NamespaceAdmission, ShareAdmission, State, Volume};
use zvolt::store::kube::KubeStore;
use zvolt::store::{Change, Cluster as _, Error, Objects as _, Store as _, time};

pub(super) fn host_name(number: usize) -> String {
    format!("host-{number}")
}

fn pool_guid(host: &str) -> u64 {
    1000 + host.trim_start_matches("host-").parse::<u64>().unwrap()
}

/// Reports a pool `tank`. The tasks run as long as the runtime.
pub(super) async fn start(store: Arc<KubeStore>, name: String) {
    let mut host = store
        .storage_nodes()
        .create(StorageNode::new(&name))
        .await
        .unwrap();
    host.status.observed_at = time::now();
    host.status.pools.push(PoolStatus {
        name: "tank".into(),
        guid: pool_guid(&name).to_string(),
        health: "ONLINE".into(),
        available: 1 << 44,
        ..PoolStatus::default()
    });
    host.status.access = Some(AccessStatus {
        mode: AccessLevel::Closed,
        key: ServerKey::generate().unwrap().public().to_string(),
        addresses: vec!["192.0.2.1:4419".into()],
        gaps: Vec::new(),
    });
    store.storage_nodes().update_status(host).await.unwrap();
    let mut changes = store.volumes().watch_of_host(&name);
    let leases = store.clone();
    tokio::spawn(async move { leases.hold_lease(&name, None).await });
    tokio::spawn(async move {
        while let Some(change) = changes.next().await {
            let Change::Stored(volume) = change else {
                continue;
            };
            // `Cluster::add_volumes` is about to write the status of such a volume.
            let is_seeded = volume.metadata.had_data() && !volume.status.was_ready;
            let next = reconciled(Volume::clone(&volume));
            if next != *volume && !is_seeded {
                let written = store.volumes().update_status(next).await;
                assert!(
                    matches!(written, Ok(_) | Err(Error::Conflict(..))),
                    "{written:?}"
                );
            }
        }
    });
}

/// The volume with the status that an agent would write.
pub(super) fn reconciled(mut volume: Volume) -> Volume {
    let handle = &volume.metadata.name;
    let pool = pool_guid(&volume.spec.owner_node);
    let admit = |host: &String| match volume.is_zvol() {
        true => {
            let subsystem = Subsystem::Pool {
                pool,
                node: names::node_of(host),
                number: 0,
            };
            Admission::Namespace(NamespaceAdmission::new(
                host,
                subsystem.nqn(),
                handle,
                pool,
                1025,
            ))
        }
        false => {
            let mut earlier = volume.status.admissions.iter();
            earlier
                .find(|one| one.host() == host)
                .cloned()
                .unwrap_or_else(|| {
                    Admission::Share(ShareAdmission {
                        portal: Some("192.0.2.1:2049".into()),
                        ..ShareAdmission::new(host, handle)
                    })
                })
        }
    };
    let mapped = volume.status.mapped_initiators.iter();
    let hosts = Vec::from_iter(mapped.map(|mapping| mapping.initiator_id.clone()));
    volume.status.admissions = hosts.iter().map(admit).collect();
    volume.status.dataset_path = Some(volume.dataset());
    let status = &mut volume.status;
    status.published_initiators = hosts;
    status.state = State::Ready;
    status.was_ready = true;
    status.observed_generation = volume.metadata.generation;
    status.portal = Some("192.0.2.1:4420".into());
    status.pool_guid = Some(pool.to_string());
    status.device_uuid = Some(Uuid::from_u128(1));
    status.device_guid = Some("77".repeat(16));
    status.filesystem_uuid = Some(Uuid::from_u128(2));
    status.actual_capacity = Some(volume.spec.capacity);
    let ready = Verdict {
        kind: "Ready",
        status: "True",
        reason: "Reconciled",
        message: "the volume is exported",
    };
    set_condition(
        &mut status.conditions,
        ready,
        status.observed_generation,
        &time::now(),
    );
    volume
}
