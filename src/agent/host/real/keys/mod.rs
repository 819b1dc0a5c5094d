//! Creates, loads, rotates and deletes the keys of encrypted volumes.
//!
//! Each volume is encrypted with a data key. A [source](source::KeySource) generates the key, and returns it again after a reboot. The ZFS
//! property `keylocation` records how to ask for it (`host::key_record`). The agent never sees a data key: a short-lived [helper
//! process](helper) passes it from the source to ZFS, and the key leaves memory when that process exits (rule 11).

pub(crate) mod datasets;
pub(crate) mod helper;
pub(crate) mod job;
mod key_file;
mod openbao;
pub(crate) mod pause;
mod rotation;
mod source;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use zvolt_kernel::error::Errno;
use zvolt_kernel::helper as process;

use self::job::{Job, JobRequest, Outcomes, Problem, ProblemKind};
pub use self::openbao::policy::PoolPolicy;
use self::pause::CircuitBreaker;
use self::rotation::Rotation;
use crate::agent::host::config::{KeySettings, Login};
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::SourceKind;
use crate::agent::host::locks::PoolLocks;
use crate::model::volume::reason;
use crate::ops::Locked as _;

/// The command-line argument that makes this program run as the helper process.
pub const HELPER: &str = "key-helper";
/// How long a job may take.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The extra time that the helper process gets to exit.
const GRACE: Duration = Duration::from_secs(3);
/// How often an OpenBao token from a file is renewed.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(600);

/// Runs jobs on keys in helper processes.
#[derive(Debug)]
pub(crate) struct KeyJobs {
    settings: KeySettings,
    pause: CircuitBreaker,
    locks: PoolLocks,
    /// The pools whose key records need no repair, with their GUIDs.
    completed_pools: Mutex<BTreeMap<String, u64>>,
    /// The unfinished rotation of each dataset.
    rotations: Mutex<BTreeMap<String, Rotation>>,
}

impl KeyJobs {
    /// If the OpenBao token comes from a file, starts a thread that renews it until the result is dropped.
    pub(crate) fn start(settings: KeySettings) -> Arc<Self> {
        let openbao = settings.openbao.as_ref();
        let has_token_file = openbao.is_some_and(|o| matches!(o.login, Login::TokenFile(_)));
        let keys = Arc::new(Self {
            settings,
            pause: CircuitBreaker::default(),
            locks: PoolLocks::default(),
            completed_pools: Mutex::default(),
            rotations: Mutex::default(),
        });
        if has_token_file {
            let keys = Arc::downgrade(&keys);
            std::thread::spawn(move || {
                while let Some(keys) = keys.upgrade() {
                    keys.renew_token();
                    drop(keys);
                    std::thread::park_timeout(RENEWAL_INTERVAL);
                }
            });
        }
        keys
    }

    /// Runs a job on keys of this source. It fails if any of its parts does.
    fn run(&self, source: SourceKind, job: Job, deadline: Instant) -> Result<(), Failure> {
        let run = || self.run_helper(job, deadline);
        let outcomes = match (source, &self.settings.openbao) {
            (SourceKind::OpenBao, Some(openbao)) => {
                self.pause.run(&openbao.login, deadline, run)?
            }
            _ => run()?,
        };
        if outcomes.is_empty() {
            return Err(Failure::kernel("the helper process says nothing"));
        }
        Ok(outcomes.into_iter().collect::<Result<(), Problem>>()?)
    }

    fn run_helper(&self, job: Job, deadline: Instant) -> Result<Outcomes, Failure> {
        let time = deadline
            .saturating_duration_since(Instant::now())
            .min(TIMEOUT);
        let order = JobRequest {
            settings: self.settings.clone(),
            millis: u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
            job,
        };
        let input = serde_json::to_vec(&order).map_err(Failure::kernel)?;
        // The helper enforces its own time limit. This deadline is for a helper that is stuck in the kernel.
        let output = process::run(HELPER, &input, Instant::now() + time + GRACE);
        let output = output.map_err(|error| match error.errno {
            Errno::ETIMEDOUT => Failure::kernel(format!(
                "the process that handles keys has not ended within {} s: see whether the pool hangs, or this host is overloaded",
                (time + GRACE).as_secs()
            )),
            _ => Failure::kernel(error),
        })?;
        serde_json::from_slice(&output).map_err(Failure::kernel)
    }

    /// Has the pool's key records checked again at its next garbage collection.
    pub(super) fn doubt_records(&self, pool: &str) {
        self.completed_pools.locked().remove(pool);
    }

    fn has_source(&self) -> bool {
        self.settings != KeySettings::default()
    }

    fn renew_token(&self) {
        let deadline = Instant::now() + TIMEOUT;
        if let Err(error) = self.run(SourceKind::OpenBao, Job::RenewToken, deadline) {
            tracing::warn!(%error, "the token of OpenBao could not be renewed: volumes that are in use go on, and others wait");
        }
    }
}

impl From<Problem> for Failure {
    fn from(Problem { kind, message }: Problem) -> Self {
        match kind {
            ProblemKind::Away | ProblemKind::NotYet => Self::transient(reason::KEY_SOURCE, message),
            ProblemKind::Refused
            | ProblemKind::Rejected
            | ProblemKind::Login
            | ProblemKind::WrongSecret => Self::permanent(reason::KEY_REFUSED, message),
            ProblemKind::NoSpace => Self::permanent(reason::NO_SPACE, message),
            ProblemKind::BadProperty => Self::permanent(reason::BAD_PROPERTY, message),
            ProblemKind::Foreign => Self::permanent(reason::DATASET_FOREIGN, message),
            ProblemKind::Kernel => Self::kernel(message),
        }
    }
}
