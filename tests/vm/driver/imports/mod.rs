//! `zvolt import`: zvols and datasets of other drivers, as those make them, become volumes and are given back.

mod promotion;

use serde_json::Value;
use tonic::Code;
use zvolt_lab::fleet::STORE;
use zvolt_lab::orchestrator::{SHARED, Wanted};
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::{Output, Vm};

use crate::fleet::{Fleet, TestVolume, assert_refused};
use crate::shares;

const MIB: i64 = 1 << 20;

fn import(vm: &Vm, path: &str, options: &str) -> Output {
    vm.run(&format!(
        "zvolt import {path} --store {STORE} --output json {options}"
    ))
    .unwrap()
}

/// What another driver has made.
struct Backend {
    path: &'static str,
    /// The command that makes it.
    make: &'static str,
    /// The command that mounts it on /mnt, as its driver would.
    mount: &'static str,
    fs_type: &'static str,
}

const BACKENDS: [Backend; 5] = [
    // democratic-csi
    Backend {
        path: "tank/k8s/vols/pvc-a",
        make: "zfs create -p -s -V 64M -o democratic-csi:managed_resource=true -o democratic-csi:csi_volume_name=pvc-a tank/k8s/vols/pvc-a \
               && udevadm settle && mkfs.ext4 -q /dev/zvol/tank/k8s/vols/pvc-a",
        mount: "mount /dev/zvol/tank/k8s/vols/pvc-a /mnt",
        fs_type: "ext4",
    },
    Backend {
        path: "tank/k8s/vols/pvc-b",
        make: "zfs create -p -o refquota=64M -o mountpoint=/srv/pvc-b -o democratic-csi:managed_resource=true tank/k8s/vols/pvc-b",
        mount: "mount --bind /srv/pvc-b /mnt",
        fs_type: SHARED,
    },
    // zfs-localpv
    Backend {
        path: "tank/pvc-c",
        make: "zfs create -V 64M -o volblocksize=8k tank/pvc-c && udevadm settle && mkfs.ext4 -q /dev/zvol/tank/pvc-c",
        mount: "mount /dev/zvol/tank/pvc-c /mnt",
        fs_type: "ext4",
    },
    // zfs-csi, whose volumes are where zvolt has its own
    Backend {
        path: "tank/pvc-e",
        make: "zfs create -p -s -V 64M tank/csi/block/pvc-e && udevadm settle && mkfs.ext4 -q /dev/zvol/tank/csi/block/pvc-e && \
               zfs rename tank/csi/block/pvc-e tank/pvc-e && udevadm settle",
        mount: "mount /dev/zvol/tank/pvc-e /mnt",
        fs_type: "ext4",
    },
    Backend {
        path: "tank/pvc-d",
        make: "zfs create -o quota=64M -o mountpoint=legacy tank/pvc-d",
        mount: "mount -t zfs tank/pvc-d /mnt",
        fs_type: SHARED,
    },
];

/// The properties of a dataset that do not follow its data, without the records of its write cache and of ended admissions.
fn properties(vm: &Vm, path: &str) -> String {
    vm.ok(&format!(
        "zfs get -H -o property,value,source all {path} | \
         grep -vE '^(used|available|referenced|written|logical|refcompress|compressratio|snapshots_changed|mounted|quota|refquota|volsize|refreservation)|:write-cache|:ended|:end-checked'"
    ))
    .unwrap()
}

/// Destroys what was given back. The agent closes a zvol in the background, so it may be busy for a moment.
fn destroy(vm: &Vm, path: &str) {
    let destroy = format!("zfs destroy -r {path}");
    vm.ok(&format!(
        "for _ in $(seq 20); do {destroy} && exit; sleep 0.5; done; false"
    ))
    .unwrap();
}

