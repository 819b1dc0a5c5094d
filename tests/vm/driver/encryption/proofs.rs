//! What must not cost a key: datasets that are moved or copied by hand, and a server that answers late.

use std::thread;
use std::time::Duration;

use tonic::Code;
use zvolt_lab::fleet::STORE;
use zvolt_lab::openbao::Fault;
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::wait::{Wait, accept};

use super::{FOLDER, assert_keys_load, encrypted, forget_keys, start};
use crate::fleet::{Fleet, SOON, assert_refused, retry_while_busy};
use crate::hung_pool::Hung;
use crate::snapshots::make_from;

const BLOCK: &str = "tank/csi/block";
const KEY: &str = "zfs.csi.randomvariable.co.uk:key";

fn on_storage(fleet: &Fleet, command: &str) -> String {
    let out = fleet.vm("storage0").ok(command).unwrap();
    out.trim().to_owned()
}

/// Loads the key of a dataset by hand, as docs/access.md says, with only its user property or its `keylocation`. The key is in
/// the KV store.
fn load_by_hand(fleet: &Fleet, server: &str, dataset: &str, property: &str) -> bool {
    let script = format!(
        r#"record=$(zfs get -H -o value {property} {dataset}); record=${{record#*kv/}}
        exec 3<>/dev/tcp/127.0.0.1/{port}
        printf 'GET /v1/kv/data/%s?version=%s HTTP/1.0\r\nX-Vault-Token: root\r\n\r\n' "${{record%#*}}" "${{record#*#}}" >&3
        grep -oP '"key":"\K[^"]+' <&3 | base64 -d | zfs load-key -L prompt {dataset}"#,
        port = server.rsplit(':').next().unwrap()
    );
    fleet.vm("storage0").run(&script).unwrap().status == 0
}

#[test]
fn rule_15_a_key_stays_for_datasets_that_were_renamed_or_promoted_by_hand() {
    let (server, fleet) = start();
    let wanted = |name: &str| encrypted(name).parameter("encryption", "kv");
    let source = fleet.create(&wanted("pvc-source"));
    let own = format!("{BLOCK}/pvc-source");
    on_storage(&fleet, &format!("zfs rename {own} tank/aside"));
    let from = ContentSource::Volume(&source.id);
    let failed = fleet.controller.create_from(&wanted("pvc-clone"), from);
    assert_refused(failed, Code::NotFound, &["has no dataset"]);
    on_storage(&fleet, &format!("zfs rename tank/aside {own}"));
    assert_keys_load(&[&source]);

    on_storage(
        &fleet,
        &format!("zfs snapshot {own}@mine && zfs clone {own}@mine tank/mine"),
    );
    source.delete();
    let listed = on_storage(&fleet, "zvolt trash list pvc-source");
    assert!(listed.contains("zfs promote tank/mine"), "{listed}");
    on_storage(&fleet, "zfs promote tank/mine");
    crate::trash::wait_until_empty(&fleet);
    SOON.until("the agent keeps the key", || {
        accept(fleet.storage.log().unwrap(), |log| {
            log.contains("tank/mine is encrypted with it")
        })
    });
    forget_keys(&fleet);
    assert!(load_by_hand(
        &fleet,
        &server.url(),
        "tank/mine",
        "keylocation"
    ));
    on_storage(&fleet, "udevadm settle; zfs destroy -r tank/mine");
    fleet.assert_clean();
}

/// The first of two changes gets its new key so late that the second would overtake it.
#[test]
fn rule_15_two_changes_of_one_key_at_once_leave_the_one_that_zfs_has() {
    let (server, fleet) = start();
    let source = fleet.create(&encrypted("pvc-source"));
    let from = ContentSource::Volume(&source.id);
    let clone = make_from(&fleet, &encrypted("pvc-clone"), from);
    let late = Fault::AnswersLate("POST transit/datakey/", Duration::from_secs(8));
    server.set_fault(late);
    server.take_requests();
    thread::scope(|scope| {
        let first = scope.spawn(|| source.modify("keyRotation", "1").unwrap());
        while !first.is_finished() && !server.take_requests().iter().any(|r| r.contains("datakey"))
        {
            thread::park_timeout(Duration::from_millis(50));
        }
        clone.modify("keyRotation", "1").unwrap();
    });
    assert_keys_load(&[&source, &clone]);
    source.delete();
    clone.delete();
    assert_eq!(server.keys(), [""; 0]);
    fleet.assert_clean();
}

