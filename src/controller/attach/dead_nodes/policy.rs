//! Decides which nodes the failover policy gives up on. Pure.
//!
//! Two sources must agree that a node is dead: Kubernetes must report it as not Ready, and each of its storage hosts must have lost contact
//! with it. Every duration is measured by this process or by a single agent, so no two clocks are compared. Nothing is stored, so the
//! timers start from zero when a controller starts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::store::agents::RENEWAL_PERIOD;
use crate::store::connections::{Renewal, Silences};

/// How often the agents' reports are polled while a node is not Ready.
pub(super) const LOOK_PERIOD: Duration = Duration::from_secs(2);
/// The longest gap between two successful polls. A longer gap means that the API server was unreachable or this process was paused.
pub(super) const LONGEST_GAP: Duration = Duration::from_secs(6);
/// The maximum age of a report: the time until the next one is due, plus the time for a poll to find it.
const REPORT_LIFETIME: Duration = RENEWAL_PERIOD.saturating_add(LONGEST_GAP);

/// A node that is not Ready, and has volumes over the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NotReadyNode {
    /// Identifies this period of not being Ready: it is the time at which the Ready condition last changed.
    pub(super) episode: Option<i64>,
    /// The storage hosts of these volumes.
    pub(super) hosts: BTreeSet<String>,
}

/// The nodes that have volumes over the network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Nodes {
    /// How many there are, Ready or not.
    pub(super) count: usize,
    pub(super) absent: BTreeMap<String, NotReadyNode>,
}

/// The policy's decision about an absent node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It has not been absent for long enough.
    Waiting,
    /// One of its storage hosts has no fresh report.
    Unreported,
    /// One of its storage hosts has heard from it within `--failover-after`, or cannot tell.
    Connected,
    /// It would be given up, but too many nodes are in the same state.
    Withheld,
    /// Its pods are deleted, and it is fenced.
    GivenUp,
}

impl Verdict {
    pub(super) const ALL: [Self; 5] = [
        Self::Waiting,
        Self::Unreported,
        Self::Connected,
        Self::Withheld,
        Self::GivenUp,
    ];

    /// Its name in the metric and in the log.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Unreported => "unreported",
            Self::Connected => "connected",
            Self::Withheld => "withheld",
            Self::GivenUp => "given-up",
        }
    }
}

#[derive(Debug)]
struct Report {
    renewal: Renewal,
    /// The start of the last poll that did not yet find this report; `None` if the report's age is unknown.
    written_after: Option<Instant>,
}

/// The policy's state: what the controller has observed since its last gap in polling.
#[derive(Debug)]
pub(super) struct Policy {
    after: Duration,
    /// When the last poll began.
    last_look: Option<Instant>,
    /// The episode of each absent node, and when we first saw that episode.
    absences: BTreeMap<String, (Option<i64>, Instant)>,
    reports: BTreeMap<String, Report>,
}

impl Policy {
    /// Creates a policy that gives up on a node once it has been dead for `after`.
    pub(super) fn new(after: Duration) -> Self {
        Self {
            after,
            last_look: None,
            absences: BTreeMap::new(),
            reports: BTreeMap::new(),
        }
    }

    /// Resets all timers. Time without the API server must not be counted, because no node can report that it is Ready again.
    pub(super) fn forget(&mut self) {
        *self = Self::new(self.after);
    }

    /// Records a poll of the agents' Leases that ran from `begun` to `now`, and returns the verdict on each absent node.
    pub(super) fn observe(
        &mut self,
        nodes: &Nodes,
        renewals: BTreeMap<String, Renewal>,
        (begun, now): (Instant, Instant),
    ) -> BTreeMap<String, Verdict> {
        self.record(nodes, renewals, (begun, now));
        self.judge(nodes, now)
    }

    /// Records such a poll.
    pub(super) fn record(
        &mut self,
        nodes: &Nodes,
        renewals: BTreeMap<String, Renewal>,
        (begun, now): (Instant, Instant),
    ) {
        if (self.last_look).is_some_and(|last| now.duration_since(last) > LONGEST_GAP) {
            self.forget();
        }
        let last_look = self.last_look.replace(begun);
        // A report that we have seen before keeps its age. A new one was written after the previous poll began.
        let before = std::mem::take(&mut self.reports);
        for (host, renewal) in renewals {
            let same = before.get(&host).filter(|r| r.renewal.time == renewal.time);
            let written_after = same.map_or(last_look, |report| report.written_after);
            let report = Report {
                renewal,
                written_after,
            };
            self.reports.insert(host, report);
        }
        // A node's absence is timed from the first poll that saw its current episode.
        let before = std::mem::take(&mut self.absences);
        for (name, NotReadyNode { episode, .. }) in &nodes.absent {
            let same = before.get(name).filter(|(known, _)| known == episode);
            let since = same.map_or(now, |(_, since)| *since);
            self.absences.insert(name.clone(), (*episode, since));
        }
    }

