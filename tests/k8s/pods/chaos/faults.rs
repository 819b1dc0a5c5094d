//! The faults. Ending one only takes its cause away, and starts what a machine starts by itself.

use std::thread;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;
use zvolt_lab::durability;

use super::pools::Pool;
use super::{Deck, say};
use crate::copies::machines::import_second_pool;
use crate::fixture::machines::{MACHINES, lab};
use crate::pods::fixture::Cluster;
use crate::pods::second_host::SecondHost;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    FullPool(Pool),
    KilledController,
    KilledDrivers(&'static str),
    CutNetwork(&'static str),
    CutChannel(&'static str),
    PowerCut(&'static str),
}

impl Fault {
    fn all() -> Vec<Self> {
        let mut all = vec![Self::KilledController, Self::CutChannel("node0")];
        all.extend(Pool::BOTH.map(Self::FullPool));
        for kind in [Self::KilledDrivers, Self::CutNetwork, Self::PowerCut] {
            all.extend(MACHINES.map(kind));
        }
        all
    }

    fn begin(self, cluster: &mut Cluster) {
        match self {
            Self::FullPool(pool) => pool.fill(),
            Self::KilledController => cluster.restart_controller(),
            Self::KilledDrivers(name) => drop(lab().vm(name).run("pkill -KILL -x zvolt").unwrap()),
            Self::CutNetwork(name) => lab().vm(name).cut_network().unwrap(),
            Self::CutChannel(name) => cluster.channel.cut(name),
            Self::PowerCut(name) => lab().vm(name).kill().unwrap(),
        }
    }

    fn end(self, cluster: &Cluster) {
        match self {
            Self::FullPool(pool) => pool.free(),
            Self::KilledController | Self::KilledDrivers(_) => {}
            Self::CutNetwork(name) => lab().vm(name).restore_network().unwrap(),
            Self::CutChannel(name) => cluster.channel.restore(name),
            Self::PowerCut(name) => {
                cluster.power_on(name);
                durability::install(lab().vm(name)).unwrap();
                if name == Pool::Depot.host().name() {
                    import_second_pool(lab().vm(name), "");
                }
            }
        }
    }
}

/// Causes up to three faults at a time, with pauses between them. None is left when it returns.
pub(super) fn cause_until(
    end: Instant,
    mut random: ChaCha8Rng,
    cluster: &mut Cluster,
    second: &SecondHost,
) {
    let mut deck = Deck::of(Fault::all());
    loop {
        let calm = Duration::from_secs(random.random_range(60..150));
        thread::sleep(calm.min(end.saturating_duration_since(Instant::now())));
        if Instant::now() >= end {
            return;
        }
        let mut faults = deck.draw(random.random_range(1..=3), &mut random);
        // The others need machines that run.
        faults.sort_by_key(|fault| matches!(fault, Fault::PowerCut(_)));
        say(&format!("faults begin: {faults:?}"));
        for fault in &faults {
            fault.begin(cluster);
        }
        thread::sleep(Duration::from_secs(random.random_range(15..75)));
        for fault in faults.iter().rev() {
            fault.end(cluster);
        }
        // This agent has no kubelet to start it again. It must not end for any other reason.
        let host = second.agent.vm().name();
        if faults.contains(&Fault::KilledDrivers(host)) || faults.contains(&Fault::PowerCut(host)) {
            second.agent.start().unwrap();
        }
        cluster.keep_controller_running();
        say("faults have ended");
    }
}
