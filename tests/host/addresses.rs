//! Module `net`: floating addresses, in a network namespace of the test's own.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nix::sched::{CloneFlags, unshare};
use zvolt_kernel::net::OwnAddress;

fn on_loopback(network: u8, host: u16) -> OwnAddress {
    let [high, low] = host.to_be_bytes();
    let text = format!("10.{network}.{high}.{low}/32@lo");
    text.parse().unwrap()
}

/// kube-proxy gives a host one address for each service. The kernel then sends the list in several parts, and flags it as inconsistent
/// if an address comes or goes in between.
#[test]
fn an_address_is_added_and_removed_while_others_come_and_go() {
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    for host in 0..600 {
        on_loopback(1, host).add().unwrap();
    }
    let is_done = AtomicBool::new(false);
    let add_and_remove = |address: &OwnAddress| {
        address.add().unwrap();
        assert!(address.remove().unwrap(), "{address} was not found");
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                add_and_remove(&on_loopback(2, 1));
            }
        });
        let ours = scope.spawn(|| (0..100).for_each(|_| add_and_remove(&on_loopback(3, 1))));
        let outcome = ours.join();
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });
}
