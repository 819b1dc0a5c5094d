//! Claims and snapshots, with the CSI calls that Kubernetes' sidecars make for them.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sim;
use tokio::sync::RwLock;
use zvolt_proto::csi;
use zvolt_proto::csi::volume_capability::{AccessMode, AccessType, access_mode::Mode};
use zvolt_proto::csi::volume_content_source::Type as Source;

use super::cluster::{Cluster, POOLS};
use super::history::{Class, Kind};
use super::io::BLOCK;
use super::ledger::{Ledger, moment};
use super::pods::Pod;
use super::store::NAMESPACE;
use crate::model::volume::copies::Place;
use crate::model::workload::PersistentVolume;
use crate::ops::Locked as _;

pub(super) const SIZE: u64 = 256 * BLOCK;

/// Makes a CSI call until it succeeds, as a sidecar does. Gives `None` after an error with one of the listed codes.
macro_rules! call {
    ($cluster:expr, $claim:expr, $method:ident, $request:expr $(, $final:ident)*) => {{
        use zvolt_proto::csi::controller_server::Controller as _;
        let request = $request;
        let attempt = || async {
            let request = tonic::Request::new(request.clone());
            match $cluster.call(|csi| async move { csi.$method(request).await }).await {
                Ok(answer) => Ok(Some(answer)),
                $(Err(status) if status.code() == tonic::Code::$final => Ok(None),)*
                Err(status) => Err(format!("{:?}: {}", status.code(), status.message())),
            }
        };
        $claim.retry(stringify!($method), attempt).await
    }};
}
pub(super) use call;

pub(super) struct Claim {
    /// Also the handle of its volume.
    pub name: String,
    pub class: Class,
    /// Its number, and those of the claims that it was made from.
    pub family: Vec<usize>,
    /// Set once it is bound.
    pub volume_context: OnceLock<HashMap<String, String>>,
    /// Its creation and deletion exclude all other uses, as Kubernetes' finalizers see to.
    pub life: Arc<RwLock<()>>,
    /// Held by the pod of each node, so that the attacher's calls for that node do not overlap.
    pub attachments: [tokio::sync::Mutex<()>; 4],
    pub state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub is_deleted: bool,
    /// Its class names all pools.
    pub may_go_anywhere: bool,
    /// When DeleteVolume was first called.
    pub deleted_at: Option<Duration>,
    /// For each failover, the places that it has left, and the writes that were confirmed until then.
    pub left_behind: Vec<(Vec<Place>, Ledger)>,
    pub pods: Vec<Arc<Pod>>,
    pub pods_made: usize,
    /// Their IDs, each with the writes that it must have.
    pub snapshots: Vec<(String, Ledger)>,
    pub ledger: Ledger,
    /// How many blocks its pod is to write at once.
    pub to_fill: u64,
    /// The last error of each call that is being repeated.
    pub errors: BTreeMap<&'static str, String>,
    /// Mounts that were begun up to this time may fail, for a cause that the manual names.
    pub may_fail_until: Duration,
    /// When the running failover was written, and the moment up to which it promises the data.
    pub failover: Option<(i64, i64)>,
    pub has_failed_over: bool,
    /// The hosts of the copies that its Volume listed when it was deleted.
    pub last_copies: Vec<String>,
    /// The UIDs of its Volumes that were removed before they were Ready.
    pub withdrawn: Vec<String>,
    pub was_resynced: bool,
    /// The store was restored to before its last arrival, and nobody has asked for a failover since. So none may lose anything.
    pub is_rewound: bool,
    /// A restored store has lost a change of its spec. The manual asks for a person then.
    pub needs_person: bool,
}

impl State {
    /// Whether the mount of a pod that was created at `began` has a cause to fail.
    pub(super) fn may_fail(&self, began: Duration) -> bool {
        began <= self.may_fail_until || self.failover.is_some() || self.needs_person
    }
}

impl Claim {
    pub(super) fn new(number: usize, class: Class, source: Option<&Self>) -> Arc<Self> {
        Arc::new(Self {
            name: format!("pvc-{number}"),
            class,
            family: [
                &[number][..],
                source.map_or(&[][..], |source| &source.family),
            ]
            .concat(),
            volume_context: OnceLock::new(),
            life: Arc::default(),
            attachments: Default::default(),
            state: Mutex::default(),
        })
    }

    pub(super) fn allow_failure(&self, duration: Duration) {
        let until = &mut self.state.locked().may_fail_until;
        *until = (sim::elapsed() + duration).max(*until);
    }

    pub(super) async fn retry<T, E: Display, F: Future<Output = Result<T, E>>>(
        &self,
        name: &'static str,
        attempt: impl Fn() -> F,
    ) -> T {
        let mut pause = Duration::from_millis(500);
        loop {
            match attempt().await {
                Ok(answer) => {
                    self.state.locked().errors.remove(name);
                    return answer;
                }
                Err(error) => {
                    sim::note(format_args!("{} {name}: {error}", self.name));
                    self.state.locked().errors.insert(name, error.to_string());
                }
            }
            sim::delay(pause).await;
            pause = Duration::from_secs(16).min(2 * pause);
        }
    }

