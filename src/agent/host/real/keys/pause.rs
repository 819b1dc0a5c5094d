//! A circuit breaker for OpenBao. After a timeout or a refused login, we back off for 3 seconds. After OpenBao rejects an AppRole secret
//! twice, we back off for 16 minutes, or until the secret's files change. While we back off, jobs fail at once with the last error.
//!
//! The long back-off is needed because OpenBao locks a role for 15 minutes, on all hosts, after five wrong secrets with less than 15
//! minutes between them.

use std::os::unix::fs::MetadataExt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::job::{Outcomes, Problem, ProblemKind};
use crate::agent::host::config::Login;
use crate::agent::host::failure::Failure;
use crate::agent::host::locks::PoolLocks;
use crate::model::volume::reason;
use crate::ops::Locked as _;

/// How long we back off after the server did not answer or refused the login.
const PAUSE: Duration = Duration::from_secs(3);
/// How many times we try a rejected secret. One try is not enough, because a standby server may not know a new secret yet.
const TRIES: u32 = 2;
/// How long we back off after those tries. By then, the server has reset its count of failures.
const WRONG_SECRET_PAUSE: Duration = Duration::from_secs(16 * 60);
/// How long after a successful login jobs may log in concurrently.
const TRUST: Duration = Duration::from_secs(10);

/// Decides whether a job may contact OpenBao.
#[derive(Debug, Default)]
pub(crate) struct CircuitBreaker {
    state: Mutex<State>,
    /// Lets only one job at a time try an AppRole secret that was not accepted recently.
    first_login: PoolLocks,
}

#[derive(Debug, Default)]
struct State {
    outage: Option<Outage>,
    wrong_secret: Option<WrongSecret>,
    /// The secret that was last accepted, and when.
    accepted: Option<(CredentialFileIds, Instant)>,
}

#[derive(Debug)]
struct Outage {
    asked_at: Instant,
    failure: Failure,
    /// Whether a job is already checking if the server is back.
    is_probed: bool,
}

#[derive(Debug)]
struct WrongSecret {
    stamp: CredentialFileIds,
    tries: u32,
    tried_at: Instant,
    failure: Failure,
}

/// The inodes and ctimes of an AppRole's two files. With these, the agent detects a new secret without reading the files.
type CredentialFileIds = [Option<(u64, i64, i64)>; 2];

fn stamp(login: &Login) -> Option<CredentialFileIds> {
    let Login::AppRole { folder, .. } = login else {
        return None;
    };
    Some(["role-id", "secret-id"].map(|name| {
        let file = std::fs::metadata(folder.join(name)).ok()?;
        Some((file.ino(), file.ctime(), file.ctime_nsec()))
    }))
}

impl CircuitBreaker {
    /// Runs a job that needs OpenBao, unless we are backing off. After a back-off, a single job checks whether the server is back. Other
    /// jobs still fail at once in the meantime, so that they do not delay the agent's work on other volumes.
    pub(super) fn run(
        &self,
        login: &Login,
        deadline: Instant,
        job: impl FnOnce() -> Result<Outcomes, Failure>,
    ) -> Result<Outcomes, Failure> {
        let stamp = stamp(login);
        let is_unverified = || stamp.is_some_and(|stamp| !self.state.locked().trusts(stamp));
        let mut turn = None;
        if is_unverified() {
            self.state.locked().check(stamp, Instant::now())?;
            let timeout_message = "the login to OpenBao takes long: it is tried again";
            let lock = self.first_login.lock("", deadline);
            let lock = lock.map_err(|_| Failure::transient(reason::KEY_SOURCE, timeout_message))?;
            turn = is_unverified().then_some(lock);
        }
        self.state.locked().begin(stamp, Instant::now())?;
        let outcomes = job();
        let seen = outcomes.as_ref().map_or(&[][..], Vec::as_slice);
        self.state.locked().end(stamp, seen, Instant::now());
        drop(turn);
        outcomes
    }
}

impl State {
    fn trusts(&self, stamp: CredentialFileIds) -> bool {
        let is_recent =
            |(known, at): (CredentialFileIds, Instant)| known == stamp && at.elapsed() < TRUST;
        self.accepted.is_some_and(is_recent)
    }

