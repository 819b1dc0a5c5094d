//! Schedules the reports of this host's pools.
//!
//! ZFS sends no event when data is written, so we poll the pools. We poll often while they change, and back off while they do not, so that
//! the disks of an idle host can spin down. A known change triggers an earlier report.

use std::time::Duration;

use tokio::time::Instant;

use crate::agent::pools::report::has_changed;
use crate::model::storage_node::PoolStatus;

/// The polling interval while the pools are changing.
pub(crate) const PERIOD: Duration = Duration::from_secs(30);
/// The longest polling interval, which is reached after the pools have been idle for a while.
const LONGEST_PERIOD: Duration = Duration::from_secs(480);
/// How soon a change is reported. Changes within this time share one report.
pub(crate) const SOON: Duration = Duration::from_millis(200);
/// A pool is considered idle if its space changed by at most 1/`IDLE_FRACTION`. Even without writers, ZFS updates its metadata and mounted
/// filesystems write their journals.
const IDLE_FRACTION: u64 = 1000;

/// The schedule: either a report is due at some time, or one is being made.
#[derive(Debug)]
pub(crate) struct ReportSchedule {
    /// When the next report is due; `None` while one is being made.
    due: Option<Instant>,
    /// How soon the next report has to follow the running one. This is set by a change that the running report may have missed.
    follow_up: Option<Duration>,
    /// The time between two reports when no change is known.
    period: Duration,
    /// The pools in the last report; `None` if that report failed.
    pools: Option<Vec<PoolStatus>>,
}

impl ReportSchedule {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            due: Some(now + PERIOD),
            follow_up: None,
            period: Duration::ZERO,
            pools: None,
        }
    }

    /// When the next report is due; `None` while one is being made.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Marks the start of a report. It covers all changes so far.
    pub(crate) fn begin(&mut self) {
        (self.due, self.follow_up) = (None, None);
    }

    /// Requests a report within `wait`, because something has changed.
    pub(crate) fn request(&mut self, now: Instant, wait: Duration) {
        self.due = self.due.map(|due| due.min(now + wait));
        self.follow_up = Some(self.follow_up.map_or(wait, |earlier| earlier.min(wait)));
    }

    /// Marks the end of a report, and schedules the next one. `pools` is `None` if the report failed.
    pub(crate) fn finish(&mut self, now: Instant, pools: Option<&[PoolStatus]>) {
        let period = self.next_period(pools);
        let wait = self.follow_up.map_or(period, |wait| wait.min(period));
        self.due = Some(now + wait);
    }

    /// Doubles the period if the pools have hardly changed since the last report, and resets it otherwise.
    fn next_period(&mut self, pools: Option<&[PoolStatus]>) -> Duration {
        self.period = match (pools, &self.pools) {
            (Some(new), Some(old)) if !has_changed(old, new, IDLE_FRACTION) => {
                (2 * self.period).min(LONGEST_PERIOD)
            }
            _ => PERIOD,
        };
        self.pools = pools.map(<[_]>::to_vec);
        self.period
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(available: u64) -> PoolStatus {
        PoolStatus {
            name: "tank".into(),
            available,
            ..PoolStatus::default()
        }
    }

    #[test]
    fn polling_backs_off_while_pools_are_idle() {
        let mut schedule = ReportSchedule::new(Instant::now());
        let (old, idle, new) = ([pool(100_000)], [pool(99_950)], [pool(99_800)]);
        let mut period = |pools: Option<&[PoolStatus]>| schedule.next_period(pools).as_secs();
        assert_eq!(period(Some(&old)), 30);
        let periods = [&old, &idle, &old, &old, &old, &idle].map(|pools| period(Some(pools)));
        assert_eq!(periods, [60, 120, 240, 480, 480, 480]);
        assert_eq!(period(Some(&new)), 30);
        assert_eq!(period(Some(&new)), 60);
        assert_eq!(period(None), 30);
        assert_eq!(
            period(Some(&[])),
            30,
            "the period is not doubled after a failed report"
        );
    }

    #[test]
    fn a_change_brings_the_next_report_forward_and_never_puts_it_off() {
        let now = Instant::now();
        let mut schedule = ReportSchedule::new(now);
        assert_eq!(schedule.due(), Some(now + PERIOD));
        schedule.request(now, SOON);
        schedule.request(now, PERIOD);
        assert_eq!(schedule.due(), Some(now + SOON));
    }

    #[test]
    fn a_change_during_a_report_is_reported_soon_after_it() {
        let now = Instant::now();
        let mut schedule = ReportSchedule::new(now);
        schedule.request(now, SOON);
        schedule.begin();
        assert_eq!(schedule.due(), None, "one report at a time");
        schedule.finish(now, Some(&[]));
        assert_eq!(
            schedule.due(),
            Some(now + PERIOD),
            "the last report already included the change"
        );
        schedule.begin();
        schedule.request(now, SOON);
        assert_eq!(schedule.due(), None);
        schedule.finish(now, Some(&[]));
        assert_eq!(schedule.due(), Some(now + SOON));
    }
}
