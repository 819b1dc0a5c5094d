//! Crash tests of pooled volumes. Another volume is in node0's subsystem and must not be affected.

use zvolt_kernel::nvmet::ObservedNamespace;

use super::*;
use crate::model::names::Identity;

/// A Ready pooled volume that is published to these nodes.
fn pooled(mapped: &[&str]) -> Simulation {
    let mut sim = simulation();
    sim.change(|volume| volume.spec.attach = AttachMode::Pooled);
    add_neighbour(&mut sim);
    sim.drive().unwrap();
    sim.rules.single_writer = mapped.len() <= 1;
    map(&mut sim, mapped);
    sim.drive().unwrap();
    sim
}

/// Adds another volume's namespace to node0's subsystem, with node0 connected and writing.
fn add_neighbour(sim: &mut Simulation) {
    let (nqn, host) = (pool_nqn("node0"), names::host_nqn("node0"));
    let identity = Identity::new(7, 7).tagged("neighbour");
    sim.rules.has_neighbour = true;
    // Force a restart, because the agent reads the whole target only when it starts.
    sim.is_running = false;
    let mut world = sim.world();
    world.subsystems.insert(
        nqn.clone(),
        ObservedSubsystem {
            nqn: nqn.clone(),
            serial: Subsystem::parse(&nqn).unwrap().serial(uuid::Uuid::nil()),
            allowed_hosts: vec![host.clone()],
            namespaces: vec![ObservedNamespace {
                nsid: NEIGHBOUR,
                device: "/dev/neighbour".into(),
                uuid: identity.namespace_uuid,
                nguid: identity.nguid,
                enabled: true,
                is_inaccessible: false,
                is_paused: false,
            }],
            ports: vec![1, 2],
        },
    );
    world.controllers.insert((nqn.clone(), host.clone()));
    world.in_flight.insert((nqn, NEIGHBOUR, host));
}

#[test]
fn only_a_nodes_first_volume_of_a_pool_makes_a_subsystem() {
    let mut sim = pooled(&[]);
    sim.take_done();
    map(&mut sim, &["node0"]);
    sim.drive().unwrap();
    assert_eq!(
        sim.take_done(),
        [
            "zvol.released",
            "nvmet.controller-ids",
            "namespace",
            "zvol.released",
            "store"
        ]
    );
    assert_eq!(sim.status().namespaces()[0].target_nqn, pool_nqn("node0"));
    assert_eq!(sim.status().target_nqn, Some(pool_nqn("node0")));
    map(&mut sim, &[]);
    sim.drive().unwrap();
    assert_eq!(
        sim.take_done(),
        ["nvmet.make-inaccessible", "store", "remove namespace"]
    );
    assert_eq!(sim.status().target_nqn, None);
    map(&mut sim, &["node1"]);
    sim.drive().unwrap();
    assert_eq!(
        sim.take_done(),
        [
            "zvol.released",
            "nvmet.subsystem",
            "namespace",
            "nvmet.allow-host",
            "link 1",
            "link 2",
            "zvol.released",
            "store"
        ]
    );
}

#[test]
fn crash_create_publish_fence_and_delete_a_pooled_volume() {
    crash_everywhere(|| {
        let mut sim = simulation();
        sim.change(|volume| volume.spec.attach = AttachMode::Pooled);
        sim
    });
    for node in ["node0", "node1"] {
        crash_everywhere(|| {
            let mut sim = pooled(&[]);
            map(&mut sim, &[node]);
            sim
        });
        crash_everywhere(|| {
            let mut sim = pooled(&[node]);
            map(&mut sim, &[]);
            sim
        });
        crash_everywhere(|| {
            let mut sim = pooled(&[node]);
            sim.delete_volume();
            sim
        });
    }
}

#[test]
fn crash_rule_04_a_pooled_volume_moves_and_is_shared() {
    for (from, to) in [
        ("node0", "node1"),
        ("node1", "node0"),
        ("node0", NODE),
        (NODE, "node0"),
    ] {
        crash_everywhere(|| {
            let mut sim = pooled(&[from]);
            map(&mut sim, &[to]);
            sim
        });
    }
    crash_everywhere(|| {
        let mut sim = pooled(&["node0", "node1", "node2"]);
        map(&mut sim, &["node1", "node3"]);
        sim
    });
}

