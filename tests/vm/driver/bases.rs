//! Volumes below a dataset of the user's, as with `pool: tank/k8s`.

use std::time::Duration;

use serde_json::Value;
use tonic::Code;
use zvolt_lab::Vm;
use zvolt_lab::fleet::{REMOVE_EXPORTS, STORE};
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::wait::{Wait, accept};
use zvolt_proto::csi;

use crate::fleet::{Fleet, assert_refused, retry_until_explained, retry_while_busy};
use crate::shares;
use crate::snapshots::make_from;

const MIB: i64 = 1 << 20;

fn below(base: &str, name: &str) -> Wanted {
    Wanted::named(name).size(32 * MIB).parameter("pool", base)
}

fn output(vm: &Vm, command: &str) -> String {
    vm.ok(command).unwrap().trim().to_owned()
}

/// The full name of the one dataset below `base` that has this handle.
fn dataset_of(vm: &Vm, base: &str, handle: &str) -> String {
    let found = output(
        vm,
        &format!("zfs list -H -o name -r {base} | grep '/{handle}$'"),
    );
    assert_eq!(found.lines().count(), 1, "{found}");
    found
}

/// Destroys a dataset if it exists. udev or the agent may still have one of its zvols open for a moment.
fn destroy(vm: &Vm, dataset: &str) {
    vm.ok(&format!(
        "zfs list {dataset} > /dev/null 2>&1 || exit 0; for _ in $(seq 20); do zfs destroy -R {dataset} && exit; sleep 0.5; done; false"
    ))
    .unwrap();
}

/// Waits until GetCapacity reports at most this many MiB, and less than 8 MiB fewer.
fn await_capacity(fleet: &Fleet, pools: &str, mib: i64) {
    let controller = &fleet.controller;
    let what = format!("{pools} has {mib} MiB");
    Wait::seconds(60).every_ms(500).until(&what, || {
        let request = controller.request(csi::GetCapacityRequest {
            parameters: [("pool".to_owned(), pools.to_owned())].into(),
            ..Default::default()
        });
        let answer = controller.call(controller.controller().get_capacity(request));
        let bytes = answer.unwrap().available_capacity;
        accept(bytes, |bytes| ((mib - 8) * MIB..=mib * MIB).contains(bytes))
    });
}

#[test]
fn volumes_live_below_a_dataset_and_leave_it_as_it_was() {
    const BASE: &str = "tank/life/k8s";
    let fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    destroy(vm, "tank/life");
    vm.ok(&format!(
        "zfs create -o mountpoint=/run/life tank/life && \
         zfs create -o quota=256M -o checksum=sha256 -o readonly=on -o volmode=none {BASE}"
    ))
    .unwrap();
    let settings = || output(vm, &format!("zfs get -H -s local all {BASE}"));
    let before = settings();
    let block = fleet.create(&below(BASE, "pvc-block"));
    let shared = fleet.create(&shares::wanted("pvc-shared").parameter("pool", BASE));
    let get = |properties: &str, handle: &str| {
        output(
            vm,
            &format!(
                "zfs get -H -o value {properties} {}",
                dataset_of(vm, BASE, handle)
            ),
        )
    };
    assert_eq!(
        get("checksum,readonly,volmode", "pvc-block"),
        "sha256\noff\ndev"
    );
    assert_eq!(
        get("checksum,readonly,mountpoint", "pvc-shared"),
        "sha256\noff\nnone"
    );
    shared.attach_and_mount("node0");
    shared.write("node0");
    shared.unmount_and_detach("node0");
    // A pod on the storage host uses the zvol itself.
    block.attach_and_mount("storage0");
    let sum = block.write("storage0");
    assert_eq!(block.expand(48 * MIB).unwrap(), 48 * MIB);
    block.expand_on_node("storage0", 48 * MIB).unwrap();
    block.unmount_and_detach("storage0");

    let group = fleet
        .controller
        .create_group("group", &["pvc-block", "pvc-shared"])
        .unwrap();
    let member = group
        .snapshots
        .iter()
        .find(|s| s.source_volume_id == block.id)
        .unwrap();
    let snapshot = ContentSource::Snapshot(&member.snapshot_id);
    let copy = |base: &str, name: &str| below(base, name).size(48 * MIB);
    let elsewhere = fleet
        .controller
        .create_from(&copy("tank", "pvc-other"), snapshot);
    assert_refused(
        elsewhere,
        Code::InvalidArgument,
        &[BASE, "a copy stays there"],
    );
    let clone = make_from(
        &fleet,
        &copy(BASE, "pvc-clone"),
        ContentSource::Volume(&block.id),
    );
    for volume in [block, shared, clone] {
        volume.delete();
    }
    let restored = make_from(&fleet, &copy(&format!("tank,{BASE}"), "pvc-back"), snapshot);
    fleet.controller.delete_group(&group).unwrap();
    assert_eq!(get("checksum", "pvc-back"), "sha256");
    restored.attach_and_mount("node0");
    assert_eq!(restored.read("node0"), sum);
    restored.unmount_and_detach("node0");
    restored.delete();
    fleet.assert_clean();
    assert_eq!(settings(), before);
    destroy(vm, "tank/life");
}

