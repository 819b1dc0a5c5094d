//! Tells whether requests block the threads of the NFS server, which the filesystem volumes of all pools share.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use zvolt_kernel::nfsd::{self, Request};

use super::server::KernelServer;
use crate::ops::Locked as _;
use crate::ops::bounded::Background;

/// A request blocks its thread if two looks that are at least this far apart find it.
const LONG: Duration = Duration::from_secs(5);
/// How long a caller waits for a look. The kernel does not answer while somebody waits for the server to stop.
const LOOK_LIMIT: Duration = Duration::from_millis(200);

/// Looks at the server only when it is asked, so that it costs nothing without monitoring.
#[derive(Debug)]
pub(crate) struct BlockedThreads {
    server: Arc<KernelServer>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    look: Option<Background<Option<Look>>>,
    last: Option<Look>,
    are_many: bool,
}

#[derive(Debug)]
struct Look {
    at: Instant,
    threads: u32,
    requests: Vec<Request>,
}

impl BlockedThreads {
    pub(crate) fn new(server: Arc<KernelServer>) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Self { server, state })
    }

    /// Whether at least half of the threads still have the request that they had at an earlier call.
    pub(crate) fn are_many(&self) -> bool {
        let state = &mut *self.state.locked();
        let is_due = state
            .last
            .as_ref()
            .is_none_or(|last| last.at.elapsed() >= LONG);
        if is_due && state.look.is_none() && self.server.attached.get().is_some() {
            let server = self.server.clone();
            state.look = Background::start("nfs-threads", move || look_at(&server)).ok();
        }
        let wait =
            |look: &Background<_>| look.wait(Instant::now() + LOOK_LIMIT).unwrap_or(Some(None));
        if let Some(found) = state.look.as_ref().and_then(wait) {
            state.look = None;
            let before = std::mem::replace(&mut state.last, found);
            state.are_many = before
                .zip(state.last.as_ref())
                .is_some_and(|(before, now)| {
                    let blocked = now.requests.iter().filter(|r| before.requests.contains(r));
                    2 * blocked.count() >= now.threads.max(1) as usize
                });
        }
        state.are_many
    }
}

/// `None` if the kernel does not tell.
fn look_at(server: &KernelServer) -> Option<Look> {
    Some(Look {
        threads: server.attached.get()?.server.threads().ok()?,
        requests: nfsd::requests().ok()??,
        at: Instant::now(),
    })
}
