//! The metrics of each volume's I/O. They come from sysfs and procfs, so a scrape opens no device and asks no storage host.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use zvolt_kernel::block::{self, DevId, Traffic};
use zvolt_kernel::cgroup::{self, Amounts};
use zvolt_kernel::nfs;
use zvolt_kernel::nvme::flushes;

use super::DiskSettings;
use super::worker::all_rules;
use crate::model::share::Share;
use crate::ops::Locked;
use crate::telemetry::metrics::encode_gauges;

/// The labels for the two parts of each pair.
const DIRECTIONS: [&str; 2] = ["read", "write"];
/// A volume counts as throttled while it uses this share of a limit.
const THROTTLED_SHARE: f64 = 0.9;

/// Estimates how long the reads or the writes of a volume were held back. The kernel does not count that.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ThrottledTime {
    seconds: f64,
    /// The seconds since `seconds` has last grown. One large request can wait through many samples, and shows only in the last.
    uncounted: f64,
    /// The requests and the bytes of the last sample.
    last: Option<[u64; 2]>,
}

impl ThrottledTime {
    /// Keeps I/O from being compared with a limit that was set after it.
    pub(super) fn forget_sample(&mut self) {
        (self.last, self.uncounted) = (None, 0.0);
    }

    /// `totals` and `limits` are requests and bytes. `elapsed` is the number of seconds since the last sample.
    fn add_sample(&mut self, totals: [u64; 2], limits: [u64; 2], elapsed: f64) {
        let Some(last) = self.last.replace(totals) else {
            return;
        };
        let seconds_at_limit = |at: usize| match limits[at] {
            0 => 0.0,
            limit => totals[at].saturating_sub(last[at]) as f64 / limit as f64,
        };
        let used = f64::max(seconds_at_limit(0), seconds_at_limit(1));
        self.uncounted += elapsed;
        if used >= THROTTLED_SHARE * elapsed {
            self.seconds += used.min(std::mem::take(&mut self.uncounted));
        }
    }
}

/// What a scrape reports of one volume.
#[derive(Default)]
struct Reading {
    traffic: [Traffic; 2],
    rule: Amounts,
    throttled: [f64; 2],
    has_failed: bool,
    skips_flushes: bool,
}

impl DiskSettings {
    /// Updates the throttled time of all limited volumes. `elapsed` is the time since the last call.
    pub(super) fn sample_usage(&self, elapsed: Duration) {
        let groups = cgroup::groups(&self.roots.sys).unwrap_or_default();
        let usage: Vec<_> = groups
            .iter()
            .filter_map(|group| cgroup::usage(group).ok())
            .collect();
        for entry in self.table.locked().volumes.values_mut() {
            let rule = entry.applied.rule;
            let Some(disk) = entry
                .facts
                .disk
                .filter(|_| !rule.is_empty() && !entry.has_failed)
            else {
                continue;
            };
            for (at, time) in entry.throttled.iter_mut().enumerate() {
                let mut totals = [0_u64; 2];
                for used in usage.iter().filter_map(|group| group.get(&disk.id)) {
                    totals = [
                        totals[0].wrapping_add(used.requests[at]),
                        totals[1].wrapping_add(used.bytes[at]),
                    ];
                }
                time.add_sample(
                    totals,
                    [rule.requests[at], rule.bytes[at]],
                    elapsed.as_secs_f64(),
                );
            }
        }
    }

    /// Reads all volumes in use, by their handles. What cannot be read is left out.
    fn readings(&self) -> BTreeMap<String, Reading> {
        let mut published = Vec::new();
        for entry in self.table.locked().volumes.values() {
            if let (true, Some(handle), Some(disk)) =
                (entry.facts.is_published, &entry.handle, entry.facts.disk)
            {
                published.push((
                    handle.clone(),
                    disk,
                    entry.throttled.map(|time| time.seconds),
                    entry.has_failed,
                ));
            }
        }
        let (sys, mut readings) = (&self.roots.sys, BTreeMap::new());
        let rules: HashMap<DevId, Amounts> = all_rules(sys)
            .unwrap_or_default()
            .into_iter()
            .flatten()
            .collect();
        for (handle, disk, throttled, has_failed) in published {
            if let Some(name) = disk.name(sys)
                && let Ok(Some(traffic)) = block::traffic(sys, &name)
            {
                let rule = rules.get(&disk.id).copied().unwrap_or_default();
                let skips_flushes = flushes::are_skipped(sys, &name) == Ok(true);
                readings.insert(
                    handle,
                    Reading {
                        traffic,
                        rule,
                        throttled,
                        has_failed,
                        skips_flushes,
                    },
                );
            }
        }
        // All mounts of a share show the same counters.
        for (source, traffic) in nfs::traffic(&self.roots.proc).unwrap_or_default() {
            if let Some(share) = source
                .rsplit_once(":/")
                .and_then(|(_, name)| Share::parse_name(name))
            {
                readings.insert(
                    share.handle,
                    Reading {
                        traffic,
                        ..Reading::default()
                    },
                );
            }
        }
        readings
    }
}

