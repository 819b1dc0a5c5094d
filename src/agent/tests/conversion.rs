//! Tests of when the agent looks for a filesystem on a raw volume.

use super::*;
use crate::model::volume::VolumeMode;

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_change_does_not_hold_up_the_probe() {
    let rig = Rig::new().await;
    let mut raw = volume("v");
    raw.spec.volume_mode = VolumeMode::Block;
    let mut raw = rig.create_ready(raw).await;
    let full = Failure::permanent(reason::NO_SPACE, "the pool is full");
    *rig.host.failing_act.lock().unwrap() = Some(("zfs.set", 1000, full));
    raw.spec.tuning.logbias = "throughput".into();
    rig.store.volumes().update_spec(raw).await.unwrap();
    let refused = rig.wait_until("v", |v| v.and_then(Volume::refusal).is_some());
    let mut raw = refused.await.unwrap();
    raw.spec.wants_filesystem = true;
    rig.store.volumes().update_spec(raw).await.unwrap();
    // The simulated host has no devices, so this failure shows that the agent has looked.
    rig.wait_until("v", |v| {
        v.and_then(Volume::why_not_ready)
            .is_some_and(|why| why.contains("cannot be searched"))
    })
    .await;
}