#[test]
fn rule_01_volumes_of_other_drivers_are_imported_as_they_are_and_given_back() {
    let fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    vm.ok("zfs destroy -r tank/k8s 2>/dev/null; zfs destroy tank/pvc-c 2>/dev/null; zfs destroy tank/pvc-d 2>/dev/null; true")
        .unwrap();
    for backend in &BACKENDS {
        vm.ok(backend.make).unwrap();
        let write = "dd if=/dev/urandom of=/mnt/data bs=1M count=2 conv=fsync status=none && chmod 777 /mnt && chmod 666 /mnt/data && \
                     sha256sum < /mnt/data && umount /mnt";
        let sum = vm.ok(&format!("{} && {write}", backend.mount)).unwrap();
        let before = properties(vm, backend.path);

        let options = match backend.fs_type {
            SHARED => "--nfs-network 10.77.0.0/24",
            _ => "",
        };
        let imported = import(vm, backend.path, options);
        assert_eq!(imported.status, 0, "{}", imported.stderr);
        let again = import(vm, backend.path, options);
        assert_eq!(again.status, 0, "{}", again.stderr);
        let object: Value = serde_json::from_str(&imported.stdout).unwrap();
        let volume = TestVolume {
            fleet: &fleet,
            id: object["status"]["volumeHandle"].as_str().unwrap().into(),
            fs_type: backend.fs_type.into(),
        };
        volume.attach_and_mount("node0");
        assert_eq!(volume.read("node0"), sum.trim(), "{}", backend.path);
        let sum = volume.write("node0");
        // A pod can outgrow it.
        assert_eq!(volume.expand(96 * MIB).unwrap(), 96 * MIB);
        volume.expand_on_node("node0", 96 * MIB).unwrap();
        volume.unmount_and_detach("node0");
        // The pods of a driver for local storage run on the storage host itself.
        volume.attach_and_mount("storage0");
        assert_eq!(volume.read("storage0"), sum);
        volume.unmount_and_detach("storage0");

        let copy = match backend.fs_type {
            SHARED => shares::wanted("pvc-copy"),
            fs_type => Wanted::named("pvc-copy").fs(fs_type),
        };
        let copy = copy.size(96 * MIB);
        let source = ContentSource::Volume(&volume.id);
        let copied = fleet.controller.create_from(&copy, source);
        assert_refused(copied, Code::FailedPrecondition, &["does not clone"]);
        assert_refused(
            volume.modify("compression", "off"),
            Code::FailedPrecondition,
            &["zfs set"],
        );
        volume.delete();
        let read = "sha256sum < /mnt/data; umount /mnt";
        let found = vm.ok(&format!("{} && {read}", backend.mount)).unwrap();
        assert_eq!(found.trim(), sum, "{} is whole", backend.path);
        assert_eq!(properties(vm, backend.path), before);

        // It can come back once more.
        let back = import(vm, backend.path, options);
        assert_eq!(back.status, 0, "{}", back.stderr);
        volume.attach_and_mount("node1");
        assert_eq!(volume.read("node1"), sum);
        volume.unmount_and_detach("node1");
        volume.delete();
        destroy(vm, backend.path);
    }
    vm.ok("zfs destroy -r tank/k8s").unwrap();
    fleet.assert_clean();
}

#[test]
fn what_cannot_be_imported_is_refused_with_the_reason_and_left_as_it_is() {
    let fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    vm.ok(
        "zfs destroy -r tank/odd 2>/dev/null; zfs create -o mountpoint=none tank/odd && zfs create tank/odd/endless && \
         zfs create -V 16M tank/odd/blank && zfs create -V 16M tank/odd/parts && zfs create -V 16M tank/odd/used && udevadm settle && \
         mkfs.ext4 -q /dev/zvol/tank/odd/used && { head -c 446 /dev/zero; printf '\\x80\\0\\0\\0\\x83'; head -c 59 /dev/zero; printf '\\x55\\xaa'; } | \
         dd of=/dev/zvol/tank/odd/parts conv=fsync status=none",
    )
    .unwrap();
    for (path, options, words) in [
        ("tank/odd/none", "", "does not exist"),
        ("tank/odd/endless", "", "nfsExportCIDRs"),
        (
            "tank/odd/endless",
            "--nfs-network 10.0.0.0/8",
            "refquota=SIZE",
        ),
        ("tank/odd/endless", "--raw", "no raw device"),
        ("tank/odd/blank", "", "never formatted"),
        ("tank/odd/parts", "", "partition table"),
        ("tank/csi/block/pvc-x", "", "zfs rename"),
        ("other/data", "", "no storage host has a pool other"),
        ("tank", "", "full name"),
    ] {
        let refused = import(vm, path, options);
        assert_ne!(refused.status, 0, "{path}: {}", refused.stdout);
        let text = refused.stdout + &refused.stderr;
        assert!(text.contains(words), "{path} {options}: {text}");
    }
    let head = vm.ok("head -c 1M /dev/zvol/tank/odd/blank | tr -d '\\0' | wc -c");
    assert_eq!(head.unwrap().trim(), "0", "nothing was written");

    // A raw device may hold anything, but nothing is exported while somebody uses it here.
    let volume = import_as(&fleet, "tank/odd/used", "ext4");
    vm.ok("mount /dev/zvol/tank/odd/used /mnt").unwrap();
    let attached = fleet.controller.within(std::time::Duration::from_secs(5));
    let attached = attached.controller_publish(&volume.id, "node0", "ext4");
    let status = attached.expect_err("it is mounted on the storage host");
    assert!(
        status.message().contains("is still used on this host"),
        "{status:?}"
    );
    vm.ok("umount /mnt").unwrap();
    volume.attach_and_mount("node0");
    volume.unmount_and_detach("node0");
    volume.delete();
    destroy(vm, "tank/odd");
    fleet.assert_clean();
}

