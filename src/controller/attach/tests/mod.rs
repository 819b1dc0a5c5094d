//! Tests of the view and the plan. The tests with an API server and real kernels are in `tests/k8s/claims/`.

mod healing;
mod model;
mod order;
mod plans;
mod views;

use crate::controller::facts::User;
use crate::controller::facts::{Facts, NodeFacts};
use crate::csi::controller::tests::make_ready;
use crate::model::storage_node::PoolStatus;
use crate::model::volume::Volume;
use crate::model::workload::{Node, PersistentVolume, Pod, PodClaim, PodRef};
use crate::store::conformance;

const HANDLE: &str = "pvc-1";
const CLAIM: &str = "shop/orders";
const READY: Node = Node {
    is_ready: true,
    ready_changed: None,
    is_out_of_service: false,
};

fn ready_volume() -> Volume {
    let mut volume = conformance::volume(HANDLE);
    make_ready(&mut volume);
    volume
}

fn roomy_pool() -> PoolStatus {
    PoolStatus {
        health: "ONLINE".into(),
        available: 1 << 30,
        ..PoolStatus::default()
    }
}

/// Simulates the agent: admits the nodes that are mapped, and fences all others.
fn run_agent(volume: &mut Volume) {
    let mapped = volume.status.mapped_initiators.iter();
    volume.status.published_initiators = mapped.map(|m| m.initiator_id.clone()).collect();
}

fn pod(name: &str, node: &str) -> Pod {
    Pod {
        id: PodRef {
            namespace: "shop".into(),
            name: name.into(),
            uid: format!("uid-{name}"),
        },
        node: node.into(),
        created: name.into(),
        is_terminating: false,
        is_deleted_by_force: false,
        owner_kind: Some("StatefulSet.apps".into()),
        allows_healing: None,
        has_inline_storage: false,
        claims: vec![PodClaim {
            key: CLAIM.into(),
            is_ephemeral: false,
            is_mounted: true,
        }],
    }
}

/// The PV of the volume, bound to `CLAIM`.
fn source() -> PersistentVolume {
    PersistentVolume {
        handle: HANDLE.into(),
        claim: CLAIM.into(),
        claim_uid: "uid-claim".into(),
        access_modes: vec!["ReadWriteOnce".into()],
        ..PersistentVolume::default()
    }
}

/// Facts with these pods, and with the nodes `a` and `b`, which are ready and connected.
fn facts(pods: &[Pod]) -> Facts {
    let node = NodeFacts {
        object: Some(READY),
        is_connected: true,
        is_consumer: true,
        ..NodeFacts::default()
    };
    let user = |pod: &Pod| User {
        pod: pod.clone(),
        source: source(),
    };
    Facts {
        users: pods.iter().map(user).collect(),
        nodes: ["a", "b"]
            .map(|name| (name.to_owned(), node.clone()))
            .into(),
    }
}
