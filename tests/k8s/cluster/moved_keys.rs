//! Keys that volumes on two storage hosts share.

use zvolt_bench::job::RAW;
use zvolt_lab::earlier::EarlierDriver;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::wait::accept;

use super::two_pools::start;
use crate::copies::machines::import_second_pool;
use crate::copies::{FIRST, SECOND, WAIT, small};
use crate::fixture::machines::lab;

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
    WAIT.until("the key is deleted", || {
        accept(hosts.key_server.keys(), |now| *now == keys)
    });
    hosts.ok(
        SECOND,
        "zfs list -Ho name | grep pvc-kept | xargs zfs destroy -r",
    );
    hosts.ok(FIRST, "zfs destroy tank/csi/keys");
    hosts.assert_clean();
}

#[test]
fn rule_15_a_key_stays_for_an_exported_pool_after_a_failover() {
    let hosts = start();
    let pair = |name: &str, policies: [&str; 2]| {
        let encrypted = |wanted: Wanted, policy: &str| {
            wanted
                .parameter("encryption", "transit")
                .parameter("reclaimPolicy", policy)
        };
        let first = hosts.create(&encrypted(hosts.replicated(name, RAW), policies[0]));
        let wanted = encrypted(small(&format!("{name}-clone"), RAW), policies[1]);
        let clone = hosts.create_from(FIRST, &wanted, ContentSource::Volume(&first.id));
        first.round();
        first.fail_over();
        (first, clone)
    };
    let (deleted, kept_clone) = pair("pvc-deleted", ["Delete", "Retain"]);
    let (kept, deleted_clone) = pair("pvc-kept", ["Retain", "Delete"]);
    let keys = hosts.key_server.keys();
    let export = |host: usize, pool: &str| {
        hosts.agents[host].stop().unwrap();
        hosts.ok(host, &format!("udevadm settle; zpool export {pool}"));
        hosts.restart(host);
    };

    hosts.scene("the former pool has a retained clone");
    hosts.controller(FIRST).delete(&kept_clone.id).unwrap();
    export(FIRST, "tank");
    hosts.controller(SECOND).delete(&deleted.id).unwrap();
    hosts.ok(FIRST, "zpool import tank");
    assert_eq!(hosts.key_server.keys(), keys);

    hosts.scene("the new pool has a retained volume");
    kept.wait_for_divergence();
    // From now on, a change of the clone's key must spare the old version.
    hosts.ok(
        FIRST,
        "zfs get -Ho property -s local all tank/csi/keys | grep key-in-pool",
    );
    kept.wait_for_new_replica();
    hosts.ok(FIRST, &format!("zvolt trash purge {} --yes", kept.id));
    WAIT.until("the old copy is purged", || kept.diverged_copy().is_none());
    kept.modify(&[("replicaPool", "none")]);
    kept.wait("its replica is gone", |v| v.status.copies.is_empty());
    hosts.controller(SECOND).delete(&kept.id).unwrap();
    export(SECOND, "depot");
    let since = hosts.ok(FIRST, "date +@%s");
    hosts.controller(FIRST).delete(&deleted_clone.id).unwrap();
    let has_judged = format!(
        "journalctl --since={} | grep -c 'is not deleted yet'; true",
        since.trim()
    );
    WAIT.until("the key is kept for later, or deleted", || {
        hosts.ok(FIRST, &has_judged).trim() != "0" || hosts.key_server.keys() != keys
    });
    import_second_pool(hosts.vm(SECOND), "");
    assert_eq!(hosts.key_server.keys(), keys);
}
