//! A node's side of `--access`. It learns which storage hosts hand out keys, and keeps a connection to the agent of each.

mod hosts;
pub mod moves;
mod relocations;
mod session;
pub mod volume_io;

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

pub use self::hosts::{Host, TicketFile, TicketSource};
pub use self::volume_io::follow_own_agent;
use crate::node::link::LinkedNode;

/// Who fetches the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The node's driver, which also switches the node's connections to new keys.
    Driver,
    /// A command such as `zvolt attach`.
    Command,
}

/// Keeps the node's logins up to date. Connects wait for them from this call on, not just once the result is polled.
pub fn follow(
    node: Arc<dyn LinkedNode>,
    source: TicketSource,
    role: Role,
) -> impl Future<Output = ()> {
    node.logins()
        .set_unlisted("it has not listed the storage hosts yet".into());
    let follows_moves = role == Role::Driver && matches!(source, TicketSource::Controller(..));
    if follows_moves {
        node.relocations().expect_list();
    }
    async move {
        let (sender, mut lists) = watch::channel(Vec::new());
        let mut tasks = JoinSet::new();
        tasks.spawn(source.follow(node.clone(), sender));
        if follows_moves {
            tasks.spawn(relocations::follow(node.clone()));
        }
        let address_changes = node.watch_addresses();
        let mut followed: BTreeMap<String, (watch::Sender<Host>, AbortHandle)> = BTreeMap::new();
        while lists.changed().await.is_ok() {
            let hosts: Vec<Host> = lists.borrow_and_update().clone();
            let addresses = |host: &Host| {
                (
                    host.name.clone(),
                    host.addresses.iter().map(|a| a.ip()).collect(),
                )
            };
            node.logins()
                .set_hosts(hosts.iter().map(addresses).collect());
            let mut unlisted = std::mem::take(&mut followed);
            for host in hosts {
                let entry = unlisted.remove(&host.name).unwrap_or_else(|| {
                    let (sender, listed) = watch::channel(host.clone());
                    (
                        sender,
                        tasks.spawn(session::follow(
                            node.clone(),
                            listed,
                            role,
                            address_changes.clone(),
                        )),
                    )
                });
                entry
                    .0
                    .send_if_modified(|last| std::mem::replace(last, host.clone()) != host);
                followed.insert(host.name, entry);
            }
            unlisted.values().for_each(|(_, task)| task.abort());
            while tasks.try_join_next().is_some() {}
        }
    }
}
