//! A replica whose host is away, full or not the one that was expected.

use std::time::{Duration, Instant};

use zvolt::model::volume::Volume;
use zvolt_bench::job::RAW;

use super::{start, trusting};
use crate::copies::volume::replicated_at;
use crate::copies::{FIRST, SECOND, WAIT, small};

pub(super) fn failure(volume: &Volume) -> &str {
    volume.replica().map_or("", |replica| &replica.message)
}

#[test]
fn replica_that_is_away_or_full_holds_up_nothing_and_catches_up() {
    let hosts = start();
    hosts.scene("the replica's host is away");
    hosts.vm(SECOND).cut_network().unwrap();
    let volume = hosts.create(&hosts.replicated("pvc-waits", RAW));
    volume.attach_and_mount();
    volume.write(12);
    volume.delete_snapshot(&volume.snapshot());
    volume.wait("the status says why", |v| {
        failure(v).contains("does not answer")
    });

    hosts.scene("its pool is full");
    hosts.ok(
        SECOND,
        "zfs set quota=$(($(zfs get -Hpo value used depot) + (1 << 20))) depot",
    );
    hosts.vm(SECOND).restore_network().unwrap();
    volume.start_round();
    volume.wait("the status says why", |v| failure(v).contains("no space"));
    WAIT.until("the snapshot is given up", || volume.kept('@').is_empty());
    hosts.ok(SECOND, "zfs set quota=none depot");
    volume.round();
    assert_eq!(failure(&volume.object().unwrap()), "");

    hosts.scene("the volume is deleted while the replica is away");
    hosts.agents[SECOND].stop().unwrap();
    volume.unmount_and_detach();
    volume.delete();
    assert_eq!(volume.roles(SECOND), ["Replica"]);
    hosts.restart_with(FIRST, "--copy-bandwidth 1Mi");
    hosts.restart(SECOND);
    volume.assert_gone_from(SECOND);

    hosts.scene("a slow copy is interrupted");
    let volume = hosts.create(&small("pvc-resumes", RAW));
    volume.attach_and_mount();
    let sum = volume.write(24);
    volume.unmount_and_detach();
    let (began, before) = (Instant::now(), hosts.received_bytes(SECOND));
    volume.modify(&hosts.replica_parameters());
    WAIT.until("half of it is sent", || {
        hosts.received_bytes(SECOND) - before > 12 << 20
    });
    assert!(
        began.elapsed() > Duration::from_secs(9),
        "the bandwidth is limited"
    );
    hosts.agents[SECOND].kill().unwrap();
    hosts.agents[FIRST].kill().unwrap();
    let interrupted = volume.object().unwrap();
    assert!(
        interrupted.replica().unwrap().progress.is_some() && replicated_at(&interrupted).is_none()
    );
    let before = hosts.received_bytes(SECOND);
    hosts.restart(SECOND);
    hosts.restart(FIRST);
    volume.wait("the copy is complete", |v| replicated_at(v).is_some());
    let rest = hosts.received_bytes(SECOND) - before;
    assert!(
        rest < 20 << 20,
        "the second half of 24 MiB took {rest} bytes"
    );
    volume.fail_over();
    volume.assert_has(&sum);
    volume.delete();
    hosts.assert_clean();
}

#[test]
fn replica_is_not_made_if_either_host_has_another_key_than_its_peer_expects() {
    let hosts = start();
    for host in [SECOND, FIRST] {
        hosts.agents[host].stop().unwrap();
        trusting(host, "/run/zvolt-other-store").start().unwrap();
        let volume = hosts.create(&hosts.replicated(&format!("pvc-{host}"), RAW));
        let refused = volume.wait("the copy fails", |v| !failure(v).is_empty());
        hosts.scene(failure(&refused));
        assert!(failure(&refused).contains("key"));
        assert_eq!(volume.roles(SECOND), [""; 0]);
        hosts.restart(host);
        volume.round();
        volume.delete();
    }
    hosts.assert_clean();
}
