//! The machines, and which of them reach each other.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use tokio::sim;
use tokio::sync::watch;
use tokio::time::timeout;

pub(crate) const API: &str = "api";
pub(crate) const CONTROLLERS: [&str; 2] = ["control0", "control1"];
pub(crate) const HOSTS: [&str; 3] = ["storage0", "storage1", "storage2"];
pub(crate) const NODES: [&str; 4] = ["node0", "node1", "node2", "node3"];
/// The Service in front of the controllers.
pub(crate) const SERVICE: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 200)), 9813);

#[derive(Default)]
struct Network {
    off: Mutex<BTreeSet<&'static str>>,
    /// The packets from the first machine to the second are lost.
    cuts: Mutex<Vec<[&'static str; 2]>>,
    changed: watch::Sender<()>,
}

/// The value of this type in the running simulation, which is made at its first use.
pub(crate) fn shared<T: Default + Send + Sync + 'static>() -> Arc<T> {
    sim::get().unwrap_or_else(|| {
        let made = Arc::<T>::default();
        sim::set(made.clone());
        made
    })
}

fn machines() -> impl Iterator<Item = (&'static str, IpAddr)> {
    let names = HOSTS
        .into_iter()
        .chain(NODES)
        .chain(CONTROLLERS)
        .chain([API]);
    names.zip((1..).map(|number| IpAddr::from([192, 0, 2, number])))
}

pub(crate) fn address_of(machine: &str) -> IpAddr {
    machines().find(|(name, _)| *name == machine).unwrap().1
}

pub(crate) fn machine_of(address: IpAddr) -> Option<&'static str> {
    Some(machines().find(|(_, own)| *own == address)?.0)
}

/// Whether packets get from one machine to another.
pub(crate) fn reaches(from: &str, to: &str) -> bool {
    let network = shared::<Network>();
    let off = network.off.lock().unwrap();
    !off.contains(from) && !off.contains(to) && !network.cuts.lock().unwrap().contains(&[from, to])
}

pub(crate) fn is_open(a: &str, b: &str) -> bool {
    reaches(a, b) && reaches(b, a)
}

pub(crate) fn changes() -> watch::Receiver<()> {
    shared::<Network>().changed.subscribe()
}

/// Waits until something holds that depends only on the network.
pub(crate) async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        drop(changes().changed().await);
    }
}

pub(crate) async fn until_open(a: &str, b: &str) {
    until(|| is_open(a, b)).await;
}

/// Waits until a connection between two machines has been silent for so long that its keep-alive ends it.
pub(crate) async fn until_timed_out(a: &str, b: &str) {
    loop {
        until(|| !is_open(a, b)).await;
        if timeout(sim::millis(15_000..30_000), until_open(a, b))
            .await
            .is_err()
        {
            return;
        }
    }
}

/// Waits until a message on an established connection has arrived.
pub(crate) async fn carry(from: &str, to: &str) {
    sim::delay(sim::millis(1..3)).await;
    until(|| reaches(from, to)).await;
}

fn change<T>(change: impl FnOnce(&Network) -> T) {
    let network = shared::<Network>();
    change(&network);
    network.changed.send_replace(());
}

pub(crate) fn has_power(machine: &str) -> bool {
    reaches(machine, machine)
}

pub(crate) fn switch_off(machine: &'static str) {
    change(|network| network.off.lock().unwrap().insert(machine));
}

pub(crate) fn switch_on(machine: &str) {
    change(|network| network.off.lock().unwrap().remove(machine));
}

pub(crate) fn cut(from: &'static str, to: &'static str) {
    change(|network| network.cuts.lock().unwrap().push([from, to]));
}

pub(crate) fn mend(from: &str, to: &str) {
    change(|network| {
        network
            .cuts
            .lock()
            .unwrap()
            .retain(|cut| *cut != [from, to])
    });
}
