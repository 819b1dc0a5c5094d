//! What the agent of a new installation prepares before any volume (`--prepare-pool`), and what it leaves alone.

use zvolt_lab::fleet::{Member, REMOVE_EXPORTS, STORE};
use zvolt_lab::orchestrator::Wanted;

use crate::copies::WAIT;
use crate::fleet::{Fleet, lab};
use crate::full_pool::{Pool, on_host};

fn preparing(base: &str) -> Member<'static> {
    Member::storage(lab()).with_options(&format!("--prepare-pool {base}"))
}

/// Restarts the agent as one that the store has never heard of.
fn start_as_new_host(fleet: &Fleet, base: &str) {
    fleet.storage.stop().unwrap();
    on_host(&format!("rm -r {STORE}/storagenodes"));
    preparing(base).start().unwrap();
}

fn has_container() -> bool {
    on_host("zfs list -Hro name brim").contains("brim/csi")
}

fn wait_for_stored_keys() {
    WAIT.until("both nodes have their keys", || {
        let record = "unshare -m sh -c 'mount -t zfs brim/csi/access /mnt && grep node0 /mnt/record.json | grep -q node1'";
        lab().vm("storage0").ok(record)
    });
}

fn logins_of_node0() -> String {
    on_host("cat /sys/kernel/config/nvmet/subsystems/*:node0:*/allowed_hosts/*/dhchap_key | md5sum")
}

/// A node's new session makes the agent update the records of all pools.
fn update_records(fleet: &Fleet) {
    fleet.node0.stop().unwrap();
    fleet.node0.start().unwrap();
    WAIT.until("the node has a session", || {
        fleet
            .node0
            .log()
            .unwrap()
            .rsplit("starting")
            .next()
            .unwrap()
            .contains("connected to the agent")
    });
    fleet.storage.wait_for_keys().unwrap();
}

fn wanted(name: &str) -> Wanted {
    Wanted::named(name).size(32 << 20).parameter("pool", "brim")
}

