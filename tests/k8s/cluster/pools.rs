//! A pool on a disk that two storage hosts share moves between them, and its pods go on.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use zvolt::store::conformance::unreadable_status;
use zvolt_bench::job::RAW;
use zvolt_lab::Vm;
use zvolt_lab::chart::NAMESPACE;
use zvolt_lab::fleet::{Member, REMOVE_EXPORTS};
use zvolt_lab::orchestrator::{SHARED, Wanted};

use super::adopt::{ADMIN, install_admin_kubeconfig};
use super::fixture::{FS, Volume, driver_objects};
use super::pair::{
    ADDRESS, MAPPED, POOL, Pair, fail_disk, has_address, has_event, pool_object, restore_disk,
};
use crate::fixture::machines::lab;
use crate::hung_pool::Hung;
use crate::plane::{Api, GROUP, block_on, plane};

#[test]
fn a_pool_moves_there_and_back_while_pods_write() {
    let pair = Pair::new(|agent| agent);
    // The NFS servers of both hosts have volumes that stay: the node must not mix up their connections with that of the pool.
    let written = ["pvc-stays-0", "pvc-stays-1"].map(|name| pair.write_in("tank", name, SHARED));
    let mut written = Vec::from(written);
    written.extend(
        [("pvc-ext4", FS), ("pvc-raw", RAW), ("pvc-nfs", SHARED)]
            .map(|(name, fs_type)| pair.write_to(name, fs_type)),
    );
    let base = format!("{POOL}/k8s");
    pair.agents[0]
        .vm()
        .ok(&format!("zfs create {base}"))
        .unwrap();
    written.push(pair.write_in(&base, "pvc-below", FS));
    for host in ["storage1", "storage0"] {
        for (_, writer) in &written {
            writer.wait_for_progress().unwrap();
            writer.take_pause().unwrap();
        }
        pair.move_to(host);
        for (volume, writer) in &written {
            writer.wait_for_progress().unwrap();
            println!(
                "{} paused for {:?}",
                volume.id,
                writer.take_pause().unwrap()
            );
        }
    }
    for (volume, writer) in written {
        writer.finish_and_check(lab()).unwrap();
        volume.unmount_and_detach("node0");
        volume.delete();
    }
}

/// Starts a move to storage1. The export of the pool fails, after all exports of its volumes are gone.
fn fail_a_move(pair: &Pair) {
    let first = pair.agents[0].vm();
    let own = format!("zfs create -o mountpoint=/run/own {POOL}/own");
    first.ok(&own).unwrap();
    let user = "cd /run/own && touch used && while [ -e used ]; do sleep 1; done";
    let user = first.spawn(user).unwrap();
    pair.try_move_to("storage1", 1).unwrap_err();
    pair.wait_until("the move is given up", || has_event("given up"));
    first.ok("rm /run/own/used").unwrap();
    user.wait().unwrap();
}

fn set_status(volume: &Volume<'_>, status: &Value) {
    let target = driver_objects(&format!("volumes/{}/status", volume.id));
    let patch = json!({ "status": status });
    block_on(async { Api::new().await.send("PATCH", &target, &patch).await });
}

/// The next host could not export that volume, so its pods would fail.
#[test]
fn slow_a_pool_stays_while_one_of_its_volumes_cannot_be_read() {
    let pair = Pair::new(|agent| agent);
    let (volume, writer) = pair.write_to("pvc-odd", SHARED);
    writer.wait_for_progress().unwrap();
    pair.agents[0].stop().unwrap();
    set_status(&volume, &unreadable_status());
    // Then only its spec says where it is.
    set_status(&volume, &json!({"poolGUID": null}));
    pair.agents[0].start().unwrap();
    pair.try_move_to("storage1", 1).unwrap_err();
    let is_refused = || has_event(&format!("volume {} cannot be read", volume.id));
    pair.wait_until("the move ends", || {
        is_refused() || pool_object()["status"]["node"] == "storage1"
    });
    writer.wait_for_progress().unwrap();
    assert!(is_refused(), "{}", pair.logs());

    set_status(&volume, &json!({"filesystemUUID": null}));
    pair.wait_for_host("storage1");
    writer.finish_and_check(lab()).unwrap();
    volume.unmount_and_detach("node0");
    volume.delete();
}