#[test]
fn rule_07_a_dataset_has_the_capacity_of_its_quota_and_is_never_created() {
    let fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    destroy(vm, "tank/room");
    vm.ok("zfs create -o mountpoint=none -o quota=160M tank/room && zfs create -o quota=128M tank/room/a && \
           zfs create -o quota=64M -o refquota=1M tank/room/b && zfs create -s -V 16M tank/room/disk")
        .unwrap();
    let datasets = || output(vm, "zfs list -H -o name -r tank/room");
    let before = datasets();
    for (base, words) in [
        ("tank/room/typo/deeper", "does not exist"),
        ("tank/room/disk", "is a zvol"),
    ] {
        let refused = fleet.controller.create(&below(base, "pvc-bad"));
        assert_refused(refused, Code::InvalidArgument, &[base, words]);
    }
    assert_eq!(datasets(), before);

    // The agent reports its pools right after it has created a volume.
    let thin = fleet.create(&below("tank/room/a", "pvc-thin").fs("raw"));
    await_capacity(&fleet, "tank/room/a", 128);
    await_capacity(&fleet, "tank/room/b", 64);
    await_capacity(&fleet, "tank/room/a,tank/room/b", 160);
    let large = |pools: &str| {
        below(pools, "pvc-large")
            .fs("raw")
            .size(96 * MIB)
            .parameter("provisioning", "thick")
    };
    let refused = fleet.controller.create(&large("tank/room/b"));
    assert_refused(refused, Code::ResourceExhausted, &["tank/room/b", "quota"]);
    let thick = fleet.create(&large("tank/room/b,tank/room/a"));
    dataset_of(vm, "tank/room/a", "pvc-large");
    assert_refused(thick.expand(192 * MIB), Code::OutOfRange, &[]);
    assert_refused(thin.expand(512 * MIB), Code::OutOfRange, &["tank/room/a"]);
    vm.ok("zfs set quota=110M tank/room/a").unwrap();
    let findings = vm.run("zvolt doctor").unwrap().stdout;
    assert!(
        findings.contains("zfs set quota=SIZE tank/room/a"),
        "{findings}"
    );
    thin.delete();
    thick.delete();
    fleet.assert_clean();
    destroy(vm, "tank/room");
}

