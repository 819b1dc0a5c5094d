//! The metric that counts this node's controllers.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use zvolt_kernel::nvme;

use crate::model::names::NQN_PREFIX;
use crate::telemetry::metrics::encode_gauges;

/// Controller states that are reported even when their count is zero, so that alerts need not handle missing series. The names come from
/// `nvme_ctrl_state` (drivers/nvme/host/nvme.h).
const STATES: [&str; 3] = ["live", "connecting", "deleting"];

/// Collector of the number of our NVMe controllers on this node, by state.
#[derive(Debug)]
pub struct Controllers {
    /// Where `/sys` is.
    pub sys: PathBuf,
}

impl Collector for Controllers {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut states: BTreeMap<String, i64> = STATES.map(|s| (s.to_owned(), 0)).into();
        let all = nvme::controllers(&self.sys).unwrap_or_else(|error| {
            tracing::warn!(%error, "the controllers cannot be counted");
            Vec::new()
        });
        for controller in all {
            if controller.subsystem_nqn.starts_with(NQN_PREFIX) {
                *states.entry(controller.state).or_default() += 1;
            }
        }
        let about = (
            "controllers",
            "A node's connections to storage hosts, as NVMe controllers, by the state that the kernel reports",
            None,
        );
        let values = states.into_iter();
        encode_gauges(
            &mut encoder,
            about,
            values.map(|(s, n)| ([("state", s)], n)),
        )
    }
}