/// A takeover cannot wait as a move does, because all other volumes of the pool would hang meanwhile.
#[test]
fn slow_outage_a_takeover_loses_no_confirmed_write_of_a_damaged_volume() {
    let pair = Pair::new(Member::taking_over);
    let (odd, odd_writer) = pair.write_to("pvc-odd", FS);
    let without_guid =
        [("pvc-ext4", FS), ("pvc-nfs", SHARED)].map(|(name, fs_type)| pair.write_to(name, fs_type));
    odd_writer.wait_for_progress().unwrap();
    pair.agents[0].stop().unwrap();
    set_status(&odd, &unreadable_status());
    for (volume, _) in &without_guid {
        set_status(volume, &json!({"poolGUID": null}));
    }
    pair.agents[0].vm().kill().unwrap();
    pair.wait_for_host("storage1");
    pair.restart(0);
    for (volume, writer) in without_guid {
        writer.finish_and_check(lab()).unwrap();
        volume.unmount_and_detach("node0");
        volume.delete();
    }

    let written = odd_writer.wait_for_failure().unwrap();
    set_status(&odd, &json!({"filesystemUUID": null}));
    let second = pair.agents[1].vm();
    install_admin_kubeconfig(second);
    let adopt = format!(
        "zvolt adopt --node-id storage1 --namespace {NAMESPACE} --kubeconfig {ADMIN} --yes"
    );
    second.ok(&adopt).unwrap();
    odd.unmount_and_detach("node0");
    odd.attach_and_mount("node0");
    written.check(lab().vm("node0"), &odd.target()).unwrap();
    odd.unmount_and_detach("node0");
    odd.delete();
}

/// The new host can end a mount only after the controller has given it the Volume.
#[test]
fn slow_rule_14_a_pool_that_arrives_rewound_serves_no_old_mount_of_a_share() {
    let pair = Pair::new(|agent| agent);
    let (volume, writer) = pair.write_to("pvc-nfs", SHARED);
    let [first, second] = pair.agents.each_ref().map(|agent| agent.vm());
    first.ok(&format!("zpool checkpoint {POOL}")).unwrap();
    writer.wait_for_progress().unwrap();
    first.kill().unwrap();
    let written = writer.written().unwrap();
    pair.cluster.controller.while_paused(|| {
        let import = format!("zpool import -f --rewind-to-checkpoint {POOL}");
        second.ok(&import).unwrap();
        pair.wait_until("the pool is served", || has_address(second));
        std::thread::sleep(Duration::from_secs(45));
        let goes_on = writer.confirmed().unwrap() > written;
        assert!(!goes_on, "the old mount goes on without its writes");
    });
    writer.wait_for_failure().unwrap();
    pair.restart(0);
    volume.unmount_and_detach("node0");
    volume.attach_and_mount("node0");
    let write = format!("echo new > {0}/file && sync {0}/file", volume.target());
    lab().vm("node0").ok(&write).unwrap();
    volume.unmount_and_detach("node0");
    volume.delete();
}