#[test]
fn rule_02_a_volume_below_a_locked_dataset_waits_for_the_key() {
    const BASE: &str = "vault/k8s";
    let fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    vm.ok(&format!(
        "zpool destroy -f vault 2>/dev/null; cd /var/tmp && truncate -s 256M vault.img && head -c 32 /dev/urandom > vault.key && \
         zpool create -f -O mountpoint=none vault /var/tmp/vault.img && \
         zfs create -o encryption=on -o keyformat=raw -o keylocation=file:///var/tmp/vault.key {BASE}"
    ))
    .unwrap();
    let volume = fleet.create(&below(BASE, "pvc-vault").per_volume());
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");
    fleet.storage.stop().unwrap();
    vm.ok(&format!(
        "{REMOVE_EXPORTS}; udevadm settle && zpool export vault && zpool import -d /var/tmp vault"
    ))
    .unwrap();
    fleet.storage.start().unwrap();

    let remedy = format!("zfs load-key {BASE}");
    let hasty = fleet.storage.csi().unwrap().within(Duration::from_secs(5));
    let refused = retry_until_explained(|| hasty.controller_publish(&volume.id, "node0", "ext4"));
    assert_refused(refused, Code::DeadlineExceeded, &[&remedy]);
    for command in ["zvolt explain pvc-vault", "zvolt doctor"] {
        let printed = vm.run(command).unwrap().stdout;
        assert!(printed.contains(&remedy), "{printed}");
    }
    vm.ok(&remedy).unwrap();
    retry_while_busy(|| volume.attach("node0").map(drop));
    volume.attach_and_mount("node0");
    assert_eq!(volume.read("node0"), sum);
    volume.unmount_and_detach("node0");
    volume.delete();
    vm.ok("udevadm settle; zpool destroy vault; rm /var/tmp/vault.*")
        .unwrap();
    fleet.assert_clean();
}

#[test]
fn volumes_below_a_dataset_are_adopted_but_not_imported_and_their_replicas_are_ignored() {
    const BASE: &str = "tank/lost/k8s";
    let fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    destroy(vm, "tank/lost");
    vm.ok(&format!(
        "zfs create -o mountpoint=none tank/lost && zfs create {BASE}"
    ))
    .unwrap();
    let wanted = below(BASE, "pvc-lost");
    let volume = fleet.create(&wanted);
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");
    let live = dataset_of(vm, BASE, "pvc-lost");
    vm.ok(&format!(
        "zfs snapshot -r {BASE}@sent && zfs send -R {BASE}@sent | zfs receive -u tank/lost/replica && zfs destroy -r {BASE}@sent && \
         zfs create -s -V 16M {BASE}/beside && udevadm settle"
    ))
    .unwrap();
    let listed = output(vm, "zvolt volumes --output json");
    assert!(
        listed.contains(&live) && !listed.contains("tank/lost/replica"),
        "{listed}"
    );

    fleet.storage.stop().unwrap();
    vm.ok(&format!("rm -r {STORE}; {REMOVE_EXPORTS}")).unwrap();
    fleet.storage.start().unwrap();
    let controller = fleet.storage.csi().unwrap();
    let command = format!("zvolt adopt tank --store {STORE} --node-id storage0 --yes");
    assert_refused(
        controller.create(&wanted),
        Code::Unavailable,
        &["another cluster", &command],
    );
    let adopted: Vec<Value> =
        serde_json::from_str(&output(vm, &format!("{command} --output json"))).unwrap();
    assert_eq!(adopted.len(), 1, "{adopted:?}");
    assert_eq!(adopted[0]["dataset"], live);
    assert_eq!(adopted[0]["state"], "adopted");
    controller.create(&wanted).unwrap();
    volume.attach_and_mount("node0");
    assert_eq!(volume.read("node0"), sum);
    volume.unmount_and_detach("node0");

    let import = |path: &str| {
        vm.run(&format!(
            "zvolt import {path} --raw --store {STORE} --output json"
        ))
        .unwrap()
    };
    let own = import(&live);
    assert!(
        own.status != 0 && own.stderr.contains("cannot be imported"),
        "{}",
        own.stderr
    );
    let beside = import(&format!("{BASE}/beside"));
    let object: Value = serde_json::from_str(&beside.stdout).expect(&beside.stderr);
    controller
        .delete(object["status"]["volumeHandle"].as_str().unwrap())
        .unwrap();
    volume.delete();
    dataset_of(vm, "tank/lost/replica", "pvc-lost");
    destroy(vm, "tank/lost/replica");
    fleet.assert_clean();
    destroy(vm, "tank/lost");
}