    pub(super) fn capability(&self) -> csi::VolumeCapability {
        let (access, mode) = match self.class.kind {
            Kind::Ext4 => (
                AccessType::Mount(Default::default()),
                Mode::SingleNodeMultiWriter,
            ),
            Kind::Raw => (
                AccessType::Block(Default::default()),
                Mode::SingleNodeMultiWriter,
            ),
            Kind::Nfs => (
                AccessType::Mount(Default::default()),
                Mode::MultiNodeMultiWriter,
            ),
        };
        csi::VolumeCapability {
            access_type: Some(access),
            access_mode: Some(AccessMode { mode: mode.into() }),
        }
    }

    fn parameters(&self, pools: &str) -> HashMap<String, String> {
        let class = self.class;
        let is_nfs = class.kind == Kind::Nfs;
        let all = [
            (true, "pool", pools),
            (true, "csi.storage.k8s.io/pvc/name", &self.name),
            (true, "csi.storage.k8s.io/pvc/namespace", NAMESPACE),
            (is_nfs, "type", "filesystem"),
            (is_nfs, "nfsExportCIDRs", "192.0.2.0/24"),
            (
                !is_nfs && !class.is_pooled && !class.has_replica,
                "attach",
                "per-volume",
            ),
            (
                !is_nfs && class.is_pooled && class.has_replica,
                "attach",
                "pooled",
            ),
            (class.is_write_back, "sync", "standard"),
            (
                class.keeps_deleted,
                "keepDeleted",
                super::trash::KEEP_DELETED,
            ),
            (class.is_thick, "provisioning", "thick"),
            (
                class.has_replica && class.is_grouped,
                "replicaGroup",
                POOLS[class.host],
            ),
            (class.is_encrypted, "encryption", "transit"),
            (
                class.has_replica,
                "replicaPool",
                POOLS[(class.host + 1) % POOLS.len()],
            ),
            (class.has_replica, "replicaInterval", "30s"),
        ];
        let set = all.into_iter().filter(|(is_set, ..)| *is_set);
        set.map(|(_, key, value)| (key.into(), value.into()))
            .collect()
    }

    /// Binds the claim.
    pub(super) async fn create(&self, cluster: &Cluster, source: Option<Source>) {
        let (pools, size) = match source {
            None if self.state.locked().may_go_anywhere => (POOLS.join(","), SIZE),
            None => (POOLS[self.class.host].to_owned(), SIZE),
            Some(_) => (POOLS.join(","), 2 * SIZE),
        };
        let request = csi::CreateVolumeRequest {
            name: self.name.clone(),
            capacity_range: Some(csi::CapacityRange {
                required_bytes: size as i64,
                limit_bytes: 0,
            }),
            volume_capabilities: vec![self.capability()],
            parameters: self.parameters(&pools),
            volume_content_source: source.map(|source| csi::VolumeContentSource {
                r#type: Some(source),
            }),
            ..Default::default()
        };
        let answer = call!(cluster, self, create_volume, request).unwrap();
        let volume = answer.volume.unwrap();
        assert_eq!(volume.volume_id, self.name);
        self.bind(cluster, volume.volume_context);
    }

    pub(super) fn bind(&self, cluster: &Cluster, context: HashMap<String, String>) {
        let mode = if self.class.kind == Kind::Nfs {
            "ReadWriteMany"
        } else {
            "ReadWriteOnce"
        };
        let template = PersistentVolume {
            access_modes: vec![mode.into()],
            is_raw: self.class.kind == Kind::Raw,
            ..Default::default()
        };
        cluster.api.bind_claim(&self.name, &self.name, template);
        self.volume_context.get_or_init(|| context);
    }

    pub(super) async fn delete(&self, cluster: &Cluster) {
        cluster.api.remove_claim(&self.name);
        call!(
            cluster,
            self,
            delete_volume,
            csi::DeleteVolumeRequest {
                volume_id: self.name.clone(),
                ..Default::default()
            }
        );
    }

    pub(super) async fn expand(&self, cluster: &Cluster) {
        let request = csi::ControllerExpandVolumeRequest {
            volume_id: self.name.clone(),
            capacity_range: Some(csi::CapacityRange {
                required_bytes: 2 * SIZE as i64,
                limit_bytes: 0,
            }),
            ..Default::default()
        };
        call!(cluster, self, controller_expand_volume, request);
    }

    pub(super) async fn rotate_key(&self, cluster: &Cluster) {
        let request = csi::ControllerModifyVolumeRequest {
            volume_id: self.name.clone(),
            mutable_parameters: [("keyRotation".into(), sim::elapsed().as_millis().to_string())]
                .into(),
            ..Default::default()
        };
        call!(
            cluster,
            self,
            controller_modify_volume,
            request,
            InvalidArgument
        );
    }

    /// Returns the snapshot's ID, and the writes that it must have.
    pub(super) async fn snapshot(&self, cluster: &Cluster) -> (String, Ledger) {
        let began = moment();
        let request = csi::CreateSnapshotRequest {
            source_volume_id: self.name.clone(),
            name: format!("snapshot-{}", sim::random(0..1 << 32)),
            ..Default::default()
        };
        let answer = call!(cluster, self, create_snapshot, request).unwrap();
        (
            answer.snapshot.unwrap().snapshot_id,
            self.state.locked().ledger.as_of(began),
        )
    }

    pub(super) async fn delete_oldest_snapshot(&self, cluster: &Cluster) {
        let oldest = self
            .state
            .locked()
            .snapshots
            .extract_if(.., |_| true)
            .next();
        if let Some((snapshot_id, _)) = oldest {
            call!(
                cluster,
                self,
                delete_snapshot,
                csi::DeleteSnapshotRequest {
                    snapshot_id,
                    ..Default::default()
                }
            );
        }
    }
}
