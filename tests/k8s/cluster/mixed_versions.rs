//! An agent and a node of an earlier build, with that build's own program, beside a new controller, agent and node.

use zvolt::model::names::PROPERTY_PREFIX;
use zvolt_bench::job::RAW;
use zvolt_lab::earlier::{self, EarlierDriver};
use zvolt_lab::fleet::{Member, assert_clean};

use super::closed::Login;
use super::two_pools::start;
use crate::copies::volume::Copied;
use crate::copies::{FIRST as NEW, SECOND as OLD, WAIT, small};
use crate::fixture::machines::lab;

const BUILD: &str = "ab42570";

/// The node writes through a connection for which it needed a key.
fn assert_closed(volume: &Copied<'_>) {
    assert!(
        !Login::of(volume.node.vm()).keys.is_empty(),
        "{}",
        volume.id
    );
}

#[test]
fn slow_volumes_in_use_move_and_fail_over_between_an_old_and_a_new_agent() {
    let hosts = start();
    let installed = EarlierDriver::install(lab(), BUILD).unwrap();
    hosts.restart(OLD);
    hosts.node.stop().unwrap();
    hosts.node.start().unwrap();
    drop(installed);
    for (name, is_old) in [
        ("storage0", false),
        ("storage1", true),
        ("node0", true),
        ("node1", false),
    ] {
        assert_eq!(earlier::runs_on(lab().vm(name)).unwrap(), is_old, "{name}");
    }

    let on_old = hosts.create(&small("pvc-old-node", "ext4").parameter("attach", "pooled"));
    let mut on_new = hosts.create(&small("pvc-new-node", RAW).per_volume());
    on_new.node = Member::node(lab(), "node1");
    let used = [&on_old, &on_new].map(|volume| {
        hosts.scene(&format!("{} moves to the old agent", volume.id));
        volume.attach_and_mount();
        let writer = volume.start_writer();
        assert_closed(volume);
        volume.move_to(OLD);
        volume.assert_gone_from(NEW);
        volume.delete_snapshot(&volume.snapshot());
        let writer = volume.assert_writes(writer);
        assert_closed(volume);
        (volume, writer)
    });

    // The replicas come later, because a drain would need a third host for them.
    hosts.scene("the old agent's host is drained");
    hosts.zvolt(NEW, "host drain storage1 --to tank");
    for (volume, _) in &used {
        assert!(volume.has_arrived(NEW), "the drain waits for {}", volume.id);
        volume.assert_served_once();
        volume.assert_gone_from(OLD);
    }
    hosts.zvolt(NEW, "host uncordon storage1");

    let known_arrival = |host, volume: &Copied<'_>| {
        let list = format!("zfs list -Ho {PROPERTY_PREFIX}:arrival,name");
        hosts.ok(host, &format!("{list} | grep /{}$ | cut -f1", volume.id))
    };
    for (volume, writer) in used {
        hosts.scene(&format!("{} fails over to the old agent", volume.id));
        volume.modify(&hosts.replica_parameters());
        let writer = volume.assert_writes(writer);
        let confirmed = writer.confirmed().unwrap();
        volume.round();
        assert_eq!(volume.roles(OLD), ["Replica"]);
        assert_eq!(known_arrival(OLD, volume), "2");
        let writer = volume.assert_writes(writer);
        volume.fail_over();
        writer.wait_for_failure().unwrap();
        volume.remount();
        // These records include all that were written during the two moves.
        volume.assert_records(confirmed);

        hosts.scene(&format!("{} is replicated back, and fails over", volume.id));
        let sum = volume.write(1);
        volume.resync();
        // The old agent passes the property on, but does not count.
        assert_eq!(known_arrival(NEW, volume), "2");
        volume.fail_over();
        WAIT.until("the arrival is recorded", || {
            known_arrival(NEW, volume) == "4"
        });
        volume.assert_takes_no_write();
        volume.remount();
        volume.assert_reads(&sum);
        volume.unmount_and_detach();
        volume.delete();
    }
    hosts.assert_clean();
    WAIT.until("node1 is clean", || assert_clean(lab(), &["node1"]));
}