fn use_a_volume(fleet: &Fleet) {
    let volume = fleet.create(&wanted("pvc-first"));
    volume.attach_and_mount("node0");
    volume.write("node0");
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn only_a_new_host_of_a_store_without_volumes_sets_up_its_pool() {
    let fleet = Fleet::fresh();
    let _pool = Pool::create(1);
    let fleet = fleet.with_storage(preparing("brim"));
    assert!(!has_container(), "the host has run before");
    let elsewhere = fleet.create(&Wanted::named("pvc-elsewhere"));
    start_as_new_host(&fleet, "brim");
    assert!(!has_container(), "the store has a volume");
    elsewhere.delete();
    for wrong in ["absent", "brim/absent", "brim/csi"] {
        start_as_new_host(&fleet, wrong);
        assert!(!has_container(), "{wrong}");
    }

    start_as_new_host(&fleet, "brim");
    let own_datasets = || on_host("zfs list -Ho name,refreservation,volmode -d 1 brim/csi");
    let prepared = own_datasets();
    use_a_volume(&fleet);
    assert_eq!(own_datasets(), prepared);
}

#[test]
fn the_first_volume_finishes_a_set_up_that_has_met_a_full_pool() {
    let fleet = Fleet::fresh();
    let _pool = Pool::create(1);
    on_host(
        "zfs create -u -o reservation=$(($(zfs list -Hpo available brim) - (2 << 20))) brim/taken",
    );
    start_as_new_host(&fleet, "brim");
    assert!(has_container());
    on_host("zfs destroy brim/taken");
    WAIT.until("the free space is reported", || {
        fleet.controller.create(&wanted("pvc-first"))
    });
    use_a_volume(&fleet);
    let history = on_host("zpool history -i brim | grep txg:");
    let (before_volume, _) = history.split_once("pvc-").unwrap();
    let reserves = |line: &str| line.contains("csi/reserve") && line.contains("refreservation=");
    assert!(before_volume.lines().any(reserves), "{history}");
}

#[test]
fn a_backup_takes_the_place_of_what_a_new_installation_has_created() {
    let fleet = Fleet::fresh();
    let old = Pool::create(1);
    let volume = fleet.create(&wanted("pvc-sent"));
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");
    on_host("zfs snapshot -r brim/csi@sent && zfs send -R brim/csi@sent > /var/tmp/sent");
    volume.delete();
    drop(old);

    for receive in [
        "zfs rename brim/csi brim/csi.unused && zfs receive -u",
        "zfs destroy -r brim/csi && zfs receive -u",
        "zfs receive -Fu",
    ] {
        let _new = Pool::create(1);
        on_host(REMOVE_EXPORTS);
        start_as_new_host(&fleet, "brim");
        wait_for_stored_keys();
        on_host(&format!(
            "{receive} brim/csi < /var/tmp/sent && zfs destroy -r brim/csi@sent && \
             zvolt adopt brim --node-id storage0 --store {STORE} --replica --yes"
        ));
        let counter = on_host("zfs get -Ho value zfs.csi.randomvariable.co.uk:namespaces brim/csi");
        assert!(
            counter.trim().parse::<u32>().unwrap() > 1 << 20,
            "{counter}"
        );
        WAIT.until("the node is admitted", || volume.attach("node1"));
        volume.attach_and_mount("node1");
        assert_eq!(volume.read("node1"), sum);

        // The keys that the node has logged in with must be those on disk (rule 17).
        let keys = "md5sum /sys/kernel/config/nvmet/hosts/*node1*/dhchap_key";
        let before = on_host(keys);
        fleet.storage.stop().unwrap();
        fleet.storage.start().unwrap();
        fleet.storage.wait_for_keys().unwrap();
        assert_eq!(on_host(keys), before, "{receive}");
        volume.unmount_and_detach("node1");
        volume.delete();
    }
    on_host("rm /var/tmp/sent");
    fleet.assert_clean();
}

#[test]
fn rule_17_a_mounted_node_keeps_its_key_while_the_container_has_another_name() {
    let mut fleet = Fleet::fresh();
    let _pool = Pool::create(1);
    fleet.create(&wanted("pvc-kept")).attach_and_mount("node0");
    let before = logins_of_node0();
    // The new agent finds the export in place.
    fleet.storage.stop().unwrap();
    fleet.start_storage();
    fleet.storage.wait_for_keys().unwrap();
    let kept = fleet.create(&wanted("pvc-kept"));

    on_host("zfs rename brim/csi brim/old");
    update_records(&fleet);
    let other = fleet.create(&wanted("pvc-other"));
    wait_for_stored_keys();
    other.delete();
    assert_eq!(logins_of_node0(), before);
    let sum = kept.write("node0");

    on_host("zfs rename brim/csi brim/new && zfs rename brim/old brim/csi");
    kept.unmount_and_detach("node0");
    kept.attach_and_mount("node1");
    assert_eq!(kept.read("node1"), sum);
    kept.unmount_and_detach("node1");
    kept.delete();
    fleet.assert_clean();
}

#[test]
fn unused_keys_do_not_replace_those_that_come_with_a_renamed_tree() {
    for has_had_a_volume in [false, true] {
        let fleet = Fleet::fresh();
        let _pool = Pool::create(1);
        let volume = fleet.create(&wanted("pvc-back"));
        volume.attach("node0").unwrap();
        let before = logins_of_node0();
        volume.detach("node0").unwrap();
        fleet.storage.stop().unwrap();
        on_host(REMOVE_EXPORTS);
        on_host(&format!(
            "zfs rename brim/csi brim/old && rm -r {STORE}/volumes"
        ));
        start_as_new_host(&fleet, "brim");
        wait_for_stored_keys();

        if has_had_a_volume {
            fleet.create(&wanted("pvc-between")).delete();
            on_host("zfs rename brim/csi brim/unused");
            update_records(&fleet);
        } else {
            on_host("pkill -STOP -x zvolt && zfs rename brim/csi brim/unused");
        }
        on_host(&format!(
            "zfs rename brim/old brim/csi; pkill -CONT -x zvolt && zvolt adopt brim --node-id storage0 --store {STORE} --yes"
        ));
        update_records(&fleet);
        WAIT.until("the node is admitted", || volume.attach("node0"));
        assert_eq!(logins_of_node0(), before, "{has_had_a_volume}");
        volume.detach("node0").unwrap();
        volume.delete();
        fleet.assert_clean();
    }
}

#[test]
fn the_first_connect_to_a_closed_host_waits_for_no_module() {
    let fleet = Fleet::fresh();
    on_host("modprobe -r crypto_null");
    let fleet = fleet.with_storage(Member::storage(lab()).with_access(Some("closed")));
    let volume = fleet.create(&Wanted::named("pvc-first"));
    let modules = || on_host("cut -d ' ' -f 1 /proc/modules");
    let before = modules();
    volume.attach_and_mount("node0");
    assert_eq!(modules(), before);
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}
