//! A cluster without kubelets: the controllers of the control plane, the chart, and the programs of the chart's pods.

use zvolt_lab::fleet::assert_clean;

use crate::fixture::Suite;
use crate::fixture::drivers;
use crate::fixture::kubernetes::{Attach, controller_pods, create_node, install, reset};
use crate::fixture::machines::{CONSUMERS, MACHINES, lab, scrub_machines};
use crate::fixture::objects::VOLUMES;
use crate::plane::plane;

pub(super) type Cluster = crate::fixture::Cluster<Claims>;

#[derive(Default)]
pub(super) struct Claims {
    /// What the CSIDriver says.
    pub(super) is_attach_required: bool,
}

impl Cluster {
    /// Starts everything anew, with this many replicas of the controller.
    pub(super) fn fresh(replicas: usize) -> Self {
        Self::fresh_in(Attach::Auto, replicas)
    }

    /// The same in this mode.
    pub(super) fn fresh_in(mode: Attach, replicas: usize) -> Self {
        Self::fresh_with(mode, replicas, &[])
    }

    /// The same with more arguments for Helm.
    pub(super) fn fresh_with(mode: Attach, replicas: usize, more: &[&str]) -> Self {
        scrub_machines();
        let mut cluster = Self::new(Claims::default());
        cluster.reset_api();
        cluster.ignore_forbidden_so_far();
        for name in MACHINES {
            create_node(&cluster.objects, name);
        }
        let replicas_wanted = format!("controller.replicas={replicas}");
        // Tests taint and delete the other nodes, and a token ends with its pod.
        let place = r#"controller.nodeSelector={"kubernetes.io/hostname":"storage0"}"#;
        let values = ["--set", &replicas_wanted, "--set-json", place];
        install(&cluster.objects, mode, &[&values, more].concat());
        // Without kubelets no node sends a heartbeat.
        cluster.start_controllers(&["--controllers=*,-node-lifecycle-controller"]);
        cluster.start_agent(drivers::prepare_agent(&cluster.objects));
        cluster.start_replicas(&controller_pods(&cluster.objects, replicas));
        cluster.is_attach_required = cluster.attach_required() == true;
        if mode != Attach::Auto {
            assert_eq!(cluster.is_attach_required, mode == Attach::Attacher);
        }
        for name in CONSUMERS {
            cluster.start_node(name);
        }
        cluster
    }

    /// Starts the driver of a node, with the token of the pod that the DaemonSet has there now.
    pub(super) fn start_node(&mut self, name: &'static str) {
        self.start_driver(drivers::prepare_node(&self.objects, name));
        drivers::register_node(&self.objects, name, &self.nodes[name]);
    }

    /// Kills the API server. No account of the release may have lacked a right so far.
    pub(super) fn kill_api_server(&self) {
        self.assert_nothing_forbidden();
        plane().kill_api_server().unwrap();
    }

    /// Starts it again. Until it has read the roles it forbids everything, which does not count.
    pub(super) fn start_api_server(&mut self) {
        plane().start_api_server().unwrap();
        self.ignore_forbidden_so_far();
    }

    /// Fails when anything is left of a volume, on a machine or in the API, or when an account of the release lacked a right.
    pub(super) fn assert_clean(&self) {
        self.assert_nothing_forbidden();
        assert_clean(lab(), &MACHINES).unwrap();
        let contents = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents";
        self.assert_no_objects(&[VOLUMES, contents]);
    }
}

impl Suite for Claims {
    fn stop(cluster: &mut Cluster) {
        // The agent loses its rights with the release.
        let _ = cluster.agent.kill();
        cluster.replicas.clear();
        cluster.controllers.clear();
        reset(&cluster.objects);
    }
}