/// The fence waits, because its node also has a request that hangs in another pool.
#[test]
fn slow_a_pool_moves_while_the_fence_of_one_of_its_shares_waits() {
    let pair = Pair::new(|agent| agent);
    let first = pair.agents[0].vm();
    let hung = Hung::make(first);
    pair.wait_until("the pool is known", || {
        let host = block_on(async {
            Api::new()
                .await
                .get(&driver_objects("storagenodes/storage0"))
                .await
        });
        host["status"]["pools"].to_string().contains("\"hung\"")
    });
    let (fenced, fenced_writer) = pair.write_to("pvc-fenced", SHARED);
    let (stuck, stuck_writer) = pair.write_in("hung", "pvc-stuck", SHARED);
    fenced_writer.wait_for_progress().unwrap();
    hung.hang();
    let is_stuck = "for _ in 1 2 3; do sleep 1; ps -o stat= -C nfsd | grep -q D || exit; done";
    pair.wait_until("a request hangs", || first.ok(is_stuck).is_ok());
    let hasty = pair.cluster.controller.csi.within(Duration::from_secs(10));
    let fence = || hasty.controller_unpublish(&fenced.id, "node0");
    fence().expect_err("the fence has not waited");
    // This agent has never exported the share.
    pair.agents[0].stop().unwrap();
    pair.agents[0].start().unwrap();
    fence().expect_err("the new agent has not waited");

    fail_a_move(&pair);
    pair.move_to("storage0");
    pair.move_to("storage1");
    fenced.detach("node0");
    fenced_writer.wait_for_failure().unwrap();
    // The export has ended the fence, although the request still hangs.
    pair.move_to("storage0");
    fenced.attach("node1").unwrap();
    fenced.detach("node1");

    hung.resume();
    stuck_writer.finish_and_check(lab()).unwrap();
    stuck.unmount_and_detach("node0");
    stuck.delete();
    fenced.unmount_on("node0");
    fenced.delete();
    hung.undo();
}

#[test]
fn outage_a_pool_is_taken_over_when_its_host_loses_power() {
    let pair = Pair::new(Member::taking_over);
    let written = [("pvc-ext4", FS), ("pvc-raw", RAW), ("pvc-nfs", SHARED)]
        .map(|(name, fs_type)| pair.write_to(name, fs_type));
    let [first, second] = pair.agents.each_ref().map(|agent| agent.vm());
    let has_pool = |vm: &Vm| vm.run(&format!("zpool list {POOL}")).unwrap().status == 0;
    for (_, writer) in &written {
        writer.wait_for_progress().unwrap();
    }

    // Both hosts live, and do not see each other. ZFS finds that the first one still writes.
    first.cut_network().unwrap();
    std::thread::sleep(Duration::from_secs(45));
    assert!(has_pool(first) && !has_pool(second));
    first.restore_network().unwrap();
    for (_, writer) in &written {
        writer.wait_for_progress().unwrap();
        writer.take_pause().unwrap();
    }

    first.kill().unwrap();
    for (volume, writer) in &written {
        writer.wait_for_progress().unwrap();
        println!(
            "{} paused for {:?}",
            volume.id,
            writer.take_pause().unwrap()
        );
    }
    assert!(has_pool(second));

    // The first host comes back, and leaves the pool alone.
    pair.restart(0);
    assert!(!has_pool(first));
    pair.wait_for_host("storage1");
    let list = format!("zvolt pool list --namespace {NAMESPACE} --kubeconfig {ADMIN}");
    let listed = first.ok(&list).unwrap();
    assert!(listed.contains("storage1"), "{listed}");
    for (volume, writer) in written {
        writer.finish_and_check(lab()).unwrap();
        volume.unmount_and_detach("node0");
        volume.delete();
    }
}

