//! The parameters that limit the reads and writes of a volume.

use super::reader::Reader;
use super::table::{READ_BANDWIDTH, READ_IOPS, WRITE_BANDWIDTH, WRITE_IOPS};
use super::{BadParameters, invalid};
use crate::model::io_limits::{BANDWIDTH_MAX, BANDWIDTH_MIN, IOPS_MAX, IOPS_MIN, IoLimits};
use crate::model::values::parse_bytes_per_second;
use crate::model::volume::VolumeType;

/// Changes to the limits. `None` keeps a limit as it is, and 0 removes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LimitChanges {
    read_iops: Option<u64>,
    write_iops: Option<u64>,
    read_bandwidth: Option<u64>,
    write_bandwidth: Option<u64>,
}

impl LimitChanges {
    pub(super) fn read(given: &mut Reader<'_>) -> Self {
        Self {
            read_iops: given.parse(READ_IOPS, or_none(parse_iops)),
            write_iops: given.parse(WRITE_IOPS, or_none(parse_iops)),
            read_bandwidth: given.parse(READ_BANDWIDTH, or_none(parse_bandwidth)),
            write_bandwidth: given.parse(WRITE_BANDWIDTH, or_none(parse_bandwidth)),
        }
    }

    pub(super) fn apply(self, old: IoLimits) -> IoLimits {
        IoLimits {
            read_iops: self.read_iops.unwrap_or(old.read_iops),
            write_iops: self.write_iops.unwrap_or(old.write_iops),
            read_bandwidth: self.read_bandwidth.unwrap_or(old.read_bandwidth),
            write_bandwidth: self.write_bandwidth.unwrap_or(old.write_bandwidth),
        }
    }

    pub(super) fn check_type(self, volume_type: VolumeType) -> Result<(), BadParameters> {
        if volume_type == VolumeType::Block {
            return Ok(());
        }
        let limits = [
            (READ_IOPS, self.read_iops),
            (WRITE_IOPS, self.write_iops),
            (READ_BANDWIDTH, self.read_bandwidth),
            (WRITE_BANDWIDTH, self.write_bandwidth),
        ];
        let problem = "is only for volumes of type block, because Linux cannot limit an NFS mount: remove it, or write none";
        let set = limits.into_iter().filter(|(_, limit)| *limit > Some(0));
        BadParameters(set.map(|(key, _)| invalid(key, problem)).collect()).or_ok(())
    }
}

/// Makes a parser that also takes the words for no limit.
fn or_none(parse: fn(&str) -> Option<u64>) -> impl Fn(&str) -> Option<u64> {
    move |text| match means_no_limit(text) {
        true => Some(0),
        false => parse(text),
    }
}

fn means_no_limit(text: &str) -> bool {
    matches!(
        text.to_ascii_lowercase().as_str(),
        "none" | "unlimited" | "max"
    )
}

/// Whether a parameter asks for no limit, which every type of volume can have.
pub(super) fn removes_limit(key: &str, value: &str) -> bool {
    [READ_IOPS, WRITE_IOPS, READ_BANDWIDTH, WRITE_BANDWIDTH].contains(&key) && means_no_limit(value)
}

/// Parses requests per second. They are not bytes, so `k` is 1000.
fn parse_iops(text: &str) -> Option<u64> {
    let (number, unit) = match text.strip_suffix(['k', 'K']) {
        Some(number) => (number, 1000.0),
        None => (text, 1.0),
    };
    let rate: f64 = number.trim().parse::<f64>().ok()? * unit;
    let rate = rate.round() as u64;
    (IOPS_MIN..=IOPS_MAX).contains(&rate).then_some(rate)
}

fn parse_bandwidth(text: &str) -> Option<u64> {
    parse_bytes_per_second(text).filter(|rate| (BANDWIDTH_MIN..=BANDWIDTH_MAX).contains(rate))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::parameters::Changes;

    #[test]
    fn io_limit_values_are_read_as_people_type_them_and_leave_the_other_limits_alone() {
        let parse =
            |key: &str, value: &str| Changes::parse(&[(key.to_owned(), value.to_owned())].into());
        let old = IoLimits::parse("1,2,3,4").unwrap();
        for (key, value, expected) in [
            ("readIOPS", "500", "500,2,3,4"),
            ("writeiops", "1.5k", "1,1500,3,4"),
            ("writeIOPS", "None", "1,0,3,4"),
            ("readBandwidth", "100M", "1,2,104857600,4"),
            ("readBandwidth", "100Mi", "1,2,104857600,4"),
            ("readBandwidth", "100MB/s", "1,2,104857600,4"),
            ("writeBandwidth", "1 GiB/s", "1,2,3,1073741824"),
            ("writeBandwidth", "1.5Gi", "1,2,3,1610612736"),
        ] {
            let limits = parse(key, value).unwrap().limits.apply(old);
            assert_eq!(limits.to_string(), expected, "{key}: {value}");
        }
        for (key, values) in [
            (READ_IOPS, ["0", "9", "-50", "inf", "10Mi"]),
            (WRITE_BANDWIDTH, ["100", "63K", "2Ti", "100Mb/s", ""]),
        ] {
            for value in values {
                let error = parse(key, value).unwrap_err().to_string();
                assert!(error.contains(key) && error.contains("or none"), "{error}");
            }
        }
    }
}