/// Imports a zvol with this filesystem, or a dataset.
fn import_as<'a>(fleet: &'a Fleet, path: &str, fs_type: &str) -> TestVolume<'a> {
    let options = match fs_type {
        SHARED => "--nfs-network 10.77.0.0/24",
        _ => "",
    };
    let imported = import(fleet.vm("storage0"), path, options);
    assert_eq!(imported.status, 0, "{}{}", imported.stdout, imported.stderr);
    let object: Value = serde_json::from_str(&imported.stdout).unwrap();
    TestVolume {
        fleet,
        id: object["status"]["volumeHandle"].as_str().unwrap().into(),
        fs_type: fs_type.into(),
    }
}

#[test]
fn an_import_is_not_grown_over_foreign_metadata_and_not_repaired() {
    const DEVICE: &str = "/dev/zvol/tank/member";
    let fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    let run = |command: &str| vm.ok(command).unwrap().trim().to_owned();
    // md has a superblock of version 1.0 in the last 8 KiB.
    let superblock = format!("of={DEVICE} bs=4k seek=16382 count=1 conv=fsync status=none");
    run(&format!(
        "zfs destroy tank/member 2>/dev/null; zfs create -s -V 64M tank/member && udevadm settle && \
         mkfs.ext4 -q -b 4096 {DEVICE} 48M && dd if=/dev/urandom {superblock}"
    ));
    let behind = format!("dd if={DEVICE} bs=1M skip=48 count=16 iflag=direct status=none | cksum");
    let field = |name: &str| {
        let line = run(&format!(
            "blockdev --flushbufs {DEVICE}; dumpe2fs -h {DEVICE} 2>/dev/null | grep '^{name}:'"
        ));
        line.split_once(':').unwrap().1.trim().to_owned()
    };
    let before = run(&behind);

    let volume = import_as(&fleet, "tank/member", "ext4");
    volume.attach_and_mount("node0");
    let words = ["other data at byte"];
    assert_refused(volume.expand(96 * MIB), Code::FailedPrecondition, &words);
    assert_eq!(run("zfs get -Ho value volsize tank/member"), "64M");
    let grown = volume.expand_on_node("node0", 64 * MIB);
    assert_refused(grown, Code::FailedPrecondition, &words);
    volume.unmount_and_detach("node0");
    assert_eq!(field("Block count"), "12288");
    assert_eq!(run(&behind), before);

    run(&format!("dd if=/dev/zero {superblock}"));
    // This was the end of the zvol, before somebody enlarged it.
    let earlier = superblock.replace("16382", "14334");
    run(&format!("dd if=/dev/urandom {earlier}"));
    assert_refused(volume.expand(96 * MIB), Code::FailedPrecondition, &words);
    promotion::assert_is_refused(&volume, "", words[0]);
    run(&format!("dd if=/dev/zero {earlier}"));
    assert_eq!(volume.expand(96 * MIB).unwrap(), 96 * MIB);
    volume.attach_and_mount("node0");
    volume.expand_on_node("node0", 96 * MIB).unwrap();
    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();
    assert_eq!(field("Block count"), "24576");

    // The agent repairs a volume of its own after the fence, and before it goes on to the deletion.
    run(&format!(
        "debugfs -w -R 'ssv state 3' {DEVICE} && sync {DEVICE}"
    ));
    volume.detach("node0").unwrap();
    volume.delete();
    assert_eq!(field("Filesystem state"), "clean with errors");
    destroy(vm, "tank/member");
    fleet.assert_clean();
}

/// The superblock still has the first size then, and what XFS has written behind that is no foreign data.
#[test]
fn an_imported_xfs_is_expanded_twice_in_a_row() {
    let fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    vm.ok("zfs destroy tank/xfs 2>/dev/null; zfs create -s -V 320M tank/xfs && udevadm settle && mkfs.xfs -q /dev/zvol/tank/xfs")
        .unwrap();
    let volume = import_as(&fleet, "tank/xfs", "xfs");
    volume.attach_and_mount("node0");
    let explained = vm.ok(&format!("zvolt explain {}", volume.id)).unwrap();
    assert!(explained.contains("of pool tank"), "{explained}");
    for bytes in [340 * MIB, 360 * MIB] {
        assert_eq!(volume.expand(bytes).unwrap(), bytes);
        volume.expand_on_node("node0", bytes).unwrap();
    }
    volume.unmount_and_detach("node0");
    volume.delete();
    let blocks = vm.ok("xfs_db -r -c 'sb 0' -c 'print dblocks' /dev/zvol/tank/xfs");
    assert_eq!(blocks.unwrap().trim(), "dblocks = 92160");
    destroy(vm, "tank/xfs");
    fleet.assert_clean();
}

