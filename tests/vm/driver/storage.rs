//! The storage host: the properties of zvols and filesystems, and pools, keys and addresses that become available late.

use std::time::Duration;

use tonic::Code;
use zvolt_lab::Vm;
use zvolt_lab::fleet::{REMOVE_EXPORTS, STORE};
use zvolt_lab::orchestrator::Wanted;

use crate::crash::kill_during;
use crate::fleet::{Fleet, assert_refused, retry_until_explained};

const MIB: i64 = 1 << 20;

fn get(vm: &Vm, property: &str, dataset: &str) -> String {
    let value = vm.ok(&format!("zfs get -Hp -o value {property} {dataset}"));
    value.unwrap().trim().to_owned()
}

/// Where a property comes from: `local`, `inherited from …`, `default`.
fn source(vm: &Vm, property: &str, dataset: &str) -> String {
    let value = vm.ok(&format!("zfs get -Hp -o source {property} {dataset}"));
    value.unwrap().trim().to_owned()
}

/// What ZFS itself reserves for a thick zvol of this size.
fn reservation(vm: &Vm, mib: i64) -> String {
    vm.ok(&format!("zfs create -V {mib}M -b 16k tank/reference"))
        .unwrap();
    let value = get(vm, "refreservation", "tank/reference");
    vm.ok("udevadm settle; zfs destroy tank/reference").unwrap();
    value
}

/// For the zvol, its properties, its intent log and the record of the format. A last close in between would make it eight, three of
/// them empty. Those still follow, but after the volume is Ready.
#[test]
fn a_new_volume_waits_for_four_transaction_groups_and_udev_does_not_watch_it() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    storage.ok("udevadm control --reload").unwrap();
    // ZFS also begins one every five seconds.
    let groups = (0..6).map(|number| {
        storage.ok("udevadm settle; zpool sync").unwrap();
        let _volume = fleet.create(&Wanted::named(&format!("pvc-new-{number}")));
        let history = storage.ok("zpool history -i tank").unwrap();
        let last_group = |words: [&str; 2]| -> u64 {
            let mut lines = history.lines().rev();
            let line = lines.find(|line| words.iter().all(|word| line.contains(word)));
            let (_, rest) = line.unwrap().split_once("[txg:").unwrap();
            rest.split(']').next().unwrap().parse().unwrap()
        };
        let zvol = format!(" tank/csi/block/pvc-new-{number} ");
        last_group([&zvol, ":format="]) - last_group([&zvol, "] create "]) + 1
    });
    assert_eq!(groups.min(), Some(4));
    let is_watched = |zvol: &str| {
        let number = format!("$(stat -Lc %Hr:%Lr /dev/zvol/{zvol})");
        let test = format!("udevadm settle; test -L /run/udev/watch/b{number}");
        storage.run(&test).unwrap().status == 0
    };
    storage.ok("zfs create -s -V 16M tank/other").unwrap();
    let watched = ["tank/csi/block/pvc-new-5", "tank/other"].map(is_watched);
    storage.ok("zfs destroy tank/other").unwrap();
    assert_eq!(watched, [false, true]);
}

#[test]
fn thick_thin_and_tuning_are_what_zfs_has() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let wanted = Wanted::named("pvc-tuned")
        .size(64 * MIB)
        .parameter("provisioning", "thick")
        .parameter("compression", "zstd-3-fast")
        .parameter("sync", "always");
    let volume = fleet.create(&wanted);
    let dataset = "tank/csi/block/pvc-tuned";
    assert_eq!(
        get(storage, "refreservation", dataset),
        reservation(storage, 64)
    );
    assert_eq!(get(storage, "compression", dataset), "zstd-fast-3");
    assert_eq!(get(storage, "sync", dataset), "always");
    assert_ne!(source(storage, "logbias", dataset), "local");

    for (value, found) in [
        ("zstd", "zstd"),
        ("zstd-9", "zstd-9"),
        ("zstd-1-fast", "zstd-fast"),
        ("zstd-9-fast", "zstd-fast-9"),
        ("gzip", "gzip"),
        ("on", "on"),
        ("off", "off"),
        ("lz4", "lz4"),
    ] {
        volume.modify("compression", value).unwrap();
        assert_eq!(get(storage, "compression", dataset), found);
    }
    volume.modify("logbias", "throughput").unwrap();
    assert_eq!(get(storage, "logbias", dataset), "throughput");
    // The reservation follows the size. It can be removed and set again.
    assert_eq!(volume.expand(128 * MIB).unwrap(), 128 * MIB);
    let thick = reservation(storage, 128);
    assert_eq!(get(storage, "refreservation", dataset), thick);
    volume.modify("refreservation", "none").unwrap();
    assert_eq!(get(storage, "refreservation", dataset), "0");
    volume.modify("refreservation", "auto").unwrap();
    assert_eq!(get(storage, "refreservation", dataset), thick);
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn fault_a_degraded_pool_still_serves_a_thick_volume_that_it_cannot_expand() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    storage
        .ok("cd /var/tmp && truncate -s 256M m0.img m1.img && zpool create -f pair mirror /var/tmp/m0.img /var/tmp/m1.img")
        .unwrap();
    let wanted = Wanted::named("pvc-pair")
        .size(64 * MIB)
        .parameter("pool", "pair")
        .parameter("provisioning", "thick");
    let volume = fleet.create(&wanted);
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    storage.ok("zpool offline pair /var/tmp/m1.img").unwrap();
    let health = storage.ok("zpool list -H -o health pair").unwrap();
    assert_eq!(health.trim(), "DEGRADED");
    assert_refused(volume.expand(1024 * MIB), Code::OutOfRange, &["pair"]);
    let size = get(storage, "volsize", "pair/csi/block/pvc-pair");
    assert_eq!(size, (64 * MIB).to_string());
    assert_eq!(volume.read("node0"), sum);
    assert_eq!(volume.expand(80 * MIB).unwrap(), 80 * MIB);
    volume.unmount_and_detach("node0");
    volume.attach_and_mount("node1");
    assert_eq!(volume.read("node1"), sum);
    // A restarted agent has to export the volume of a degraded pool as well.
    fleet.storage.kill().unwrap();
    fleet.storage.start().unwrap();
    volume.write("node1");
    volume.unmount_and_detach("node1");
    volume.delete();
    storage
        .ok("zpool destroy pair; rm /var/tmp/m0.img /var/tmp/m1.img")
        .unwrap();
    fleet.assert_clean();
}

