//! The figures of `cargo lab bench scale`.

#![allow(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]

use std::thread::sleep;
use std::time::{Duration, Instant};

use zvolt_bench_runner::interval::{Interval, median};
use zvolt_bench_runner::recorded::{Bar, record};

use super::cluster::Cluster;

const NODES: usize = 500;
const HOSTS: usize = 20;
const VOLUMES: usize = 5000;
const CLAIMS: usize = 200;
const SHARES: usize = 3;
/// After thousands of writes, etcd and the API server stay busy for a while.
const REST: Duration = Duration::from_secs(20);

#[test]
fn five_hundred_nodes_with_five_thousand_volumes() {
    let mut cluster = Cluster::start(HOSTS, 1024);
    cluster.add_nodes(NODES);
    let [few, many] = [(VOLUMES / 10, 0), (VOLUMES, CLAIMS)].map(|(volumes, claimed)| {
        // The claims add volumes too, so that half of them come before this size is reached.
        cluster.add_volumes(volumes - claimed - CLAIMS / 2);
        sleep(REST);
        let mut costs = Costs::default();
        for node in 0..CLAIMS {
            costs.add(&cluster, Duration::from_millis(100), || {
                let began = Instant::now();
                cluster.claim_and_admit(&format!("new-{volumes}-{node}"), node);
                began.elapsed()
            });
        }
        costs
    });
    compare(
        "time of a claim, 5,000 to 500 volumes",
        &many.millis,
        &few.millis,
        "ms",
        Bar::AtMost(1.5),
    );
    compare(
        "its bytes from the API server",
        &many.kib,
        &few.kib,
        "KiB",
        Bar::AtMost(1.5),
    );

    let [mut few, mut many]: [Costs; 2] = Default::default();
    for round in 0..SHARES {
        for (nodes, costs) in [(NODES / 10, &mut few), (NODES, &mut many)] {
            let name = format!("shared-{nodes}-{round}");
            costs.add(&cluster, Duration::from_secs(3), || {
                cluster.share(&name, nodes)
            });
        }
    }
    compare(
        "time to share a claim, 500 to 50 nodes",
        &many.millis,
        &few.millis,
        "ms",
        Bar::None,
    );
    compare(
        "its bytes from the API server",
        &many.kib,
        &few.kib,
        "KiB",
        Bar::AtMost(15.0),
    );

    let began = Instant::now();
    let ended = cluster.restart_each_replica();
    let took = format!("both restarts took {:.0?}", began.elapsed());
    record(
        "admissions that restarts have ended",
        ended as f64,
        Bar::AtMost(0.0),
        &took,
    )
    .unwrap();
    record(
        "peak memory of a controller",
        cluster.peak_mib,
        Bar::AtMost(256.0),
        "MiB",
    )
    .unwrap();
}

#[derive(Default)]
struct Costs {
    millis: Vec<f64>,
    kib: Vec<f64>,
}

impl Costs {
    /// The bytes include those of the time `after`, in which the other replica catches up.
    fn add(&mut self, cluster: &Cluster, after: Duration, work: impl FnOnce() -> Duration) {
        let before = cluster.received_bytes();
        self.millis.push(work().as_secs_f64() * 1000.0);
        sleep(after);
        self.kib
            .push((cluster.received_bytes() - before) as f64 / 1024.0);
    }
}

fn compare(name: &str, many: &[f64], few: &[f64], unit: &str, bar: Bar) {
    let interval = Interval::of_ratio(&[many], &[few], 0.5);
    let detail = format!(
        "{:.0} and {:.0} {unit}, medians of {}; {interval}",
        median(many),
        median(few),
        few.len()
    );
    record(name, median(many) / median(few), bar, &detail).unwrap();
}
