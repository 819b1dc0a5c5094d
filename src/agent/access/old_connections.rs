//! Ends the connections that were made with revoked logins.
//!
//! The target checks a host only when it connects, and does not tell which connection belongs to which host. Unlinking a subsystem would end
//! them all, pause the node's I/O, and make the target refuse the node if the agent died at that moment. So we ask the nodes which TCP
//! connections are theirs, and reset the others. If that hits a rightful connection, its kernel just reconnects.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::agent::host::access::Access;
use crate::agent::host::access::kernel::Accepted;
use crate::agent::host::failure::Failure;

/// How long nodes may take to list their connections.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long we spare unknown connections while a node does not answer, as during an upgrade of its driver.
const PATIENCE: Duration = Duration::from_secs(300);
/// A kernel that has opened no connection for this long has finished connecting.
const CONNECT_TIME: Duration = Duration::from_secs(5);
/// The pause after each round, so that one round serves the revocations of many nodes.
const PAUSE: Duration = Duration::from_secs(3);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// Runs for ever. `updated` is notified when a login may have been revoked.
pub(super) async fn keep_ending(access: Arc<Access>, updated: Arc<Notify>) {
    let mut patient_until = None;
    loop {
        let revocations = access.open_revocations();
        if revocations.is_empty() {
            updated.notified().await;
            continue;
        }
        let until = *patient_until.get_or_insert(Instant::now() + PATIENCE);
        let mut pause = PAUSE;
        match reset_unknown(&access, until).await {
            Ok(false) => {}
            Ok(true) => {
                access.note_enforced(Ok(&revocations));
                patient_until = None;
            }
            Err(error) => {
                tracing::warn!(%error, "connections with revoked keys cannot be ended");
                access.note_enforced(Err(format!("{error}; the kernel needs CONFIG_INET_DIAG_DESTROY, or else a reboot of this host ends them")));
                pause = PAUSE_AFTER_FAILURE;
            }
        }
        sleep_until(Instant::now() + pause).await;
    }
}

/// Resets the connections to the target that no node calls its own. Returns false if that has to wait for a node.
async fn reset_unknown(access: &Access, patient_until: Instant) -> Result<bool, Failure> {
    // List before asking, so that the answers include every rightful connection of the list.
    let listed = list(access).await?;
    let (mut silent, mut known) = (access.exported_members(), HashSet::new());
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    for (node, answer) in access.ask_for_sockets() {
        if let Ok(Ok(sockets)) = timeout_at(deadline, answer).await {
            silent.remove(&node);
            known.extend(sockets);
        }
    }
    let mut unknown = listed.clone();
    unknown.retain(|connection| !known.contains(&connection.peer_end));
    if !unknown.is_empty() && Instant::now() < patient_until {
        if !silent.is_empty() {
            return Ok(false);
        }
        // Spare a peer that is still connecting. If it lost its first connection now, the target would refuse its next one for good.
        sleep_until(Instant::now() + CONNECT_TIME).await;
        let before: HashSet<_> = listed.iter().map(|c| c.peer_end).collect();
        let mut new = list(access)
            .await?
            .into_iter()
            .filter(|c| !before.contains(&c.peer_end));
        if new.any(|new| {
            unknown
                .iter()
                .any(|old| old.peer_end.ip() == new.peer_end.ip())
        }) {
            return Ok(false);
        }
    }
    let kernel = access.kernel.clone();
    let reset = move || {
        unknown.iter().try_for_each(|connection| {
            tracing::info!(peer = %connection.peer_end, "a connection that belongs to no node is reset");
            kernel.reset(connection)
        })
    };
    spawn_blocking(reset).await.map_err(Failure::kernel)??;
    Ok(true)
}

async fn list(access: &Access) -> Result<Vec<Accepted>, Failure> {
    let portals = access.portals();
    let kernel = access.kernel.clone();
    let listed = spawn_blocking(move || kernel.connections_at(&portals)).await;
    listed.map_err(Failure::kernel)?
}
