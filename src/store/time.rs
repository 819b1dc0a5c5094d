//! Timestamps in the format of the Kubernetes API.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::civil::{DateTime, datetime};

use crate::model::object::Metadata;
use crate::ops::clock;

// We do not use `jiff::Timestamp`, because its range ends a day before the last date that RFC 3339 allows.
const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

/// The current time as RFC 3339 in UTC, in seconds.
pub fn now() -> String {
    rfc3339(clock::wall())
}

/// Formats a time as RFC 3339 in UTC, in seconds. A time before 1970 becomes 1970.
pub fn rfc3339(moment: SystemTime) -> String {
    format!("{:.0}Z", in_utc(moment))
}

/// Formats a time with microseconds (`MicroTime` of the Kubernetes API).
pub fn micros(moment: SystemTime) -> String {
    format!("{:.6}Z", in_utc(moment))
}

/// Parses a timestamp that [`rfc3339`] has written into seconds since the Unix epoch; `None` for any other text.
pub fn seconds(text: &str) -> Option<i64> {
    let parsed: DateTime = text.strip_suffix('Z')?.parse().ok()?;
    let seconds = parsed.duration_since(EPOCH).as_secs();
    let moment = UNIX_EPOCH + Duration::from_secs(seconds.try_into().ok()?);
    (rfc3339(moment) == text).then_some(seconds)
}

fn in_utc(moment: SystemTime) -> DateTime {
    EPOCH.saturating_add(moment.duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// By how many seconds the clocks of a controller and the store may differ.
const CLOCK_SKEW: u64 = 300;

/// Whether this is the very object that CreateVolume has written. A backup tool keeps its annotations, but creates it later.
pub(crate) fn is_as_requested(metadata: &Metadata) -> bool {
    let requested = metadata
        .annotations
        .requested_at
        .as_deref()
        .and_then(seconds);
    let times = requested.zip(seconds(&metadata.creation_timestamp));
    times.is_some_and(|(requested, created)| requested.abs_diff(created) <= CLOCK_SKEW)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_and_parsed() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (951_868_800, "2000-03-01T00:00:00Z"),
            (1_767_225_599, "2025-12-31T23:59:59Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
            (253_402_300_799, "9999-12-31T23:59:59Z"),
        ] {
            assert_eq!(rfc3339(UNIX_EPOCH + Duration::from_secs(seconds)), text);
            assert_eq!(super::seconds(text), i64::try_from(seconds).ok());
        }
        let moment = UNIX_EPOCH + Duration::from_nanos(951_782_400_000_012_999);
        assert_eq!(rfc3339(moment), "2000-02-29T00:00:00Z");
        assert_eq!(micros(moment), "2000-02-29T00:00:00.000012Z");
        for bad in [
            "",
            "Z",
            "2026-02-30T00:00:00Z",
            "2026-01-01T00:00:60Z",
            "2026-01-01",
            "2026-01-01 00:00:00Z",
            "2026-01-01T00:00:00.5Z",
            "1969-12-31T23:59:59Z",
            "2026-01-01T00:00:00+01:00",
            "99999999999-01-01T00:00:00Z",
            "9223372036854775807-01-01T00:00:00Z",
        ] {
            assert_eq!(super::seconds(bad), None, "{bad:?}");
        }
    }
}