#[test]
fn slow_a_move_that_fails_and_a_pool_that_is_suspended_cost_the_pods_nothing() {
    let pair = Pair::on(MAPPED, |agent| agent);
    let first = pair.agents[0].vm();
    first
        .ok(&format!("zpool set multihost=off {POOL}"))
        .unwrap();
    let written =
        [("pvc-ext4", FS), ("pvc-nfs", SHARED)].map(|(name, fs_type)| pair.write_to(name, fs_type));
    let wait_for_progress = || {
        written
            .iter()
            .for_each(|(_, w)| w.wait_for_progress().unwrap())
    };
    wait_for_progress();

    fail_a_move(&pair);
    wait_for_progress();

    // A report of the other host that the disks contradict changes nothing.
    pair.agents[1].stop().unwrap();
    let report = json!({"status": {"standby": [], "pools": [
        {"name": POOL, "guid": pool_object()["spec"]["poolGUID"], "health": "ONLINE", "tenure": 9},
    ]}});
    pair.move_to("storage0");
    let target = format!("{GROUP}/namespaces/{NAMESPACE}/storagenodes/storage1/status");
    block_on(async { Api::new().await.send("PATCH", &target, &report).await });
    pair.wait_until("the report is refused", || has_event("still reports it"));
    wait_for_progress();
    pair.agents[1].start().unwrap();
    assert!(has_address(first), "{}", pair.logs());

    // Without multihost, the other host cannot take it. The ports go on listening without their address.
    fail_disk(first);
    pair.wait_until("the address is gone", || !has_address(first));
    pair.try_move_to("storage1", 1).unwrap_err();
    pair.wait_until("the import is refused", || has_event("multihost=on"));
    first.ok(&restore_disk()).unwrap();
    pair.wait_for_host("storage1");
    wait_for_progress();
    let agent = pair.cluster.release.account("agent");
    let requests = plane().audited(&agent).unwrap();
    let is_about_importer = |request: &&Value| {
        request["objectRef"]["resource"] == "pools" && request["verb"] == "patch"
    };
    let mut writes = requests.iter().filter(is_about_importer);
    assert!(writes.any(|write| write["responseStatus"]["code"] == 200));
    for (volume, writer) in written {
        writer.finish_and_check(lab()).unwrap();
        volume.unmount_and_detach("node0");
        volume.delete();
    }
}

/// The pool is taken over after `fail`. When `fail` has returned, storage0 runs and still has the pool imported.
fn take_over_from_a_host_that_runs(fail: impl Fn(&Pair, &Vm)) {
    let pair = Pair::on(MAPPED, Member::taking_over);
    let first = pair.agents[0].vm();
    let (volume, writer) = pair.write_to("pvc-raw", RAW);
    writer.wait_for_progress().unwrap();
    pair.wait_for_host("storage0");
    fail(&pair, first);
    pair.wait_for_host("storage1");
    pair.wait_until("the address is gone", || !has_address(first));
    writer.wait_for_progress().unwrap();
    // Its agent starts again and finds the address, as if it had died before it could remove that.
    pair.agents[0].kill().unwrap();
    let add = format!("ip address add {ADDRESS}/32 dev lo");
    first.ok(&add).unwrap();
    pair.agents[0].start().unwrap();
    assert!(!has_address(first), "{}", pair.logs());
    pair.restart(0);
    writer.finish_and_check(lab()).unwrap();
    volume.unmount_and_detach("node0");
    volume.delete();
}

#[test]
fn slow_outage_a_pool_is_taken_over_when_its_host_loses_the_disks() {
    take_over_from_a_host_that_runs(|_, first| fail_disk(first));
}

#[test]
fn slow_outage_a_host_that_was_paused_gives_up_the_address_of_its_pool() {
    take_over_from_a_host_that_runs(|pair, first| {
        first.pause().unwrap();
        pair.wait_for_host("storage1");
        first.resume().unwrap();
        // The connection that carries its requests to the API server may have ended meanwhile.
        first.wait_ready(Duration::from_secs(120)).unwrap();
        let _ = first.reverse_forward(plane().port());
    });
}

#[test]
fn slow_outage_a_volume_that_waits_for_a_host_that_is_down_is_made_on_another() {
    let pair = Pair::new(|agent| agent);
    let csi = &pair.cluster.controller.csi;
    pair.agents[0].stop().unwrap();
    // The pool is on both hosts, and each volume goes to the one with more unclaimed space.
    let names = ["pvc-a", "pvc-b"];
    let create = |name: &str| {
        let wanted = Wanted::named(name).fs(RAW).size(1 << 30);
        csi.within(Duration::from_secs(8)).create(&wanted).is_ok()
    };
    assert!(names.map(create).contains(&false));
    for name in names {
        pair.wait_until("the volume is made", || create(name));
    }
    pair.agents[0].start().unwrap();
    let counts = pair.agents.each_ref().map(|agent| {
        let zvols = agent.vm().ok("zfs list -H -o name -t volume").unwrap();
        zvols.matches("/csi/block/pvc-").count()
    });
    assert_eq!(counts, [0, 2]);
    for name in names {
        csi.delete(name).unwrap();
    }
}

