//! Rule 16 at every step of a copy, a move and a failover. Each step has a volume of its own, whose work the agent holds right after that
//! step. One fault then strikes them all, and whatever has survived it goes on.

mod lost_writes;

use std::cell::Cell;
use std::time::{Duration, Instant};
use std::{env, thread};

use serde_json::json;
use zvolt_bench::job::RAW;
use zvolt_lab::chart::NAMESPACE;
use zvolt_lab::durability::Writer;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::wait::accept;

use super::fixture::driver_objects;
use super::two_pools::start;
use crate::copies::machines::{RESTORE_LINK, cut_link};
use crate::copies::volume::{Copied, replicated_at};
use crate::copies::{FIRST, Hosts, SECOND, WAIT, small};
use crate::fixture::objects::Objects;
use crate::fixture::processes::{Process, zvolt_command};

/// The variable that selects steps by parts of their names, with commas between them. A name is like `move/move.release`.
const SELECTION: &str = "ZVOLT_K8S_SCENARIOS";
/// The folder in which the agents look for the steps to hold.
const HOLDS: &str = "/run/zvolt-holds";
/// How long the link is cut. That is longer than a move may pause its volume.
const CUT: Duration = Duration::from_secs(20);

/// Some kernels have a worker of nvme-tcp that spins, at the highest priority, while the task that it has preempted holds a lock. With
/// dozens of writers, that would take all of the node's only CPU.
const CALM_WORKERS: &str = "renice -n 0 -p $(pgrep '^kworker/[0-9]+:[0-9]+H'); true";

/// A kind of work, with its steps on the source and on the destination.
struct Work {
    name: &'static str,
    steps: [&'static str; 2],
    run: fn(&Scene<'_>),
}

const WORK: [Work; 3] = [
    Work {
        name: "copy",
        steps: [
            "copy.snapshot copy.bookmark copy.send copy.commit",
            "copy.receive copy.record copy.prune",
        ],
        run: copy,
    },
    Work {
        name: "move",
        steps: [
            "copy.snapshot copy.bookmark copy.send copy.commit move.check move.prepare move.begin move.pause move.snapshot move.send \
             move.release move.open move.report copy.demote copy.cut-off copy.destroy",
            "copy.receive copy.record copy.prune copy.rename move.standby move.path copy.promote move.resume arrival.status",
        ],
        run: move_in_use,
    },
    Work {
        name: "failover",
        steps: [
            "copy.demote copy.cut-off copy.set-aside",
            "arrival.confirm copy.rename copy.promote arrival.status",
        ],
        run: fail_over,
    },
];

#[derive(Clone, Copy)]
enum Fault {
    Kill(usize),
    PowerCut(usize),
    LinkCut,
}

/// Where the work on one volume is held.
struct Hold {
    id: String,
    host: usize,
    step: &'static str,
    attach: &'static str,
}

/// One kind of work under one fault.
struct Scene<'a> {
    hosts: &'a Hosts,
    holds: Vec<Hold>,
    fault: Fault,
}

/// Restarts the agents so that their work can be held.
fn allow_holds(hosts: &Hosts) {
    for agent in &hosts.agents {
        agent.stop().unwrap();
        agent
            .vm()
            .ok(&format!("rm -rf {HOLDS}; mkdir {HOLDS}"))
            .unwrap();
        agent.start_with(&[("ZVOLT_HOLD_IN", HOLDS)]).unwrap();
    }
}

#[track_caller]
fn wait_until_held(hosts: &Hosts, host: usize, id: &str, step: &str) {
    let test = format!("[ -e {HOLDS}/{id}@{step}.held ]");
    WAIT.until(&format!("{id} reaches {step}"), || {
        hosts.vm(host).ok(&test).is_ok()
    });
}

/// Waits until `pending` returns no names. The time limit starts anew whenever they become fewer.
#[track_caller]
fn wait_for_all(what: &str, pending: impl Fn() -> Vec<String>) {
    let mut left = pending();
    while !left.is_empty() {
        left = WAIT.until(what, || accept(pending(), |now| now.len() < left.len()));
    }
}

fn ids_where(volumes: &[Copied<'_>], is_so: impl Fn(&Copied<'_>) -> bool) -> Vec<String> {
    volumes
        .iter()
        .filter(|volume| is_so(volume))
        .map(|volume| volume.id.clone())
        .collect()
}

impl<'a> Scene<'a> {
    /// Mounts a volume for each hold.
    fn mount(&self, wanted: impl Fn(&str) -> Wanted) -> Vec<Copied<'a>> {
        allow_holds(self.hosts);
        let mount = |hold: &Hold| {
            let volume = self
                .hosts
                .create(&wanted(&hold.id).parameter("attach", hold.attach));
            volume.attach_and_mount();
            volume
        };
        self.holds.iter().map(mount).collect()
    }

