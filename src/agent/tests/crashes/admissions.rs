//! Crash tests of admitting and fencing nodes (rule 4).

use super::*;

#[test]
fn crash_publish() {
    crash_everywhere(|| {
        let mut sim = ready(&[]);
        map(&mut sim, &["node0"]);
        sim
    });
}

#[test]
fn crash_fence() {
    crash_everywhere(|| {
        let mut sim = ready(&["node0"]);
        map(&mut sim, &[]);
        sim
    });
}

#[test]
fn crash_rule_04_move_to_another_node() {
    crash_everywhere(|| {
        let mut sim = ready(&["node0"]);
        map(&mut sim, &["node1"]);
        sim
    });
}

#[test]
fn crash_rule_04_one_of_two_leaves() {
    crash_everywhere(|| {
        let mut sim = ready(&["node0", "node1"]);
        map(&mut sim, &["node1"]);
        sim
    });
}

#[test]
fn crash_rule_04_a_host_whose_admission_was_not_recorded_is_fenced() {
    crash_everywhere(|| {
        let mut sim = ready(&[]);
        map(&mut sim, &["node0"]);
        sim.drive_and_kill_after(6);
        assert_eq!(sim.world().controllers.len(), 1);
        map(&mut sim, &["node1"]);
        sim
    });
}

#[test]
fn crash_rule_04_move_from_the_storage_host_to_a_node() {
    crash_everywhere(|| {
        let mut sim = ready(&[NODE]);
        map(&mut sim, &["node1"]);
        sim
    });
}

#[test]
fn rule_04_no_host_is_admitted_while_the_storage_host_uses_the_zvol() {
    let mut sim = ready(&[NODE]);
    sim.use_zvol_here();
    map(&mut sim, &["node1"]);
    let busy = sim.drive().unwrap_err();
    assert_eq!(busy.reason, reason::BUSY);
    assert_eq!(
        sim.status().state,
        State::Ready,
        "a temporary error leaves the volume Ready"
    );
    assert_eq!(
        sim.status().published_initiators,
        [names::host_nqn(NODE)],
        "no other host is admitted"
    );
    sim.world().held_here.clear();
    sim.drive().unwrap();
    assert_eq!(
        sim.status().published_initiators,
        [names::host_nqn("node1")]
    );
}

#[test]
fn rule_04_a_consumer_on_the_storage_host_does_not_delay_the_fence_of_a_node() {
    let mut sim = ready(&[NODE, "node0"]);
    sim.use_zvol_here();
    map(&mut sim, &[]);
    sim.drive().unwrap_err();
    assert_eq!(sim.status().published_initiators, [names::host_nqn(NODE)]);
}

#[test]
fn crash_reboot_of_the_host() {
    crash_everywhere(|| {
        let sim = ready(&["node0"]);
        sim.agent.host.reboot();
        sim
    });
}

/// A node that lost its connection keeps its pending writes. When it reconnects, it sends them to the namespace IDs that it knows,
/// before it rescans.
#[test]
fn rule_04_a_namespace_id_is_never_used_again() {
    for attach in [AttachMode::PerVolume, AttachMode::Pooled] {
        let mut sim = simulation();
        sim.change(|volume| volume.spec.attach = attach);
        sim.drive().unwrap();
        let (mut namespaces, mut identities) = (BTreeSet::new(), BTreeSet::new());
        for round in 0..6 {
            map(&mut sim, &[["node0", "node1"][round % 2]]);
            sim.is_running = round % 3 != 0;
            sim.drive().unwrap();
            let admissions = sim.status().namespaces();
            let [admission] = &admissions[..] else {
                panic!("expected exactly one admission");
            };
            let is_new = namespaces.insert((admission.target_nqn.clone(), admission.nsid))
                && identities.insert(admission.device_uuid)
                && admission.nsid > 1024;
            assert!(is_new, "{admission:?}");
        }
    }
}

/// The pool's disks hang, so a write of the fenced node is still in flight.
#[test]
fn rule_04_a_hung_disk_delays_the_next_admission_but_not_the_fence() {
    for attach in [AttachMode::PerVolume, AttachMode::Pooled] {
        let mut sim = simulation();
        sim.change(|volume| volume.spec.attach = attach);
        sim.drive().unwrap();
        map(&mut sim, &["node0"]);
        sim.drive().unwrap();
        sim.world().hung.insert("tank".into());
        map(&mut sim, &[]);
        assert_eq!(sim.drive().unwrap_err().reason, reason::BUSY);
        assert_eq!(
            sim.status().state,
            State::Ready,
            "a temporary error leaves the volume Ready"
        );
        assert_eq!(
            sim.status().published_initiators,
            Vec::<String>::new(),
            "the status records the fence"
        );
        map(&mut sim, &["node1"]);
        assert_eq!(sim.drive().unwrap_err().reason, reason::BUSY);
        sim.world().hung.clear();
        sim.drive().unwrap();
        assert_eq!(
            sim.status().published_initiators,
            [names::host_nqn("node1")]
        );
    }
}
