//! Two storage hosts in different network domains: storage0 with pool `tank`, and node1 with a pool on a file.

use std::time::Duration;

use tonic::{Code, Status};
use zvolt_lab::Vm;
use zvolt_lab::fleet::Member;
use zvolt_lab::orchestrator::{Csi, Wanted, create_request};
use zvolt_proto::csi;

use super::fixture::{Cluster, Controller, agent_on, install_kubeconfig};
use crate::fixture::machines::{KUBECONFIG, lab};
use crate::plane::plane;

const NETWORK: &str = "topology.zfs.csi.randomvariable.co.uk/network";
const POOL: &str = "west";
const MIB: i64 = 1 << 20;

/// A machine with [`POOL`]. Dropping the value destroys the pool.
struct SecondHost {
    vm: &'static Vm,
}

impl SecondHost {
    fn new(vm: &'static Vm) -> Self {
        vm.reverse_forward(plane().port()).unwrap();
        // systemd mounts configfs only at boot. A failed test may have left the pool.
        let script = format!(
            "modprobe -a nvmet nvmet-tcp nvme-loop zfs && \
             {{ mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config; }} && \
             {{ zpool destroy -f {POOL} 2>/dev/null; truncate -s 2G /var/tmp/{POOL}; }} && \
             zpool create -O mountpoint=none {POOL} /var/tmp/{POOL}"
        );
        vm.ok(&script).unwrap();
        Self { vm }
    }
}

impl Drop for SecondHost {
    fn drop(&mut self) {
        let script = format!("zpool destroy {POOL}; rm -f /var/tmp/{POOL} {KUBECONFIG}");
        let _ = self.vm.ok(&script);
    }
}

fn agent(name: &str, domain: &str) -> Member<'static> {
    agent_on(name).in_domain(domain)
}

fn domain(name: &str) -> csi::Topology {
    csi::Topology {
        segments: [(NETWORK.to_owned(), name.to_owned())].into(),
    }
}

/// Creates a volume in one of the two pools, which must be reachable from this domain.
fn create(controller: &Csi, name: &str, reached_from: &str) -> Result<csi::Volume, Status> {
    let wanted = Wanted::named(name)
        .size(64 * MIB)
        .parameter("pool", &format!("tank,{POOL}"));
    controller.create_raw(csi::CreateVolumeRequest {
        accessibility_requirements: Some(csi::TopologyRequirement {
            requisite: vec![domain(reached_from)],
            preferred: vec![domain(reached_from)],
        }),
        ..create_request(&wanted)
    })
}

fn available_capacity(controller: &Csi, from: &str) -> i64 {
    let request = controller.request(csi::GetCapacityRequest {
        accessible_topology: Some(domain(from)),
        ..Default::default()
    });
    let answer = controller.call(controller.controller().get_capacity(request));
    answer.unwrap().available_capacity
}

#[test]
fn two_storage_hosts_serve_their_domains_and_do_not_depend_on_each_other() {
    let mut cluster = Cluster::fresh();
    cluster.vm("node1").ok("systemctl stop zvolt").unwrap();
    cluster.agent.stop().unwrap();
    let second = SecondHost::new(cluster.vm("node1"));
    install_kubeconfig(second.vm, &cluster.release);
    let (east, west) = (agent("storage0", "east"), agent("node1", "west"));
    east.start().unwrap();
    west.start().unwrap();
    let with_topology = Controller::start_with(&cluster.release, &["--topology"]);
    // The first controller goes on serving tickets.
    let _first = std::mem::replace(&mut cluster.controller, with_topology);
    let controller = &cluster.controller.csi;

    let capacities = ["east", "west", "north"].map(|from| available_capacity(controller, from));
    assert!(
        capacities[0] > capacities[1] && capacities[1] > 0,
        "{capacities:?}"
    );
    assert_eq!(capacities[2], 0);
    let made = [("pvc-east", "east"), ("pvc-west", "west")]
        .map(|(name, from)| (create(controller, name, from).unwrap(), from));
    for (volume, from) in &made {
        assert_eq!(volume.accessible_topology, [domain(from)]);
    }
    let unreachable = create(controller, "pvc-north", "north").unwrap_err();
    assert_eq!(unreachable.code(), Code::ResourceExhausted, "{unreachable}");
    for (vm, pool, name) in [
        (east.vm(), "tank", "pvc-east"),
        (second.vm, POOL, "pvc-west"),
    ] {
        let zvols = vm
            .ok(&format!("zfs list -H -o name -r {pool}/csi/block"))
            .unwrap();
        assert_eq!(
            zvols.lines().skip(1).collect::<Vec<_>>(),
            [format!("{pool}/csi/block/{name}")]
        );
    }

    // One consumer connects to both hosts.
    let [in_east, in_west] = ["pvc-east", "pvc-west"].map(|id| cluster.volume(id));
    in_east.attach_and_mount("node0");
    in_west.attach_and_mount("node0");
    let sum = in_west.write("node0");
    let writer = in_east.writer("node0");
    writer.wait_for_progress().unwrap();

    // Without its agent a host cannot create volumes. Its exports and the other host are not affected.
    west.kill().unwrap();
    writer.wait_for_progress().unwrap();
    assert_eq!(
        in_west.read("node0"),
        sum,
        "the kernel still serves the volume"
    );
    assert!(create(controller, "pvc-more", "east").is_ok());
    let late = controller.within(Duration::from_secs(3));
    let refused = create(&late, "pvc-late", "west").unwrap_err();
    assert!(
        matches!(refused.code(), Code::DeadlineExceeded | Code::Unavailable),
        "{refused}"
    );
    west.start().unwrap();
    create(controller, "pvc-late", "west").unwrap();
    writer.finish_and_check(lab()).unwrap();
    assert_eq!(in_west.read("node0"), sum);

    in_east.unmount_and_detach("node0");
    in_west.unmount_and_detach("node0");
    for id in ["pvc-east", "pvc-west", "pvc-more", "pvc-late"] {
        controller.delete(id).unwrap();
    }
    let left = second
        .vm
        .ok(&format!("zfs list -H -o name -r {POOL}/csi/block"));
    assert_eq!(left.unwrap().trim(), format!("{POOL}/csi/block"));
    west.stop().unwrap();
    east.stop().unwrap();
    // Removes the exports and the ports of the destroyed pool, as a boot would.
    second.vm.ok(zvolt_lab::fleet::REMOVE_EXPORTS).unwrap();
    drop(second);
    cluster.assert_clean();
}
