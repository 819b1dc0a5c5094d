//! PostgreSQL with its tables and its log on two volumes of a group. It can recover only if their replicas are of one moment.

use serde_json::Value;
use zvolt::model::volume::copies::parse_moment;
use zvolt_lab::fleet::disconnect_pooled;
use zvolt_lab::postgres;

use super::{FAIL_OVER_ALL, start};
use crate::copies::machines::clock;
use crate::copies::volume::replicated_at;
use crate::copies::{FIRST, SECOND, WAIT};
use crate::durability::postgres::Database;

#[test]
fn slow_replica_of_postgres_has_all_commits_up_to_the_time_that_the_failover_names() {
    let hosts = start();
    let node = hosts.node.vm();
    hosts.scene("creating the database");
    postgres::install(node).unwrap();
    let volumes = ["pvc-tables", "pvc-log"].map(|name| {
        let wanted = hosts
            .replicated(name, "ext4")
            .size(256 << 20)
            .parameter("replicaGroup", "postgres");
        let volume = hosts.create(
            &wanted
                .parameter("attach", "pooled")
                .parameter("compression", "lz4"),
        );
        volume.attach_and_mount();
        volume
    });
    let [data, log] = volumes
        .each_ref()
        .map(|volume| format!("{}/data", volume.target()));
    let database = Database {
        vm: node,
        data,
        port: 5432,
    };
    database.kill();
    node.ok(&format!("install -d -o nobody -m 700 {log}"))
        .unwrap();
    database.create(&format!("--waldir={log}"));
    volumes[0].round();

    hosts.scene("a round under load");
    database.start_load();
    database.wait_for_commits();
    // Each sample is a number of commits, and a time before which they were all made.
    let sample = || (database.commits(), clock(hosts.vm(FIRST)));
    let mut samples = vec![sample()];
    volumes[0].start_round();
    WAIT.until("one round has updated both replicas", || {
        samples.push(sample());
        volumes
            .iter()
            .all(|volume| replicated_at(&volume.object().unwrap()) >= Some(samples[0].1))
    });
    database.wait_for_commits();
    samples.push(sample());

    hosts.scene("the host loses power");
    hosts.vm(FIRST).kill().unwrap();
    let told: Vec<Value> = serde_json::from_str(&hosts.zvolt(SECOND, FAIL_OVER_ALL)).unwrap();
    assert!(
        told.len() == 2 && told[0]["asOf"] == told[1]["asOf"],
        "{told:?}"
    );
    let named = parse_moment(told[0]["asOf"].as_str().unwrap()).unwrap();
    let (promised, _) = samples
        .iter()
        .rfind(|(_, time)| *time <= named)
        .expect("the time is that of the last round");
    // The new host has a store of its own, so it does not know the node, whose requests would wait for the old host.
    disconnect_pooled(node).unwrap();
    // The server starts new processes after an I/O error, and any of them would keep the mounts busy.
    WAIT.until("PostgreSQL has ended", || {
        database.kill();
        node.run("pgrep -x postgres").unwrap().status == 1
    });
    for volume in &volumes {
        volume.unmount();
        volume.wait_for_arrival(SECOND);
        volume.attach_and_mount();
    }
    hosts.scene("PostgreSQL recovers on the replicas");
    database.recover_and_check(*promised);

    hosts.scene("the old host boots");
    hosts.power_on(FIRST);
    assert!(volumes.iter().all(|volume| !volume.is_open_on(FIRST)));
    for volume in &volumes {
        volume.wait_for_divergence();
        volume.assert_served_once();
    }
    for volume in &volumes {
        volume.unmount_and_detach();
        volume.delete();
    }
    hosts.assert_clean();
}
