//! Transfers that meet a small pool, a deletion, and another program's snapshots.

use zvolt::model::names::PROPERTY_PREFIX;
use zvolt_bench::job::RAW;

use super::outages::failure;
use super::start;
use crate::copies::volume::replicated_at;
use crate::copies::{FIRST, Hosts, SECOND, WAIT, small};

fn wait_for_stream(hosts: &Hosts, id: &str) {
    let token =
        format!("zfs get -Ho value receive_resume_token depot/csi/replicas/{id} 2>/dev/null; true");
    WAIT.until("a stream arrives", || {
        hosts.ok(SECOND, &token).starts_with("1-")
    });
}

#[test]
fn transfer_that_fits_outlasts_its_snapshot_and_the_other_takes_no_space() {
    let hosts = start();
    hosts.restart_with(FIRST, "--copy-bandwidth 1Mi");
    let [first, second] = ["pvc-first", "pvc-second"].map(|name| {
        let volume = hosts.create(&small(name, RAW));
        volume.attach_and_mount();
        volume.write(24);
        volume.unmount_and_detach();
        volume
    });
    let snapshot = first.snapshot();
    hosts.ok(
        SECOND,
        "zfs set quota=$(($(zfs get -Hpo value used depot) + (46 << 20))) depot",
    );
    let before = hosts.received_bytes(SECOND);
    first.modify(&hosts.replica_parameters());
    wait_for_stream(&hosts, &first.id);
    second.modify(&hosts.replica_parameters());

    hosts.scene("the snapshot is deleted on its way");
    WAIT.until("half of it is sent", || {
        hosts.received_bytes(SECOND) - before > 12 << 20
    });
    first.delete_snapshot(&snapshot);
    let complete = first.wait("the copy is complete", |v| replicated_at(v).is_some());
    let sent = complete.replica().unwrap().sent_bytes;
    assert!(sent < 32 << 20, "24 MiB took {sent} bytes");
    assert_eq!(
        hosts.ok(
            FIRST,
            "zfs list -Ho name -t snapshot tank/csi/block/pvc-first"
        ),
        ""
    );
    second.wait("it says what it needs", |v| {
        failure(v).contains("free at least")
    });
    assert!(!hosts.ok(SECOND, "zfs list -Ho name").contains("pvc-second"));

    hosts.ok(SECOND, "zfs set quota=none depot");
    first.delete();
    second.delete();
    hosts.assert_clean();
}

#[test]
fn transfer_starts_over_after_a_foreign_snapshot_and_a_raw_one_waits_for_the_setting() {
    let hosts = start();
    hosts.restart_with(FIRST, "--copy-bandwidth 1Mi");
    let plain = hosts.create(&hosts.replicated("pvc-plain", RAW));
    let raw = hosts.create(
        &hosts
            .replicated("pvc-raw", RAW)
            .parameter("encryption", "transit"),
    );
    for volume in [&plain, &raw] {
        volume.round();
        volume.attach_and_mount();
        volume.write(8);
        volume.unmount_and_detach();
    }

    hosts.scene("a snapshot during a plain increment");
    plain.start_round();
    wait_for_stream(&hosts, &plain.id);
    hosts.ok(SECOND, "zfs snapshot -r depot@one");
    plain.round();
    hosts.ok(SECOND, "zfs list depot/csi/replicas/pvc-plain@one");

    hosts.scene("an encrypted replica waits");
    raw.start_round();
    let waiting = raw.wait("it names the snapshot", |v| {
        failure(v).contains("pvc-raw@one")
    });
    assert!(replicated_at(&waiting).is_some());

    hosts.scene("with the setting, not even a snapshot on its way stops it");
    hosts.ok(
        SECOND,
        &format!("zfs set {PROPERTY_PREFIX}:foreign-snapshots=destroy depot"),
    );
    raw.start_round();
    wait_for_stream(&hosts, &raw.id);
    hosts.ok(SECOND, "zfs snapshot -r depot@two");
    raw.round();
    assert!(
        !hosts
            .ok(SECOND, "zfs list -Ho name -t snapshot")
            .contains("pvc-raw@one")
    );

    hosts.ok(SECOND, "zfs destroy -r depot@one,two");
    plain.delete();
    raw.delete();
    hosts.assert_clean();
}

#[test]
fn transfer_of_a_plain_volume_warns_of_the_key_of_its_destination() {
    let hosts = start();
    hosts.ok(
        SECOND,
        "echo 12345678 | zfs create -o encryption=on -o keyformat=passphrase depot/enc",
    );
    let volume = hosts.create(&small("pvc-plain", RAW));
    let said = hosts.zvolt(FIRST, "volume move pvc-plain --to depot/enc --host node1");
    assert!(said.contains("gets the key of depot/enc"), "{said}");
    volume.wait_for_arrival(SECOND);
    volume.delete();
    hosts.assert_clean();
}