/// The pool takes longer to commit the new key than the helper process may run, and than a reconcile may take.
#[test]
#[allow(clippy::disallowed_methods, reason = "an outage takes its time")]
fn a_rotation_on_a_slow_pool_changes_the_key_once() {
    let (server, fleet) = start();
    let hung = Hung::make(fleet.vm("storage0"));
    let volume = fleet.create(&encrypted("pvc-slow").parameter("pool", "hung"));
    let records = || {
        let get = format!("zfs get -H -o value keylocation,{KEY} hung/csi/block/pvc-slow");
        on_storage(&fleet, &get)
    };
    let (before, keys) = (records(), server.data_keys().len());
    let late = Fault::AnswersLate("POST transit/datakey/", Duration::from_secs(8));
    server.set_fault(late);
    thread::scope(|scope| {
        scope.spawn(|| retry_while_busy(|| volume.modify("keyRotation", "1")));
        SOON.until("the new key is requested", || {
            accept(server.data_keys().len(), |now| *now > keys)
        });
        hung.hang();
        thread::sleep(Duration::from_secs(100));
        hung.resume();
    });
    assert_eq!(server.data_keys().len(), keys + 1);
    let after = records();
    let (location, property) = after.split_once('\n').unwrap();
    assert!(location.ends_with(property), "{after}");
    assert!(!before.contains(property), "{before}");
    assert_keys_load(&[&volume]);
    volume.delete();
    assert_eq!(server.keys(), [""; 0]);
    hung.undo();
    fleet.assert_clean();
}

/// ZFS commits the new key of a clone after the helper process has given up, and the clone is deleted before a retry.
#[test]
#[allow(clippy::disallowed_methods, reason = "an outage takes its time")]
fn a_rotation_that_is_given_up_leaves_the_record_of_the_key_that_zfs_has() {
    let (server, fleet) = start();
    let hung = Hung::make(fleet.vm("storage0"));
    let wanted = |name: &str| encrypted(name).parameter("pool", "hung");
    let source = fleet.create(&wanted("pvc-source"));
    let from = ContentSource::Volume(&source.id);
    let clone = make_from(&fleet, &wanted("pvc-clone"), from);
    let root = "hung/csi/block/pvc-source";
    let get = |name: &str| on_storage(&fleet, &format!("zfs get -H -o value {name} {root}"));
    let (before, keys) = (get("keylocation"), server.data_keys().len());
    let late = Fault::AnswersLate("POST transit/datakey/", Duration::from_secs(8));
    server.set_fault(late);
    // The call ends early, so that the deletion need not wait for it.
    let impatient = fleet.controller.within(Duration::from_secs(5));
    thread::scope(|scope| {
        scope.spawn(|| clone.modify_by(&impatient, "keyRotation", "1"));
        SOON.until("the new key is requested", || {
            accept(server.data_keys().len(), |now| *now > keys)
        });
        hung.hang();
        scope.spawn(|| retry_while_busy(|| fleet.controller.delete(&clone.id)));
        thread::sleep(Duration::from_secs(45));
        hung.resume();
    });
    assert_ne!(get("keylocation"), before);
    Wait::up_to(Duration::from_secs(120)).until("the user property has the new record", || {
        accept(get(KEY), |record| get("keylocation").ends_with(record))
    });
    let log = fleet.storage.log().unwrap();
    assert!(log.contains("two key records"), "a retry came first: {log}");
    assert_keys_load(&[&source]);
    source.delete();
    hung.undo();
    fleet.assert_clean();
}

#[test]
fn of_two_records_the_one_that_zfs_accepts_stays_in_the_user_property() {
    let (_server, fleet) = start();
    let get = |property: &str, name: &str| {
        let get = format!("zfs get -H -o value {property} {BLOCK}/{name}");
        on_storage(&fleet, &get)
    };
    let names = ["pvc-a", "pvc-b"];
    let volumes = names.map(|name| fleet.create(&encrypted(name).parameter("keyRetention", "1d")));
    let from = ContentSource::Volume(&volumes[1].id);
    let clone = make_from(&fleet, &encrypted("pvc-clone"), from);
    let (location, record) = (get("keylocation", "pvc-a"), get(KEY, "pvc-b"));
    for volume in &volumes {
        volume.modify("keyRotation", "1").unwrap();
    }
    let current = names.map(|name| get(KEY, name));
    fleet.storage.stop().unwrap();
    let outdate = format!(
        "zfs set 'keylocation={location}' {BLOCK}/pvc-a && zfs set '{KEY}={record}' {BLOCK}/pvc-b {BLOCK}/pvc-clone"
    );
    on_storage(&fleet, &outdate);
    fleet.storage.start().unwrap();
    // The clones are repaired after all roots.
    SOON.until("the clone has the new record", || {
        accept(get(KEY, "pvc-clone"), |record| *record == current[1])
    });
    assert_eq!(names.map(|name| get(KEY, name)), current);
    assert_keys_load(&[&volumes[0], &volumes[1], &clone]);
    clone.delete();
    for volume in volumes {
        volume.delete();
    }
    fleet.assert_clean();
}