#[test]
fn options_of_mkfs_reach_the_filesystem() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let ext4 = Wanted::named("pvc-mkfs").parameter("mkfsOptions", "-m 2 -I 512 -O large_dir");
    let volume = fleet.create(&ext4);
    let shown = storage
        .ok("dumpe2fs -h /dev/zvol/tank/csi/block/pvc-mkfs 2>/dev/null")
        .unwrap();
    for line in ["Reserved block count:     5242", "512", "large_dir"] {
        assert!(shown.contains(line), "{line} in\n{shown}");
    }
    volume.attach_and_mount("node0");
    volume.write("node0");
    volume.unmount_and_detach("node0");
    volume.delete();
    let xfs = Wanted::named("pvc-mkfs-xfs")
        .fs("xfs")
        .parameter("mkfsOptions", "-m reflink=0 -i size=1024");
    let volume = fleet.create(&xfs);
    let shown = storage
        .ok("xfs_db -r -c info /dev/zvol/tank/csi/block/pvc-mkfs-xfs")
        .unwrap();
    assert!(
        shown.contains("isize=1024") && shown.contains("reflink=0"),
        "{shown}"
    );
    volume.delete();
    for (fs_type, text) in [
        ("xfs", "-l logdev=/dev/vdb"),
        ("xfs", "-m 2"),
        ("ext4", "-J device=vdb"),
        ("ext4", "-m 99"),
    ] {
        let wanted = Wanted::named("pvc-hostile")
            .fs(fs_type)
            .parameter("mkfsOptions", text);
        assert_refused(
            fleet.controller.create(&wanted),
            Code::InvalidArgument,
            &["mkfsOptions"],
        );
    }
    fleet.assert_clean();
}

/// After a boot, one pool is imported late, and the key of another one is not loaded.
#[test]
fn fault_a_pool_whose_key_is_not_loaded_and_one_that_comes_late() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    storage
        .ok(
            "cd /var/tmp && truncate -s 256M late.img secret.img && head -c 32 /dev/urandom > secret.key && \
             zpool create -f late /var/tmp/late.img && \
             zpool create -f -O encryption=on -O keyformat=raw -O keylocation=file:///var/tmp/secret.key secret /var/tmp/secret.img",
        )
        .unwrap();
    let wanted = |name: &str, pool: &str| {
        let wanted = Wanted::named(name).size(64 * MIB);
        wanted.parameter("pool", pool)
    };
    let late = fleet.create(&wanted("pvc-late", "late").per_volume());
    let secret = fleet.create(&wanted("pvc-secret", "secret"));
    late.attach("node0").unwrap();
    fleet.storage.stop().unwrap();
    storage
        .ok(&format!(
            "{REMOVE_EXPORTS}; udevadm settle && zpool export late && \
             zpool export secret && zpool import -d /var/tmp secret"
        ))
        .unwrap();
    fleet.storage.start().unwrap();
    assert_refused(
        late.attach("node0"),
        Code::FailedPrecondition,
        &["late", "not imported"],
    );
    // The agent looks for the pool again after 13 s, and then not before 25 s have passed: in between, only an event of the
    // kernel can make it export the volume.
    storage.ok("sleep 14").unwrap();
    storage
        .ok(
            "zpool import -d /var/tmp late && cd /sys/kernel/config/nvmet && \
             timeout 5 sh -c 'until [ -e ports/1/subsystems/*:pvc-late:* ]; do :; done'",
        )
        .expect("the agent exports the volume once its pool is imported");
    // The agent writes the status after the link.
    let is_old = format!("grep -q PoolNotFound {STORE}/volumes/pvc-late.json");
    storage
        .ok(&format!(
            "timeout 5 sh -c 'while {is_old}; do sleep 0.1; done'"
        ))
        .unwrap();
    late.attach_and_mount("node0");
    late.write("node0");

    let hasty = fleet.controller.within(Duration::from_secs(5));
    let refused = retry_until_explained(|| hasty.controller_publish(&secret.id, "node0", "ext4"));
    assert_refused(refused, Code::DeadlineExceeded, &["zfs load-key secret"]);
    for (command, word) in [
        ("zvolt explain pvc-secret", "KeyNotLoaded"),
        ("zvolt doctor", "pool.key"),
    ] {
        let output = storage.run(command).unwrap().stdout;
        assert!(
            output.contains(word) && output.contains("zfs load-key secret"),
            "{output}"
        );
    }
    storage.ok("zfs load-key secret").unwrap();
    secret.attach_and_mount("node0");
    for volume in [late, secret] {
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    storage
        .ok("udevadm settle; zpool destroy late; zpool destroy secret; rm /var/tmp/late.img /var/tmp/secret.*")
        .unwrap();
    fleet.assert_clean();
}

