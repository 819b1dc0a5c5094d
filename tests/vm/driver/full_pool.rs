//! The limit that keeps a pool from running full, and the way out of a full one: delete files and trim, or send it to larger disks.

use serde_json::Value;
use tonic::Code;
use zvolt_lab::fleet::{Member, REMOVE_EXPORTS, STORE, scrub};
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::wait::accept;

use crate::copies::WAIT;
use crate::fleet::{Fleet, lab};

const MIB: u64 = 1 << 20;

pub(crate) fn on_host(script: &str) -> String {
    lab().vm("storage0").ok(script).unwrap()
}

fn bytes(property: &str, dataset: &str) -> u64 {
    let text = on_host(&format!("zfs get -Hpo value {property} {dataset}"));
    text.trim().parse().unwrap()
}

/// The pool `brim`.
pub(crate) struct Pool;

impl Pool {
    pub(crate) fn create(gibibytes: u32) -> Self {
        on_host(&format!(
            "truncate -s {gibibytes}G /var/tmp/brim.img && zpool create -f -O compression=off brim /var/tmp/brim.img"
        ));
        Self
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for machine in ["node0", "node1", "storage0"] {
                drop(scrub(lab().vm(machine)));
            }
        }
        let destroy = "udevadm settle; for _ in $(seq 20); do zpool destroy -f brim && break; sleep 0.5; done; rm -f /var/tmp/brim.*";
        drop(lab().vm("storage0").run(destroy));
    }
}

