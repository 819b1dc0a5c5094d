//! Shows that Linux and ZFS let a zvol move to another host while a node writes to it. The driver takes no part: `host.sh` uses bare configfs.

use zvolt_lab::durability::Writer;
use zvolt_lab::{Vm, quote};

use crate::fleet::lab;

const NQN: &str = "nqn.2020-01.test:moves";
const HOST_NQN: &str = "nqn.2020-01.test:node";
const HOST_ID: &str = "00000000-0000-4000-8000-0000000000ff";
const KEY: &str = "DHHC-1:00:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACtVQoZ:";
const PORT: u16 = 4498;
/// The UUID of a namespace is this text followed by its ID.
const UUID: &str = "00000000-0000-4000-8000-00000000000";

/// The command that calls functions of `host.sh`.
fn script(calls: &str) -> String {
    let text = quote(&format!("{}\n{calls}", include_str!("host.sh")));
    format!("NQN={NQN} HOST_NQN={HOST_NQN} KEY={KEY} PORT={PORT} bash -c {text}")
}

#[track_caller]
fn run(host: &Vm, calls: &str) {
    let output = host.run(&script(calls)).unwrap();
    assert_eq!(output.status, 0, "{calls}: {}", output.stderr);
}

/// Two hosts that show the same subsystem, and a node that is connected to both. Dropping the value removes all that.
struct Machines {
    hosts: [&'static Vm; 2],
    node: &'static Vm,
}

impl Machines {
    fn set_up() -> Self {
        let machines = Self {
            hosts: ["storage0", "node1"].map(|name| lab().vm(name)),
            node: lab().vm("node0"),
        };
        for (host, first_controller) in machines.hosts.into_iter().zip([1, 1000]) {
            let address = host.ipv4();
            run(host, &format!("set_up {address} {first_controller}"));
            let connect = format!(
                "modprobe nvme-tcp && nvme connect -t tcp -a {address} -s {PORT} -n {NQN} -q {HOST_NQN} -I {HOST_ID} -S {KEY}"
            );
            machines.node.ok(&connect).unwrap();
        }
        machines
    }

    /// Creates a volume on the first host, and starts a writer on it.
    fn start_writer(&self, id: u32, encryption: &str) -> Writer<'static> {
        run(
            self.hosts[0],
            &format!("create {id} {encryption}; add_namespace {id} optimized"),
        );
        let (device, folder) = paths_of(id);
        // The target refuses large requests. Unlike that of a path, the limit of the multipath device also holds for later paths.
        let limit =
            format!("echo 1024 > /sys/block/$(basename $(realpath {device}))/queue/max_sectors_kb");
        let mount = format!(
            "udevadm wait --timeout 60 {device} && {limit} && mkfs.ext4 -q {device} && mount -m {device} {folder}"
        );
        self.node.ok(&mount).unwrap();
        Writer::start(self.node, &format!("moves-{id}"), &folder).unwrap()
    }

    /// Waits until the node has exactly these paths to namespace 1, given by their ANA states in alphabetical order.
    #[track_caller]
    fn wait_for_paths(&self, states: &str) {
        let read = format!(
            "grep -l {UUID}1 /sys/class/nvme/*/nvme*/uuid | sed s/uuid/ana_state/ | xargs -r sort | xargs"
        );
        let wait = format!(
            "for _ in $(seq 60); do [ \"$({read})\" = '{states}' ] && break; sleep 0.5; done; {read}"
        );
        assert_eq!(self.node.ok(&wait).unwrap().trim(), states);
    }

    /// Runs a move up to the point where both hosts have the same data, and neither serves it.
    fn copy_and_pause(&self, from: &Vm, to: &Vm) {
        let send = format!("send {}", to.ipv4());
        run(from, &send);
        run(to, "add_namespace 1 inaccessible");
        // If the old path were the only one when it goes, the node would delete the disk.
        self.wait_for_paths("inaccessible optimized");
        run(from, &format!("pause; {send}"));
        self.wait_for_paths("inaccessible");
    }

    /// Cancels a move of namespace 1 at the last moment, and then moves it there and back. `writers` are in the order of their IDs.
    fn assert_moves_lose_nothing(&self, mut writers: Vec<Writer<'_>>) {
        let [first, second] = self.hosts;
        self.node.ok("dmesg -C").unwrap();
        for ((from, to), (winner, loser)) in [
            ((first, second), (first, second)),
            ((first, second), (second, first)),
            ((second, first), (first, second)),
        ] {
            for writer in &mut writers {
                writer.stop_syncing().unwrap();
                writer.sync().unwrap();
            }
            self.copy_and_pause(from, to);
            // The pause does not hold up the other namespaces.
            for neighbour in &mut writers[1..] {
                neighbour.sync().unwrap();
            }
            run(winner, "resume");
            writers[0].sync().unwrap();
            run(loser, "remove_namespace");
            self.wait_for_paths("optimized");
        }
        for (writer, id) in writers.into_iter().zip(1..) {
            let (written, (device, folder)) = (writer.stop().unwrap(), paths_of(id));
            assert_eq!(written.error, None);
            let check =
                format!("umount {folder} && e2fsck -fn {device} && mount {device} {folder}");
            self.node.ok(&check).unwrap();
            written.check(self.node, &folder).unwrap();
        }
        let log = self.node.ok("dmesg").unwrap();
        assert!(
            log.contains("no usable path") && !log.contains("I/O error"),
            "{log}"
        );
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        drop(self.node.run(&format!(
            "rm -f /run/records-moves-*/run; nvme disconnect -n {NQN}; umount -l /run/moves/*"
        )));
        for host in self.hosts {
            drop(host.run(&script("tear_down")));
        }
    }
}

/// A namespace's device on the node, and the folder where it is mounted.
fn paths_of(id: u32) -> (String, String) {
    (
        format!("/dev/disk/by-id/nvme-uuid.{UUID}{id}"),
        format!("/run/moves/{id}"),
    )
}

#[test]
fn volume_move_of_the_only_namespace_of_a_subsystem() {
    let machines = Machines::set_up();
    machines.assert_moves_lose_nothing(vec![machines.start_writer(1, "off")]);
}

#[test]
fn volume_move_of_an_encrypted_zvol_beside_a_namespace_that_stays() {
    let machines = Machines::set_up();
    let writers = vec![
        machines.start_writer(1, "on"),
        machines.start_writer(2, "off"),
    ];
    machines.assert_moves_lose_nothing(writers);
}
