//! Tests of the link checks, with made-up machine states.

use std::path::PathBuf;

use super::chain::{Link, Verdict, check_export, check_node, first_broken, zvol_without_device};
use super::portal::PortalAnswer;
use crate::agent::KEY_PROPERTY;
use crate::agent::inventory::{self, Export, Namespace, Zvol};
use crate::model::names::PROPERTY_PREFIX;
use crate::model::subsystem::{Subsystem, format1};
use crate::node::kubelet::Role;
use crate::node::survey::{self, Connection, Device, State, VolumePath};

fn connection(state: &str, nqn: &str) -> Connection {
    Connection {
        controller: "nvme3".into(),
        state: state.into(),
        address: "traddr=10.0.0.1,trsvcid=4420".into(),
        nqn: nqn.into(),
        node: "node0".into(),
        pooled: Subsystem::parse(nqn).is_some_and(|s| s.has_many_volumes()),
    }
}

/// The NQN of the subsystem that node0 has at storage0 for pooled volumes.
fn pooled() -> String {
    Subsystem::Format1Pooled {
        owner: "storage0",
        node: "node0",
        number: 0,
    }
    .nqn()
}

fn device(connections: Vec<Connection>) -> Device {
    Device {
        name: "nvme3n1".into(),
        bytes: 1 << 30,
        read_only: false,
        errors: 0,
        link: survey::Link::Tcp {
            nqn: pooled(),
            nsid: 7,
            uuid: None,
            connections,
        },
    }
}

pub(super) fn place(role: Role, state: State) -> VolumePath {
    VolumePath {
        path: PathBuf::from("/k/mount"),
        role,
        pod: None,
        state,
        fs_type: "ext4".into(),
        read_only: false,
    }
}

fn volume(device: Option<Device>, places: Vec<VolumePath>) -> survey::Volume {
    survey::Volume {
        volume: Some("pvc-1".into()),
        device,
        server: None,
        places,
    }
}

/// The reasons of the broken links. Also asserts that a link suggests a next command if and only if it is broken.
fn reasons(chain: &[Link]) -> Vec<&'static str> {
    for link in chain {
        let is_broken = link.verdict == Verdict::Broken;
        assert_eq!(link.next.is_some(), is_broken, "next command: {link:?}");
    }
    chain.iter().filter_map(|link| link.reason).collect()
}

/// The reasons on a node with these connections, when no portal answers.
fn node_reasons(volume: &survey::Volume, connections: &[Connection]) -> Vec<&'static str> {
    let probe = |_: &Connection| Some(PortalAnswer::Silent);
    reasons(&check_node(volume, connections, probe))
}

#[test]
fn a_mounted_volume_has_no_broken_link() {
    let live = connection("live", &pooled());
    let places = vec![
        place(Role::Staging, State::Mounted),
        place(Role::Target, State::Mounted),
    ];
    let volume = volume(Some(device(vec![live.clone()])), places);
    assert_eq!(node_reasons(&volume, &[live]), [""; 0]);
}

#[test]
fn a_connection_that_is_not_live_is_explained_by_the_answer_of_its_portal() {
    let lost = connection("connecting", &pooled());
    let volume = volume(
        Some(device(vec![lost])),
        vec![place(Role::Target, State::Mounted)],
    );
    for (answer, command) in [
        (PortalAnswer::Silent, "ping 10.0.0.1"),
        (PortalAnswer::Refused, "# on storage0"),
        (PortalAnswer::Accepted, "dmesg"),
    ] {
        let chain = check_node(&volume, &[], |_| Some(answer));
        let broken = first_broken(&chain).unwrap();
        assert_eq!(broken.reason, Some("ControllerNotLive"));
        let next = broken.next.as_ref().unwrap();
        assert!(next.contains(command), "{broken:?}");
    }
}

#[test]
fn a_missing_device_is_explained_by_the_connections() {
    let waiting = volume(None, vec![place(Role::Target, State::Empty)]);
    let own = format1("pvc-1");
    for (connections, reason) in [
        (vec![], "NotConnected"),
        (vec![connection("live", &pooled())], "NamespaceMissing"),
        (
            vec![connection("connecting", &pooled())],
            "ControllerNotLive",
        ),
        (
            vec![
                connection("live", &pooled()),
                connection("connecting", &own),
            ],
            "ControllerNotLive",
        ),
    ] {
        assert_eq!(
            node_reasons(&waiting, &connections),
            [reason, "NotPublished"]
        );
    }
    let gone = volume(None, vec![place(Role::Staging, State::Gone)]);
    assert_eq!(node_reasons(&gone, &[]), ["DeviceGone", "DeviceGone"]);
    assert_eq!(
        node_reasons(&volume(None, vec![]), &[]),
        [""; 0],
        "the volume is not on this node"
    );
}