    /// Whether the node has been absent for the policy's time, and this storage host has not heard it for `silence`.
    pub(super) fn is_lost_by(
        &self,
        node: &str,
        host: &str,
        silence: Duration,
        now: Instant,
    ) -> bool {
        let absence = self.absences.get(node);
        let reported = self.fresh(host, now).and_then(|report| report.of(node));
        absence.is_some_and(|(_, since)| now >= *since + self.after) && reported >= Some(silence)
    }

    /// The next time after `now` at which a node will have been absent for `--failover-after`.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let deadlines = self.absences.values().map(|(_, since)| *since + self.after);
        deadlines.filter(|deadline| *deadline > now).min()
    }

    fn judge(&self, nodes: &Nodes, now: Instant) -> BTreeMap<String, Verdict> {
        // Also count the nodes whose time is not up yet, because nodes that fail together time out a few seconds apart.
        let is_suspect = |(name, node): &(&String, &NotReadyNode)| {
            let mut reports = node.hosts.iter().filter_map(|host| self.fresh(host, now));
            reports.any(|silences| silences.of(name).is_some())
        };
        let are_many = nodes.absent.iter().filter(is_suspect).count() > most_at_once(nodes.count);
        let verdict = |name: &String, node: &NotReadyNode| {
            let is_due = |(_, since): &(Option<i64>, Instant)| now >= *since + self.after;
            let is_lost = |report: &&Silences| report.of(name).is_some_and(|s| s >= self.after);
            let reports = node.hosts.iter().map(|host| self.fresh(host, now));
            match reports
                .collect::<Option<Vec<_>>>()
                .filter(|r| !r.is_empty())
            {
                _ if !self.absences.get(name).is_some_and(is_due) => Verdict::Waiting,
                None => Verdict::Unreported,
                Some(reports) if !reports.iter().all(is_lost) => Verdict::Connected,
                Some(_) if are_many => Verdict::Withheld,
                Some(_) => Verdict::GivenUp,
            }
        };
        let each = nodes.absent.iter();
        each.map(|(name, node)| (name.clone(), verdict(name, node)))
            .collect()
    }

    /// The storage host's report, if it is known to be recent enough.
    fn fresh(&self, host: &str, now: Instant) -> Option<&Silences> {
        let report = self.reports.get(host)?;
        let is_fresh = now.duration_since(report.written_after?) <= REPORT_LIFETIME;
        report.renewal.silences.as_ref().filter(|_| is_fresh)
    }
}

/// How many of `nodes` nodes may fail over at once: a third, as when one of three zones fails. If more fail, the fault is more likely in
/// the network, and the remaining nodes could not run all the pods anyway.
pub(super) fn most_at_once(nodes: usize) -> usize {
    nodes.div_ceil(3)
}

#[cfg(test)]
mod tests {
    use super::Verdict::*;
    use super::*;

    const AFTER: u64 = 30;

