//! What a node does about a storage host that has gone for good.

use zvolt_lab::fleet::TICKETS;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::wait::Wait;

use crate::fleet::{Fleet, SOON, retry_while_busy};

#[test]
fn rule_17_of_the_dead_connections_to_an_unlisted_host_only_the_empty_one_is_deleted() {
    let fleet = Fleet::fresh();
    let node = fleet.vm("node0");
    let [left, kept] = ["pooled", "per-volume"].map(|attach| {
        let volume =
            fleet.create(&Wanted::named(&format!("pvc-{attach}")).parameter("attach", attach));
        volume.attach_and_mount("node0");
        volume
    });
    left.unmount_and_detach("node0");
    SOON.until_ok(node, "[ $(ls /dev/nvme*n* | wc -l) = 1 ]");
    let pooled = "grep -qF .pool: /sys/class/nvme/*/subsysnqn";
    node.ok(&format!("{pooled} && mv {TICKETS}/storage0 /run/ticket"))
        .unwrap();
    node.cut_network().unwrap();
    let deleted = Wait::seconds(150)
        .every_ms(2000)
        .try_until("the connection is deleted", || {
            node.ok(&format!("! {pooled}"))
        });
    node.restore_network().unwrap();
    node.ok(&format!("mv /run/ticket {TICKETS}/storage0"))
        .unwrap();
    deleted.unwrap();
    kept.write("node0");
    let context = left.attach("node0").unwrap();
    retry_while_busy(|| left.stage("node0", &context));
    for volume in [left, kept] {
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    fleet.assert_clean();
}
