//! `zvolt volumes`, `explain`, `holders` and `orphans` on machines with real faults.

use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::wait::Wait;
use zvolt_lab::{Output, quote};

use crate::fleet::{Fleet, TestVolume};

const DRIVER: &str = "/usr/local/bin/zvolt";
/// The log directory that kubelet makes for a pod. By its name the driver finds the name of the pod.
const POD_LOGS: &str = "/var/log/pods/default_web-0_pod-1";
const STORAGE: &str = "storage0";
const NODE: &str = "node0";

/// A fault, and what a command must answer. [`Scene::fill`] replaces each `{…}` in the commands.
struct Fault {
    /// The machine on which the fault is made and undone, and the commands for that.
    on: &'static str,
    make: &'static str,
    undo: &'static str,
    /// The machine on which the driver is asked, and its command.
    at: &'static str,
    ask: &'static str,
    /// What the answer must contain, beginning with the reason.
    words: &'static [&'static str],
}

/// A volume, and the names that commands need for it.
struct Scene<'a> {
    volume: TestVolume<'a>,
}

impl Scene<'_> {
    /// Mounts the volume for a pod, and writes the files that kubelet writes beside its paths.
    fn publish(&self) {
        self.volume.attach_and_mount(NODE);
        let note = "'{\"driverName\":\"zfs.csi.randomvariable.co.uk\",\"volumeHandle\":\"{id}\"}'";
        let prepare = format!("echo {note} | tee {{notes}}; mkdir -p {POD_LOGS}");
        self.on(NODE, &prepare);
    }

    /// The files that kubelet has beside the staging path and the target path.
    fn notes(&self) -> String {
        let paths = [self.volume.staging(), self.volume.target()];
        let notes = paths.map(|path| {
            let (directory, _) = path.rsplit_once('/').unwrap();
            format!("{directory}/vol_data.json")
        });
        notes.join(" ")
    }

    fn fill(&self, command: &str) -> String {
        let volume = &self.volume;
        // Each admission of a node has a new subsystem, so the shell looks for the present one.
        let subsystem = format!("*.volume:*:{}:*", volume.id);
        let tree = "/sys/kernel/config/nvmet";
        command
            .replace("{subsystem}", &format!("{tree}/subsystems/{subsystem}"))
            .replace("{links}", &format!("{tree}/ports/*/subsystems/{subsystem}"))
            .replace("{ports}", &format!("{tree}/ports/[12]/subsystems"))
            .replace("{portal}", volume.fleet.vm(STORAGE).ipv4())
            .replace("{zvol}", &format!("tank/csi/block/{}", volume.id))
            .replace("{notes}", &self.notes())
            .replace("{staged}", &volume.staging())
            .replace("{pod}", &volume.target())
            .replace("{id}", &volume.id)
    }

    fn on(&self, machine: &str, command: &str) -> String {
        let vm = self.volume.fleet.vm(machine);
        vm.ok(&self.fill(command)).unwrap()
    }

    fn ask(&self, machine: &str, command: &str) -> Output {
        let vm = self.volume.fleet.vm(machine);
        vm.run(&format!("{DRIVER} {}", self.fill(command))).unwrap()
    }

    /// Makes a fault, asks until it is named, and undoes it. The kernel notices some faults only after a while.
    fn check(&self, fault: &Fault) {
        self.on(fault.on, fault.make);
        let output = Wait::seconds(30).every_ms(0).repeat(
            || self.ask(fault.at, fault.ask),
            |output| !fault.words.iter().all(|word| output.stdout.contains(word)),
        );
        self.on(fault.on, fault.undo);
        let Output { stdout, stderr, .. } = &output;
        for word in fault.words {
            let make = fault.make;
            assert!(
                stdout.contains(word),
                "{make}: no {word:?} in\n{stdout}{stderr}"
            );
        }
        assert_eq!(output.status, 1, "{stdout}{stderr}");
    }

    /// Checks that both machines report no fault.
    fn assert_whole(&self) {
        for machine in [STORAGE, NODE] {
            let output = self.ask(machine, "explain {id}");
            assert_eq!(
                output.status, 0,
                "{machine}: {}{}",
                output.stdout, output.stderr
            );
        }
    }
}

