//! Keys that volumes on two storage hosts share.

use zvolt_bench::job::RAW;
use zvolt_lab::earlier::EarlierDriver;
use zvolt_lab::snapshots::ContentSource;

use super::fixture::lab;
use super::two_pools::start;
use crate::copies::{FIRST, SECOND, small, wait_until};

#[test]
fn rule_15_a_key_stays_for_a_retained_volume_on_another_host() {
    let hosts = start();
    let encrypted = |name: &str| small(name, RAW).parameter("encryption", "transit");
    let kept = hosts.create(&encrypted("pvc-kept").parameter("reclaimPolicy", "Retain"));
    let clone = hosts.create_from(
        FIRST,
        &encrypted("pvc-clone"),
        ContentSource::Volume(&kept.id),
    );
    let keys = hosts.key_server.keys();
    kept.move_to(SECOND);
    for host in [FIRST, SECOND] {
        hosts.ok(host, "zfs get -Ho property -s local all | grep key-in-pool");
    }
    hosts.controller(SECOND).delete(&kept.id).unwrap();
    clone.delete();
    assert_eq!(hosts.key_server.keys(), keys);

    hosts.scene("a key that no pool needs is deleted once every host has answered");
    let alone = hosts.create(&encrypted("pvc-alone"));
    // This build does not understand the question.
    let earlier = EarlierDriver::install(lab(), "ab42570").unwrap();
    hosts.restart(SECOND);
    drop(earlier);
    hosts.controller(FIRST).delete(&alone.id).unwrap();
    assert_ne!(hosts.key_server.keys(), keys);
    hosts.restart(SECOND);
    wait_until("the key is deleted", || hosts.key_server.keys() == keys);
    hosts.ok(
        SECOND,
        "zfs list -Ho name | grep pvc-kept | xargs zfs destroy -r",
    );
    hosts.ok(FIRST, "zfs destroy tank/csi/keys");
    hosts.assert_clean();
}
