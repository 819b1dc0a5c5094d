//! The parameters of a volume's replica.

use std::ops::RangeInclusive;

use super::reader::Reader;
use super::table::{REPLICA_GROUP, REPLICA_HOST, REPLICA_INTERVAL, REPLICA_POOL};
use super::{BadParameter, invalid};
use crate::model::values::{parse_label, parse_pools};
use crate::model::volume::Tuning;
use crate::model::volume::copies::SHORTEST_INTERVAL;

const DAY: u64 = 86_400;
/// In seconds. The Volume API has room for seven digits.
const LONGEST_INTERVAL: u64 = 90 * DAY;

/// Changes to the parameters of a replica. Those that are not given keep their value, and an empty one is unset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaChanges {
    pool: Option<String>,
    host: Option<String>,
    interval: Option<String>,
    group: Option<String>,
}

impl ReplicaChanges {
    pub(super) fn read(given: &mut Reader<'_>) -> Self {
        Self {
            pool: given.parse(REPLICA_POOL, unset_by(&["none", "off"], parse_pool)),
            host: given.parse(REPLICA_HOST, unset_by(&["any", "none"], parse_host)),
            interval: given.parse(REPLICA_INTERVAL, parse_interval),
            group: given.parse(REPLICA_GROUP, unset_by(&["none"], parse_label)),
        }
    }

    /// Returns the properties `old` with these changes.
    #[must_use]
    pub fn apply(self, old: Tuning) -> Tuning {
        Tuning {
            replica_pool: self.pool.unwrap_or(old.replica_pool),
            replica_host: self.host.unwrap_or(old.replica_host),
            replica_interval: self.interval.unwrap_or(old.replica_interval),
            replica_group: self.group.unwrap_or(old.replica_group),
            ..old
        }
    }

    /// Refuses settings for a replica that neither they nor `old` ask for. Their author would believe that the volume has one.
    pub fn check(&self, old: &Tuning) -> Result<(), BadParameter> {
        let mut settings = [&self.host, &self.interval, &self.group]
            .into_iter()
            .flatten();
        if self.pool.is_none()
            && old.replica_pool.is_empty()
            && settings.any(|value| !value.is_empty())
        {
            let problem = "is missing, so there is no replica for the other parameters to act on: write the pool for the replica, or none";
            return Err(invalid(REPLICA_POOL, problem));
        }
        Ok(())
    }
}

/// Makes a parser that also takes these words, for an empty value.
fn unset_by(
    words: &'static [&'static str],
    parse: fn(&str) -> Option<String>,
) -> impl Fn(&str) -> Option<String> {
    move |text| match words.iter().any(|word| word.eq_ignore_ascii_case(text)) {
        true => Some(String::new()),
        false => parse(text),
    }
}

fn parse_pool(text: &str) -> Option<String> {
    parse_pools(text).filter(|pools| pools.len() == 1)?.pop()
}

fn parse_host(text: &str) -> Option<String> {
    let is_one_name = !text.contains(|c: char| c.is_control() || c == ',');
    (is_one_name && (1..=256).contains(&text.len())).then(|| text.to_owned())
}

pub(super) fn parse_interval(text: &str) -> Option<String> {
    parse_time(text, SHORTEST_INTERVAL.as_secs()..=LONGEST_INTERVAL)
}

/// Parses a time such as `90s`, `1h30m`, `1.5h` or `5 min` into its one form in the Volume API, which has the largest unit that fits.
pub(super) fn parse_time(text: &str, allowed: RangeInclusive<u64>) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let (mut rest, mut seconds) = (text.as_str(), 0_u64);
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let end = tail.find(|c: char| c.is_ascii_digit());
        let (unit, tail) = tail.split_at(end.unwrap_or(tail.len()));
        let unit = match unit.trim() {
            "s" | "sec" | "secs" | "second" | "seconds" => 1,
            "m" | "min" | "mins" | "minute" | "minutes" => 60,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3600,
            "d" | "day" | "days" => DAY,
            "w" | "week" | "weeks" => 7 * DAY,
            _ => return None,
        };
        let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
        let digits: u64 = format!("{whole}{decimals}").parse().ok()?;
        let divisor = 10_u64.checked_pow(decimals.len().try_into().ok()?)?;
        seconds = seconds.checked_add(digits.checked_mul(unit)? / divisor)?;
        rest = tail;
    }
    let mut units = [(DAY, 'd'), (3600, 'h'), (60, 'm'), (1, 's')].into_iter();
    let (unit, letter) = units.find(|(unit, _)| seconds.is_multiple_of(*unit))?;
    allowed
        .contains(&seconds)
        .then(|| format!("{}{letter}", seconds / unit))
}
