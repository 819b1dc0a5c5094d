//! Samples the exported zvols, and carries out what the plan decides. We poll, because no event tells of a request that does not end.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedSender;
use zvolt_kernel::block::{Activity, DiskStats};
use zvolt_kernel::nvmet::{self, Outcome, Target};
use zvolt_kernel::{SysError, zfs};

use super::plan::{Facts, Phase, STUCK, Zvols};
use super::probe::Probe;
use super::{Backlogs, Change};
use crate::agent::host::dataset::pool_of;
use crate::agent::host::machine::HostEvent;
use crate::model::subsystem::Subsystem;
use crate::ops::Locked as _;
use crate::ops::bounded::bounded;

const PROC: &str = "/proc";
/// How often one file with the counters of all zvols is read.
const SURVEY_PERIOD: Duration = Duration::from_secs(4);
/// How often a zvol with requests in flight is sampled, until it has none.
pub(super) const BUSY_PERIOD: Duration = Duration::from_millis(250);

pub(super) struct Watcher {
    shared: Arc<Backlogs>,
    events: UnboundedSender<HostEvent>,
    target: Target,
    stats: DiskStats,
    /// The counters of all zvols of this host at the last survey, by their kernel names.
    surveyed: HashMap<String, Activity>,
    pools: BTreeMap<String, Pool>,
}

#[derive(Default)]
struct Pool {
    zvols: Zvols,
    /// For each zvol, its namespaces.
    namespaces: BTreeMap<String, Vec<Namespace>>,
    probe: Option<Probe>,
    last_probe: Option<Instant>,
    /// When its zvols were last seen at work.
    last_active: Option<Instant>,
    /// The transaction group that it writes, and when that was first seen.
    writing: Option<(u64, Instant)>,
}

struct Namespace {
    nqn: String,
    nsid: u32,
    /// `None` if that is not known.
    is_held_back: Option<bool>,
}

impl Watcher {
    pub(super) fn new(
        shared: Arc<Backlogs>,
        events: UnboundedSender<HostEvent>,
    ) -> Result<Self, SysError> {
        Ok(Self {
            target: Target::at(&shared.roots.nvmet),
            shared,
            events,
            stats: DiskStats::open(Path::new(PROC))?,
            surveyed: HashMap::new(),
            pools: BTreeMap::new(),
        })
    }

    pub(super) fn run(mut self) {
        while let Err(error) = self.take_over() {
            tracing::warn!(%error, "the namespaces cannot be listed, so pools are not watched yet: it is tried again");
            wait_until(Instant::now() + SURVEY_PERIOD);
        }
        let mut next_survey = Instant::now();
        loop {
            while self.pools.is_empty() && self.shared.changes.locked().is_empty() {
                thread::park();
                next_survey = Instant::now() + SURVEY_PERIOD;
            }
            let is_busy = self.pools.values().any(Pool::is_busy);
            wait_until(if is_busy {
                Instant::now() + BUSY_PERIOD
            } else {
                next_survey
            });
            let changes = std::mem::take(&mut *self.shared.changes.locked());
            changes.into_iter().for_each(|change| self.apply(change));
            if Instant::now() >= next_survey {
                next_survey = Instant::now() + SURVEY_PERIOD;
                self.survey();
            }
            self.run_round();
        }
    }

    /// Adds the namespaces that an earlier agent has left.
    fn take_over(&mut self) -> Result<(), nvmet::Error> {
        let mut subsystems = self.target.subsystems()?;
        subsystems.retain(|nqn| Subsystem::parse(nqn).is_some());
        for nqn in subsystems {
            let namespaces = self
                .target
                .observe(&nqn)?
                .into_iter()
                .flat_map(|s| s.namespaces);
            for namespace in namespaces.filter(|namespace| namespace.enabled) {
                let device = namespace.device.clone();
                let name = move || Some(crate::zvols::open(&device).ok()?.dataset);
                // A zvol that does not tell its name is watched too, apart from its pool.
                let dataset = bounded("zvol-name", Instant::now() + SURVEY_PERIOD, name)?;
                self.apply(Change::Exported {
                    nqn: nqn.clone(),
                    nsid: namespace.nsid,
                    device: namespace.device,
                    dataset: dataset.flatten().unwrap_or_default(),
                    is_held_back: self.target.is_held_back(&nqn, namespace.nsid)?,
                });
            }
        }
        Ok(())
    }

