//! Tests of the services over a real socket.

mod kubelet;
mod topology;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use zvolt_proto::csi;
use zvolt_proto::csi::controller_client::ControllerClient;
use zvolt_proto::csi::group_controller_client::GroupControllerClient;
use zvolt_proto::csi::identity_client::IdentityClient;
use zvolt_proto::csi::node_client::NodeClient;
use zvolt_proto::trace::ListOperationsRequest;
use zvolt_proto::trace::trace_client::TraceClient;

use super::recreated_socket::RecreatedSocket;
use super::server::{ControllerBackend, Error, NodeBackend, Services, serve};
use super::socket::{Endpoint, ListeningSocket};
use crate::controller::context::Topology;
use crate::node::{Node, NodeConfig};
use crate::ops::Journal;
use crate::store::dir::DirStore;

struct TestServer {
    channel: Channel,
    socket: PathBuf,
    stop: watch::Sender<bool>,
    server: JoinHandle<Result<(), Error>>,
    _dir: TempDir,
}

/// Serves all services, with a store that no agent is watching.
async fn serve_all() -> TestServer {
    serve_sides(|dir, journal| {
        (
            Some(controller(dir, Some("storage0"))),
            Some(node(dir, journal)),
        )
    })
    .await
}

fn node(dir: &Path, journal: Journal) -> NodeBackend {
    let config = NodeConfig {
        node_id: "storage0".into(),
        kubelet_dir: dir.to_owned(),
        nr_io_queues: None,
        fast_io_fail_tmo: -1,
        keep_alive_tmo: 5,
        reconnect_delay: 2,
        host_traddr: None,
        host_iface: None,
        max_volumes: Some(77),
        udev_rules: None,
        roots: Default::default(),
    };
    NodeBackend {
        node: Node::start(config, journal).unwrap(),
        node_id: "storage0".into(),
        network_domain: None,
        channel: None,
    }
}

fn controller(dir: &Path, owner: Option<&str>) -> ControllerBackend<DirStore> {
    ControllerBackend {
        store: Arc::new(DirStore::open(&dir.join("store")).unwrap()),
        owner: owner.map(str::to_owned),
        consumers: Vec::new(),
        peers: Vec::new(),
        topology: Topology::Flat,
        has_direct_attach: false,
        changed_blocks: None,
    }
}

/// The controller service and the node service. Each is optional.
type Backends = (Option<ControllerBackend<DirStore>>, Option<NodeBackend>);

async fn serve_sides(sides: impl FnOnce(&Path, Journal) -> Backends) -> TestServer {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::new(16);
    let (controller, node) = sides(dir.path(), journal.clone());
    let services = Services {
        controller,
        node,
        journal,
        deadline: Duration::from_secs(60),
        grace: Duration::from_secs(5),
    };
    let path = dir.path().join("csi.sock");
    let endpoint: Endpoint = path.to_str().unwrap().parse().unwrap();
    let listening = ListeningSocket::bind(&endpoint).unwrap();
    let socket = RecreatedSocket::new(endpoint.clone(), listening);
    let (stop, stopped) = watch::channel(false);
    let server = tokio::spawn(serve(services, socket, stopped));
    let channel = endpoint.connect(Duration::from_secs(60)).await.unwrap();
    TestServer {
        channel,
        socket: path,
        stop,
        server,
        _dir: dir,
    }
}

