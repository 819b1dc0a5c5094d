//! The lab's writer and checker on the volumes of simulated pods. Each pod continues where the last one has stopped.

use zvolt_lab::durability::{self, Writer, count_records};

use crate::claims::kubelet::Pod;
use crate::fixture::machines::lab;

/// The pod's path. Without a volume there, the records would go to the machine's own disk.
fn mounted(pod: &Pod) -> String {
    let target = pod.target();
    pod.vm().ok(&format!("mountpoint {target}")).unwrap();
    target
}

pub(in crate::claims) fn start_writer(pod: &Pod) -> Writer<'static> {
    Writer::resume(pod.vm(), &pod.uid, &mounted(pod)).unwrap()
}

/// Stops the writer of a pod that keeps its mount. The pool must have all its records.
pub(super) fn finish_writer(writer: Writer<'_>, pod: &Pod) {
    let written = writer.finish().unwrap();
    written.check_in_pool(lab(), &pod.volume.handle).unwrap();
}

/// Appends records that stay in the node's page cache for half a minute. Returns the number of the last.
pub(super) fn write_unsynced(pod: &Pod) -> u64 {
    durability::write_unsynced(pod.vm(), &mounted(pod)).unwrap()
}

/// The number of the last record before the first gap, counted from 1.
pub(in crate::claims) fn last_number(pod: &Pod) -> u64 {
    count_records(pod.vm(), &mounted(pod)).unwrap()
}

/// Waits until the writer of a fenced node fails. The next node, which has `found` so many records, must have all that were confirmed.
pub(in crate::claims) fn assert_fenced(writer: &Writer<'_>, found: u64) {
    let confirmed = writer.wait_for_failure().unwrap().confirmed;
    // The last write may have arrived without its answer.
    let possible = confirmed..=writer.written().unwrap() + 1;
    assert!(possible.contains(&found), "{found} of {possible:?}");
}
