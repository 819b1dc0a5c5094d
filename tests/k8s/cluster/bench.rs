//! The measurements of `cargo lab bench copies`, which judges them. The driver's times for copies and pauses are from its journal. What is
//! done by hand is timed on the storage host.

use std::env;
use std::time::Instant;

use zvolt::model::volume::copies::parse_moment;
use zvolt_bench::job::RAW;
use zvolt_bench_runner::copies::Part;
use zvolt_bench_runner::pods::PARTS;
use zvolt_bench_runner::recorded::{Bar, record};
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::quote;
use zvolt_proto::trace::Operation;

use super::fixture::driver_objects;
use super::two_pools::start;
use crate::copies::machines::clock;
use crate::copies::volume::{Copied, replicated_at};
use crate::copies::{FIRST, Hosts, SECOND, WAIT, small};
use crate::fixture::objects::Objects;

/// The data of a full copy is twelve times the memory that an agent may need for it.
const MEBIBYTES: i64 = 384;
const REPEATS: usize = 3;
const RECEIVER_PORT: u16 = 4500;
const STOP_RECEIVER: &str = "systemctl stop copies-receiver";
/// Writes to a device ten times a second while a file exists, and prints the longest time of a write, in seconds.
const STALLS: &str = r#"use POSIX (); use Fcntl qw(O_WRONLY O_SYNC); my ($device, $flag) = @ARGV; my $longest = 0;
    sysopen(my $file, $device, O_WRONLY | O_SYNC) or die "open: $!"; open(my $made, ">", $flag) or die "$flag: $!";
    while (-e $flag) {
        my ($before) = POSIX::times(); syswrite($file, "x" x 16384) or die "write: $!"; my ($after) = POSIX::times();
        $longest = $after - $before if $after - $before > $longest; select(undef, undef, undef, 0.1);
    }
    print $longest / 100;"#;

#[test]
fn the_costs_of_copies() {
    let hosts = start();
    let address = hosts.vm(SECOND).ipv4();
    hosts.ok(SECOND, &format!(
        "{STOP_RECEIVER}; zfs create -o volmode=none depot/by-hand && systemd-run -q -G -u copies-receiver \
         systemd-socket-activate -l {address}:{RECEIVER_PORT} --inetd -a sh -c 'zfs receive -s depot/by-hand/copy && echo received'"
    ));
    let selected = env::var(PARTS).unwrap_or_default();
    for part in [Part::Speed, Part::Pause, Part::Rounds] {
        if selected.is_empty() || selected.split(',').any(|name| name == part.name()) {
            hosts.scene(part.name());
            match part {
                Part::Speed => measure_speed(&hosts),
                Part::Pause => measure_pause(&hosts),
                Part::Rounds => measure_rounds(&hosts),
            }
        }
    }
    hosts.ok(SECOND, STOP_RECEIVER);
}

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    (sorted[(sorted.len() - 1) / 2] + sorted[sorted.len() / 2]) / 2.0
}

/// Records the ratio of the medians of two series of times.
fn record_ratio(name: &str, bar: Bar, over: &[f64], under: &[f64]) {
    let (above, below) = (median(over), median(under));
    let detail = format!(
        "{above:.3} s / {below:.3} s, medians of {} and {}",
        over.len(),
        under.len()
    );
    record(name, above / below, bar, &detail).unwrap();
}

/// Takes the snapshot with this number, and sends what is new in it over plain TCP. Returns the seconds.
fn send_by_hand(hosts: &Hosts, id: &str, number: usize) -> f64 {
    let (snapshot, address) = (
        format!("tank/csi/block/{id}@{number}"),
        hosts.vm(SECOND).ipv4(),
    );
    let from = number
        .checked_sub(1)
        .map_or(String::new(), |last| format!("-i @{last}"));
    let micros = hosts.ok(FIRST, &format!(
        "set -e; began=${{EPOCHREALTIME/./}}; zfs snapshot {snapshot}; exec 3<> /dev/tcp/{address}/{RECEIVER_PORT}; \
         zfs send --raw {from} {snapshot} >&3; read -r -t 90 answer <&3; [ \"$answer\" = received ]; echo $((${{EPOCHREALTIME/./}} - began))"
    ));
    micros.parse::<f64>().unwrap() / 1e6
}

fn remove_by_hand(hosts: &Hosts, id: &str) {
    hosts.ok(FIRST, &format!("zfs destroy tank/csi/block/{id}@%"));
    hosts.ok(
        SECOND,
        "zfs destroy -r depot/by-hand/copy; zpool wait -t free depot",
    );
}

