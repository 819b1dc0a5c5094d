//! What was confirmed to the program of one claim, and whether each later start of it has found that.
//!
//! Times are milliseconds since the Unix epoch. A count is dated when the test sees it, which is never before it was confirmed.

/// One start of the program.
#[derive(Debug)]
struct Run {
    id: String,
    seen_at: i64,
    /// How many records it found.
    found: u64,
    /// The rising counts of confirmed records, each with its time.
    confirmed: Vec<(i64, u64)>,
}

/// A failover may lose what was confirmed after the time that it has named, but only to programs that had the old copy.
#[derive(Debug, Clone, Copy)]
pub(super) struct Failover {
    pub(super) kept_until: i64,
    pub(super) began_at: i64,
    pub(super) ended_at: i64,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    runs: Vec<Run>,
    pub(super) failovers: Vec<Failover>,
}

impl Ledger {
    pub(super) fn note(&mut self, now: i64, id: &str, found: u64, confirmed: u64) {
        if self.runs.iter().all(|run| run.id != id) {
            self.runs.push(Run {
                id: id.to_owned(),
                seen_at: now,
                found,
                confirmed: Vec::new(),
            });
        }
        let run = self.runs.iter_mut().find(|run| run.id == id).unwrap();
        if confirmed > run.confirmed.last().map_or(0, |(_, count)| *count) {
            run.confirmed.push((now, confirmed));
        }
    }

    pub(super) fn starts(&self) -> usize {
        self.runs.len()
    }

    /// Whether a write was confirmed after this time. The first count that is seen later may be an older one.
    pub(super) fn has_written_since(&self, time: i64) -> bool {
        let is_later = |(at, _): &&(i64, u64)| *at > time;
        let has_written = |run: &Run| run.confirmed.iter().filter(is_later).count() > 1;
        self.runs.iter().any(has_written)
    }

    /// Describes each start that has found less than it had to.
    pub(super) fn losses(&self) -> Vec<String> {
        let loss = |run: &Run| {
            let owed = self.owed_to(run);
            let Run { id, found, .. } = run;
            (*found < owed).then(|| format!("{id} has found {found} of {owed} records"))
        };
        self.runs.iter().filter_map(loss).collect()
    }

    fn owed_to(&self, run: &Run) -> u64 {
        let mut owed = 0;
        for earlier in self.runs.iter().filter(|other| other.seen_at < run.seen_at) {
            let is_between = |failover: &&Failover| {
                earlier.seen_at <= failover.ended_at && failover.began_at <= run.seen_at
            };
            let between = self.failovers.iter().filter(is_between);
            let limit = between.map(|failover| failover.kept_until).min();
            let mut counts = earlier.confirmed.iter();
            let last = counts.rfind(|(at, _)| limit.is_none_or(|limit| *at <= limit));
            owed = owed.max(last.map_or(0, |(_, count)| *count));
        }
        owed
    }
}
