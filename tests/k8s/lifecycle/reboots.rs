//! Power cuts and planned reboots.

use std::time::{Duration, Instant};
use std::{fs, slice, thread};

use zvolt_lab::{BOOT, Vm};

use super::fixture::{Admin, RECOVERY, STORAGE, lab};
use super::writers::Writers;
use crate::{print_uncaptured, scenarios};

/// The time between the starts of two parts. It is longer than the 50 s after which Kubernetes gives a node up.
const GAP: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum Part {
    Api,
    Storage,
    Nodes,
}

use Part::{Api, Nodes, Storage};

const ORDERS: [[Part; 3]; 6] = [
    [Api, Storage, Nodes],
    [Api, Nodes, Storage],
    [Storage, Api, Nodes],
    [Storage, Nodes, Api],
    [Nodes, Api, Storage],
    [Nodes, Storage, Api],
];

fn power_on(admin: &Admin, part: Part) {
    let machines: Vec<&Vm> = match part {
        Api => return admin.cluster.start_control_plane().unwrap(),
        Storage => vec![lab().vm(STORAGE)],
        Nodes => lab()
            .vms()
            .iter()
            .filter(|vm| vm.name() != STORAGE)
            .collect(),
    };
    machines.iter().for_each(|vm| vm.start().unwrap());
    machines.iter().for_each(|vm| vm.wait_ready(BOOT).unwrap());
}

/// Runs something that shuts these machines down, and fails unless their kubelets have noticed it.
fn shut_down_gracefully(admin: &Admin, machines: &[Vm], shut_down: impl FnOnce()) {
    // kubelet also records an Event, but drops it if it has used up its rate while the API server was down.
    let is_shutting_down =
        r#"jsonpath={.status.conditions[?(@.type=="Ready")].message}=node is shutting down"#;
    thread::scope(|scope| {
        for node in machines.iter().map(Vm::name) {
            let wait = format!("kubectl wait node/{node} --for '{is_shutting_down}' --timeout 5m");
            scope.spawn(move || admin.ok(&wait));
        }
        shut_down();
    });
}

/// Switches all machines off at once, as a UPS does, and waits until they are off.
fn power_off_all() {
    // The console has the messages of earlier boots too.
    let power_offs = |vm: &Vm| {
        let console = fs::read(vm.console_log_path()).unwrap();
        String::from_utf8_lossy(&console)
            .matches("Power down")
            .count()
    };
    let before: Vec<usize> = lab().vms().iter().map(power_offs).collect();
    for vm in lab().vms() {
        // The connection may end before the command's status arrives.
        drop(vm.run("systemctl poweroff"));
    }
    for (vm, before) in lab().vms().iter().zip(before) {
        RECOVERY.until(&format!("{} is off", vm.name()), || power_offs(vm) > before);
        vm.kill().unwrap();
    }
}

#[test]
fn slow_pods_write_again_after_a_power_cut_whatever_starts_first() {
    let admin = Admin::with_zvolt();
    let mut writers = Writers::start(&admin);
    let mut has_run = false;
    for [first, second, last] in ORDERS {
        let name = format!("{first:?}-{second:?}-{last:?}").to_lowercase();
        if !scenarios::is_wanted(&name) {
            continue;
        }
        has_run = true;
        writers.note_confirmed();
        lab().vms().iter().for_each(|vm| vm.kill().unwrap());
        admin.cluster.stop_control_plane().unwrap();
        for part in [first, second] {
            power_on(&admin, part);
            thread::sleep(GAP);
        }
        power_on(&admin, last);
        let begin = Instant::now();
        admin.cluster.wait_for_nodes().unwrap();
        writers.check();
        print_uncaptured(&format!(
            "{name}: all pods write after {:.0?}",
            begin.elapsed()
        ));
    }
    writers.remove();
    assert!(has_run, "ZVOLT_K8S_SCENARIOS selects no order");
}

/// Unlike a power cut, this ends the driver's pods, so Kubernetes has to create them again.
#[test]
fn slow_pods_write_again_after_all_machines_were_switched_off_at_once() {
    let admin = Admin::with_zvolt();
    let mut writers = Writers::start(&admin);
    writers.note_during(|| shut_down_gracefully(&admin, lab().vms(), power_off_all));
    admin.cluster.stop_control_plane().unwrap();
    for part in [Api, Nodes, Storage] {
        power_on(&admin, part);
    }
    admin.cluster.wait_for_nodes().unwrap();
    writers.check();
    writers.remove();
}

/// These are kured's steps. It waits for neither zvolt nor the pods before it goes on to the next node.
#[test]
fn slow_each_node_is_drained_and_rebooted_in_turn() {
    let admin = Admin::with_zvolt();
    let mut writers = Writers::start(&admin);
    for vm in lab().vms() {
        let node = vm.name();
        let begin = Instant::now();
        writers.note_during(|| {
            admin.ok(&format!(
                "kubectl drain {node} --ignore-daemonsets --delete-emptydir-data --force --timeout 15m"
            ));
        });
        shut_down_gracefully(&admin, slice::from_ref(vm), || {
            vm.reboot().unwrap();
            admin.cluster.wait_for_nodes().unwrap();
        });
        admin.ok(&format!("kubectl uncordon {node}"));
        print_uncaptured(&format!("{node} is back after {:.0?}", begin.elapsed()));
    }
    writers.check();
    admin.ok(
        "kubectl --namespace zvolt-system rollout status deployment/zvolt-controller --timeout 15m",
    );
    let nodes = admin.ok(
        "kubectl --namespace zvolt-system get pods --selector app.kubernetes.io/component=controller \
         --field-selector status.phase=Running --no-headers --output custom-columns=:.spec.nodeName | sort --unique",
    );
    assert_eq!(
        nodes.lines().count(),
        lab().vms().len().min(2),
        "the controllers share {nodes}"
    );
    writers.remove();
}
