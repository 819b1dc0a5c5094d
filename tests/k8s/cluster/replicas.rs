//! Volumes fail over to their replicas while their host is off.

use zvolt_bench::job::RAW;

use super::two_pools::start;
use crate::copies::{FIRST, PATIENCE, SECOND};

#[test]
fn rule_16_replica_serves_the_same_node_while_the_old_host_is_off_and_after_it_returns() {
    let hosts = start();
    let wanted = [
        hosts.replicated("pvc-own", RAW).per_volume(),
        hosts
            .replicated("pvc-pooled", "ext4")
            .parameter("attach", "pooled"),
    ];
    let volumes = wanted.each_ref().map(|wanted| hosts.create(wanted));
    let used = volumes.each_ref().map(|volume| {
        volume.attach_and_mount();
        let writer = volume.start_writer();
        let confirmed = writer.confirmed().unwrap();
        volume.round();
        (volume, writer, confirmed)
    });

    hosts.scene("storage0 loses power");
    hosts.vm(FIRST).kill().unwrap();
    hosts.zvolt(
        SECOND,
        "volume failover --all-of storage0 --host-is-off storage0 --yes",
    );
    let written = used.map(|(volume, mut writer, confirmed)| {
        hosts.scene(&format!(
            "{}: the old pod gets an error, and a new one the replica",
            volume.id
        ));
        volume.wait_for_arrival(SECOND);
        assert!(
            !writer.advance(PATIENCE).unwrap(),
            "the old pod must not go on with older data"
        );
        assert!(writer.stop().unwrap().error.is_some());
        volume.remount();
        volume.assert_records(confirmed);
        (volume, volume.write(1))
    });

    hosts.scene("storage0 returns");
    hosts.power_on(FIRST);
    assert!(volumes.iter().all(|volume| !volume.is_open_on(FIRST)));
    for (volume, sum) in written {
        volume.wait_for_divergence();
        volume.assert_served_once();
        assert_eq!(volume.roles(FIRST), ["Diverged"]);
        hosts.scene(&format!("{}: a resync, and a failover back", volume.id));
        volume.resync();
        volume.fail_over();
        volume.assert_takes_no_write();
        volume.remount();
        volume.assert_reads(&sum);
        volume.unmount_and_detach();
        volume.delete();
    }
    hosts.assert_clean();
}
