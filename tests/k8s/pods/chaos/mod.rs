//! Half an hour of operations and faults, on two storage hosts whose pools are 80 % full and get a recursive snapshot every minute.
//! Nobody repairs anything. `ZVOLT_SEED` chooses other operations and faults, and `ZVOLT_CHAOS_MINUTES` another duration.

mod faults;
mod ledger;
mod operations;
mod pools;
mod workloads;

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use rand::SeedableRng as _;
use rand::rngs::ChaCha8Rng;
use rand::seq::SliceRandom as _;
use serde_json::json;
use zvolt::model::volume::copies::{format_moment, parse_moment};
use zvolt_lab::durability::POD_FOLDER;
use zvolt_lab::wait::{Wait, accept};

use super::fixture::{Cluster, Mode, TIMEOUT};
use super::second_host::SecondHost;
use super::{machine, servers};
use crate::fixture::kubernetes::{create_namespace, driver_objects, in_release};
use crate::fixture::machines::{CONSUMERS, lab};
use crate::fixture::objects::{Objects, SNAPSHOTS, USERS, VOLUMES, pod_at};
use operations::{is_bound, settled_arrival};
use pools::{OtherData, Pool};
use workloads::{NAMES, Workloads};

/// How often the counts of the pods' programs are read.
const SAMPLING: Duration = Duration::from_secs(3);
/// kubelet does not sync this file. If a power cut empties it, kubelet calls no driver for that directory, and never removes it.
const REMOVE_TORN_RECORDS: &str = "for file in /var/lib/kubelet/pods/*/volumes/kubernetes.io~csi/*/vol_data.json; do \
                                   [ -s $file ] || [ ! -e $file ] || { rm -v $file; rmdir ${file%/*}/mount ${file%/*}; }; done; true";
const KEY_FILES: &str = "/etc/zvolt-chaos-keys";

#[test]
fn slow_chaos_1() {
    run(1, None);
}

#[test]
fn slow_chaos_2() {
    run(2, None);
}

/// Here the pools let zvolt destroy the foreign snapshots of replicas, which would stop raw increments.
#[test]
fn slow_chaos_3_with_encryption() {
    run(3, Some("file/chaos"));
}

fn run(seed: u64, encryption: Option<&str>) {
    let number =
        |variable, usual| std::env::var(variable).map_or(usual, |text| text.parse().unwrap());
    let mut random = ChaCha8Rng::seed_from_u64(number("ZVOLT_SEED", seed));
    let duration = Duration::from_secs(60 * number("ZVOLT_CHAOS_MINUTES", 30));

    machine::on_all(|vm| drop(vm.ok(zvolt_lab::kubernetes::LONG_TIME_SLICES).unwrap()));
    let mut second = SecondHost::prepare();
    let mut cluster = start_cluster(&mut second);
    let _other_data = OtherData::create(encryption.is_some());
    // The pause before a pod is healed doubles each time, and kubelet's before it starts a killed driver comes on top.
    let workloads = &Workloads::create(&Objects::with_timeout(2 * TIMEOUT), encryption);
    thread::scope(|scope| {
        let _counts = CONSUMERS.map(|node| repeat(scope, SAMPLING, || workloads.read_counts(node)));
        let _snapshots =
            Pool::BOTH.map(|pool| repeat(scope, Duration::from_secs(60), move || pool.snapshot()));
        wait_until_all_write(workloads);
        // PostgreSQL's new files are not synced, nor are the machines' own.
        machine::on_all(|vm| drop(vm.ok("sync").unwrap()));
        wait_for_fresh_replicas(&workloads.objects);

        let end = Instant::now() + duration;
        let for_operations = ChaCha8Rng::from_rng(&mut random);
        let operations = scope.spawn(move || operations::run_until(end, for_operations, workloads));
        faults::cause_until(end, random, &mut cluster, &second);
        operations.join().unwrap();
        // A wait that fails below must not hide a loss.
        for name in NAMES {
            let losses = workloads.ledger(name).losses();
            say(&format!("{name}: losses so far: {losses:?}"));
        }

        wait_until_all_write(workloads);
        wait_for_fresh_replicas(&workloads.objects);
        check_on_new_mounts(workloads);
        delete_all(workloads);
    });
    say("the trash is purged");
    for pool in Pool::BOTH {
        Wait::up_to(TIMEOUT).until("the snapshots are pruned", || pool.prune(0));
        // This fails if the agent destroys an entry at the same time.
        Wait::up_to(TIMEOUT).until("the purge is requested", || {
            pool.host().ok("zvolt trash purge --all --yes")
        });
    }
    wait_for_datasets("the trash is empty", |_| false);
    for node in CONSUMERS {
        let removed = lab().vm(node).ok(REMOVE_TORN_RECORDS).unwrap();
        removed.lines().for_each(say);
        machine::wait_for_no_volumes(node);
    }
    cluster.assert_clean();
    second.agent.stop().unwrap();
}

/// Both agents get the same key file.
fn start_cluster(second: &mut SecondHost) -> Cluster {
    let cluster = Cluster::bare();
    machine::send_from_workers();
    let key = "0123456789abcdef".repeat(4);
    create_namespace(&cluster.objects);
    let secret = json!({"metadata": {"name": "chaos"}, "stringData": {"chaos": key}});
    let secrets = in_release("/api/v1", "secrets");
    cluster.objects.delete(&format!("{secrets}/chaos"));
    cluster.objects.create(&secrets, &secret);
    let cluster = cluster.with_release(Mode::Direct, &["--set", "encryption.keySecret=chaos"]);
    let script = format!(
        "truncate -s 6G /var/tmp/depot.img; umask 077; mkdir -p {KEY_FILES} && printf {key} > {KEY_FILES}/chaos"
    );
    second.agent.vm().ok(&script).unwrap();
    second.agent = second.agent.clone().with_key_files(KEY_FILES);
    second.start();
    servers::import_image(&["node0"]);
    for node in CONSUMERS {
        lab().vm(node).ok(&format!("rm -rf {POD_FOLDER}")).unwrap();
        zvolt_lab::durability::install(lab().vm(node)).unwrap();
    }
    cluster
}

