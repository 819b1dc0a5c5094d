//! Two replicas of the chart's controller, with as many nodes and volumes as a test adds. The tests call CreateVolume and bind the claims
//! themselves, so no sidecar and no controller of Kubernetes runs.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::sync::watch;
use zvolt::model::volume::DirectAdmission;
use zvolt::model::workload::PodRef;
use zvolt::store::kube::KubeStore;
use zvolt::store::{Objects as _, Store as _, conformance};
use zvolt_lab::orchestrator::{SHARED, Wanted};

use super::agents::{self, host_name};
use super::nodes::{ADDRESS, Link, Node, node_name};
use crate::fixture::drivers::channel_entries;
use crate::fixture::kubernetes::{
    self, Attach, DRIVER, NAMESPACE, create_node, delete_pod, driver_objects, in_release, token_of,
};
use crate::fixture::objects::{Objects, USERS, VOLUMES};
use crate::fixture::relay::Relay;
use crate::fixture::replica::Replica;
use crate::for_each;
use crate::plane::plane;

/// Requests that are sent at the same time.
const PARALLEL: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct Cluster {
    /// Each with its way to the API server.
    replicas: [(Replica, Relay); 2],
    /// The way of all agents to the API server.
    agents: Relay,
    store: KubeStore,
    objects: Objects,
    hosts: usize,
    nodes: Vec<watch::Receiver<Link>>,
    volumes: usize,
    /// The most memory that a replica has had resident, as of the last restart.
    pub(super) peak_mib: f64,
    _folder: tempfile::TempDir,
}

impl Cluster {
    /// The controllers start with a soft limit of so many open files.
    pub(super) fn start(hosts: usize, open_files: u32) -> Self {
        let mut own = getrlimit(Resource::Nofile);
        own.current = own.maximum;
        setrlimit(Resource::Nofile, own).unwrap();
        let objects = Objects::with_timeout(TIMEOUT);
        kubernetes::reset(&objects);
        kubernetes::install(&objects, Attach::Direct, &[]);
        let account = json!({"metadata": {"name": "default"}});
        drop(objects.try_send("POST", &format!("{USERS}/serviceaccounts"), Some(&account)));
        let (folder, agents) = (tempfile::tempdir().unwrap(), Relay::start());
        agents.lead_to(plane().port());
        let (direct, relayed) = (plane().kubeconfig("tests"), folder.path().join("agents"));
        let mut config: Value = serde_json::from_slice(&fs::read(&direct).unwrap()).unwrap();
        config["clusters"][0]["cluster"]["server"] =
            format!("https://127.0.0.1:{}", agents.port()).into();
        fs::write(&relayed, config.to_string()).unwrap();
        let store = objects.run(async |_| {
            for host in (0..hosts).map(host_name) {
                let store = KubeStore::open(NAMESPACE, Some(&relayed)).await.unwrap();
                agents::start(Arc::new(store), host).await;
            }
            KubeStore::open(NAMESPACE, Some(&direct)).await.unwrap()
        });
        let deployment = objects.get(&in_release("/apis/apps/v1", "deployments/zvolt-controller"));
        let replicas = ["controller-0", "controller-1"].map(|name| {
            let mut pod = deployment["spec"]["template"].clone();
            pod["metadata"]["name"] = name.into();
            pod["spec"]["containers"]
                .as_array_mut()
                .unwrap()
                .truncate(1);
            let pod = objects.create(&in_release("/api/v1", "pods"), &pod);
            let mut replica = Replica::start(&objects, &pod, folder.path());
            replica.limit_open_files(open_files);
            let relay = replica.restart_behind_relay();
            (replica, relay)
        });
        Self {
            replicas,
            agents,
            store,
            objects,
            hosts,
            nodes: Vec::new(),
            volumes: 0,
            peak_mib: 0.0,
            _folder: folder,
        }
    }

