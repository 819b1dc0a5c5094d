//! New nodes beside the controller and the agent of the last build without healing, with that build's own program.

use zvolt_lab::earlier::{self, EarlierDriver};

use super::healing::cause_error;
use super::{
    PAST_THE_GRACE, assert_stays_with, new_claim, run_on, scenarios, wait_for_event,
    wait_until_ending,
};
use crate::claims::admissions::volume_of;
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::Pod;
use crate::fixture::drivers::{channel_audience, pod_on, write_channel_files};
use crate::fixture::kubernetes::{Attach, token_of};
use crate::fixture::machines::lab;

const BUILD: &str = "ab42570";

#[test]
fn slow_upgrade_leaves_older_controllers_and_agents_working() {
    // The older controller does not know the options that this value would add.
    let cluster = Cluster::fresh_with(Attach::Direct, 1, &["--set", "unattended=false"]);
    run_on(
        cluster,
        scenarios![
            an_older_controller_takes_no_report_of_a_holder_for_a_release,
            older_programs_serve_and_delete_a_volume_with_marks,
        ],
    );
}

fn an_older_controller_takes_no_report_of_a_holder_for_a_release(cluster: &mut Cluster) {
    // From now on this node also sends a spare token, which the older controller does not know.
    let own = pod_on(&cluster.objects, "node", "node1");
    let spare = token_of(&cluster.objects, &own, &[channel_audience(&own).unwrap()]);
    write_channel_files(lab().vm("node1"), &[("spare-token", spare)]);
    let newer = cluster.replicas[0].restart_as(earlier::program(BUILD).unwrap());
    let volume = new_claim(cluster, "held");
    let first = Pod::run(cluster, "held", "node0");
    let written = first.write();
    let hold = format!(
        "mkdir /run/held && mount --bind {} /run/held",
        first.staging()
    );
    first.vm().ok(&hold).unwrap();
    first.unpublish().unwrap();
    first.remove_object();
    wait_until_ending(&first);
    assert_stays_with(&cluster.objects, &volume, &["node0"], 2 * PAST_THE_GRACE);
    first
        .vm()
        .ok("umount /run/held && rmdir /run/held")
        .unwrap();
    first.unstage().unwrap();

    let next = Pod::run(cluster, "held", "node1");
    assert_eq!(next.read(), written);
    next.stop();
    cluster.objects.delete_claim(&volume);
    cluster.replicas[0].restart_as(newer);
}

fn older_programs_serve_and_delete_a_volume_with_marks(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "marked");
    let first = Pod::run(cluster, "marked", "node0");
    let written = first.write();
    cause_error(&first, "remount-ro");
    wait_for_event(&first, "HealingWithheld", &["healing is off"]);
    let stored = cluster.objects.get(&volume_of(&volume.handle)).to_string();
    assert!(
        stored.contains("had-data") && stored.contains("FilesystemShutDown"),
        "{stored}"
    );

    let installed = EarlierDriver::install(lab(), BUILD).unwrap();
    cluster.agent.stop().unwrap();
    cluster.agent.start().unwrap();
    drop(installed);
    cluster.replicas[0].restart_as(earlier::program(BUILD).unwrap());
    first.stop();
    let next = Pod::run(cluster, "marked", "node1");
    assert_eq!(next.read(), written);
    next.stop();
    cluster.objects.delete_claim(&volume);
}