/// Prints a script that builds the exports of a host again, as somebody would who writes it by hand.
const DUMP: &str = r#"
cd /sys/kernel/config/nvmet; i=0; zvols=(/dev/zvol/shelf/csi/block/*)
echo 'cd /sys/kernel/config/nvmet; mkdir -p ports/9; cd ports/9; echo tcp > addr_trtype; echo ipv4 > addr_adrfam; echo 10.77.0.50 > addr_traddr; echo 4420 > addr_trsvcid; cd ../..'
for s in subsystems/*.pool:*; do
  for h in $s/allowed_hosts/*; do echo "mkdir -p hosts/${h##*/} $s; ln -s \$PWD/hosts/${h##*/} $s/allowed_hosts/"; done
  echo "mkdir $(echo $s/namespaces/*)"
  for n in $s/namespaces/*; do
    echo "cd $n; echo ${zvols[i++]} > device_path; echo $(<$n/device_uuid) > device_uuid; echo $(<$n/device_nguid) > device_nguid; echo 1 > enable; cd - > /dev/null"
  done
  echo "ln -s \$PWD/$s ports/9/subsystems/"
done"#;

/// The time that a pool's host needs for what nobody can do faster is nearly all that a move takes.
#[test]
fn a_pool_of_100_volumes_moves_nearly_as_fast_as_by_hand() {
    const COUNT: usize = 100;
    let pair = Pair::new(|agent| agent);
    let [first, second] = pair.agents.each_ref().map(|agent| agent.vm());
    // With it, ZFS waits for half a minute in both cases.
    first
        .ok(&format!("zpool set multihost=off {POOL}"))
        .unwrap();
    let volumes: Vec<Volume<'_>> = (0..COUNT)
        .map(|n| {
            let wanted = Wanted::named(&format!("pvc-{n}")).fs(RAW).size(16 << 20);
            let made = pair
                .cluster
                .controller
                .csi
                .create(&wanted.parameter("pool", POOL));
            let volume = pair.cluster.volume_with(&made.unwrap().volume_id, RAW);
            volume.attach("node0").unwrap();
            volume
        })
        .collect();
    assert_eq!(volumes.len(), COUNT);
    let begin = Instant::now();
    pair.move_to("storage1");
    let moved = begin.elapsed();
    for (vm, step) in [(first, "zpool.export"), (second, "exports.restore")] {
        let trace = vm.ok(&format!("zvolt trace {POOL}")).unwrap();
        println!("{trace}");
        assert!(trace.contains(step), "{trace}");
    }

    for agent in &pair.agents {
        agent.stop().unwrap();
    }
    let script = second.ok(DUMP).unwrap();
    assert_eq!(script.matches("enable").count(), COUNT);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), script).unwrap();
    first.put(file.path(), "/run/exports.sh").unwrap();
    let begin = Instant::now();
    second
        .ok(&format!(
            "{REMOVE_EXPORTS}; ip address del {ADDRESS}/24 dev lan0; zpool export {POOL}"
        ))
        .unwrap();
    first
        .ok(&format!(
            "zpool import -o cachefile=none {POOL}; udevadm settle; ip address add {ADDRESS}/24 dev lan0; . /run/exports.sh"
        ))
        .unwrap();
    let by_hand = begin.elapsed();
    println!("{COUNT} volumes moved in {moved:?}, and by hand in {by_hand:?}");
    first
        .ok(&format!(
            "{REMOVE_EXPORTS}; ip address del {ADDRESS}/24 dev lan0; zpool destroy -f {POOL}"
        ))
        .unwrap();
    assert!(moved < by_hand * 3 / 2, "{moved:?}, by hand {by_hand:?}");
}
