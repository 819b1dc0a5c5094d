//! Deletes controllers that have no namespace and cannot reconnect, as after a host or a pool was retired. The kernel would try for ever,
//! and their alert would hide real outages. Nothing is lost if the host does come back: discovery or the next stage connects again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use zvolt_kernel::nvme::{self, Controller};

use super::disconnect::disconnect;
use super::gates::Purpose;
use crate::model::names;
use crate::model::subsystem::Subsystem;
use crate::node::{Error, Node};
use crate::ops::clock;

/// How long such a controller stays if no listed host has its address. Without tickets, no host is listed.
const UNLISTED_LIMIT: Duration = Duration::from_secs(60);
/// How long it stays otherwise. Its host may be down, or may no longer have the pool.
const LISTED_LIMIT: Duration = Duration::from_secs(3600);

/// Since when each controller has been connecting without a namespace.
#[derive(Debug, Default)]
pub(super) struct EmptyControllers(BTreeMap<String, Instant>);

impl EmptyControllers {
    /// Takes all that are in this state now, and returns those whose time is up.
    fn take_due(
        &mut self,
        mut found: Vec<Controller>,
        now: Instant,
        is_listed: impl Fn(&Controller) -> bool,
    ) -> Vec<Controller> {
        let before = std::mem::take(&mut self.0);
        found.retain(|controller| {
            let since = before.get(&controller.name).copied().unwrap_or(now);
            let limit = if is_listed(controller) {
                LISTED_LIMIT
            } else {
                UNLISTED_LIMIT
            };
            let is_due = now >= since + limit;
            if !is_due {
                self.0.insert(controller.name.clone(), since);
            }
            is_due
        });
        found
    }
}

impl Node {
    pub(super) fn delete_empty_controllers(
        self: &Arc<Self>,
        known: &mut EmptyControllers,
        mut found: Vec<Controller>,
    ) {
        found.retain(|c| {
            Subsystem::parse(&c.subsystem_nqn).is_some()
                && names::node_of(&c.host_nqn) == names::node_of(&self.host.nqn)
        });
        let is_listed = |c: &Controller| {
            c.portal()
                .is_some_and(|portal| !self.logins.names_at(portal.ip()).is_empty())
        };
        for controller in known.take_due(found, clock::now(), is_listed) {
            let node = self.clone();
            spawn_blocking(move || {
                if let Err(error) = node.delete_if_empty(controller) {
                    tracing::debug!(%error, "a dead connection is deleted later");
                }
            });
        }
    }

    fn delete_if_empty(&self, controller: Controller) -> Result<(), Error> {
        let sys = &self.config.roots.sys;
        let _alone = self
            .gates
            .enter(&controller.subsystem_nqn, Purpose::Replace, clock::now())?;
        if nvme::observe_again(sys, &controller)?.is_some_and(|now| now.state == "connecting")
            && nvme::paths_of(sys, &controller.name)?.is_empty()
        {
            tracing::info!(
                controller = controller.name,
                subsystem = controller.subsystem_nqn,
                "it has no volume and cannot reconnect, so it is deleted"
            );
            disconnect(self, std::slice::from_ref(&controller))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixtures::controller;

    #[test]
    fn an_empty_controller_goes_once_it_has_stayed_dead_and_its_host_is_not_listed() {
        let mut known = EmptyControllers::default();
        let start = Instant::now();
        for (seconds, is_dead, is_listed, is_due) in [
            (0, true, false, false),
            (30, false, false, false),
            (70, true, false, false),
            (200, true, true, false),
            (204, true, false, true),
        ] {
            let found = Vec::from_iter(is_dead.then(|| controller("connecting")));
            let due = known.take_due(found, start + Duration::from_secs(seconds), |_| is_listed);
            assert_eq!(!due.is_empty(), is_due, "{seconds}");
        }
    }
}