/// Faults on the storage host, after a node was admitted and before it has connected.
const OF_EXPORTS: [Fault; 5] = [
    Fault {
        on: STORAGE,
        make: "echo 0 > {subsystem}/namespaces/*/enable",
        undo: "echo 1 > {subsystem}/namespaces/*/enable",
        at: STORAGE,
        ask: "explain {id}",
        words: &[
            "NamespaceDisabled",
            "next: systemctl restart zvolt-standalone",
        ],
    },
    Fault {
        on: STORAGE,
        make: "rm {links}",
        undo: "for port in {ports}; do ln -s {subsystem} $port/; done",
        at: STORAGE,
        ask: "explain {id}",
        words: &["PortLinkMissing"],
    },
    Fault {
        on: STORAGE,
        make: "blockdev --setro /dev/zvol/{zvol}",
        undo: "blockdev --setrw /dev/zvol/{zvol}",
        at: STORAGE,
        ask: "explain {id}",
        words: &["ZvolReadOnly", "next: zfs get readonly"],
    },
    Fault {
        on: STORAGE,
        make: "losetup /dev/loop7 /dev/zvol/{zvol}",
        undo: "losetup -d /dev/loop7",
        at: STORAGE,
        ask: "holders {id}",
        words: &["/dev/loop7", "loop device"],
    },
    Fault {
        on: STORAGE,
        make: "dmsetup create vg-data --uuid LVM-lab --table \"0 8 linear /dev/zvol/{zvol} 0\"",
        undo: "dmsetup remove vg-data",
        at: STORAGE,
        ask: "holders /dev/zvol/{zvol}",
        words: &["/dev/dm-", "LVM vg-data"],
    },
];

/// Faults on the node while a pod has the volume. Each can be undone.
const OF_MOUNTS: [Fault; 6] = [
    Fault {
        on: NODE,
        make: "ip route add blackhole {portal}",
        undo: "ip route del blackhole {portal}",
        at: NODE,
        ask: "explain {id}",
        words: &["ControllerNotLive", "nobody answers", "next: ping"],
    },
    Fault {
        on: NODE,
        make: "mount -o remount,ro {staged}",
        undo: "mount -o remount,rw {staged}",
        at: NODE,
        ask: "explain {pod}",
        words: &["FilesystemReadOnly", "next: dmesg"],
    },
    Fault {
        on: NODE,
        make: "mount -t tmpfs other {pod}",
        undo: "umount {pod}",
        at: NODE,
        ask: "explain {id}",
        words: &["ForeignMount", "next: findmnt"],
    },
    Fault {
        on: NODE,
        make: "systemd-run --quiet --unit=busy --working-directory={pod} sleep 600",
        undo: "systemctl stop busy",
        at: NODE,
        ask: "holders {id}",
        words: &["sleep", "working directory"],
    },
    Fault {
        on: NODE,
        make: "systemd-run --quiet --unit=busy unshare --mount sleep 600",
        undo: "systemctl stop busy",
        at: NODE,
        ask: "holders {id}",
        words: &["mount namespace of process"],
    },
    Fault {
        on: NODE,
        make: "umount {pod}",
        undo: "mount --bind {staged} {pod}",
        at: NODE,
        ask: "explain {id}",
        words: &["NotPublished", "next: zvolt trace"],
    },
];

/// Faults that follow each other: each removes more of the volume from the node.
const OF_LEFTOVERS: [Fault; 2] = [
    Fault {
        on: NODE,
        make: "umount {pod} {staged} && rm {notes}",
        undo: "true",
        at: NODE,
        ask: "explain {id}",
        words: &["StaleController", "delete_controller"],
    },
    Fault {
        on: STORAGE,
        make: "echo 0 > {subsystem}/namespaces/*/enable",
        undo: "echo 1 > {subsystem}/namespaces/*/enable",
        at: NODE,
        ask: "explain {id}",
        words: &["NamespaceMissing", "is live", "next: zvolt explain"],
    },
];

/// The node is fenced, so that its mount outlives the device.
const OF_FENCES: [Fault; 1] = [Fault {
    on: STORAGE,
    make: "rm {subsystem}/allowed_hosts/*; rm {links}; for port in {ports}; do ln -s {subsystem} $port/; done",
    undo: "true",
    at: NODE,
    ask: "explain {id}",
    words: &[
        "DeviceGone",
        "refused",
        "next: kubectl delete pod -n default web-0",
    ],
}];

#[test]
fn fault_each_is_named_by_the_machine_that_has_it() {
    let fleet = Fleet::fresh();
    // A volume with a subsystem of its own, so that the faults do not affect others.
    let wanted = Wanted::named("pvc-explained").per_volume();
    let scene = Scene {
        volume: fleet.create(&wanted),
    };
    assert_eq!(
        scene.ask(NODE, "explain {id}").status,
        4,
        "it was never there"
    );
    scene.volume.attach(NODE).unwrap();
    OF_EXPORTS.iter().for_each(|fault| scene.check(fault));
    scene.publish();
    OF_MOUNTS.iter().for_each(|fault| scene.check(fault));
    scene.assert_whole();
    let output = scene.ask(NODE, "explain {id} --as unpublish").stdout;
    let steps = "would run mount.detach, directory.remove";
    assert!(output.contains(steps), "{output}");
    OF_LEFTOVERS.iter().for_each(|fault| scene.check(fault));
    scene.volume.unmount_and_detach(NODE);
    scene.publish();
    OF_FENCES.iter().for_each(|fault| scene.check(fault));
    let output = scene.ask(STORAGE, "explain {id}").stdout;
    assert!(output.contains("no node is let in"), "{output}");
    scene.volume.unmount_and_detach(NODE);
    scene.on(NODE, "rm {notes}");
    assert_an_export_without_its_zvol_is_an_orphan(&scene);
    scene.volume.delete();
    fleet.assert_clean();
}

