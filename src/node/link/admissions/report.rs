//! Reports the state of the node's end of the channel: to `zvolt explain` and `zvolt doctor`, and as a metric.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use zvolt_proto::trace::Channel;

use super::{Admissions, Link};
use crate::ops::timeline::nanos;
use crate::ops::{Journal, clock};

/// A node's end of the channel. Clones share it.
#[derive(Debug, Clone)]
pub struct NodeChannel {
    /// The folder with the controller's address and public key, and the node's token.
    pub folder: PathBuf,
    pub admissions: Arc<Admissions>,
}

impl NodeChannel {
    /// Creates a channel that is not connected yet. `folder` contains the files `address`, `key` and `token`.
    pub fn new(folder: PathBuf, journal: Journal) -> Self {
        let admissions = Arc::new(Admissions::new(journal));
        Self { folder, admissions }
    }
}

impl Collector for NodeChannel {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "From a node with direct attach: 1 while it is connected to the controller. Without that, no pod gets a volume there";
        let mut gauge =
            encoder.encode_descriptor("channel_connected", help, None, MetricType::Gauge)?;
        gauge.encode_gauge(&i64::from(self.admissions.is_connected()))
    }
}

impl Admissions {
    pub fn report(&self) -> Channel {
        let mut channel = Channel::default();
        match &*self.link.borrow() {
            Link::Up(notices) => {
                let each = notices.iter();
                let each = each.map(|(volume, notice)| self.progress.describe(volume, notice));
                channel.admissions = each.collect();
                channel.is_connected = true;
            }
            Link::Down(since, why) => {
                channel.down_nanos = nanos(clock::since(*since));
                channel.why_down.clone_from(why);
            }
            Link::Closed => channel.why_down = "the driver stops".into(),
        }
        channel
    }
}