fn wait_until_all_write(workloads: &Workloads) {
    say("every pod has to write");
    let since = now();
    for name in NAMES {
        workloads
            .objects
            .wait_for(&workloads.volume(name), "written to", |_| {
                workloads
                    .ledger(name)
                    .has_written_since(since)
                    .then_some(())
            });
    }
}

fn wait_for_fresh_replicas(objects: &Objects) {
    say("every replica has to be fresh");
    let since = now();
    let stale = || -> Vec<_> {
        let mut volumes = objects.items(&driver_objects("volumes"));
        volumes.retain(|volume| {
            let at = volume["status"]["replicatedAt"]
                .as_str()
                .and_then(parse_moment);
            at.is_none_or(|at| at < since)
        });
        volumes
            .iter()
            .map(|volume| format!("{} {}", volume["spec"], volume["status"]))
            .collect()
    };
    Wait::up_to(TIMEOUT)
        .every_ms(3000)
        .until("all replicas are fresh", || accept(stale(), Vec::is_empty));
}

fn stop_pods(workloads: &Workloads) {
    for name in NAMES {
        workloads.change(name, &json!({"replicas": 0}));
    }
    for name in NAMES {
        workloads
            .objects
            .wait_until_gone(&pod_at(&format!("{name}-0")));
    }
}

/// The old mounts could answer from their caches. Also, some moves end only at a detach.
fn check_on_new_mounts(workloads: &Workloads) {
    say("every move has to end, and every confirmed write has to be there");
    stop_pods(workloads);
    let arrivals = NAMES.map(|name| {
        let arrivals =
            workloads
                .objects
                .wait_for(&workloads.volume(name), "detached and settled", |volume| {
                    let pending = [
                        &volume["status"]["mappedInitiators"][0],
                        &volume["status"]["move"],
                        &volume["spec"]["moveTo"],
                    ];
                    settled_arrival(volume).filter(|_| pending.iter().all(|field| field.is_null()))
                });
        workloads.change(name, &json!({"replicas": 1}));
        arrivals
    });
    wait_until_all_write(workloads);
    let mut all_moves = 0;
    let mut all_failovers = 0;
    for (name, arrivals) in NAMES.into_iter().zip(arrivals) {
        let ledger = workloads.ledger(name);
        let failovers = ledger.failovers.len() as u64;
        let moves = arrivals - failovers;
        say(&format!(
            "{name}: {} starts, {moves} moves, {failovers} failovers",
            ledger.starts()
        ));
        assert_eq!(ledger.losses(), [""; 0], "{ledger:?}");
        all_moves += moves;
        all_failovers += failovers;
    }
    assert!(all_moves > 0 && all_failovers > 0, "too much was refused");
}

fn delete_all(workloads: &Workloads) {
    say("nothing may be left outside the trash");
    let objects = &workloads.objects;
    stop_pods(workloads);
    let claims = format!("{USERS}/persistentvolumeclaims");
    objects.wait_for(&claims, "all bound", |listed| {
        listed["items"]
            .as_array()?
            .iter()
            .all(is_bound)
            .then_some(())
    });
    objects.delete(SNAPSHOTS);
    objects.delete(&claims);
    for all in [
        VOLUMES,
        &driver_objects("volumes"),
        &driver_objects("snapshots"),
    ] {
        objects.wait_for(all, "empty", |listed| {
            listed["items"][0].is_null().then_some(())
        });
    }
    wait_for_datasets("only the trash has datasets", |is_in_trash| is_in_trash);
}

fn wait_for_datasets(what: &str, may_stay: impl Fn(bool) -> bool) {
    Wait::up_to(TIMEOUT).every_ms(5000).until(what, || {
        for pool in Pool::BOTH {
            let left = pool.datasets()?;
            anyhow::ensure!(
                left.iter().all(|(_, is_in_trash)| may_stay(*is_in_trash)),
                "{left:?}"
            );
        }
        anyhow::Ok(())
    });
}

/// Does something at an interval, until the result is dropped.
fn repeat<'scope>(
    scope: &'scope Scope<'scope, '_>,
    interval: Duration,
    act: impl Fn() + Send + 'scope,
) -> Sender<()> {
    let (sender, receiver) = mpsc::channel();
    scope.spawn(move || {
        let mut took = interval;
        while receiver.recv_timeout(interval.saturating_sub(took)) == Err(RecvTimeoutError::Timeout)
        {
            let begin = Instant::now();
            act();
            took = begin.elapsed();
        }
    });
    sender
}

/// Choices in a random order, in which each comes up before any is repeated.
struct Deck<T> {
    all: Vec<T>,
    left: Vec<T>,
}

impl<T: Clone> Deck<T> {
    fn of(all: Vec<T>) -> Self {
        Self {
            all,
            left: Vec::new(),
        }
    }

    fn draw(&mut self, most: usize, random: &mut ChaCha8Rng) -> Vec<T> {
        if self.left.is_empty() {
            self.left.clone_from(&self.all);
            self.left.shuffle(random);
        }
        self.left.split_off(self.left.len().saturating_sub(most))
    }
}

fn now() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

fn say(what: &str) {
    crate::print_uncaptured(&format!("{} {what}", &format_moment(now())[11..19]));
}