/// The agent dies before or after it creates a namespace, but before the status records the namespace. The node is unmapped before the
/// agent restarts.
#[test]
fn crash_rule_04_a_namespace_that_no_status_records_is_removed() {
    for (acts, node) in [(1, "node0"), (2, "node0"), (3, "node1"), (5, "node1")] {
        crash_everywhere(|| {
            let mut sim = pooled(&[]);
            map(&mut sim, &[node]);
            sim.drive_and_kill_after(acts);
            assert!(sim.status().namespaces().is_empty());
            map(&mut sim, &["node3"]);
            sim
        });
    }
}

#[test]
fn crash_rule_05_readers_of_a_pooled_volume_share_a_namespace() {
    crash_everywhere(|| {
        let mut sim = pooled(&[]);
        sim.rules.single_writer = false;
        map_readers(&mut sim, &["node0", "node1"]);
        sim
    });
    let readers = || {
        let mut sim = pooled(&[]);
        sim.rules.single_writer = false;
        map_readers(&mut sim, &["node0", "node1"]);
        sim.drive().unwrap();
        let admissions = sim.status().namespaces();
        let [one, other] = &admissions[..] else {
            panic!("expected admissions for two readers");
        };
        assert_eq!((&one.target_nqn, one.nsid), (&other.target_nqn, other.nsid));
        sim
    };
    crash_everywhere(|| {
        let mut sim = readers();
        map(&mut sim, &["node2"]);
        sim
    });
    crash_everywhere(|| {
        let mut sim = readers();
        map(&mut sim, &[]);
        sim.drive().unwrap();
        map(&mut sim, &["node0"]);
        sim.drive().unwrap();
        map_readers(&mut sim, &["node0"]);
        sim
    });
    crash_everywhere(|| {
        let mut sim = readers();
        sim.agent.host.lose_namespaces();
        sim.rules.has_neighbour = false;
        sim
    });
}

#[test]
fn crash_rule_09_a_pooled_volume_grows_while_it_is_attached() {
    crash_everywhere(|| {
        let mut sim = pooled(&["node0", "node1"]);
        sim.modify(|spec| spec.capacity *= 2);
        sim
    });
}

#[test]
fn crash_a_reboot_restores_the_same_namespaces_of_a_pooled_volume() {
    let recorded = pooled(&["node0", "node1"]).status().namespaces();
    crash_everywhere(|| {
        let mut sim = pooled(&["node0", "node1"]);
        sim.agent.host.reboot();
        sim.rules.has_neighbour = false;
        sim
    });
    let mut sim = pooled(&["node0", "node1"]);
    sim.agent.host.reboot();
    sim.rules.has_neighbour = false;
    sim.is_running = false;
    sim.drive().unwrap();
    assert_eq!(sim.status().namespaces(), recorded);
    let world = sim.world();
    for admission in recorded {
        let subsystem = &world.subsystems[&admission.target_nqn];
        let nsids: Vec<_> = subsystem.namespaces.iter().map(|n| n.nsid).collect();
        assert_eq!(nsids, [admission.nsid]);
        assert_eq!(subsystem.allowed_hosts, [admission.initiator_id]);
    }
}

#[test]
fn rule_04_another_volumes_namespace_stays_whatever_the_status_says() {
    let mut sim = pooled(&["node0"]);
    sim.change(|volume| {
        let mut admission = volume.namespaces().remove(0);
        admission.nsid = NEIGHBOUR;
        volume.status.admissions = vec![admission.into()];
    });
    map(&mut sim, &[]);
    sim.drive().unwrap();
    assert_eq!(sim.status().namespaces(), []);
    let world = sim.world();
    let namespaces = &world.subsystems[&pool_nqn("node0")].namespaces;
    assert_eq!(namespaces.len(), 1);
    assert_eq!(namespaces[0].nsid, NEIGHBOUR);
}