/// Collector of the I/O of the volumes that this node uses.
#[derive(Debug)]
pub(crate) enum VolumeMetrics {
    Of(Arc<DiskSettings>),
    /// One made-up volume that has every metric.
    #[cfg(test)]
    Example,
}

impl Collector for VolumeMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let readings = match self {
            Self::Of(settings) => settings.readings(),
            #[cfg(test)]
            Self::Example => {
                let rule = Amounts {
                    requests: [10; 2],
                    bytes: [65536; 2],
                };
                BTreeMap::from([(
                    "pvc-1".to_owned(),
                    Reading {
                        rule,
                        ..Reading::default()
                    },
                )])
            }
        };
        let labels = |volume: &str, direction: &str| {
            [
                ("volume", volume.to_owned()),
                ("direction", direction.to_owned()),
            ]
        };
        for (name, help, read) in COUNTERS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (volume, reading) in &readings {
                for (direction, value) in DIRECTIONS.into_iter().zip(read(reading)) {
                    family
                        .encode_family(&labels(volume, direction))?
                        .encode_counter::<NoLabelSet, _, f64>(&value, None)?;
                }
            }
        }
        for (name, help, read) in LIMITS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (volume, reading) in &readings {
                for (direction, limit) in DIRECTIONS.into_iter().zip(read(reading)) {
                    if let Ok(limit @ 1..) = i64::try_from(limit) {
                        family
                            .encode_family(&labels(volume, direction))?
                            .encode_gauge(&limit)?;
                    }
                }
            }
        }
        for (name, help, read) in FLAGS {
            let values = readings
                .iter()
                .map(|(volume, reading)| ([("volume", volume.clone())], i64::from(read(reading))));
            encode_gauges(&mut encoder, (name, help, None), values)?;
        }
        Ok(())
    }
}

/// The name of a metric, its description, and how its value is found.
type Metric<T> = (&'static str, &'static str, fn(&Reading) -> T);

const COUNTERS: [Metric<[f64; 2]>; 4] = [
    (
        "volume_requests",
        "The requests that a node has finished on a volume",
        |reading| reading.traffic.map(|traffic| traffic.requests as f64),
    ),
    (
        "volume_io_bytes",
        "The bytes that a node has read from a volume or written to it",
        |reading| reading.traffic.map(|traffic| traffic.bytes as f64),
    ),
    (
        "volume_request_seconds",
        "How long a node's requests to a volume took in total, without their wait for a limit",
        |reading| {
            reading
                .traffic
                .map(|traffic| traffic.millis as f64 / 1000.0)
        },
    ),
    (
        "volume_throttled_seconds",
        "The time in which a volume used at least 90 % of a limit, sampled each second",
        |reading| reading.throttled,
    ),
];

const LIMITS: [Metric<[u64; 2]>; 2] = [
    (
        "volume_limit_iops",
        "The limit on a volume's requests per second that the node's kernel has; absent without one",
        |reading| reading.rule.requests,
    ),
    (
        "volume_limit_bytes_per_second",
        "The limit on a volume's bandwidth that the node's kernel has; absent without one",
        |reading| reading.rule.bytes,
    ),
];

const FLAGS: [Metric<bool>; 2] = [
    (
        "volume_limit_failed",
        "1 while a node cannot set the limits or the flushes of a volume; its log says why",
        |reading| reading.has_failed,
    ),
    (
        "volume_flushes_skipped",
        "1 while a node sends no flushes for a volume, because each write is durable when it is answered",
        |reading| reading.skips_flushes,
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_limit_counts_the_time_at_the_limit_and_the_wait_of_a_large_request() {
        let mut time = ThrottledTime::default();
        for (totals, seconds) in [
            ([500, 0], 0.0),
            ([510, 0], 1.0),
            // A burst counts no longer than the time that has passed.
            ([540, 0], 2.0),
            ([545, 0], 2.0),
            ([545, 0], 2.0),
            ([546, 300], 5.0),
            // The group was made anew.
            ([0, 0], 5.0),
        ] {
            time.add_sample(totals, [10, 100], 1.0);
            assert_eq!(time.seconds, seconds, "{totals:?}");
        }
    }
}
