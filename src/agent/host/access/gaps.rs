//! Says where this host is less closed than its administrator has asked.

use std::collections::BTreeSet;

use super::Access;
use crate::model::host_access::{AccessLevel, Gap, gap};
use crate::model::names;
use crate::model::storage_node::PoolStatus;
use crate::model::truncate;
use crate::ops::Locked as _;

/// The limit of a gap's message in the API.
const MESSAGE_MAX: usize = 1024;

/// What a kernel with this highest level lacks for the next one.
fn lack(highest: AccessLevel) -> &'static str {
    match highest {
        AccessLevel::Open => {
            "has no NVMe authentication, so whoever knows a node's name can use its block volumes"
        }
        AccessLevel::Closed | AccessLevel::Tls => {
            "has no TLS for NVMe/TCP, so nodes need keys but their traffic is not encrypted"
        }
    }
}

impl Access {
    /// The gaps of this host, which has these pools.
    pub(crate) fn gaps(&self, pools: &[PoolStatus]) -> Vec<Gap> {
        let mode = self.settings.mode.unwrap_or_default();
        let state = self.state.locked();
        let (mut problems, mut has_old_connections) = (BTreeSet::new(), false);
        let (mut with_old_keys, mut with_old_kernels) = (BTreeSet::new(), BTreeSet::new());
        for status in pools.iter().filter(|pool| pool.is_usable()) {
            let pool = status
                .guid
                .parse()
                .ok()
                .and_then(|guid| state.pools.get(&guid));
            match pool.and_then(|pool| pool.failure.as_ref()) {
                Some(failure) => drop(problems.insert(failure.message.clone())),
                None if pool.is_some_and(|pool| pool.needs_no_keys) => {}
                None if status.tenure > 0 && pool.is_none_or(|pool| !pool.is_applied) => {
                    problems.insert(format!("those of pool {} are being applied", status.name));
                }
                None => {}
            }
            has_old_connections |= pool.is_some_and(|pool| pool.open_revocations().is_some());
            for (node, entry) in pool
                .iter()
                .flat_map(|pool| &pool.record)
                .flat_map(|r| &r.nodes)
            {
                if !entry.older.is_empty() {
                    with_old_keys.insert(node.clone());
                }
                if let Some(hello) = entry.hello.as_ref().filter(|h| h.highest < mode) {
                    with_old_kernels.insert(format!("{node} ({})", hello.highest.as_str()));
                }
            }
        }
        let level = mode.min(self.highest);
        let open_guests = state
            .guests
            .iter()
            .filter(|host| level > AccessLevel::Open && !names::is_authenticated(host));
        with_old_keys.extend(open_guests.map(|host| {
            format!(
                "{} (until its moved volumes are detached)",
                names::node_of(host)
            )
        }));
        let lacks_tls = level == AccessLevel::Closed
            || (level == AccessLevel::Tls && !with_old_kernels.is_empty());
        let list = |text: &str, items: BTreeSet<String>| {
            (!items.is_empty()).then(|| format!("{text}: {}", Vec::from_iter(items).join(", ")))
        };
        let when = |is_so: bool, text: &str| is_so.then(|| text.to_owned());
        let reset_failure = state
            .reset_failure
            .as_deref()
            .unwrap_or("they are being ended");
        let found = [
            (
                gap::HOST_KERNEL,
                when(
                    self.highest < mode,
                    &format!(
                        "this host's kernel {}: zvolt doctor says which kernel it needs",
                        lack(self.highest)
                    ),
                ),
            ),
            (
                gap::QUEUES_UNCHECKED,
                when(
                    lacks_tls && self.kernel.target_skips_io_queues(),
                    "this host's kernel does not check the keys of I/O queues, so a stranger can join a connection without TLS: use the mode tls, or another kernel",
                ),
            ),
            (
                gap::TLS_IDENTITY,
                when(
                    level == AccessLevel::Tls && self.kernel.target_skips_chap_with_tls(),
                    "this host's kernel accepts the TLS key of any node for any other, so root on one node can use the volumes of all; Linux 6.7 to 6.14 does not",
                ),
            ),
            (
                gap::NODE_KERNEL,
                list(
                    "the kernels of these nodes support only a lower level, which their volumes get; run zvolt doctor there",
                    with_old_kernels,
                ),
            ),
            (
                gap::OLD_KEYS,
                list(
                    "these nodes can still connect as before the last change, because they have not switched yet; see the logs of their drivers",
                    with_old_keys,
                ),
            ),
            (
                gap::OLD_CONNECTIONS,
                when(
                    has_old_connections,
                    &format!("connections with revoked keys may still exist: {reset_failure}"),
                ),
            ),
            (
                gap::OLD_SUBSYSTEMS,
                when(
                    state.has_old_subsystems,
                    "some volumes have been attached since before zpool reguid, or since an early development build, and their keys cannot change: stop their pods until they are detached, and then restart the agent",
                ),
            ),
            (gap::POOL_KEYS, list("not all keys are in force", problems)),
        ];
        let gap = |(reason, message): (&str, Option<String>)| {
            Some(Gap {
                reason: reason.to_owned(),
                message: truncate(&message?, MESSAGE_MAX),
            })
        };
        found.into_iter().filter_map(gap).collect()
    }
}