#[test]
fn key_records_are_repaired_beside_a_hung_pool_and_a_read_only_one() {
    let (_server, fleet) = start();
    let hung = Hung::make(fleet.vm("storage0"));
    let stuck = fleet.create(&encrypted("pvc-stuck").parameter("pool", "hung"));
    let volume = fleet.create(&encrypted("pvc-a").parameter("keyRetention", "1d"));
    let record = || on_storage(&fleet, &format!("zfs get -H -o value {KEY} {BLOCK}/pvc-a"));
    let outdate = format!("zfs set '{KEY}={}' {BLOCK}/pvc-a", record());
    volume.modify("keyRotation", "1").unwrap();
    let current = record();
    fleet.storage.stop().unwrap();
    on_storage(&fleet, &outdate);
    on_storage(
        &fleet,
        "truncate -s 128M /var/tmp/archive.img && zpool create -m none archive /var/tmp/archive.img && zpool export archive && \
         zpool import -d /var/tmp/archive.img -o readonly=on archive",
    );
    hung.hang();
    on_storage(&fleet, "setsid -f zfs set a:b=c hung &> /dev/null");
    fleet.storage.start().unwrap();
    let repaired = SOON.try_until("the record is repaired", || {
        accept(record(), |found| *found == current)
    });
    let log = fleet.storage.log().unwrap();
    hung.resume();
    on_storage(&fleet, "zpool export archive && rm /var/tmp/archive.img");
    let is_retried = |line: &str| line.contains("left for later") && line.contains("archive");
    assert!(
        repaired.is_ok() && !log.lines().any(is_retried),
        "{repaired:?}\n{log}"
    );
    volume.delete();
    stuck.delete();
    hung.undo();
    fleet.assert_clean();
}

#[test]
fn rule_15_a_replica_of_a_clone_alone_opens_also_after_its_key_was_changed() {
    let (server, fleet) = start();
    let wanted = |name: &str| encrypted(name).parameter("encryption", "kv");
    let source = fleet.create(&wanted("pvc-source").parameter("keyRetention", "1d"));
    let from = ContentSource::Volume(&source.id);
    let clone = make_from(&fleet, &wanted("pvc-clone"), from);
    let own = format!("{BLOCK}/pvc-clone");
    let record = || on_storage(&fleet, &format!("zfs get -H -o value {KEY} {own}"));
    let whole = record();
    // The agent completes the record of a clone that an older version has made.
    let (reference, _) = whole.split_once('#').expect("the whole record");
    fleet.storage.stop().unwrap();
    on_storage(&fleet, &format!("zfs set {KEY}={reference} {own}"));
    fleet.storage.start().unwrap();
    let is_whole = format!("[ $(zfs get -H -o value {KEY} {own}) = '{whole}' ]");
    let wait = format!("for _ in $(seq 60); do {is_whole} && exit; sleep 0.5; done; false");
    on_storage(&fleet, &wait);
    // The streams are outside the pool while the key is changed, as a replica on another host is.
    let send = |name: &str| {
        let send = format!("zfs send -w -p {own}@{name} > /var/tmp/{name}");
        let all = format!("zfs snapshot {own}@{name} && {send} && zfs destroy {own}@{name}");
        on_storage(&fleet, &all);
    };
    send("before");
    clone.modify("keyRotation", "1").unwrap();
    assert_ne!(record(), whole);
    send("after");
    for name in ["before", "after"] {
        let replica = format!("tank/{name}");
        on_storage(&fleet, &format!("zfs receive {replica} < /var/tmp/{name}"));
        assert!(load_by_hand(&fleet, &server.url(), &replica, KEY), "{name}");
    }
    assert_keys_load(&[&source, &clone]);
    source.delete();
    clone.delete();
    assert_eq!(server.keys().len(), 1, "the replicas in the pool have it");
    let notes = "tank/csi/keys";
    on_storage(
        &fleet,
        &format!(
            "for d in tank/before tank/after {notes}; do zfs destroy -r $d; done; rm /var/tmp/{{before,after}}"
        ),
    );
    fleet.assert_clean();
}