#[test]
fn each_problem_at_a_path_has_its_reason() {
    let live = connection("live", &pooled());
    for (state, reason) in [
        (State::Remounted, "FilesystemReadOnly"),
        (State::Shut, "FilesystemShutDown"),
        (State::Covered, "ForeignMount"),
        (State::Foreign, "ForeignMount"),
        (State::Empty, "NotStaged"),
    ] {
        let places = vec![
            place(Role::Staging, state),
            place(Role::Target, State::Mounted),
        ];
        let volume = volume(Some(device(vec![live.clone()])), places);
        assert_eq!(node_reasons(&volume, &[]), [reason]);
    }
}

#[test]
fn errors_recorded_by_ext4_are_reported() {
    let mut device = device(vec![connection("live", &pooled())]);
    device.errors = 2;
    let volume = volume(Some(device), vec![place(Role::Target, State::Mounted)]);
    assert_eq!(node_reasons(&volume, &[]), ["FilesystemErrors"]);
}

#[test]
fn a_device_without_a_controller_is_reported_as_gone() {
    let places = vec![place(Role::Target, State::Mounted)];
    assert_eq!(
        node_reasons(&volume(Some(device(vec![])), places), &[]),
        ["DeviceGone"]
    );
}

#[test]
fn an_unused_connection_is_stale_unless_other_volumes_share_it() {
    let own = connection("live", &format1("pvc-1"));
    let stale = volume(Some(device(vec![own])), vec![]);
    assert_eq!(node_reasons(&stale, &[]), ["StaleController"]);
    let shared = volume(Some(device(vec![connection("live", &pooled())])), vec![]);
    assert_eq!(node_reasons(&shared, &[]), [""; 0]);
}

fn zvol() -> Zvol {
    Zvol {
        dataset: "tank/csi/block/pvc-1".into(),
        device: "zd16".into(),
        bytes: 1 << 30,
        read_only: false,
        pool_state: "ONLINE".into(),
    }
}

fn export() -> Export {
    Export {
        nqn: format1("pvc-1"),
        pooled: false,
        namespace: Some(Namespace {
            nsid: 1,
            device: "zd16".into(),
            enabled: true,
            paused: false,
        }),
        portals: vec!["10.0.0.1:4420".parse().unwrap()],
        nodes: vec!["node0".into()],
    }
}

#[test]
fn each_problem_of_an_export_has_its_reason() {
    let check = |zvol, export| {
        let volume = inventory::Volume {
            volume: Some("pvc-1".into()),
            zvol,
            exports: vec![export],
            shared: None,
        };
        reasons(&check_export(&volume, None, "restart"))
    };
    assert_eq!(check(Some(zvol()), export()), [""; 0]);
    assert_eq!(check(None, export()), ["ZvolMissing"]);
    let changed = |change: fn(&mut Zvol)| {
        let mut zvol = zvol();
        change(&mut zvol);
        check(Some(zvol), export())
    };
    assert_eq!(
        changed(|z| z.pool_state = "SUSPENDED".into()),
        ["PoolNotOnline"]
    );
    assert_eq!(changed(|z| z.read_only = true), ["ZvolReadOnly"]);
    assert_eq!(changed(|z| z.device = "zd0".into()), ["WrongDevice"]);
    let changed = |change: fn(&mut Export)| {
        let mut export = export();
        change(&mut export);
        check(Some(zvol()), export)
    };
    assert_eq!(changed(|e| e.namespace = None), ["NamespaceMissing"]);
    assert_eq!(changed(|e| e.portals.clear()), ["PortLinkMissing"]);
    assert_eq!(
        changed(|e| e.nodes.clear()),
        [""; 0],
        "a volume that is not published allows no node"
    );
    let disabled = changed(|e| e.namespace.iter_mut().for_each(|n| n.enabled = false));
    assert_eq!(disabled, ["NamespaceDisabled"]);
    let pooled_without_node = changed(|e| {
        e.pooled = true;
        e.nodes.clear();
    });
    assert_eq!(pooled_without_node, ["HostNotAllowed"]);
}

#[test]
fn zfs_load_key_is_suggested_only_for_keys_that_zvolt_does_not_manage() {
    let locked = |own: &str| {
        let properties = [
            ("keystatus", "unavailable"),
            ("encryptionroot", "tank/zvolt/pvc-1"),
            (own, "transit/pvc-1"),
        ];
        let properties = properties.map(|(name, value)| (name.to_owned(), value.to_owned()));
        zvol_without_device("tank/zvolt/pvc-1", &properties.into()).next
    };
    assert_eq!(
        locked("org.example:key").unwrap(),
        "zfs load-key tank/zvolt/pvc-1"
    );
    let zvolt_property = format!("{PROPERTY_PREFIX}:{}", KEY_PROPERTY);
    assert_eq!(locked(&zvolt_property).unwrap(), "zvolt trace pvc-1");
}