/// Fills a volume below `base` until its journal is aborted, and empties it again on another node. `reserve` is the one that has to help.
fn fill_and_empty(fleet: &Fleet, base: &str, reserve: &str, while_full: impl Fn()) {
    let wanted = Wanted::named("pvc-brim").size(128 << 20);
    let volume = fleet.create(&wanted.parameter("pool", base));
    let reserve = on_host(&format!("zfs list -Ho name -r brim | grep -x '{reserve}'"));
    let held = || bytes("refreservation", reserve.trim());
    let before = held();
    assert!(before >= 32 * MIB, "{before}");
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    let target = volume.target();
    let node = fleet.vm("node0");
    let append = format!(
        "cd {target} && dd if=/dev/zero of=fill bs=1M count=24 oflag=append conv=notrunc,fsync"
    );
    node.ok(&append).unwrap();
    on_host(&format!(
        "zpool sync brim && zfs create -o canmount=off -o reservation=$(($(zfs list -Hpo available {base}) - (4 << 20))) {base}/taken"
    ));
    WAIT.until("the journal is aborted", || {
        node.run(&format!("{append}; sync -f .; touch x"))
            .unwrap()
            .status
            != 0
    });
    volume.unmount_and_detach("node0");
    while_full();

    WAIT.until("the node is admitted", || volume.attach("node1"));
    volume.attach_and_mount("node1");
    assert!(held() < before);
    assert_eq!(volume.read("node1"), sum);
    let clean_up = format!("cd {target} && rm fill && sync -f . && fstrim .");
    fleet.vm("node1").ok(&clean_up).unwrap();
    WAIT.until("the space comes back", || {
        accept(bytes("available", base) + held(), |all| {
            *all > before + 16 * MIB
        })
    });
    volume.unmount_and_detach("node1");
    WAIT.until("the reserve is taken back", || held() == before);
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn a_pool_is_set_up_once_and_in_few_transaction_groups_for_its_first_volumes() {
    let fleet = Fleet::fresh();
    let _pool = Pool::create(1);
    let create = |name| fleet.create(&Wanted::named(name).size(32 << 20).parameter("pool", "brim"));
    let volumes = std::thread::scope(|scope| {
        let threads = ["pvc-a", "pvc-b", "pvc-c"].map(|name| scope.spawn(move || create(name)));
        threads.map(|thread| thread.join().unwrap())
    });
    let listed = on_host("zfs list -Hpo createtxg -s createtxg -d 1 brim/csi | tail -n +2");
    let groups = Vec::from_iter(listed.lines().map(|line| line.parse::<usize>().unwrap()));
    assert_eq!(groups.len(), 7, "{listed}");
    // In turn, each dataset would take two groups: one to be created, and one for its properties.
    assert!(groups[6] - groups[0] < groups.len(), "{listed}");
    let history = on_host("zpool history -i brim | grep txg:");
    let (before_volumes, _) = history.split_once("pvc-").unwrap();
    for change in ["volmode=", "snapdev=", "refreservation=67108864"] {
        assert_eq!(
            before_volumes.matches(change).count(),
            1,
            "{change} {history}"
        );
    }
    for volume in volumes {
        volume.delete();
    }
    fleet.assert_clean();
}

#[test]
fn fault_files_are_deleted_and_keys_are_written_in_a_full_pool() {
    let fleet = Fleet::fresh();
    let _pool = Pool::create(1);
    fill_and_empty(&fleet, "brim", "brim/csi/reserve", || {
        // The same calls as for the key of a new node.
        on_host(
            "unshare -m sh -c 'mount -t zfs brim/csi/access /mnt && cd /mnt && echo 1 > a && sync a && mv a b && sync .'",
        );
        let found: Value = serde_json::from_str(&on_host("zvolt space brim -o json")).unwrap();
        let used = |kind: &str| found[0]["used"][kind].as_u64().unwrap() / MIB;
        assert!((24..64).contains(&used("volumes")), "{found:#}");
        assert!(used("unusedReservations") > 500, "{found:#}");
        let findings = on_host("zvolt doctor -o json; [ $? = 2 ]");
        assert!(
            findings.contains("unused reservations: brim/taken"),
            "{findings}"
        );
    });
}

#[test]
fn fault_files_are_deleted_below_a_full_quota() {
    let fleet = Fleet::fresh();
    let _pool = Pool::create(1);
    on_host("zfs create -o mountpoint=none -o quota=640M brim/k8s");
    on_host("zfs set refquota=10M brim");
    fill_and_empty(&fleet, "brim/k8s", "brim/k8s/csi-.*/reserve", || {
        let found: Value = serde_json::from_str(&on_host("zvolt space brim -o json")).unwrap();
        assert!(found[0]["free"].as_u64() > Some(32 * MIB), "{found:#}");
        let findings = on_host("zvolt doctor; [ $? = 2 ]");
        assert!(
            findings.contains("zfs set quota=SIZE brim/k8s"),
            "{findings}"
        );
    });
}

#[test]
fn a_pool_that_was_sent_to_new_disks_is_adopted_and_serves_its_volumes() {
    let fleet = Fleet::fresh();
    let old = Pool::create(1);
    let wanted = Wanted::named("pvc-sent").size(64 << 20);
    let volume = fleet.create(&wanted.parameter("pool", "brim"));
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");
    fleet.storage.stop().unwrap();
    on_host(REMOVE_EXPORTS);
    on_host("zfs snapshot -r brim/csi@sent && zfs send -R brim/csi@sent > /var/tmp/sent");
    drop(old);

    let _new = Pool::create(1);
    on_host(
        "zfs receive -u brim/csi < /var/tmp/sent && rm /var/tmp/sent && zfs destroy -r brim/csi@sent",
    );
    // In a stream, a volume can come before the keys.
    on_host("zfs rename brim/csi/access brim/later");
    fleet.storage.start().unwrap();
    volume.attach("node1").expect_err("it is not adopted");
    fleet.storage.stop().unwrap();
    on_host("zfs rename brim/later brim/csi/access");
    on_host(&format!(
        "zvolt adopt brim --node-id storage0 --store {STORE} --replica --yes"
    ));
    fleet.storage.start().unwrap();
    WAIT.until("the node is admitted", || volume.attach("node1"));
    volume.attach_and_mount("node1");
    assert_eq!(volume.read("node1"), sum);
    volume.unmount_and_detach("node1");
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn a_running_agent_finds_the_trash_of_a_pool_that_was_sent_to_new_disks() {
    let fleet = Fleet::fresh();
    let old = Pool::create(1);
    let wanted = |name| Wanted::named(name).size(64 << 20).parameter("pool", "brim");
    let volume = fleet.create(&wanted("pvc-sent").parameter("keepDeleted", "7d"));
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");
    volume.delete();
    on_host("zfs snapshot -r brim/csi@sent && zfs send -R brim/csi@sent > /var/tmp/sent");
    drop(old);

    let _new = Pool::create(1);
    on_host(
        "zfs receive -u brim/csi < /var/tmp/sent && rm /var/tmp/sent && zfs destroy -r brim/csi@sent",
    );
    // The agent searches a pool for its trash when it has reported it.
    let guid = on_host("zpool get -Hpo value guid brim");
    WAIT.until("the new pool is reported", || {
        let search = format!("grep -rq {} {STORE}/storagenodes", guid.trim());
        lab().vm("storage0").ok(&search)
    });
    on_host(&format!(
        "zvolt adopt brim --node-id storage0 --store {STORE} --replica --yes"
    ));
    on_host(&format!("zvolt trash restore pvc-sent --store {STORE}"));
    volume.attach_and_mount("node1");
    assert_eq!(volume.read("node1"), sum);
    volume.unmount_and_detach("node1");
    volume.delete();
    on_host("zvolt trash purge --all --yes");
    crate::trash::wait_until_empty(&fleet);
    fleet.assert_clean();
}

/// A stream without properties leaves the container as every `zfs receive` has it for its first moments.
#[test]
fn the_agent_creates_nothing_in_a_container_that_has_just_been_received() {
    let fleet = Fleet::fresh();
    let _pool = Pool::create(1);
    fleet.storage.stop().unwrap();
    on_host(
        "zfs create -u brim/old && zfs snapshot brim/old@sent && zfs send brim/old@sent | zfs receive -u brim/csi",
    );
    fleet.storage.start().unwrap();
    WAIT.until("the agent has claimed the pool", || {
        on_host("zfs get -s local all brim/csi").contains(":owner")
    });
    let datasets = on_host("sleep 10; zfs list -Hro name brim/csi");
    assert_eq!(datasets.trim(), "brim/csi");
    fleet.storage.wait_for_keys().unwrap();

    let wanted = Wanted::named("pvc-first").size(64 << 20);
    let volume = fleet.create(&wanted.parameter("pool", "brim"));
    volume.attach_and_mount("node0");
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn the_limit_on_overcommitment_refuses_a_volume_and_an_expansion_until_another_is_deleted() {
    let limited = Member::storage(lab()).with_options("--overcommit-limit 150");
    let fleet = Fleet::fresh().with_storage(limited);
    let _pool = Pool::create(1);
    // The pool has room for about 700 MiB.
    let wanted = |name, mebibytes: i64| {
        let raw = Wanted::named(name).fs("raw");
        raw.size(mebibytes << 20).parameter("pool", "brim")
    };
    let first = fleet.create(&wanted("pvc-first", 650));
    let second = fleet.create(&wanted("pvc-second", 300));

    let third = fleet.controller.create(&wanted("pvc-third", 500));
    for refusal in [third.unwrap_err(), second.expand(650 << 20).unwrap_err()] {
        assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
        assert!(refusal.message().contains("overcommit"), "{refusal}");
    }
    assert!(!on_host("zfs list -r brim").contains("pvc-third"));
    assert_eq!(bytes("volsize", "brim/csi/block/pvc-second"), 300 * MIB);

    first.delete();
    assert_eq!(second.expand(650 << 20).unwrap(), 650 << 20);
    second.delete();
    fleet.assert_clean();
}