    /// Six nodes with volumes of the hosts `s` and `t`.
    struct Cluster {
        policy: Policy,
        nodes: Nodes,
        /// What each agent reports. Removing an entry simulates a stopped agent, whose last renewal stays in its Lease.
        agents: BTreeMap<&'static str, Option<Vec<(&'static str, u64)>>>,
        leases: BTreeMap<String, Renewal>,
        begin: Instant,
        seconds: u64,
    }

    impl Cluster {
        /// A cluster in which these nodes are absent, and both storage hosts lost contact with them long ago.
        fn without(absent: &[&'static str]) -> Self {
            let silent: Vec<_> = absent.iter().map(|node| (*node, 100)).collect();
            let mut cluster = Self {
                policy: Policy::new(Duration::from_secs(AFTER)),
                nodes: Nodes {
                    count: 6,
                    absent: BTreeMap::new(),
                },
                agents: [("s", Some(silent.clone())), ("t", Some(silent))].into(),
                leases: BTreeMap::new(),
                begin: Instant::now(),
                seconds: 0,
            };
            absent.iter().for_each(|node| cluster.lose(node, 1));
            cluster
        }

        fn lose(&mut self, node: &str, episode: i64) {
            let absent = NotReadyNode {
                episode: Some(episode),
                hosts: ["s".into(), "t".into()].into(),
            };
            self.nodes.absent.insert(node.into(), absent);
        }

        /// Polls now, and keeps polling for `seconds`. Returns the last verdict on node `a`.
        fn run(&mut self, seconds: u64) -> Verdict {
            let end = self.seconds + seconds;
            loop {
                for (host, report) in &self.agents {
                    let timed = |(node, s): &(&'static str, u64)| (*node, Duration::from_secs(*s));
                    let renewal = Renewal {
                        time: (self.seconds / RENEWAL_PERIOD.as_secs()).to_string(),
                        silences: report.as_ref().map(|r| r.iter().map(timed).collect()),
                    };
                    self.leases.insert((*host).into(), renewal);
                }
                let now = self.begin + Duration::from_secs(self.seconds);
                let verdicts = (self.policy).observe(&self.nodes, self.leases.clone(), (now, now));
                if self.seconds >= end {
                    return verdicts["a"];
                }
                self.seconds += LOOK_PERIOD.as_secs();
            }
        }
    }

    #[test]
    fn rule_04_an_ending_admission_needs_a_fresh_report_of_the_whole_silence_from_its_own_host() {
        let is_lost = |cluster: &Cluster, host, silence| {
            let now = cluster.begin + Duration::from_secs(cluster.seconds);
            (cluster.policy).is_lost_by("a", host, Duration::from_secs(silence), now)
        };
        let mut cluster = Cluster::without(&["a", "b", "c"]);
        cluster.agents.insert("t", Some(Vec::new()));
        cluster.run(AFTER - 2);
        assert!(!is_lost(&cluster, "s", 100));
        cluster.run(2);
        assert!(is_lost(&cluster, "s", 100));
        assert!(!is_lost(&cluster, "s", 101) && !is_lost(&cluster, "t", 100));
        cluster.agents.remove("s");
        cluster.run(AFTER);
        assert!(!is_lost(&cluster, "s", 100));
    }

    #[test]
    fn a_node_is_given_up_after_the_timeout_and_not_before() {
        let mut cluster = Cluster::without(&["a"]);
        assert_eq!(cluster.run(AFTER - 2), Waiting);
        let deadline = cluster.begin + Duration::from_secs(AFTER);
        assert_eq!(cluster.policy.next_deadline(cluster.begin), Some(deadline));
        assert_eq!(cluster.run(2), GivenUp);
        assert_eq!(cluster.policy.next_deadline(deadline), None);
    }

    #[test]
    fn rule_04_every_host_must_have_lost_the_node_for_the_whole_time() {
        for (report, verdict) in [
            (Some(vec![]), Connected),
            (Some(vec![("b", 100)]), Connected),
            (Some(vec![("a", AFTER - 1)]), Connected),
            (None, Unreported),
            (Some(vec![("a", AFTER)]), GivenUp),
        ] {
            let mut cluster = Cluster::without(&["a"]);
            cluster.agents.insert("t", report);
            assert_eq!(cluster.run(600), verdict);
        }
    }

    #[test]
    fn rule_04_the_last_report_of_a_stopped_agent_is_ignored() {
        let mut cluster = Cluster::without(&["a"]);
        cluster.run(0);
        cluster.agents.remove("t");
        assert_eq!(
            cluster.run(AFTER),
            Unreported,
            "the last report of a stopped agent has an unknown age"
        );

        let mut cluster = Cluster::without(&["a"]);
        cluster.run(10);
        cluster.agents.remove("t");
        assert_eq!(cluster.run(AFTER - 10), Unreported);

        let mut cluster = Cluster::without(&["a"]);
        cluster.agents.remove("t");
        assert_eq!(
            cluster.run(AFTER),
            Unreported,
            "the report of an agent without a Lease is ignored"
        );
    }

    #[test]
    fn rule_04_the_timer_restarts_after_an_outage_a_pause_or_brief_readiness() {
        let breaks: [fn(&mut Cluster); 3] = [
            |cluster| cluster.policy.forget(),
            |cluster| cluster.seconds += 600,
            |cluster| cluster.lose("a", 2),
        ];
        for interrupt in breaks {
            let mut cluster = Cluster::without(&["a"]);
            assert_eq!(cluster.run(AFTER - 2), Waiting);
            interrupt(&mut cluster);
            assert_eq!(cluster.run(AFTER - 2), Waiting);
            assert_eq!(cluster.run(2), GivenUp);
        }
    }

    #[test]
    fn no_node_is_given_up_if_too_many_fail_together() {
        assert_eq!(Cluster::without(&["a", "b"]).run(AFTER), GivenUp);
        let mut cluster = Cluster::without(&["a", "b", "c"]);
        cluster.nodes.absent.retain(|name, _| name == "a");
        cluster.run(10);
        cluster.lose("b", 1);
        cluster.lose("c", 1);
        assert_eq!(cluster.run(AFTER - 10), Withheld);
        assert_eq!(cluster.run(600), Withheld);
        cluster.nodes.absent.remove("c");
        assert_eq!(cluster.run(2), GivenUp);
        assert_eq!([1, 2, 3, 4, 1000].map(most_at_once), [1, 1, 1, 2, 334]);
    }

    #[test]
    fn nodes_that_are_still_connected_do_not_hold_up_a_dead_one() {
        let mut cluster = Cluster::without(&["a"]);
        cluster.lose("b", 1);
        cluster.lose("c", 1);
        assert_eq!(cluster.run(AFTER), GivenUp);
    }
}
