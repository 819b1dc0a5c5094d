//! Crash tests of volumes that nodes may only read (rule 5).

use super::*;

#[test]
fn crash_rule_05_readers_are_admitted_after_write_protection() {
    crash_everywhere(|| {
        let mut sim = ready(&[]);
        sim.rules.single_writer = false;
        map_readers(&mut sim, &["node0", "node1"]);
        sim
    });
}

#[test]
fn crash_rule_05_writers_and_readers_replace_each_other() {
    crash_everywhere(|| {
        let mut sim = ready_for_readers(&["node0", "node1"]);
        map(&mut sim, &["node2"]);
        sim
    });
    crash_everywhere(|| {
        let mut sim = ready_for_readers(&["node0"]);
        map(&mut sim, &["node1"]);
        sim.drive().unwrap();
        map_readers(&mut sim, &["node0"]);
        sim
    });
}

#[test]
fn crash_rule_05_one_of_two_readers_leaves() {
    crash_everywhere(|| {
        let mut sim = ready_for_readers(&["node0", "node1"]);
        map_readers(&mut sim, &["node1"]);
        sim
    });
}

#[test]
fn crash_rule_05_other_readers_replace_the_first() {
    crash_everywhere(|| {
        let mut sim = ready_for_readers(&["node0"]);
        map_readers(&mut sim, &[]);
        sim.drive().unwrap();
        map_readers(&mut sim, &["node1"]);
        sim
    });
}

#[test]
fn crash_rule_05_write_protection_is_restored_after_a_reboot() {
    crash_everywhere(|| {
        let sim = ready_for_readers(&["node0", "node1"]);
        sim.agent.host.reboot();
        sim
    });
}

#[test]
fn crash_rule_05_a_lost_namespace_is_restored_write_protected() {
    crash_everywhere(|| {
        let sim = ready_for_readers(&["node0", "node1"]);
        sim.agent.host.lose_namespaces();
        sim
    });
    crash_everywhere(|| {
        let mut sim = ready_for_readers(&["node0"]);
        map_readers(&mut sim, &[]);
        sim.drive().unwrap();
        sim.agent.host.lose_namespaces();
        sim.drive().unwrap();
        map(&mut sim, &["node1"]);
        sim
    });
}