    fn apply(&mut self, change: Change) {
        let (Change::Exported { nqn, nsid, .. } | Change::Closed { nqn, nsid }) = &change;
        let mut was_known = false;
        for namespaces in self
            .pools
            .values_mut()
            .flat_map(|p| p.namespaces.values_mut())
        {
            let removed = namespaces.extract_if(.., |n| n.nsid == *nsid && n.nqn == *nqn);
            was_known |= removed.count() > 0;
        }
        let Change::Exported {
            nqn,
            nsid,
            device,
            dataset,
            is_held_back,
        } = change
        else {
            return;
        };
        let name = device
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let pool = self.pools.entry(pool_of(&dataset).to_owned()).or_default();
        let zvol = pool.zvols.0.entry(name.clone()).or_default();
        if is_held_back || zvol.phase != Phase::Serving {
            zvol.phase = Phase::Closing;
        }
        let is_held_back = (!was_known && !is_held_back).then_some(false);
        pool.namespaces.entry(name).or_default().push(Namespace {
            nqn,
            nsid,
            is_held_back,
        });
    }

    /// Finds the zvols that have become busy, and the pools that do not get their data written.
    fn survey(&mut self) {
        let mut changed = self.stats.changes("zd").unwrap_or_else(|error| {
            tracing::warn!(%error, "the counters of zvols cannot be read: a pool that hangs goes unnoticed");
            HashMap::new()
        });
        changed.retain(|name, activity| {
            self.surveyed.insert(name.clone(), *activity) != Some(*activity)
        });
        let mut exported = self.pools.values().flat_map(|pool| pool.namespaces.keys());
        if exported.any(|zvol| changed.contains_key(zvol)) {
            // Sending fails only if the agent has stopped.
            drop(self.events.send(HostEvent::ZvolsUsed));
        }
        let now = Instant::now();
        for (name, pool) in &mut self.pools {
            for (name, zvol) in &mut pool.zvols.0 {
                if let Some(activity) = self.surveyed.get(name).filter(|_| !zvol.needs_samples()) {
                    zvol.note(*activity, now);
                }
                if zvol.needs_samples() || changed.contains_key(name) {
                    pool.last_active = Some(now);
                }
            }
            if pool.writing.is_some() || pool.last_active.is_some_and(|at| now - at < STUCK) {
                let group = zfs::unwritten_group(Path::new(PROC), name);
                let unchanged = pool.writing.filter(|(old, _)| Some(*old) == group);
                pool.writing = unchanged.or(group.map(|group| (group, now)));
            }
        }
    }

    fn run_round(&mut self) {
        let shared = &*self.shared;
        self.pools.retain(|_, pool| {
            pool.sample(&shared.roots.sys);
            !pool.namespaces.is_empty() || pool.probe.is_some()
        });
        let exported: u64 = self.pools.values().map(|pool| pool.zvols.in_flight()).sum();
        // Zvols that are used on this host itself take threads too.
        let in_flight = exported.max(self.surveyed.values().map(|a| a.in_flight).sum());
        let mut held_back = BTreeMap::new();
        for (name, pool) in &mut self.pools {
            pool.plan(shared, in_flight);
            pool.converge(&self.target, name);
            let held = pool
                .zvols
                .0
                .iter()
                .filter(|(_, zvol)| zvol.phase != Phase::Serving);
            held_back.insert(
                name.clone(),
                held.map(|(name, _)| shared.roots.dev.join(name)).collect(),
            );
        }
        *shared.held_back.locked() = held_back;
    }
}