/// Calls `act`, and returns the seconds of the first operation of this name that a host then completes. Shows its steps.
fn time_operation(hosts: &Hosts, host: usize, name: &str, act: impl FnOnce()) -> f64 {
    let since = u64::try_from(clock(hosts.vm(host))).unwrap() * 1_000_000;
    act();
    let agent = hosts.agents[host].csi().unwrap();
    let is_it = |o: &Operation| {
        o.name == name && o.error.is_empty() && o.started_unix_nanos + o.total_nanos > since
    };
    let operation = WAIT.until(name, || {
        agent.operations("").unwrap().into_iter().find(is_it)
    });
    let steps = Vec::from_iter(
        operation
            .steps
            .iter()
            .map(|step| format!("{} {}", step.name, step.duration_nanos / 1_000_000)),
    );
    hosts.scene(&format!(
        "{name} took {} ms: {}",
        operation.total_nanos / 1_000_000,
        steps.join(", ")
    ));
    operation.total_nanos as f64 / 1e9
}

/// The most memory that each agent has had since the last call, in MiB.
fn take_peaks(hosts: &Hosts) -> [f64; 2] {
    let script = "cd /proc/$(systemctl show -P MainPID zvolt) && set -- $(grep VmHWM status) && echo 5 > clear_refs && echo $2";
    [FIRST, SECOND].map(|host| hosts.ok(host, script).parse::<f64>().unwrap() / 1024.0)
}

fn remove_replica(hosts: &Hosts, volume: &Copied<'_>) {
    volume.modify(&[("replicaPool", "none")]);
    volume.wait("the replica is destroyed", |v| v.status.copies.is_empty());
    hosts.ok(SECOND, "zpool wait -t free depot");
}

fn measure_speed(hosts: &Hosts) {
    let volume = hosts.create(
        &small("pvc-full", RAW)
            .size(MEBIBYTES << 20)
            .parameter("sync", "standard"),
    );
    hosts.ok(FIRST, &format!(
        "udevadm settle; dd if=/dev/urandom of=/dev/zvol/tank/csi/block/pvc-full bs=1M count={MEBIBYTES} oflag=direct conv=nocreat && zpool sync"
    ));
    let (mut by_hand, mut growth) = (Vec::new(), [0.0_f64; 2]);
    let [plain, with_tls] = [false, true].map(|has_tls| {
        for host in [SECOND, FIRST] {
            hosts.restart_with(host, &format!("--copy-tls {has_tls}"));
        }
        take_peaks(hosts);
        let (before, mut times) = (take_peaks(hosts), Vec::new());
        for _ in 0..if has_tls { 1 } else { REPEATS } {
            if !has_tls {
                by_hand.push(send_by_hand(hosts, &volume.id, 0));
                remove_by_hand(hosts, &volume.id);
            }
            times.push(time_operation(hosts, FIRST, "agent.copy", || {
                volume.modify(&hosts.replica_parameters());
                volume.wait("the replica is complete", |v| replicated_at(v).is_some());
            }));
            remove_replica(hosts, &volume);
        }
        let after = take_peaks(hosts);
        growth = [FIRST, SECOND].map(|host| growth[host].max(after[host] - before[host]));
        times
    });
    record_ratio(
        "speed of a full copy / by hand",
        Bar::AtLeast(0.9),
        &by_hand,
        &plain,
    );
    record_ratio("speed with TLS / by hand", Bar::None, &by_hand, &with_tls);
    for (agent, growth) in ["sender", "receiver"].into_iter().zip(growth) {
        record(
            &format!("more memory of the {agent}, MiB"),
            growth,
            Bar::AtMost(32.0),
            &format!("for {MEBIBYTES} MiB"),
        )
        .unwrap();
    }
    measure_publish(hosts, &volume);
    let (sent, received) = (volume.round(), hosts.received_bytes(SECOND));
    let idle = volume.round() - sent;
    let detail = format!(
        "with all requests, the replica's host received {} bytes",
        hosts.received_bytes(SECOND) - received
    );
    record(
        "bytes of an idle volume's round",
        idle as f64,
        Bar::AtMost(0.0),
        &detail,
    )
    .unwrap();
    volume.delete();
}

