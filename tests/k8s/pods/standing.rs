//! The cluster that `cargo lab up --kubernetes` leaves running.

use std::os::unix::fs::symlink;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use std::{fs, process, thread};

use zvolt_lab::Lab;
use zvolt_lab::kubernetes::standing::kubeconfig;

use super::fixture::Cluster;
use super::second_host::SecondHost;
use super::{machine, proxy};
use crate::copies::machines::import_second_pool;
use crate::fixture::machines::{MACHINES, lab};
use crate::plane::plane;

#[test]
#[ignore = "it is no test: `cargo lab up --kubernetes` runs it"]
fn run_until_the_lab_ends() {
    let run_dir = lab().run_dir();
    let logs = run_dir.join("controllers");
    end_with_the_lab(logs.clone());
    let second = SecondHost::prepare();
    let mut cluster = Cluster::fresh();
    symlink(cluster.folder.path(), logs).unwrap();
    second.start();
    cluster.use_only_consumers();
    proxy::serve();
    symlink(plane().kubeconfig("tests"), kubeconfig(run_dir)).unwrap();
    loop {
        thread::sleep(Duration::from_secs(5));
        // People break this cluster on purpose, so whatever fails is tried again.
        let _ = catch_unwind(AssertUnwindSafe(|| keep_running(&mut cluster, &second)));
    }
}

/// Does what init systems and kubelet would do in a real cluster.
fn keep_running(cluster: &mut Cluster, second: &SecondHost) {
    cluster.keep_controller_running();
    for name in MACHINES {
        if machine::has_rebooted(name) {
            cluster.reconnect(name);
            machine::start_kubelet(name);
            if name == second.agent.vm().name() {
                import_second_pool(second.agent.vm());
                second.agent.start().unwrap();
            }
        }
    }
}

/// Ends this process, and with it the control plane, when the lab is gone. Removes the folder that `link` has led to.
fn end_with_the_lab(link: std::path::PathBuf) {
    thread::spawn(move || {
        let mut folder = None;
        while Lab::attach().is_ok() {
            folder = folder.or_else(|| fs::read_link(&link).ok());
            thread::sleep(Duration::from_millis(500));
        }
        if let Some(folder) = folder {
            let _ = fs::remove_dir_all(folder);
        }
        process::exit(0);
    });
}
