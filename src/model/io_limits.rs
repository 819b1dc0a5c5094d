//! The limits on the reads and writes of a block volume. Each node enforces them for itself.

use std::collections::HashMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::volume::is_default;

/// The key of the limits in a publish context.
pub(super) const CONTEXT_KEY: &str = "ioLimits";

/// The kernel hands out requests ten times a second, so it cannot keep to a lower limit than this.
pub(super) const IOPS_MIN: u64 = 10;
pub(super) const IOPS_MAX: u64 = 1_000_000_000;
pub(super) const BANDWIDTH_MIN: u64 = 64 << 10;
pub(super) const BANDWIDTH_MAX: u64 = 1 << 40;

/// How much a node may read from and write to a volume.
///
/// A field that is 0 sets no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct IoLimits {
    /// Read requests per second. If absent, there is no limit.
    #[serde(rename = "readIOPS", skip_serializing_if = "is_default")]
    #[cfg_attr(test, schemars(range(min = IOPS_MIN, max = IOPS_MAX)))]
    pub read_iops: u64,
    /// Write requests per second. If absent, there is no limit.
    #[serde(rename = "writeIOPS", skip_serializing_if = "is_default")]
    #[cfg_attr(test, schemars(range(min = IOPS_MIN, max = IOPS_MAX)))]
    pub write_iops: u64,
    /// Bytes read per second. If absent, there is no limit.
    #[serde(skip_serializing_if = "is_default")]
    #[cfg_attr(test, schemars(range(min = BANDWIDTH_MIN, max = BANDWIDTH_MAX)))]
    pub read_bandwidth: u64,
    /// Bytes written per second. If absent, there is no limit.
    #[serde(skip_serializing_if = "is_default")]
    #[cfg_attr(test, schemars(range(min = BANDWIDTH_MIN, max = BANDWIDTH_MAX)))]
    pub write_bandwidth: u64,
}

impl IoLimits {
    /// Whether nothing is limited.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Parses what `Display` writes: the four fields in their order, as in `0,500,0,1048576`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(',').map(|number| number.parse::<u64>().ok());
        let limits = Self {
            read_iops: numbers.next()??,
            write_iops: numbers.next()??,
            read_bandwidth: numbers.next()??,
            write_bandwidth: numbers.next()??,
        };
        numbers.next().is_none().then_some(limits)
    }

    /// The limits in a publish context. An entry that cannot be read sets none, because no pod should fail to start for a limit.
    pub fn in_context(context: &HashMap<String, String>) -> Self {
        let entry = context.get(CONTEXT_KEY);
        entry.and_then(|text| Self::parse(text)).unwrap_or_default()
    }
}

impl fmt::Display for IoLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{},{},{},{}",
            self.read_iops, self.write_iops, self.read_bandwidth, self.write_bandwidth
        )
    }
}