#[test]
fn closed_the_printed_policy_covers_the_keys_of_a_pool_but_not_of_replicas() {
    let (server, fleet) = start();
    let print = || on_storage(&fleet, "zvolt openbao-policy tank");
    let token = server.create_token(&print());
    on_storage(&fleet, &format!("echo {token} > {FOLDER}/token"));
    let volume = fleet.create(&encrypted("pvc-own"));
    volume.modify("keyRotation", "1").unwrap();
    assert_keys_load(&[&volume]);
    volume.delete();
    assert_eq!(server.keys(), [""; 0]);

    let note = "zfs.csi.randomvariable.co.uk:note";
    on_storage(
        &fleet,
        &format!(
            "set -e; zfs create -o mountpoint=none -o {KEY}=kv/zvolt/foreign#1 tank/older; zfs snapshot tank/older@s; \
             zfs send -p tank/older@s | zfs receive tank/replica; zfs set {KEY}=kv/zvolt/older#1 tank/older; \
             zfs set {note}='kv/zvolt/noted 1:2' tank/csi/keys"
        ),
    );
    let policy = print();
    on_storage(
        &fleet,
        &format!(
            "zfs destroy -r tank/older && zfs destroy -r tank/replica && zfs inherit {note} tank/csi/keys"
        ),
    );
    let has = |name: &str| policy.contains(&format!("\"kv/+/zvolt/{name}\""));
    assert!(has("older") && has("noted") && !has("foreign"), "{policy}");
    fleet.assert_clean();
}

/// The store and the original are lost, and a clone was sent alone, with its snapshot.
#[test]
fn slow_rule_15_an_adopted_replica_has_its_snapshots_and_no_key_goes_that_is_needed() {
    let (server, fleet) = start();
    let wanted = |name: &str| encrypted(name).parameter("encryption", "kv");
    let source = fleet.create(&wanted("pvc-source"));
    let clone = make_from(
        &fleet,
        &wanted("pvc-clone"),
        ContentSource::Volume(&source.id),
    );
    let snapshot = fleet.controller.create_snapshot("snap", &clone.id).unwrap();
    let own = format!("{BLOCK}/pvc-clone");
    fleet.storage.stop().unwrap();
    on_storage(
        &fleet,
        &format!(
            "set -e; rm -r {STORE}; zfs send -w -p $(zfs list -H -t snapshot -o name {own}) > /var/tmp/replica; \
             udevadm settle; zfs destroy -R {BLOCK}/pvc-source; zfs receive {own} < /var/tmp/replica; rm /var/tmp/replica"
        ),
    );
    let adopt = format!("zvolt adopt --node-id storage0 --store {STORE} --replica --yes");
    let said = on_storage(&fleet, &adopt);
    assert!(said.contains("gets the deletionPolicy Retain"), "{said}");
    fleet.storage.start().unwrap();
    // The nodes have got new tickets. Their new keys must be in the pool before its checkpoint.
    fleet.storage.wait_for_keys().unwrap();
    let controller = fleet.storage.csi().unwrap();
    assert_keys_load(&[&clone]);
    controller.delete_snapshot(&snapshot.snapshot_id).unwrap();
    assert_eq!(
        on_storage(&fleet, &format!("zfs list -H -t snapshot {own}")),
        ""
    );

    // The key is changed after a checkpoint, and the pool is rewound to that.
    on_storage(&fleet, "zpool checkpoint tank");
    let record = || on_storage(&fleet, &format!("zfs get -H -o value {KEY} {own}"));
    let before = record();
    clone.modify("keyRotation", "1").unwrap();
    assert_ne!(record(), before);
    fleet.storage.stop().unwrap();
    on_storage(
        &fleet,
        "zpool export tank && zpool import --rewind-to-checkpoint tank",
    );
    assert_eq!(record(), before);
    assert!(load_by_hand(&fleet, &server.url(), &own, KEY));
    fleet.storage.start().unwrap();
    assert_keys_load(&[&clone]);

    fleet.storage.csi().unwrap().delete(&clone.id).unwrap();
    assert_eq!(server.keys().len(), 1, "its original may still have it");
    on_storage(&fleet, &format!("udevadm settle; zfs destroy {own}"));
    fleet.assert_clean();
}

/// The question may be answered long after it was asked.
#[test]
fn rule_15_an_orphan_that_has_got_a_node_meanwhile_is_not_removed() {
    let fleet = Fleet::fresh();
    let script = r#"cd /sys/kernel/config/nvmet
        prefix=nqn.2026-11.uk.co.randomvariable.csi.zfs; own=subsystems/$prefix:pvc-late; host=hosts/$prefix.host:node0
        mkdir $own $host; rm -f /tmp/asked
        {
            for _ in $(seq 300); do grep -qs 'Remove it' /tmp/asked && break; sleep 0.1; done
            ln -s $PWD/$host $own/allowed_hosts/; echo y
        } | zvolt orphans --fix > /tmp/asked 2>&1
        cat /tmp/asked; rm $own/allowed_hosts/* && rmdir $own && echo it was still there; rmdir $host; true"#;
    let said = on_storage(&fleet, script);
    assert!(said.contains("has changed meanwhile"), "{said}");
    assert!(said.contains("it was still there"), "{said}");
    fleet.assert_clean();
}
