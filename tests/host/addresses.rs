//! Module `net`: floating addresses, in a network namespace of the test's own.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nix::sched::{CloneFlags, unshare};
use zvolt_kernel::net::{OwnAddress, is_blackholed};

use super::format::{must, one_test_at_a_time};

fn on_loopback() -> OwnAddress {
    "10.3.0.1/32@lo".parse().unwrap()
}

/// kube-proxy gives a host one address for each service. The kernel then sends the list in several parts, and flags it as inconsistent
/// if an address comes or goes in between.
#[test]
fn an_address_is_added_and_removed_while_others_come_and_go() {
    let _alone = one_test_at_a_time();
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    let fill = "for a in $(seq 12); do seq -f \"address add 10.1.$a.%g/32 dev lo\" 250; done | ip -batch -";
    must("sh", &["-c", fill]);
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let churn = "yes 'address add 10.2.0.1/32 dev lo\naddress del 10.2.0.1/32 dev lo' | head -n 500 | ip -batch -";
            while !is_done.load(Ordering::Relaxed) {
                must("sh", &["-c", churn]);
            }
        });
        let ours = scope.spawn(|| {
            let address = on_loopback();
            for _ in 0..10 {
                address.add().unwrap();
                assert!(address.remove().unwrap(), "{address} was not found");
                assert!(!address.is_here().unwrap());
            }
        });
        let outcome = ours.join();
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });
}

/// The name of an interface need not be UTF-8. The crate `rtnetlink` then cannot read its addresses.
#[test]
fn an_address_of_other_software_that_cannot_be_read_is_passed_over() {
    let _alone = one_test_at_a_time();
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    let script = r#"ip address add 10.1.0.1/32 dev lo label "$(printf 'lo:caf\351')" && ip rule add iif "$(printf 'caf\351')" table 7"#;
    must("sh", &["-c", script]);
    let address = on_loopback();
    address.add().unwrap();
    assert!(address.remove().unwrap());
    assert!(!is_blackholed(SocketAddr::new(address.ip, 4420)).unwrap());
}