fn with_timeout<T>(timeout: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

fn create(name: &str) -> csi::CreateVolumeRequest {
    use csi::volume_capability::access_mode::Mode;
    use csi::volume_capability::{AccessMode, AccessType, MountVolume};
    csi::CreateVolumeRequest {
        name: name.into(),
        volume_capabilities: vec![csi::VolumeCapability {
            access_mode: Some(AccessMode {
                mode: Mode::SingleNodeWriter.into(),
            }),
            access_type: Some(AccessType::Mount(MountVolume::default())),
        }],
        parameters: [("pool".to_owned(), "tank".to_owned())].into(),
        ..Default::default()
    }
}

fn code<T: std::fmt::Debug>(outcome: Result<T, Status>) -> Code {
    outcome.expect_err("must be refused").code()
}

#[tokio::test]
async fn the_services_report_their_identity_and_capabilities() {
    let served = serve_all().await;
    let mut identity = IdentityClient::new(served.channel.clone());
    let info = identity
        .get_plugin_info(csi::GetPluginInfoRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(info.name, "zfs.csi.randomvariable.co.uk");
    let capabilities = identity
        .get_plugin_capabilities(csi::GetPluginCapabilitiesRequest {})
        .await
        .unwrap();
    let capabilities = capabilities.into_inner().capabilities;
    assert_eq!(
        capabilities.len(),
        3,
        "two services and volume expansion: {capabilities:?}"
    );
    let probe = identity
        .probe(csi::ProbeRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(probe.ready, Some(true));
    let mut node = NodeClient::new(served.channel.clone());
    let info = node
        .node_get_info(csi::NodeGetInfoRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(info.node_id, "storage0");
    assert_eq!(info.accessible_topology, None);
    let mut controller = ControllerClient::new(served.channel.clone());
    let capabilities = controller
        .controller_get_capabilities(csi::ControllerGetCapabilitiesRequest {})
        .await
        .unwrap()
        .into_inner()
        .capabilities;
    assert_eq!(capabilities.len(), 16, "{capabilities:?}");
    controller
        .get_capacity(csi::GetCapacityRequest::default())
        .await
        .expect("an advertised call is served");
    let mut group = GroupControllerClient::new(served.channel.clone());
    let capabilities = group
        .group_controller_get_capabilities(csi::GroupControllerGetCapabilitiesRequest {})
        .await
        .unwrap();
    assert_eq!(capabilities.into_inner().capabilities.len(), 1);
    assert_eq!(
        code(
            node.node_expand_volume(csi::NodeExpandVolumeRequest::default())
                .await
        ),
        Code::InvalidArgument,
        "the call is implemented, and fails for its missing volume_id"
    );
}

#[tokio::test]
async fn a_process_without_a_node_serves_no_node_calls_and_needs_an_agent_to_create() {
    let served = serve_sides(|dir, _| (Some(controller(dir, None)), None)).await;
    let mut identity = IdentityClient::new(served.channel.clone());
    let capabilities = identity
        .get_plugin_capabilities(csi::GetPluginCapabilitiesRequest {})
        .await
        .unwrap()
        .into_inner()
        .capabilities;
    assert_eq!(capabilities.len(), 3, "{capabilities:?}");
    let mut node = NodeClient::new(served.channel.clone());
    let outcome = node.node_get_info(csi::NodeGetInfoRequest {}).await;
    assert_eq!(code(outcome), Code::Unimplemented);
    let mut controller = ControllerClient::new(served.channel.clone());
    let status = controller
        .create_volume(create("pvc-early"))
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert!(
        status.message().contains("zvolt agent"),
        "{}",
        status.message()
    );
}

#[tokio::test]
async fn the_socket_of_an_agent_serves_only_the_trace() {
    let served = serve_sides(|_, _| (None, None)).await;
    let mut trace = TraceClient::new(served.channel.clone());
    trace
        .list_operations(ListOperationsRequest::default())
        .await
        .expect("the trace is served");
    let mut identity = IdentityClient::new(served.channel.clone());
    let outcome = identity.probe(csi::ProbeRequest {}).await;
    assert_eq!(code(outcome), Code::Unimplemented);
    let mut controller = ControllerClient::new(served.channel.clone());
    let outcome = controller.create_volume(create("pvc-none")).await;
    assert_eq!(code(outcome), Code::Unimplemented);
}

#[tokio::test]
async fn malformed_ids_are_refused_and_deletes_of_unknown_volumes_succeed() {
    let served = serve_all().await;
    let mut controller = ControllerClient::new(served.channel.clone());
    let mut node = NodeClient::new(served.channel.clone());
    for id in ["", "a/b", "..", "a\0b", "a\u{85}b", &"x".repeat(129)] {
        let delete = csi::DeleteVolumeRequest {
            volume_id: id.into(),
            ..Default::default()
        };
        assert_eq!(
            code(controller.delete_volume(delete).await),
            Code::InvalidArgument,
            "{id:?}"
        );
        let unstage = csi::NodeUnstageVolumeRequest {
            volume_id: id.into(),
            staging_target_path: served.socket.with_file_name("x").to_str().unwrap().into(),
        };
        assert_eq!(
            code(node.node_unstage_volume(unstage).await),
            Code::InvalidArgument,
            "{id:?}"
        );
    }
    for id in ["pvc-unknown", "Some_Other:Driver's id"] {
        let delete = csi::DeleteVolumeRequest {
            volume_id: id.into(),
            ..Default::default()
        };
        controller
            .delete_volume(delete)
            .await
            .expect("deleting a missing volume succeeds");
    }
}

#[tokio::test]
async fn every_controller_call_refuses_malformed_ids_and_does_not_find_unknown_ones() {
    let served = serve_all().await;
    let mut controller = ControllerClient::new(served.channel.clone());
    let mut group = GroupControllerClient::new(served.channel.clone());
    let range = Some(csi::CapacityRange {
        required_bytes: 1,
        limit_bytes: 0,
    });
    let changes = [("sync".to_owned(), "always".to_owned())];
    for (id, expected) in [
        ("", Code::InvalidArgument),
        ("a/b", Code::InvalidArgument),
        ("..", Code::InvalidArgument),
        ("a\u{85}b", Code::InvalidArgument),
        ("pvc-unknown", Code::NotFound),
        ("Some_Other:Driver's id", Code::NotFound),
    ] {
        let volume_id = id.to_owned();
        let validate = csi::ValidateVolumeCapabilitiesRequest {
            volume_id: volume_id.clone(),
            volume_capabilities: create("x").volume_capabilities,
            ..Default::default()
        };
        let expand = csi::ControllerExpandVolumeRequest {
            volume_id: volume_id.clone(),
            capacity_range: range,
            ..Default::default()
        };
        let modify = csi::ControllerModifyVolumeRequest {
            volume_id: volume_id.clone(),
            mutable_parameters: changes.clone().into(),
            ..Default::default()
        };
        let get = csi::ControllerGetVolumeRequest {
            volume_id: volume_id.clone(),
        };
        let health = csi::ControllerGetVolumeHealthRequest {
            volume_id: volume_id.clone(),
            ..Default::default()
        };
        let snapshot = csi::CreateSnapshotRequest {
            source_volume_id: volume_id.clone(),
            name: "s".into(),
            ..Default::default()
        };
        let of_group = csi::CreateVolumeGroupSnapshotRequest {
            source_volume_ids: vec![volume_id.clone()],
            name: "g".into(),
            ..Default::default()
        };
        let get_group = csi::GetVolumeGroupSnapshotRequest {
            group_snapshot_id: volume_id,
            ..Default::default()
        };
        let codes = [
            code(controller.validate_volume_capabilities(validate).await),
            code(controller.controller_expand_volume(expand).await),
            code(controller.controller_modify_volume(modify).await),
            code(controller.controller_get_volume(get).await),
            code(controller.controller_get_volume_health(health).await),
            code(controller.create_snapshot(snapshot).await),
            code(group.create_volume_group_snapshot(of_group).await),
            code(group.get_volume_group_snapshot(get_group).await),
        ];
        assert_eq!(codes, [expected; 8], "{id:?}");
    }
}

#[tokio::test]
async fn missing_fields_are_refused_and_deletes_of_unknown_snapshots_succeed() {
    let served = serve_all().await;
    let mut controller = ControllerClient::new(served.channel.clone());
    let mut group = GroupControllerClient::new(served.channel.clone());
    for capacity_range in [None, Some(csi::CapacityRange::default())] {
        let expand = csi::ControllerExpandVolumeRequest {
            volume_id: "v".into(),
            capacity_range,
            ..Default::default()
        };
        let outcome = controller.controller_expand_volume(expand).await;
        assert_eq!(code(outcome), Code::InvalidArgument);
    }
    for (key, value) in
        [None, Some(("pool", "tank")), Some(("colour", "blue"))].map(Option::unwrap_or_default)
    {
        let mut modify = csi::ControllerModifyVolumeRequest {
            volume_id: "v".into(),
            ..Default::default()
        };
        if !key.is_empty() {
            modify.mutable_parameters.insert(key.into(), value.into());
        }
        let outcome = controller.controller_modify_volume(modify).await;
        assert_eq!(code(outcome), Code::InvalidArgument, "{key:?}");
    }
    for (token, max_entries, expected) in [
        ("invalid-token", 0, Code::Aborted),
        ("", -1, Code::InvalidArgument),
    ] {
        let volumes = csi::ListVolumesRequest {
            max_entries,
            starting_token: token.into(),
        };
        let snapshots = csi::ListSnapshotsRequest {
            max_entries,
            starting_token: token.into(),
            ..Default::default()
        };
        let health = csi::ControllerListVolumeHealthRequest {
            max_entries,
            starting_token: token.into(),
            ..Default::default()
        };
        let codes = [
            code(controller.list_volumes(volumes).await),
            code(controller.list_snapshots(snapshots).await),
            code(controller.controller_list_volume_health(health).await),
        ];
        assert_eq!(codes, [expected; 3], "{token:?}");
    }
    for snapshot_id in ["reallyfakesnapshotid", "pvc-1@none"] {
        let delete = csi::DeleteSnapshotRequest {
            snapshot_id: snapshot_id.into(),
            ..Default::default()
        };
        controller.delete_snapshot(delete).await.expect(snapshot_id);
    }
    for group_snapshot_id in ["none", "No Handle"] {
        let delete = csi::DeleteVolumeGroupSnapshotRequest {
            group_snapshot_id: group_snapshot_id.into(),
            ..Default::default()
        };
        group
            .delete_volume_group_snapshot(delete)
            .await
            .expect(group_snapshot_id);
    }
    let nothing = csi::DeleteSnapshotRequest::default();
    assert_eq!(
        code(controller.delete_snapshot(nothing).await),
        Code::InvalidArgument
    );
}

#[tokio::test]
async fn rule_10_a_call_is_answered_before_the_clients_deadline_and_traced() {
    let served = serve_all().await;
    let mut controller = ControllerClient::new(served.channel.clone());
    let status = controller
        .create_volume(with_timeout(Duration::from_millis(800), create("pvc-slow")))
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::DeadlineExceeded);
    assert!(
        status.message().contains("agent on storage0"),
        "{}",
        status.message()
    );
    let mut trace = TraceClient::new(served.channel.clone());
    let request = ListOperationsRequest {
        volume: "pvc-slow".into(),
        limit: 1,
        ..Default::default()
    };
    let operations = trace
        .list_operations(request)
        .await
        .unwrap()
        .into_inner()
        .operations;
    assert_eq!(operations[0].name, "CreateVolume");
    assert_eq!(operations[0].steps[2].name, "volume.await-ready");
    assert!(!operations[0].error.is_empty());
}

#[tokio::test]
async fn a_client_that_follows_the_trace_does_not_delay_a_stop() {
    let served = serve_all().await;
    let mut trace = TraceClient::new(served.channel.clone());
    let request = ListOperationsRequest {
        wait: true,
        ..Default::default()
    };
    let answer = trace.list_operations(with_timeout(Duration::from_secs(60), request));
    let mut answer = std::pin::pin!(answer);
    let early = timeout(Duration::from_millis(200), &mut answer).await;
    assert!(early.is_err(), "no operation has finished yet: {early:?}");
    let begin = Instant::now();
    served.stop.send_replace(true);
    let answer = answer.await.unwrap().into_inner();
    assert_eq!((answer.operations.len(), answer.ended), (0, 0));
    served.server.await.unwrap().unwrap();
    assert!(begin.elapsed() < Duration::from_secs(4));
}

#[tokio::test]
async fn the_second_of_two_calls_for_one_volume_is_aborted() {
    let served = serve_all().await;
    let mut first = ControllerClient::new(served.channel.clone());
    let mut second = first.clone();
    let timeout = Duration::from_millis(800);
    let (one, other) = tokio::join!(
        first.create_volume(with_timeout(timeout, create("pvc-race"))),
        second.create_volume(with_timeout(timeout, create("pvc-race"))),
    );
    let mut codes = [code(one), code(other)];
    codes.sort_by_key(|code| i32::from(*code));
    assert_eq!(codes, [Code::DeadlineExceeded, Code::Aborted]);
}

#[tokio::test]
async fn a_stop_waits_for_running_calls_and_removes_the_socket() {
    let served = serve_all().await;
    let mut controller = ControllerClient::new(served.channel.clone());
    let begin = Instant::now();
    let running = tokio::spawn(async move {
        controller
            .create_volume(with_timeout(
                Duration::from_millis(1500),
                create("pvc-stop"),
            ))
            .await
    });
    // The call has begun once its object is in the store.
    let object = served.socket.with_file_name("store").join("volumes");
    while std::fs::read_dir(&object).unwrap().next().is_none() {
        tokio::task::yield_now().await;
    }
    served.stop.send_replace(true);
    let status = running.await.unwrap().unwrap_err();
    assert_eq!(
        status.code(),
        Code::DeadlineExceeded,
        "the call returns a timeout, and its connection is not cut: {status:?}"
    );
    served.server.await.unwrap().unwrap();
    assert!(
        begin.elapsed() < Duration::from_secs(4),
        "{:?}",
        begin.elapsed()
    );
    assert!(!served.socket.exists());
}
