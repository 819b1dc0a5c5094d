//! Rule 16 at every step of a copy, a move and a failover. The agent dies right after the step, which holds the work there. While it is
//! dead, a host may also lose power, or the link between the hosts may be cut.

use std::env;
use std::time::{Duration, Instant};

use zvolt_bench::job::RAW;
use zvolt_lab::chart::NAMESPACE;

use super::two_pools::{start, zvolt_command};
use crate::claims::processes::Process;
use crate::copies::machines::{RESTORE_LINK, cut_link};
use crate::copies::volume::{Copied, replicated_at};
use crate::copies::{FIRST, Hosts, SECOND, small, wait_until};

/// The variable that selects scenes by parts of their names, with commas between them. A name is like `move/move.release/source-off`.
const SCENES: &str = "ZVOLT_K8S_SCENARIOS";
/// How long both agents run without the link.
const CUT: Duration = Duration::from_secs(10);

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
            "copy.demote copy.cut-off copy.destroy",
            "arrival.confirm copy.rename copy.promote arrival.status",
        ],
        run: fail_over,
    },
];

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    PowerCut(usize),
    LinkCut,
}

struct Scene<'a> {
    hosts: &'a Hosts,
    /// The name of its volume.
    id: String,
    attach: &'static str,
    /// The host whose agent dies.
    victim: usize,
    step: &'static str,
    fault: Fault,
}

/// The destination is read first. The source never serves after it, so the time between the two looks cannot cause a false alarm.
#[track_caller]
fn assert_not_served_twice(volume: &Copied<'_>) {
    assert!(
        !(volume.is_served_by(SECOND) && volume.is_served_by(FIRST)),
        "both hosts serve {}",
        volume.id
    );
}

impl Scene<'_> {
    /// Restarts the victim so that it dies after the step.
    fn arm(&self) -> anyhow::Result<()> {
        let agent = &self.hosts.agents[self.victim];
        agent.stop()?;
        agent.start_with(&[("ZVOLT_KILL_AT", &format!("{}:after", self.step))])
    }

    /// Waits for the victim's death, adds the fault, and then repairs everything.
    fn strike(&self, volume: &Copied<'_>) {
        let (hosts, victim) = (self.hosts, self.victim);
        wait_until("the agent reaches the step", || {
            hosts.agents[victim].ends().unwrap()
        });
        assert_not_served_twice(volume);
        match self.fault {
            Fault::Kill => hosts.restart(victim),
            Fault::PowerCut(host) => {
                hosts.vm(host).kill().unwrap();
                if host != victim {
                    hosts.restart(victim);
                }
                hosts.power_on(host);
            }
            Fault::LinkCut => {
                cut_link(hosts.vm(FIRST), hosts.vm(SECOND));
                hosts.restart(victim);
                let end = Instant::now() + CUT;
                wait_until("the cut is over", || {
                    assert_not_served_twice(volume);
                    Instant::now() > end
                });
                hosts.ok(FIRST, RESTORE_LINK);
                hosts.ok(SECOND, RESTORE_LINK);
            }
        }
    }
}

fn watch_arrival(volume: &Copied<'_>) {
    wait_until("the volume arrives", || {
        assert_not_served_twice(volume);
        volume.has_arrived(SECOND) && volume.is_open_on(SECOND)
    });
    volume.assert_served_once();
}

fn copy(scene: &Scene<'_>) {
    let hosts = scene.hosts;
    let volume = hosts.create(
        &hosts
            .replicated(&scene.id, RAW)
            .parameter("attach", scene.attach),
    );
    volume.wait("the replica is complete", |v| replicated_at(v).is_some());
    volume.attach_and_mount();
    let writer = volume.start_writer();
    // The source begins a round when it starts, and may die before it has said that it is ready.
    let armed = scene.arm();
    if scene.victim == SECOND {
        armed.unwrap();
        volume.start_round();
    }
    scene.strike(&volume);
    let written = volume.assert_writes(writer).stop().unwrap();
    volume.unmount_and_detach();
    volume.round();
    volume.assert_served_once();
    assert_eq!(volume.kept('@'), "");
    volume.fail_over();
    volume.attach_and_mount();
    volume.assert_records(written.confirmed);
    volume.unmount_and_detach();
    volume.delete();
}