    /// Adds nodes up to this number, and waits until they are connected.
    pub(super) fn add_nodes(&mut self, total: usize) {
        let [_, key] = channel_entries(&self.objects);
        let ports = [0, 1].map(|number| self.replicas[number].0.channel_port());
        for number in self.nodes.len()..total {
            create_node(&self.objects, &node_name(number));
            let mut pod = pod_on(number, &format!("driver-{number}"));
            pod["spec"]["serviceAccountName"] = "zvolt-node".into();
            let pod = self.objects.create(&in_release("/api/v1", "pods"), &pod);
            let node = Node {
                number,
                token: token_of(&self.objects, &pod, &[&format!("{DRIVER}/channel")]),
                key: key.parse().unwrap(),
                link: watch::Sender::default(),
            };
            self.nodes.push(node.link.subscribe());
            self.objects
                .run(async |_| drop(tokio::spawn(node.run(ports))));
        }
        for node in 0..total {
            self.wait_for(node, |link| link.port.is_some());
        }
    }

    /// Adds volumes up to this number, each with a claim, a pod and an admission. It writes the objects itself, which is faster.
    pub(super) fn add_volumes(&mut self, total: usize) {
        for_each(total - self.volumes, PARALLEL, |index| {
            let number = self.volumes + index;
            let name = format!("pvc-{}", uuid::Uuid::new_v4());
            let node = number % self.nodes.len();
            self.bind_claim(&name, "ReadWriteOnce");
            let mut mapping = conformance::initiator(&node_name(node));
            mapping.direct = Some(DirectAdmission {
                id: format!("{number:032x}"),
                pod: self.create_pod(&name, node),
                ending: false,
                addresses: vec![ADDRESS.into()],
                fault: None,
            });
            let mut volume = conformance::volume(&name);
            volume.spec.owner_node = host_name(number % self.hosts);
            volume.metadata.annotations.had_data =
                agents::reconciled(volume.clone()).status.device_guid;
            self.objects.run(async |_| {
                let volumes = self.store.volumes();
                let mut volume = volumes.create(volume).await.unwrap();
                volume.status.mapped_initiators.push(mapping);
                volumes
                    .update_status(agents::reconciled(volume))
                    .await
                    .unwrap();
            });
            self.wait_for(node, |link| link.admitted.contains(&name));
        });
        self.volumes = total;
    }

    /// Creates a volume, its claim and a pod, and waits until the node knows of its admission.
    pub(super) fn claim_and_admit(&self, name: &str, node: usize) {
        self.replicas[0].0.csi.create(&Wanted::named(name)).unwrap();
        self.bind_claim(name, "ReadWriteOnce");
        self.create_pod(name, node);
        self.wait_for(node, |link| link.admitted.contains(name));
    }

    /// The same with a shared volume, and a pod on each of so many nodes. Returns the time from the first pod to the last admission.
    pub(super) fn share(&self, name: &str, nodes: usize) -> Duration {
        let wanted = Wanted::named(name)
            .fs(SHARED)
            .parameter("type", "filesystem");
        self.replicas[0].0.csi.create(&wanted).unwrap();
        self.bind_claim(name, "ReadWriteMany");
        let began = Instant::now();
        for_each(nodes, PARALLEL, |node| drop(self.create_pod(name, node)));
        for node in 0..nodes {
            self.wait_for(node, |link| link.admitted.contains(name));
        }
        began.elapsed()
    }

    /// Deletes those pods, and waits until their nodes are fenced.
    pub(super) fn unshare(&self, name: &str, nodes: usize) {
        for_each(nodes, PARALLEL, |node| {
            delete_pod(&self.objects, &format!("{name}-{node}"))
        });
        let target = driver_objects(&format!("volumes/{name}"));
        self.objects.wait_for(&target, "released", |volume| {
            volume["status"]["publishedInitiators"][0]
                .is_null()
                .then_some(())
        });
    }