    fn check(&self, stamp: Option<CredentialFileIds>, now: Instant) -> Result<(), Failure> {
        if let Some(wrong) = &self.wrong_secret
            && Some(wrong.stamp) == stamp
            && wrong.tries >= TRIES
            && now < wrong.tried_at + WRONG_SECRET_PAUSE
        {
            return Err(wrong.failure.clone());
        }
        match &self.outage {
            Some(outage) if outage.is_probed || now < outage.asked_at + PAUSE => {
                Err(outage.failure.clone())
            }
            _ => Ok(()),
        }
    }

    fn begin(&mut self, stamp: Option<CredentialFileIds>, now: Instant) -> Result<(), Failure> {
        self.check(stamp, now)?;
        if let Some(outage) = &mut self.outage {
            outage.is_probed = true;
        }
        Ok(())
    }

    /// Records how a job ended. A problem that affects all keys starts the short back-off, and any other outcome ends it.
    fn end(
        &mut self,
        stamp: Option<CredentialFileIds>,
        outcomes: &[Result<(), Problem>],
        now: Instant,
    ) {
        let mut problems = outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
        let problem = problems.find(|problem| problem.kind.concerns_all_keys());
        self.outage = problem.map(|problem| Outage {
            asked_at: now,
            failure: problem.clone().into(),
            is_probed: false,
        });
        // For an AppRole, also count how often this secret was rejected, or remember that it was accepted.
        let Some(stamp) = stamp else { return };
        match problem {
            Some(problem) if problem.kind == ProblemKind::WrongSecret => {
                let earlier = self.wrong_secret.take().filter(|w| w.stamp == stamp);
                self.accepted = None;
                self.wrong_secret = Some(WrongSecret {
                    stamp,
                    tries: earlier.map_or(0, |wrong| wrong.tries).saturating_add(1),
                    tried_at: now,
                    failure: problem.clone().into(),
                });
            }
            None if outcomes.iter().any(Result::is_ok) => {
                (self.accepted, self.wrong_secret) = (Some((stamp, now)), None);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::agent::host::real::keys::job::Problem;

    fn failed(kind: ProblemKind) -> Outcomes {
        let message = "no".to_owned();
        vec![Err(Problem { kind, message })]
    }

    #[test]
    fn a_wrong_secret_is_never_tried_often_enough_to_lock_its_role() {
        let (mut state, start) = (State::default(), Instant::now());
        let (old, new) = (Some([None; 2]), Some([Some((1, 1, 1)); 2]));
        let mut tries = Vec::new();
        for second in (0..3600).step_by(5) {
            let now = start + Duration::from_secs(second);
            if state.begin(old, now).is_ok() {
                state.end(old, &failed(ProblemKind::WrongSecret), now);
                tries.push(second);
            }
        }
        assert_eq!(tries, [0, 5, 965, 1925, 2885]);
        let now = start + Duration::from_secs(3600);
        assert!(state.begin(old, now).is_err());
        state
            .begin(new, now)
            .expect("new credential files end the backoff");
    }

    #[test]
    fn jobs_that_start_together_try_a_wrong_secret_once() {
        let login = Login::AppRole {
            mount: "approle".into(),
            folder: "/nonexistent".into(),
        };
        let (pause, logins) = (CircuitBreaker::default(), AtomicU32::new(0));
        let job = || {
            logins.fetch_add(1, Ordering::Relaxed);
            std::thread::park_timeout(Duration::from_millis(50));
            Ok(failed(ProblemKind::WrongSecret))
        };
        let deadline = Instant::now() + Duration::from_secs(20);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| pause.run(&login, deadline, job));
            }
        });
        assert!(logins.into_inner() <= TRIES);
    }

    #[test]
    fn the_problem_of_one_key_delays_no_other() {
        let (mut state, now) = (State::default(), Instant::now());
        for kind in [ProblemKind::NotYet, ProblemKind::Refused] {
            state.end(None, &failed(kind), now);
            state.begin(None, now).unwrap();
        }
        state.end(None, &failed(ProblemKind::Away), now);
        assert!(state.begin(None, now).is_err());
        state.begin(None, now + PAUSE).unwrap();
        assert!(
            state.begin(None, now + PAUSE).is_err(),
            "only one job probes the server after an outage"
        );
    }
}
