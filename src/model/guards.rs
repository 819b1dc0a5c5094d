//! Plans the *guards*: a pod on each storage host with data, for which autoscalers and Cluster API leave the machine alone. They ignore
//! the agent, because it belongs to a DaemonSet. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::names;

/// The pod of a guard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guard {
    /// The pod's UID.
    pub uid: String,
    /// Its node.
    pub node: String,
    /// The version of the template from which it was made.
    pub version: String,
    /// Whether it still guards.
    pub state: State,
}

/// The state of a guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// It runs, or will run.
    Active,
    /// kubelet has stopped or rejected it, as in a shutdown.
    Ended,
    /// It was evicted or deleted.
    Terminating,
}

/// A write of a pod.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Creates a guard.
    Create {
        /// The pod's name. All controllers choose the same one, so only one of them succeeds.
        name: String,
        /// Its node.
        node: String,
    },
    /// Deletes a guard.
    Delete {
        /// The pod's name.
        name: String,
        /// Its UID.
        uid: String,
    },
}

/// The next steps towards one guard of this version on each of the hosts. An outdated guard goes only when its successor exists,
/// because Cluster API would delete the machine in between.
pub fn plan(hosts: &BTreeSet<&str>, guards: &BTreeMap<String, Guard>, version: &str) -> Vec<Step> {
    let successor_on = |node: &str| {
        let is_current = |guard: &&Guard| {
            guard.node == node && guard.version == version && guard.state == State::Active
        };
        guards.values().find(is_current)
    };
    let mut steps = Vec::new();
    for node in hosts.iter().filter(|node| successor_on(node).is_none()) {
        let mut names = (0..=guards.len())
            .map(|number| format!("zvolt-guard-{}-{number}", names::handle_of(node)));
        steps.extend(
            names
                .find(|name| !guards.contains_key(name))
                .map(|name| Step::Create {
                    name,
                    node: (*node).to_owned(),
                }),
        );
    }
    let mut with_ended = BTreeSet::new();
    for (name, guard) in guards {
        // Cluster API waits for an ended pod too, but one is enough.
        let is_needed = match successor_on(&guard.node) {
            Some(successor) => successor == guard,
            None => {
                guard.state == State::Active
                    || (guard.state == State::Ended && with_ended.insert(&guard.node))
            }
        };
        if guard.state != State::Terminating && !(is_needed && hosts.contains(&*guard.node)) {
            steps.push(Step::Delete {
                name: name.clone(),
                uid: guard.uid.clone(),
            });
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::State::{Active, Ended, Terminating};
    use super::*;

    /// The steps for these guards of the host `a`, if the template has the version `new`.
    fn steps(hosts: &[&str], guards: &[(&str, State)]) -> Vec<String> {
        let guards = guards.iter().enumerate().map(|(number, (version, state))| {
            let guard = Guard {
                uid: number.to_string(),
                node: "a".into(),
                version: (*version).into(),
                state: *state,
            };
            (format!("zvolt-guard-a-{number}"), guard)
        });
        let describe = |step| match step {
            Step::Create { name, .. } => name.replace("zvolt-guard-", "create "),
            Step::Delete { name, .. } => name.replace("zvolt-guard-", "delete "),
        };
        plan(&hosts.iter().copied().collect(), &guards.collect(), "new")
            .into_iter()
            .map(describe)
            .collect()
    }

    #[test]
    fn each_host_with_data_has_one_guard() {
        assert_eq!(steps(&["a", "b"], &[("new", Active)]), ["create b-0"]);
        assert_eq!(steps(&["a"], &[("new", Active); 2]), ["delete a-1"]);
        assert_eq!(steps(&[], &[("new", Active)]), ["delete a-0"]);
    }

    #[test]
    fn a_guard_that_was_evicted_or_stopped_is_replaced_at_once() {
        assert_eq!(steps(&["a"], &[("new", Terminating)]), ["create a-1"]);
        assert_eq!(
            steps(&["a"], &[("new", Ended); 2]),
            ["create a-2", "delete a-1"]
        );
    }

    #[test]
    fn an_upgrade_never_leaves_a_host_without_a_guard() {
        assert_eq!(steps(&["a"], &[("old", Active)]), ["create a-1"]);
        assert_eq!(
            steps(&["a"], &[("old", Active), ("new", Active)]),
            ["delete a-0"]
        );
    }
}
