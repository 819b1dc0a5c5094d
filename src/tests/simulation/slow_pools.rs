//! What goes on in a pool that works, but slowly.

use std::time::Duration;

use super::history::Operation::Create;
use super::leftovers::{PLAIN, ask, play};
use super::node::Attach;

#[test]
fn a_volume_is_created_although_mkfs_takes_longer_than_the_minute_of_a_reconcile() {
    play(Attach::Direct, async |cluster| {
        let disks = &cluster.hosts[0].disks;
        disks.set_format_time(Duration::from_secs(90));
        ask(cluster, 0, &[Create(PLAIN)]).await;
        assert!(cluster.api.volume("pvc-0").unwrap().status.was_ready);
    });
}