fn move_in_use(scene: &Scene<'_>) {
    let volume = scene
        .hosts
        .create(&small(&scene.id, RAW).parameter("attach", scene.attach));
    volume.attach_and_mount();
    let writer = volume.start_writer();
    scene.arm().unwrap();
    volume.request_move(SECOND, "--no-wait");
    scene.strike(&volume);
    watch_arrival(&volume);
    volume.assert_gone_from(FIRST);
    volume.finish_writer(writer);
    volume.unmount_and_detach();
    volume.delete();
}

fn fail_over(scene: &Scene<'_>) {
    let hosts = scene.hosts;
    let volume = hosts.create(
        &hosts
            .replicated(&scene.id, RAW)
            .parameter("attach", scene.attach),
    );
    volume.attach_and_mount();
    let sum = volume.write(1);
    volume.round();
    // Only a resync destroys the old copy.
    let is_resync = scene.step == "copy.destroy";
    if is_resync {
        volume.fail_over();
        volume.wait_for_divergence();
    }
    scene.arm().unwrap();
    let (verb, logs) = (
        if is_resync { "resync" } else { "failover" },
        tempfile::tempdir().unwrap(),
    );
    let _command = Process::start(
        verb,
        zvolt_command(NAMESPACE, &format!("volume {verb} {} --yes", volume.id)),
        logs.path(),
    );
    scene.strike(&volume);
    watch_arrival(&volume);
    match is_resync {
        true => drop(volume.wait("the new replica is complete", |v| {
            replicated_at(v).is_some()
        })),
        false => assert_eq!(volume.roles(FIRST), ["Diverged"]),
    }
    volume.assert_takes_no_write();
    volume.remount();
    volume.assert_reads(&sum);
    volume.unmount_and_detach();
    volume.delete();
}

fn at_every_step(faults: &[(&str, Fault)]) {
    let selected = env::var(SCENES).unwrap_or_default();
    let mut scenes = Vec::new();
    for work in &WORK {
        for (victim, steps) in work.steps.into_iter().enumerate() {
            for (step, attach) in steps
                .split(' ')
                .zip(["pooled", "per-volume"].into_iter().cycle())
            {
                scenes.extend(faults.iter().map(|&(name, fault)| {
                    (
                        format!("{}/{step}/{name}", work.name),
                        work,
                        victim,
                        step,
                        attach,
                        fault,
                    )
                }));
            }
        }
    }
    scenes.retain(|(name, ..)| selected.split(',').any(|part| name.contains(part)));
    assert!(!scenes.is_empty(), "{SCENES} selects no scene");
    // The tokens of a cluster expire after an hour.
    for some in scenes.chunks(20) {
        let hosts = &start();
        for (number, (name, work, victim, step, attach, fault)) in some.iter().cloned().enumerate()
        {
            hosts.scene(&format!("{name} ({attach})"));
            (work.run)(&Scene {
                hosts,
                id: format!("pvc-{number}"),
                attach,
                victim,
                step,
                fault,
            });
            hosts.assert_clean();
        }
    }
}

#[test]
fn slow_replica_and_volume_move_survive_a_killed_agent_at_every_step() {
    at_every_step(&[("killed", Fault::Kill)]);
}

#[test]
fn slow_replica_and_volume_move_survive_a_power_cut_at_every_step() {
    at_every_step(&[
        ("source-off", Fault::PowerCut(FIRST)),
        ("destination-off", Fault::PowerCut(SECOND)),
    ]);
}

#[test]
fn slow_replica_and_volume_move_survive_a_cut_link_at_every_step() {
    at_every_step(&[("link", Fault::LinkCut)]);
}