impl Pool {
    fn is_busy(&self) -> bool {
        let mut zvols = self.zvols.0.values();
        self.probe.is_some()
            || zvols.any(|zvol| zvol.needs_samples() || zvol.phase != Phase::Serving)
    }

    fn sample(&mut self, sys: &Path) {
        self.namespaces.retain(|name, namespaces| {
            if namespaces.is_empty() {
                self.zvols.0.remove(name);
            }
            !namespaces.is_empty()
        });
        for (name, zvol) in self
            .zvols
            .0
            .iter_mut()
            .filter(|(_, zvol)| zvol.needs_samples())
        {
            match Activity::of(sys, name) {
                // A device that is gone has no requests left.
                Ok(activity) => zvol.note(activity.unwrap_or_default(), Instant::now()),
                Err(error) => tracing::debug!(%error, "the zvol stays as it is"),
            }
        }
        // This comes after the samples, so that a thread that has taken a request just before the probe's has a whole round to count it.
        if let Some(passed) = self.probe.as_ref().and_then(Probe::outcome) {
            self.probe = None;
            self.zvols.note_probed(&passed);
        }
    }

    fn plan(&mut self, shared: &Backlogs, in_flight: u64) {
        let facts = Facts {
            threads: shared.threads.per_queue,
            in_flight,
            writing_for: self
                .writing
                .map(|(_, since)| since.elapsed())
                .unwrap_or_default(),
            probing_for: self.probe.as_ref().map(Probe::waiting_for),
            may_look_again: self
                .last_probe
                .is_none_or(|at| at.elapsed() >= SURVEY_PERIOD),
        };
        let Some((kind, names)) = self.zvols.plan(facts) else {
            return;
        };
        self.last_probe = Some(Instant::now());
        match Probe::start(kind, names, shared.roots.dev.clone(), shared.threads) {
            Ok(probe) => self.probe = Some(probe),
            Err(error) => {
                tracing::warn!(%error, "zvols cannot be probed: it is tried again");
                self.zvols.note_probed(&[]);
            }
        }
    }

    /// Gives each namespace the state of its zvol.
    fn converge(&mut self, target: &Target, pool: &str) {
        for (device, zvol) in &mut self.zvols.0 {
            let is_held_back = zvol.phase != Phase::Serving;
            let namespaces = self.namespaces.get_mut(device).into_iter().flatten();
            let mut is_complete = true;
            for namespace in namespaces.filter(|n| n.is_held_back != Some(is_held_back)) {
                let outcome = match is_held_back {
                    true => target.hold_back(&namespace.nqn, namespace.nsid),
                    false => target.stop_holding_back(&namespace.nqn, namespace.nsid),
                };
                namespace.is_held_back = outcome.is_ok().then_some(is_held_back);
                is_complete &= outcome.is_ok();
                match outcome {
                    Ok(Outcome::Unchanged) => {}
                    Ok(Outcome::Changed) if is_held_back => {
                        tracing::warn!(
                            pool,
                            device,
                            "the pool hangs or is slow, so requests are held back on the node: see zpool status"
                        );
                    }
                    Ok(Outcome::Changed) => tracing::info!(
                        pool,
                        device,
                        "the zvol has caught up, and gets requests again"
                    ),
                    Err(error) => {
                        tracing::warn!(%error, pool, device, "the ANA group cannot be changed: it is tried again")
                    }
                }
            }
            if is_complete && zvol.phase == Phase::Closing {
                zvol.phase = Phase::Draining;
            }
        }
    }
}

/// Waits even if a publish unparks this thread, so that a round does not compete with the publish for the CPU.
fn wait_until(end: Instant) {
    while let Some(rest) = end.checked_duration_since(Instant::now()) {
        thread::park_timeout(rest);
    }
}