/// Attaches, stages and publishes a volume, alone and while `large` is copied with TLS and without a limit.
fn measure_publish(hosts: &Hosts, large: &Copied<'_>) {
    let volume = hosts.create(&small("pvc-published", "ext4"));
    let publish = || {
        let took = volume.attach_and_mount();
        volume.unmount_and_detach();
        took.as_secs_f64()
    };
    publish();
    let (alone, mut beside) = ([(); 9].map(|()| publish()), Vec::new());
    let before = hosts.received_bytes(SECOND);
    let received = || (hosts.received_bytes(SECOND) - before) >> 20;
    large.modify(&hosts.replica_parameters());
    // Each publish meets a copy that is at full speed again, and well before its end.
    while received() < MEBIBYTES.unsigned_abs() - 64 {
        let last = received();
        WAIT.until("the copy runs", || received() >= last + 24);
        beside.push(publish());
    }
    record_ratio(
        "publish beside a copy / alone",
        Bar::AtMost(1.5),
        &beside,
        &alone,
    );
    volume.delete();
}

fn measure_pause(hosts: &Hosts) {
    let [idle, volume] = ["pvc-idle", "pvc-paused"].map(|name| hosts.create(&small(name, RAW)));
    volume.attach_and_mount();
    send_by_hand(hosts, &idle.id, 0);
    let (mut by_hand, mut pauses, mut stalls) = (Vec::new(), Vec::new(), Vec::<f64>::new());
    let (node, flag) = (hosts.node.vm(), "/run/records-stalls/run");
    for from in [FIRST, SECOND, FIRST, SECOND] {
        by_hand.push(send_by_hand(hosts, &idle.id, by_hand.len() + 1));
        let mut writer = node
            .spawn(&format!(
                "mkdir -p /run/records-stalls; perl -e {} {} {flag}",
                quote(STALLS),
                volume.target()
            ))
            .unwrap();
        WAIT.until("the writer runs", || {
            node.ok(&format!("[ -e {flag} ]")).is_ok()
        });
        pauses.push(time_operation(hosts, from, "agent.move-pause", || {
            volume.move_to(1 - from)
        }));
        volume.on_node(&format!("rm {flag}"));
        WAIT.until("the writer ends", || writer.is_done().unwrap());
        let ended = writer.wait().unwrap();
        assert_eq!(ended.status, 0, "{}", ended.stderr);
        stalls.push(ended.stdout.parse().unwrap());
    }
    record_ratio(
        "pause of a move / increment by hand",
        Bar::AtMost(3.0),
        &pauses,
        &by_hand,
    );
    record_ratio(
        "longest write / increment by hand",
        Bar::AtMost(3.0),
        &stalls,
        &by_hand,
    );
    remove_by_hand(hosts, &idle.id);
    volume.unmount_and_detach();
    volume.delete();
    idle.delete();
}

/// Times a round in which every volume has changed. The agent's start makes them all due at once.
fn measure_rounds(hosts: &Hosts) {
    let (objects, controller) = (Objects::new(), hosts.controller(FIRST));
    let wait_for_replicas = |count: usize, since: i64| {
        let mut done = 0;
        while done < count {
            done = WAIT.until("another replica is updated", || {
                let volumes = objects.items(&driver_objects("volumes"));
                let moments = volumes
                    .iter()
                    .filter_map(|v| parse_moment(v["status"]["replicatedAt"].as_str()?));
                Some(moments.filter(|moment| *moment >= since).count()).filter(|now| *now > done)
            });
        }
    };
    let tiny = hosts
        .replicated("", RAW)
        .size(16 << 20)
        .parameter("attach", "pooled");
    let [few, many] = [20, 200].map(|count| {
        hosts.scene(&format!("creating {count} volumes and their replicas"));
        crate::for_each(count, 8, |number| {
            controller.create(&Wanted { name: format!("pvc-{number}"), ..tiny.clone() }).unwrap();
        });
        wait_for_replicas(count, 0);
        hosts.agents[FIRST].stop().unwrap();
        hosts.ok(FIRST, "udevadm settle; for zvol in /dev/zvol/tank/csi/block/*; do echo $SRANDOM > $zvol; done; udevadm settle; zpool sync");
        let since = clock(hosts.vm(FIRST));
        hosts.scene("their round");
        hosts.restart(FIRST);
        let began = Instant::now();
        wait_for_replicas(count, since);
        began.elapsed().as_secs_f64()
    });
    record(
        "round of 200 volumes / of 20",
        many / few,
        Bar::AtMost(12.0),
        &format!("{many:.1} s / {few:.1} s"),
    )
    .unwrap();
    // This is much faster than deleting them one by one.
    hosts.agents[FIRST].stop().unwrap();
    hosts.ok(FIRST, "zfs destroy -r tank/csi/block");
}