#[test]
fn fault_an_address_that_comes_late() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let ipv6 = storage.ipv6();
    fleet.storage.stop().unwrap();
    storage
        .ok(&format!("ip -6 address del {ipv6}/64 dev lan0"))
        .unwrap();
    // The agent starts without this address, and exports at the other portal.
    let started = fleet.storage.start();
    let controller = started.and_then(|()| fleet.storage.csi());
    let outcome = controller.map(|socket| {
        let made = socket
            .create(&Wanted::named("pvc-address").per_volume().size(64 * MIB))
            .and_then(|volume| socket.controller_publish(&volume.volume_id, "node0", "ext4"));
        let linked = storage.ok("ls /sys/kernel/config/nvmet/ports/*/subsystems");
        (made, linked)
    });
    storage
        .ok(&format!("ip -6 address add {ipv6}/64 dev lan0 nodad"))
        .unwrap();
    let (made, linked) = outcome.unwrap();
    made.unwrap();
    assert_eq!(linked.unwrap().matches("pvc-address").count(), 1);
    storage
        .ok("cd /sys/kernel/config/nvmet/ports && \
             timeout 10 sh -c 'until [ $(ls -d */subsystems/*:pvc-address:* | wc -l) = 2 ]; do :; done'")
        .unwrap();
    let listening = storage.ok("ss -H -l -t -n 'sport = :4420'").unwrap();
    assert!(listening.contains(ipv6), "{listening}");
    let socket = fleet.storage.csi().unwrap();
    socket.controller_unpublish("pvc-address", "node0").unwrap();
    socket.delete("pvc-address").unwrap();
    fleet.assert_clean();
}

/// The agent dies while it admits a reader. After the restart the target must refuse writes, and neither the loop port nor the
/// agent's own host entry may be left: the agent uses them to write-protect the namespace.
#[test]
fn crash_rule_05_in_the_midst_of_a_readers_admission() {
    if !crate::can_protect_writes() {
        return;
    }
    let fleet = Fleet::fresh();
    let volume = fleet.create(&Wanted::named("pvc-reader"));
    let storage = fleet.vm("storage0");
    let attach = || volume.attach_read_only("node0");
    for point in [
        "nvmet.namespace:after",
        "nvme.write-protect:after",
        "nvmet.link:after",
    ] {
        kill_during(&fleet.storage, point, || attach().map(drop));
        let context = attach().unwrap();
        volume.stage("node0", &context).unwrap();
        let read_only = fleet
            .vm("node0")
            .ok("cat /sys/block/nvme*n1/ro | sort -u")
            .unwrap();
        assert_eq!(read_only.trim(), "1", "{point}");
        let ways = storage
            .ok("cd /sys/kernel/config/nvmet && ls ports/*/subsystems subsystems/*:pvc-reader:*/allowed_hosts && \
                 cat /sys/class/nvme/nvme*/transport 2>/dev/null || true")
            .unwrap();
        assert!(!ways.contains(".agent:"), "{point}: {ways}");
        assert!(!ways.contains("loop"), "{point}: {ways}");
        assert_eq!(
            ways.matches("pvc-reader").count(),
            3,
            "{point}: two links, and the heading of `ls`: {ways}"
        );
        volume.unstage("node0").unwrap();
        volume.detach("node0").unwrap();
    }
    volume.delete();
    fleet.assert_clean();
}