    fn start_writers(&self, volumes: &[Copied<'_>]) -> Vec<Writer<'static>> {
        let node = self.hosts.node.vm();
        thread::scope(|scope| {
            let names = volumes
                .iter()
                .map(|volume| (volume.id.clone(), volume.target()));
            let starts = Vec::from_iter(
                names.map(|(id, target)| scope.spawn(move || Writer::start(node, &id, &target))),
            );
            Vec::from_iter(
                starts
                    .into_iter()
                    .map(|start| start.join().unwrap().unwrap()),
            )
        })
    }

    /// Calls `begin` with each volume's index to start its work, strikes when all are held, and then repairs the fault.
    fn strike(&self, mut begin: impl FnMut(usize)) {
        let hosts = self.hosts;
        hosts.scene("  the work begins");
        // Two at a time, as the agent would run them.
        for pair in Vec::from_iter(self.holds.iter().enumerate()).chunks(2) {
            hosts.node.vm().ok(CALM_WORKERS).unwrap();
            for (index, Hold { id, host, step, .. }) in pair {
                hosts.ok(*host, &format!(": > {HOLDS}/{id}@{step}"));
                begin(*index);
            }
            for (_, Hold { id, host, step, .. }) in pair {
                wait_until_held(hosts, *host, id, step);
            }
        }
        self.assert_none_is_served_twice();
        hosts.scene("  the fault strikes");
        let release = |host| hosts.ok(host, &format!("rm -r {HOLDS}"));
        match self.fault {
            Fault::Kill(host) => {
                hosts.agents[host].kill().unwrap();
                release(1 - host);
                self.assert_none_is_served_twice();
                hosts.restart(host);
            }
            Fault::PowerCut(host) => {
                hosts.vm(host).kill().unwrap();
                release(1 - host);
                hosts.power_on(host);
            }
            Fault::LinkCut => {
                cut_link(hosts.vm(FIRST), hosts.vm(SECOND));
                release(FIRST);
                release(SECOND);
                let end = Instant::now() + CUT;
                WAIT.until("the cut is over", || {
                    self.assert_none_is_served_twice();
                    Instant::now() > end
                });
                hosts.ok(FIRST, RESTORE_LINK);
                hosts.ok(SECOND, RESTORE_LINK);
            }
        }
        hosts.scene("  the fault is over");
    }

    /// The destination is read first. The source never serves after it, so the time between the two looks cannot cause a false alarm.
    #[track_caller]
    fn assert_none_is_served_twice(&self) {
        let listings = [SECOND, FIRST].map(|host| self.hosts.listing(host));
        for Hold { id, .. } in &self.holds {
            assert!(
                !listings.iter().all(|listing| listing.serves(id)),
                "both hosts serve {id}"
            );
        }
    }

    fn watch_arrivals(&self, volumes: &[Copied<'_>]) {
        let checked = Cell::new(Instant::now());
        wait_for_all("these arrive", || {
            // Listing the datasets without a break would take most of an emulated host's time.
            if checked.get().elapsed() > Duration::from_secs(8) {
                self.assert_none_is_served_twice();
                checked.set(Instant::now());
            }
            ids_where(volumes, |volume| !volume.has_arrived(SECOND))
        });
        self.assert_none_is_served_twice();
        let listing = self.hosts.listing(SECOND);
        for Copied { id, .. } in volumes {
            assert_eq!(listing.roles(id), ["Served"], "{id}");
        }
        self.hosts.scene("  all have arrived");
    }
}

/// Stops the writers once each has had a new record confirmed. Returns how many records each volume must have.
fn stop_writers(volumes: &[Copied<'_>], writers: Vec<Writer<'static>>) -> Vec<u64> {
    let marks = Vec::from_iter(writers.iter().map(|writer| writer.written().unwrap()));
    let stop = |((volume, mut writer), mark): ((&Copied<'_>, Writer<'static>), u64)| {
        if writer.confirmed().unwrap() <= mark {
            writer = volume.assert_writes(writer);
        }
        let written = writer.stop().unwrap();
        assert_eq!(written.error, None, "{}", volume.id);
        written.confirmed
    };
    volumes.iter().zip(writers).zip(marks).map(stop).collect()
}

fn wait_for_replica(volume: &Copied<'_>) {
    volume.wait("the replica is complete", |v| replicated_at(v).is_some());
}

fn copy(scene: &Scene<'_>) {
    let hosts = scene.hosts;
    let volumes = scene.mount(|id| hosts.replicated(id, RAW));
    volumes.iter().for_each(wait_for_replica);
    let writers = scene.start_writers(&volumes);
    scene.strike(|index| {
        writers[index].write_slowly().unwrap();
        volumes[index].start_round();
    });
    let records = stop_writers(&volumes, writers);
    for volume in &volumes {
        volume.unmount_and_detach();
        volume.round();
        assert_eq!(volume.kept('@'), "");
    }
    scene.assert_none_is_served_twice();
    hosts.zvolt(SECOND, "volume failover --all-of storage0 --yes");
    scene.watch_arrivals(&volumes);
    for (volume, confirmed) in volumes.iter().zip(records) {
        volume.attach_and_mount();
        volume.assert_records(confirmed);
        volume.unmount_and_detach();
        volume.delete();
    }
}

fn move_in_use(scene: &Scene<'_>) {
    let volumes = scene.mount(|id| small(id, RAW));
    let writers = scene.start_writers(&volumes);
    scene.strike(|index| {
        writers[index].write_slowly().unwrap();
        volumes[index].request_move(SECOND, "--no-wait");
    });
    scene.watch_arrivals(&volumes);
    wait_for_all("nothing is left of these on the source", || {
        let listing = scene.hosts.listing(FIRST);
        ids_where(&volumes, |volume| listing.has(&volume.id))
    });
    for (volume, confirmed) in volumes.iter().zip(stop_writers(&volumes, writers)) {
        volume.remount();
        volume.assert_records(confirmed);
        volume.unmount_and_detach();
        volume.delete();
    }
}

fn fail_over(scene: &Scene<'_>) {
    let (hosts, logs) = (scene.hosts, tempfile::tempdir().unwrap());
    let volumes = scene.mount(|id| hosts.replicated(id, RAW));
    let mut sums = Vec::new();
    for volume in &volumes {
        sums.push(volume.write(1));
        volume.round();
    }
    let start_command = |volume: &Copied<'_>| {
        Process::start(
            &volume.id,
            zvolt_command(NAMESPACE, &format!("volume failover {} --yes", volume.id)),
            logs.path(),
        )
    };
    let mut commands = Vec::new();
    scene.strike(|index| commands.push(start_command(&volumes[index])));
    scene.watch_arrivals(&volumes);
    for (volume, sum) in volumes.iter().zip(sums) {
        volume.wait_for_divergence();
        volume.wait_for_new_replica();
        volume.assert_takes_no_write();
        volume.remount();
        volume.assert_reads(&sum);
        volume.unmount_and_detach();
        volume.delete();
    }
}

fn at_every_step(fault: Fault) {
    let (selection, hosts) = (env::var(SELECTION).unwrap_or_default(), &start());
    // Each step meets both kinds of attach, under one fault or another.
    let shift = usize::from(matches!(
        fault,
        Fault::Kill(FIRST) | Fault::PowerCut(SECOND)
    ));
    let mut has_run = false;
    for Work { name, steps, run } in WORK {
        let steps = [FIRST, SECOND]
            .into_iter()
            .flat_map(|host| steps[host].split(' ').map(move |step| (host, step)));
        let kinds = ["pooled", "per-volume"].into_iter().cycle().skip(shift);
        let mut holds = Vec::from_iter(steps.zip(kinds).map(|((host, step), attach)| Hold {
            id: format!("pvc-{name}-at-{}", step.replace('.', "-")),
            host,
            step,
            attach,
        }));
        holds.retain(|hold| {
            selection
                .split(',')
                .any(|part| format!("{name}/{}", hold.step).contains(part))
        });
        if !holds.is_empty() {
            hosts.scene(&format!("a {name}, at {} steps", holds.len()));
            run(&Scene {
                hosts,
                holds,
                fault,
            });
            hosts.assert_clean();
            has_run = true;
        }
    }
    assert!(has_run, "{SELECTION} selects no step");
}

#[test]
fn slow_replica_and_volume_move_survive_a_killed_source_at_every_step() {
    at_every_step(Fault::Kill(FIRST));
}

#[test]
fn slow_replica_and_volume_move_survive_a_killed_destination_at_every_step() {
    at_every_step(Fault::Kill(SECOND));
}

#[test]
fn slow_replica_and_volume_move_survive_a_power_cut_of_the_source_at_every_step() {
    at_every_step(Fault::PowerCut(FIRST));
}

#[test]
fn slow_replica_and_volume_move_survive_a_power_cut_of_the_destination_at_every_step() {
    at_every_step(Fault::PowerCut(SECOND));
}

#[test]
fn slow_replica_and_volume_move_survive_a_cut_link_at_every_step() {
    at_every_step(Fault::LinkCut);
}

#[test]
fn volume_move_that_has_just_switched_survives_a_reboot_and_an_expansion() {
    let hosts = &start();
    allow_holds(hosts);
    let volumes = ["pvc-arrived", "pvc-held", "pvc-stays"]
        .map(|id| hosts.create(&small(id, RAW).parameter("attach", "pooled")));
    let [arrived, held, stays] = &volumes;
    let [beside, writer] = [arrived, held].map(|volume| {
        volume.attach_and_mount();
        volume.start_writer()
    });
    arrived.move_to(SECOND);
    let wait_at = |step| wait_until_held(hosts, FIRST, &held.id, step);
    hosts.ok(
        FIRST,
        &format!("touch {HOLDS}/pvc-held@{{move.open,copy.demote}}"),
    );
    held.request_move(SECOND, "--no-wait");
    wait_at("move.open");
    let writer = held.assert_writes(writer);

    hosts.scene("the destination reboots while the store still names the source");
    hosts.vm(SECOND).kill().unwrap();
    hosts.power_on(SECOND);
    arrived.finish_writer(beside);
    hosts.ok(FIRST, &format!("rm {HOLDS}/*.held"));
    wait_at("copy.demote");
    let writer = held.assert_writes(writer);

    hosts.scene("the volume is expanded while the node still has its old path, and scans that");
    let (objects, path, size) = (
        Objects::new(),
        driver_objects("volumes/pvc-held"),
        128 << 20,
    );
    objects.patch(&path, &json!({"spec": {"capacity": size}}));
    let writer = held.assert_writes(writer);
    stays.attach_and_mount();
    let writer = held.assert_writes(writer);
    // A snapshot tool keeps the old copy in the trash, but holds up neither the expansion nor the move.
    let foreign = "tank/csi/block/pvc-held@hourly";
    hosts.ok(
        FIRST,
        &format!("zfs snapshot {foreign} && rm {HOLDS}/*.held"),
    );
    WAIT.until("the disk grows", || {
        held.on_node(&format!("blockdev --getsize64 {}", held.target())) == format!("{size}\n")
    });
    held.wait_for_arrival(SECOND);
    let spared = WAIT.until("the old copy is in the trash", || {
        let list = "zfs list -Ho name -t snapshot -r tank/csi | grep '@hourly$'";
        accept(hosts.ok(FIRST, list), |name| {
            name.starts_with("tank/csi/block/pvc-held.")
        })
    });
    let listed = hosts.ok(FIRST, "zvolt trash list pvc-held");
    assert!(listed.contains("@hourly"), "{listed}");
    hosts.ok(FIRST, &format!("zfs destroy {spared}"));
    held.finish_writer(writer);

    hosts.scene("its snapshot is restored with the old class, after the volume is deleted");
    let (sum, snapshot) = (held.write(1), held.snapshot());
    for volume in &volumes {
        volume.unmount_and_detach();
        volume.delete();
    }
    let restored = hosts.create_from(
        SECOND,
        &small("pvc-restored", RAW).size(size),
        ContentSource::Snapshot(&snapshot),
    );
    restored.assert_has(&sum);
    restored.delete();
    held.delete_snapshot(&snapshot);
    hosts.assert_clean();
}
