//! Limits on the I/O of a real container.

use std::time::{Duration, Instant};

use serde_json::json;
use zvolt_proto::csi::ControllerModifyVolumeRequest;

use super::fixture::Cluster;
use super::pod::{DATA, Pod, PodVolume};
use crate::copies::WAIT;

#[test]
fn io_limit_holds_for_buffered_writes_of_a_pod() {
    let cluster = Cluster::fresh();
    let (objects, controller) = (&cluster.objects, cluster.controller());
    objects.claim("limited", "zvolt-ext4", json!({}));
    let pod = Pod::run(objects, "limited", "node0", &PodVolume::Claim("limited"));
    let bound = objects.bound("limited");
    let limit_writes = |kib: u32| {
        let request = ControllerModifyVolumeRequest {
            volume_id: bound.handle.clone(),
            mutable_parameters: [("writeBandwidth".to_owned(), format!("{kib}Ki"))].into(),
            ..Default::default()
        };
        controller
            .call(
                controller
                    .controller()
                    .controller_modify_volume(controller.request(request)),
            )
            .unwrap();
        WAIT.until("the node has the limit", || {
            let rules = pod.vm().ok("cat /sys/fs/cgroup/*/io.max; true").unwrap();
            rules.contains(&format!("wbps={}", kib * 1024))
        });
    };
    limit_writes(512);

    // The time is taken in the pod, because it takes seconds to start a command there.
    let times = pod.ok(&format!(
        "read began rest < /proc/uptime && dd if=/dev/zero of={DATA}/file bs=1M count=16 conv=fsync 2>/dev/null && \
         read ended rest < /proc/uptime && echo $began $ended"
    ));
    let times: Vec<f64> = times
        .split_whitespace()
        .map(|time| time.parse().unwrap())
        .collect();
    let kib_per_second = 16.0 * 1024.0 / (times[1] - times[0]);
    assert!(
        (0.9..=1.1).contains(&(kib_per_second / 512.0)),
        "{kib_per_second} KiB/s"
    );

    // Under the limit, this data would need 512 seconds.
    limit_writes(64);
    pod.ok(&format!(
        "dd if=/dev/zero of={DATA}/unsynced bs=1M count=32 2>/dev/null"
    ));
    let began = Instant::now();
    pod.stop();
    objects.delete_claim(&bound);
    assert!(
        began.elapsed() < Duration::from_secs(240),
        "the limit was not lifted"
    );
    cluster.assert_clean();
}