    /// Kills each replica, and starts it again when the other one serves all nodes. Returns how many admissions have ended.
    pub(super) fn restart_each_replica(&mut self) -> usize {
        let before = self.admissions();
        let counts = Vec::from_iter(self.nodes.iter().map(|link| link.borrow().admitted.len()));
        self.peak_mib = self.replicas[0].0.driver().peak_mib();
        for (dead, other) in [(0, 1), (1, 0)] {
            self.replicas[dead].0.driver().kill();
            let port = Some(self.replicas[other].0.channel_port());
            for (node, count) in counts.iter().enumerate() {
                self.wait_for(node, |link| {
                    link.port == port && link.admitted.len() == *count
                });
            }
            self.peak_mib = self.replicas[other]
                .0
                .driver()
                .peak_mib()
                .max(self.peak_mib);
            let (replica, relay) = &mut self.replicas[dead];
            *relay = replica.restart_behind_relay();
        }
        before.difference(&self.admissions()).count()
    }

    /// The bytes that the API server has sent to the running replicas and to the agents.
    pub(super) fn received_bytes(&self) -> usize {
        let relays = self.replicas.iter().map(|(_, relay)| relay);
        relays
            .chain([&self.agents])
            .map(Relay::received_bytes)
            .sum()
    }

    /// Counts the controllers' requests about Volumes.
    pub(super) fn requests(&self, counts: impl Fn(&Value) -> bool) -> usize {
        let all = plane().audited(&format!(
            "system:serviceaccount:{NAMESPACE}:zvolt-controller"
        ));
        let all = all.unwrap().into_iter();
        all.filter(|event| event["objectRef"]["resource"] == "volumes" && counts(event))
            .count()
    }

    /// The IDs of the active admissions.
    fn admissions(&self) -> BTreeSet<String> {
        let listed = self
            .objects
            .run(async |_| self.store.volumes().list().await);
        let volumes = listed.unwrap().objects.into_iter();
        volumes
            .flat_map(|volume| volume.status.mapped_initiators)
            .filter_map(|mapping| mapping.direct.filter(|direct| !direct.ending))
            .map(|direct| direct.id)
            .collect()
    }

    fn wait_for(&self, node: usize, is_done: impl FnMut(&Link) -> bool) {
        let mut link = self.nodes[node].clone();
        let is_in_time = self.objects.run(async |_| {
            matches!(
                tokio::time::timeout(TIMEOUT, link.wait_for(is_done)).await,
                Ok(Ok(_))
            )
        });
        assert!(is_in_time, "node {node} still has {:?}", *link.borrow());
    }

    fn bind_claim(&self, name: &str, mode: &str) {
        let claims = format!("{USERS}/persistentvolumeclaims");
        let claim = json!({
            "metadata": {"name": name},
            "spec": {"accessModes": [mode], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": name},
        });
        let claim = self.objects.create(&claims, &claim);
        let volume = json!({
            "metadata": {"name": name},
            "spec": {
                "accessModes": [mode], "capacity": {"storage": "1Gi"}, "csi": {"driver": DRIVER, "volumeHandle": name},
                "claimRef": {"namespace": "default", "name": name, "uid": claim["metadata"]["uid"]},
            },
        });
        self.objects.create(VOLUMES, &volume);
    }

    fn create_pod(&self, claim: &str, node: usize) -> PodRef {
        let name = format!("{claim}-{node}");
        let mut pod = pod_on(node, &name);
        pod["spec"]["volumes"] =
            json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
        pod["spec"]["containers"][0]["volumeMounts"] =
            json!([{"name": "data", "mountPath": "/data"}]);
        let pod = self.objects.create(&format!("{USERS}/pods"), &pod);
        PodRef {
            namespace: "default".into(),
            name,
            uid: pod["metadata"]["uid"].as_str().unwrap().into(),
        }
    }
}

fn pod_on(node: usize, name: &str) -> Value {
    json!({
        "metadata": {"name": name},
        "spec": {"nodeName": node_name(node), "containers": [{"name": "main", "image": "none"}]},
    })
}
