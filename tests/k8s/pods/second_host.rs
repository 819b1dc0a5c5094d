//! node1 as a second storage host, with the pool `depot`. Its agent runs outside a pod.

use std::thread;

use zvolt_lab::fleet::{DISCONNECT_ALL, Member};

use super::machine::KUBELET_ACCESS;
use crate::copies::machines::{create_second_pool, remove_second_pool};
use crate::fixture::kubernetes::{NAMESPACE, driver_objects};
use crate::fixture::machines::lab;
use crate::fixture::objects::Objects;

/// Dropping the value makes the machine a plain node again.
pub(super) struct SecondHost {
    pub(super) agent: Member<'static>,
}

impl SecondHost {
    /// Removes what an earlier test has left. That must happen before the cluster starts.
    pub(super) fn prepare() -> Self {
        let agent = Member::agent(lab(), "node1", NAMESPACE, KUBELET_ACCESS)
            .with_access(Some("closed"))
            .with_options("--copy-port 4418");
        remove_second_pool(agent.vm()).unwrap();
        Self { agent }
    }

    /// Creates the pool, and waits until the agent has reported it.
    pub(super) fn start(&self) {
        create_second_pool(self.agent.vm());
        self.agent.start().unwrap();
        let host = driver_objects("storagenodes/node1");
        Objects::new().wait_for(&host, "ready for copies", |host| {
            let status = &host["status"];
            (status["copies"].is_object() && status["pools"][0]["name"] == "depot").then_some(())
        });
    }
}

impl Drop for SecondHost {
    fn drop(&mut self) {
        if thread::panicking() {
            let log = self.agent.log().unwrap_or_default();
            eprintln!("--- the agent of node1\n{log}");
            // Otherwise the next test would wait for the lost pool when it unmounts what this one has left.
            let _ = lab().vm("node0").run(DISCONNECT_ALL);
        }
        let _ = remove_second_pool(self.agent.vm());
    }
}