/// Destroys the zvol, and removes its export by `zvolt orphans`.
fn assert_an_export_without_its_zvol_is_an_orphan(scene: &Scene<'_>) {
    // After the fence, the zvol has the snapshot of a check until it is mounted again.
    scene.volume.attach_and_mount(NODE);
    scene.volume.unmount_and_detach(NODE);
    scene.volume.attach(NODE).unwrap();
    assert_eq!(scene.ask(STORAGE, "orphans").status, 0);
    scene.on(
        STORAGE,
        "rm {subsystem}/allowed_hosts/*; rmdir /sys/kernel/config/nvmet/hosts/*:node0*; \
         echo 0 > {subsystem}/namespaces/*/enable; udevadm settle; zfs destroy {zvol} && udevadm settle",
    );
    let output = scene.ask(STORAGE, "orphans");
    assert_eq!(output.status, 1, "{}{}", output.stdout, output.stderr);
    assert!(
        output.stdout.contains(&scene.volume.id),
        "{}",
        output.stdout
    );
    let ended = scene.ask(STORAGE, "orphans --fix --yes");
    assert_eq!(ended.status, 0, "{}{}", ended.stdout, ended.stderr);
    scene.on(STORAGE, "[ ! -e {subsystem} ]");
    scene.volume.detach(NODE).unwrap();
}

/// A jq filter that prints some fields of each volume in a line.
const LISTED: &str = ".volumes[] | [.volume, .reason, .device.transport, .places[0].fsType, .places[-1].pod.name] | \
                      map(. // \"-\") | join(\" \")";

#[test]
fn volumes_of_all_kinds_are_listed_with_their_pods() {
    let fleet = Fleet::fresh();
    let own = fleet.create(&Wanted::named("pvc-own").per_volume().fs("xfs"));
    let pooled = fleet.create(&Wanted::named("pvc-pooled").parameter("attach", "pooled"));
    let local = fleet.create(&Wanted::named("pvc-local"));
    own.attach_and_mount(NODE);
    pooled.attach_and_mount(NODE);
    local.attach_and_mount(STORAGE);
    for machine in [NODE, STORAGE] {
        fleet
            .vm(machine)
            .ok(&format!("mkdir -p {POD_LOGS}"))
            .unwrap();
    }
    let list = |machine: &str| {
        let script = format!("{DRIVER} volumes --output json | jq -r {}", quote(LISTED));
        fleet.vm(machine).ok(&script).unwrap()
    };
    assert_eq!(
        list(NODE),
        "pvc-own - tcp xfs default/web-0\npvc-pooled - tcp ext4 default/web-0\n"
    );
    assert_eq!(list(STORAGE), "pvc-local - zvol ext4 default/web-0\n");
    let table = fleet.vm(STORAGE).ok(&format!("{DRIVER} volumes")).unwrap();
    for (volume, node) in [
        ("pvc-own", NODE),
        ("pvc-pooled", NODE),
        ("pvc-local", "tank"),
    ] {
        let mut lines = table.lines();
        let is_told = lines.any(|line| line.starts_with(volume) && line.contains(node));
        assert!(is_told, "{volume} {node} in\n{table}");
    }
    // Only where kubelet has control groups, a pod without one counts as gone.
    let orphans = |options: &str| {
        let script = format!("mkdir -p /sys/fs/cgroup/kubepods.slice; {DRIVER} orphans {options}");
        let output = fleet.vm(NODE).run(&script).unwrap();
        (output.status, output.stdout + &output.stderr)
    };
    let (status, output) = orphans("");
    let steps = "NodeUnpublishVolume ends it: mount.detach, directory.remove";
    assert_eq!((status, output.matches(steps).count()), (1, 2), "{output}");
    assert_eq!(orphans("--fix --yes").0, 0);
    assert_eq!(orphans(""), (0, "nothing is left over\n".to_owned()));
    fleet
        .vm(NODE)
        .ok("rmdir /sys/fs/cgroup/kubepods.slice")
        .unwrap();
    own.unmount_and_detach(NODE);
    pooled.unmount_and_detach(NODE);
    local.unmount_and_detach(STORAGE);
    for volume in [own, pooled, local] {
        volume.delete();
    }
    fleet.assert_clean();
}