#[test]
fn rule_04_what_somebody_else_exports_or_mounts_is_not_imported() {
    const NAMESPACE: &str =
        "/sys/kernel/config/nvmet/subsystems/nqn.2026-01.example:other/namespaces/1";
    const DEVICE: &str = "/dev/zvol/tank/taken/disk";
    let fleet = Fleet::fresh();
    let vm = fleet.vm("storage0");
    vm.ok(&format!(
        "zfs destroy -r tank/taken 2>/dev/null; zfs create -o mountpoint=none tank/taken && \
         zfs create -o refquota=16M -o mountpoint=legacy tank/taken/files && \
         zfs create -s -V 16M tank/taken/disk && udevadm settle && mkfs.ext4 -q {DEVICE}"
    ))
    .unwrap();
    let nvmet = format!(
        "mkdir -p {NAMESPACE} && printf {DEVICE} > {NAMESPACE}/device_path && echo 1 > {NAMESPACE}/enable"
    );
    let no_nvmet = format!("rmdir {NAMESPACE} $(dirname $(dirname {NAMESPACE}))");
    let lio = |kind: &str, key: &str| {
        let store = format!("/sys/kernel/config/target/core/{kind}_0/other");
        let begin = format!(
            "modprobe -a target_core_iblock target_core_file && mkdir -p {store} && \
             printf {key}={DEVICE} > {store}/control && echo 1 > {store}/enable"
        );
        (begin, format!("rmdir {store} $(dirname {store})"))
    };
    let rename =
        |from, to| format!("zfs rename tank/taken/{from} tank/taken/{to} && udevadm settle");
    let renamed = (
        format!("{nvmet} && {}", rename("disk", "moved")),
        format!("{no_nvmet} && {}", rename("moved", "disk")),
    );
    let mount = |source: &str| (format!("mount {source} /mnt"), "umount /mnt".to_owned());
    let network = "--nfs-network 10.77.0.0/24";
    for (name, options, (begin, end), words) in [
        (
            "disk",
            "",
            (nvmet.clone(), no_nvmet.clone()),
            "is still exported by nvmet",
        ),
        ("moved", "", renamed, "has another name now"),
        (
            "disk",
            "--raw",
            lio("iblock", "udev_path"),
            "exported by LIO",
        ),
        ("disk", "", lio("fileio", "fd_dev_name"), "exported by LIO"),
        (
            "disk",
            "--raw",
            mount(DEVICE),
            "is mounted on the storage host",
        ),
        (
            "files",
            network,
            mount("-t zfs tank/taken/files"),
            "is mounted on",
        ),
    ] {
        vm.ok(&begin).unwrap();
        let refused = import(vm, &format!("tank/taken/{name}"), options);
        vm.ok(&end).unwrap();
        let text = refused.stdout + &refused.stderr;
        assert_ne!(refused.status, 0, "{begin}: {text}");
        assert!(
            text.contains("BackendInUse") && text.contains(words),
            "{begin}: {text}"
        );
    }
    let reader = format!(
        "systemd-run --quiet --collect --unit=reader -p StandardInput=file:{DEVICE} -p Type=exec sleep 600"
    );
    vm.ok(&reader).unwrap();
    let waiting = import(vm, "tank/taken/disk", "--timeout 5");
    vm.ok("systemctl stop reader").unwrap();
    assert!(
        waiting.stdout.contains("is used by process"),
        "{}",
        waiting.stdout
    );
    let volumes = [("disk", "ext4"), ("files", SHARED)].map(|(name, fs_type)| {
        let volume = import_as(&fleet, &format!("tank/taken/{name}"), fs_type);
        volume.attach("node0").unwrap();
        volume
    });
    let doctor = || vm.run("zvolt doctor").unwrap().stdout;
    assert!(!doctor().contains("import."));
    vm.ok(&format!("{nvmet} && zfs create tank/taken/files/late"))
        .unwrap();
    let found = doctor();
    vm.ok(&no_nvmet).unwrap();
    assert!(
        found.contains("import.export") && found.contains("import.child"),
        "{found}"
    );
    for volume in volumes {
        volume.detach("node0").unwrap();
        volume.delete();
    }
    destroy(vm, "tank/taken");
    fleet.assert_clean();
}
