//! `zvolt adopt`, which creates the objects of volumes again when only the pool is left.

use serde_json::Value;
use zvolt_lab::fleet::STORE;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::{Output, Vm};

use crate::fleet::{Fleet, retry_while_busy};
use crate::{full_pool, shares};

fn adopt(vm: &Vm, options: &str) -> Output {
    vm.run(&format!(
        "zvolt adopt --node-id storage0 --store {STORE} {options}"
    ))
    .unwrap()
}

/// The reported state of each zvol, with the last part of its name.
fn states(output: &Output) -> Vec<(String, String)> {
    let all: Vec<Value> = serde_json::from_str(&output.stdout).expect(&output.stderr);
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let of = |line: &Value| {
        let dataset = text(&line["dataset"]);
        let (_, name) = dataset.rsplit_once('/').unwrap();
        (name.to_owned(), text(&line["state"]))
    };
    all.iter().map(of).collect()
}

fn all_are(state: &str) -> Vec<(String, String)> {
    let names = [
        "pvc-lost-ext4",
        "pvc-lost-raw",
        "pvc-lost-xfs",
        "pvc-lost-shared",
    ];
    names
        .map(|name| (name.to_owned(), state.to_owned()))
        .to_vec()
}

/// Every kind of volume is adopted with its data, and a zvol that a person has created is left alone. The agent runs meanwhile,
/// and takes a zvol for a foreign one until the second write of its object.
#[test]
fn volumes_are_adopted_with_their_data_when_the_store_is_lost() {
    let fleet = Fleet::fresh();
    let vm = fleet.storage.vm();
    let wanted = [
        Wanted::named("pvc-lost-ext4"),
        Wanted::named("pvc-lost-xfs").fs("xfs").per_volume(),
        Wanted::named("pvc-lost-raw").fs("raw"),
        shares::wanted("pvc-lost-shared").parameter("mode", "2777"),
    ];
    let volumes = wanted.each_ref().map(|wanted| fleet.create(wanted));
    let mounted = [&volumes[0], &volumes[1], &volumes[3]];
    let sums = mounted.map(|volume| {
        volume.attach_and_mount("node0");
        let sum = volume.write("node0");
        volume.unmount_and_detach("node0");
        sum
    });
    lose_the_store(&fleet);

    let looked = adopt(vm, "--output json");
    assert_eq!(looked.status, 0, "{}", looked.stderr);
    assert_eq!(states(&looked), all_are("adoptable"));
    assert_eq!(
        states(&adopt(vm, "-o json")),
        all_are("adoptable"),
        "without --yes nothing is written"
    );

    vm.ok("zfs create -V 64M tank/csi/block/by-hand").unwrap();
    let refused = adopt(vm, "");
    assert_eq!(
        refused.status, 1,
        "a zvol that is not adopted is an error: {}",
        refused.stdout
    );
    assert!(
        refused.stdout.contains("zvolt has not made it"),
        "{}",
        refused.stdout
    );
    vm.ok("zfs destroy tank/csi/block/by-hand").unwrap();

    let adopted = adopt(vm, "--yes -o json");
    assert_eq!(adopted.status, 0, "{}", adopted.stderr);
    assert_eq!(states(&adopted), all_are("adopted"));
    assert_eq!(states(&adopt(vm, "--yes -o json")), all_are("known"));

    let list = adopt(vm, "--storage-class fast -o persistent-volumes");
    let list: Value = serde_json::from_str(&list.stdout).unwrap();
    assert_eq!(list["items"].as_array().map(Vec::len), Some(4));
    assert_eq!(
        list["items"][0]["spec"]["csi"]["volumeHandle"],
        "pvc-lost-ext4"
    );

    let controller = fleet.storage.csi().unwrap();
    for (volume, wanted) in volumes.iter().zip(&wanted) {
        // CreateVolume waits until the volume is ready.
        let again = controller.create(wanted).unwrap();
        assert_eq!(again.volume_id, volume.id);
    }
    for (volume, sum) in mounted.into_iter().zip(&sums) {
        let context = controller
            .controller_publish(&volume.id, "node1", &volume.fs_type)
            .unwrap();
        volume.stage("node1", &context).unwrap();
        volume.publish("node1", &context, false).unwrap();
        assert_eq!(&volume.read("node1"), sum, "the data must still be there");
        volume.unmount_and_delete_by(&controller, "node1");
    }
    controller.delete(&volumes[2].id).unwrap();
    fleet.assert_clean();
}

/// The beginning of the names of zvolt's user properties.
const PREFIX: &str = "zfs.csi.randomvariable.co.uk";

/// Starts the driver of the storage host anew, without any object.
fn lose_the_store(fleet: &Fleet) {
    fleet.storage.stop().unwrap();
    let command = format!("rm -r {STORE}; {}", zvolt_lab::fleet::REMOVE_EXPORTS);
    fleet.storage.vm().ok(&command).unwrap();
    fleet.storage.start().unwrap();
}

#[test]
fn an_adopted_volume_is_destroyed_only_if_its_dataset_says_so() {
    let fleet = Fleet::fresh();
    let vm = fleet.storage.vm();
    let raw = |name| Wanted::named(name).fs("raw");
    let retained = raw("pvc-retained").parameter("reclaimPolicy", "Retain");
    fleet.create(&retained).delete();
    fleet.create(&raw("pvc-plain"));
    fleet.create(&raw("pvc-old"));
    // As an earlier version has left it. A running agent would set both properties again.
    fleet.storage.stop().unwrap();
    for property in [&format!("{PREFIX}:spec"), "sync"] {
        vm.ok(&format!("zfs inherit {property} tank/csi/block/pvc-old"))
            .unwrap();
    }
    lose_the_store(&fleet);

    let adopted = adopt(vm, "--yes");
    assert_eq!(adopted.status, 0, "{}", adopted.stderr);
    let notes = adopted.stdout.matches("gets the deletionPolicy Retain");
    assert_eq!(notes.count(), 1, "{}", adopted.stdout);
    let controller = fleet.storage.csi().unwrap();
    // CreateVolume waits until the volume is ready, and compares the policy.
    let old = raw("pvc-old").parameter("reclaimPolicy", "Retain");
    for wanted in [&retained, &raw("pvc-plain"), &old] {
        let volume = controller.create(wanted).unwrap();
        controller.delete(&volume.volume_id).unwrap();
    }
    let left = vm.ok(&format!(
        "zfs list -H -r -t volume -o name,{PREFIX}:spec tank/csi/block"
    ));
    let left = left.unwrap();
    let is_retained = |line: &&str| line.contains(r#""deletionPolicy":"Retain""#);
    assert_eq!(left.lines().filter(is_retained).count(), 2, "{left}");
    assert!(!left.contains("pvc-plain"), "{left}");
    vm.ok("zfs destroy tank/csi/block/pvc-retained && zfs destroy tank/csi/block/pvc-old")
        .unwrap();
    fleet.assert_clean();
}

/// A restored store can lack a volume whose claim it has. The claim is then provisioned again.
#[test]
fn a_volume_is_adopted_after_a_newer_one_has_taken_its_name() {
    let mut fleet = Fleet::fresh();
    let _pool = full_pool::Pool::create(1);
    let wanted = |pool| shares::wanted("pvc-twice").parameter("pool", pool);
    let first = fleet.create(&wanted("tank"));
    first.attach_and_mount("node0");
    let sum = first.write("node0");
    first.unmount_and_detach("node0");
    lose_the_store(&fleet);
    fleet.controller = fleet.storage.csi().unwrap();
    let vm = fleet.storage.vm();

    let newer = fleet.create(&wanted("brim"));
    for options in ["tank --yes", "tank --yes --replica"] {
        let refused = adopt(vm, options).stdout;
        let advice = "an earlier Volume of this name, and the present one is in brim on storage0";
        assert!(refused.contains(advice), "{refused}");
    }
    newer.delete();
    assert_eq!(adopt(vm, "tank --yes").status, 0);
    let first = fleet.create(&wanted("tank"));
    first.attach_and_mount("node1");
    assert_eq!(first.read("node1"), sum);
    first.unmount_and_detach("node1");
    first.delete();
    fleet.assert_clean();
}

/// One member of a group has moved to a clone, and the other is in the dataset that is left of its volume.
#[test]
fn snapshots_of_deleted_volumes_are_adopted_and_adopted_volumes_get_new_ones() {
    let fleet = Fleet::fresh();
    let vm = fleet.storage.vm();
    let raw = |name| Wanted::named(name).fs("raw");
    let sources = ["pvc-cloned", "pvc-kept"].map(|name| fleet.create(&raw(name)));
    let group = fleet
        .controller
        .create_group("group", &["pvc-cloned", "pvc-kept"])
        .unwrap();
    let clone = raw("pvc-clone");
    let origin = ContentSource::Snapshot(&group.snapshots[0].snapshot_id);
    fleet.controller.create_from(&clone, origin).unwrap();
    // The members of a group get their records just after the group is ready.
    vm.ok(&format!(
        "for _ in $(seq 40); do [ $(zfs list -H -r -t snapshot -o {PREFIX}:member tank/csi | grep -c volumeID) = 2 ] && exit; \
         sleep 0.5; done; false"
    ))
    .unwrap();
    for source in &sources {
        source.delete();
    }
    lose_the_store(&fleet);

    let adopted = adopt(vm, "--yes");
    assert_eq!(adopted.status, 0, "{}", adopted.stderr);
    assert!(
        adopted.stdout.contains("Snapshots: 1 adopted\n"),
        "{}",
        adopted.stdout
    );
    let controller = fleet.storage.csi().unwrap();
    // It is the same volume only if it has the same source.
    controller.create_from(&clone, origin).unwrap();
    for member in &group.snapshots {
        let source = ContentSource::Snapshot(&member.snapshot_id);
        // The pool counts as another cluster's until its agent has reported it again.
        retry_while_busy(|| controller.create_from(&raw("pvc-back"), source).map(drop));
        controller.delete("pvc-back").unwrap();
    }
    let new = controller.create_snapshot("new", "pvc-clone").unwrap();
    controller.delete_snapshot(&new.snapshot_id).unwrap();
    controller.delete_group(&group).unwrap();
    controller.delete("pvc-clone").unwrap();
    fleet.assert_clean();
}

/// `zpool reguid` while a node has a volume mounted: the target still serves the zvol, so the node keeps it.
#[test]
fn a_node_keeps_its_volume_when_the_pool_gets_another_guid() {
    let fleet = Fleet::fresh();
    let vm = fleet.storage.vm();
    vm.ok("truncate -s 2G /var/tmp/reguid.img && zpool create -f reguid /var/tmp/reguid.img")
        .unwrap();
    let volume = fleet.create(&Wanted::named("pvc-reguid").parameter("pool", "reguid"));
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    vm.ok("zpool reguid reguid").unwrap();
    let adopted = adopt(vm, "--yes -o json");
    assert_eq!(
        states(&adopted),
        [("pvc-reguid".to_owned(), "adopted".to_owned())],
        "{}",
        adopted.stdout
    );
    assert!(
        !adopted.stdout.contains("VolumeAttachments"),
        "{}",
        adopted.stdout
    );
    assert_eq!(volume.read("node0"), sum);
    volume.write("node0");
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
    vm.ok("zpool destroy reguid; rm /var/tmp/reguid.img")
        .unwrap();
}

#[test]
fn slow_a_pool_does_not_count_as_hung_while_a_listing_goes_on() {
    let fleet = Fleet::fresh();
    let vm = fleet.storage.vm();
    let create = "zfs create -o volmode=none -o mountpoint=none tank/many && \
         seq 35 | xargs -P 8 -I N zfs create -s -V 1M tank/many/N";
    vm.ok(create).unwrap();
    // Each dataset then takes two seconds.
    let slow = "strace -f -o /dev/null -P /dev/zfs -e trace=ioctl -e inject=ioctl:delay_exit=2s";
    let adopt = format!("zvolt adopt --node-id storage0 --store {STORE} -o json tank");
    let output = vm.run(&format!("{slow} {adopt}")).unwrap();
    vm.ok("zfs destroy -r tank/many").unwrap();
    assert_eq!((states(&output), output.status), (vec![], 0));
    fleet.assert_clean();
}
