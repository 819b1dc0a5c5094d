//! Tests of the plans that admit and fence nodes, and that build exports.

use super::*;
use crate::agent::export::nvme::namespaces::{BackingDevice, ObservedExport};
use crate::agent::host::nvme::NvmeAct;
use crate::agent::host::properties::ENDED;
use crate::model::volume::WriteProtect;
use crate::model::volume::copies::{MovePhase, MoveStatus};

/// This export, with pool and dataset observed.
fn with_storage(export: ObservedExport) -> ObservedVolume {
    seen(Some(export), Some(storage(Some(dataset()))))
}

#[test]
fn rule_04_a_host_is_fenced_before_the_status_says_so() {
    let volume = ready(&[], &["node0"]);
    let now = seen(Some(exported(&["node0"])), None);
    assert_eq!(
        run(&volume, &now),
        (
            "agent.fence",
            vec![
                "nvmet.make-inaccessible",
                "nvmet.disallow-host",
                "nvmet.unlink",
                "nvmet.unlink",
                "store.status",
            ]
        )
    );
    let status = written(&volume, &now);
    assert!(status.published_initiators.is_empty() && status.admissions.is_empty());
}

#[test]
fn rule_04_a_fenced_hosts_namespace_is_removed_before_another_host_is_admitted() {
    let fenced = ready(&["node1"], &[]);
    let left = seen(Some(admitting(exported(&["node0"]), &["node1"])), None);
    assert_eq!(
        run(&fenced, &left),
        (
            "agent.fence",
            vec!["nvmet.make-inaccessible", "nvmet.teardown"]
        )
    );
    let gone = with_storage(admitting(exported(&[]), &["node1"]));
    assert_eq!(run(&fenced, &gone), ("agent.publish", ADMISSION.to_vec()));
    let status = written(&fenced, &gone);
    assert_eq!(status.namespaces(), [admission("node1")]);
    assert_eq!(status.published_initiators, [names::host_nqn("node1")]);
}

#[test]
fn rule_04_the_zvol_must_be_unmounted_here_before_the_first_node_is_admitted() {
    let now = with_storage(admitting(exported(&[]), &["node0"]));
    assert_eq!(run(&ready(&["node0"], &[]), &now).1, ADMISSION);
    let mut raw = ready(&["node0"], &[]);
    raw.spec.volume_mode = VolumeMode::Block;
    raw.status.filesystem_uuid = None;
    let zvol = Dataset {
        format: Format::Raw,
        ..dataset()
    };
    let now = seen(Some(now.export), Some(storage(Some(zvol))));
    // For a raw volume, the check looks for the mark of `zvolt attach`.
    assert_eq!(run(&raw, &now).1, ADMISSION);
}

/// A node may be unmapped and mapped again before the agent has recorded its fence.
#[test]
fn rule_04_a_host_whose_namespace_is_inaccessible_is_fenced_completely_before_it_is_admitted_again()
{
    let volume = ready(&["node0"], &["node0"]);
    let mut fenced = subsystem(&admission("node0"));
    fenced.namespaces[0].is_inaccessible = true;
    let now = seen(Some(target_with(vec![fenced])), None);
    assert_eq!(run(&volume, &now).0, "agent.fence");
    assert!(written(&volume, &now).admissions.is_empty());
}

#[test]
fn rule_04_a_fence_needs_no_pool() {
    let mut volume = ready(&[], &["node0"]);
    volume.status.state = State::Error;
    let mut away = storage(None);
    away.pool = None;
    let now = seen(Some(exported(&["node0"])), Some(away));
    assert_eq!(run(&volume, &now).0, "agent.fence");
    // The fence also proceeds if the pool cannot allocate a namespace ID for another node.
    let mut now = seen(Some(exported(&["node0"])), None);
    now.export.admission_failure = Some(Failure::kernel("no number"));
    assert_eq!(run(&ready(&["node1"], &["node0"]), &now).0, "agent.fence");
    let now = ObservedVolume {
        export: ObservedExport {
            namespaces: Default::default(),
            ..now.export
        },
        storage: Some(storage(Some(dataset()))),
        ..now
    };
    assert_eq!(failure(&ready(&["node1"], &[]), &now).message, "no number");
}

#[test]
fn an_export_without_faults_is_not_touched() {
    let volume = ready(&["node0"], &["node0"]);
    let now = seen(Some(exported(&["node0"])), None);
    assert_eq!(plan(&volume, &now, &site()), Ok(Plan::Nothing));
    assert_eq!(
        plan_restoration(&volume, &now, &site()),
        Ok(Some(Restoration::default())),
        "there is nothing to restore at start-up either"
    );
}

#[test]
fn after_a_reboot_hosts_are_allowed_before_the_subsystem_is_linked() {
    let volume = ready(&["node0", "node1"], &["node0"]);
    let now = with_storage(admitting(target_with(Vec::new()), &["node1"]));
    let prepared = plan_restoration(&volume, &now, &site()).unwrap().unwrap();
    let built: Vec<_> = prepared.build.iter().map(|act| act.name()).collect();
    assert_eq!(
        built,
        ["nvmet.subsystem", "nvmet.namespace", "nvmet.allow-host"]
    );
    let nqn = admission("node0").target_nqn;
    let links = [1, 2].map(|port| {
        let nqn = nqn.clone();
        NvmeAct::Link { nqn, port }
    });
    assert_eq!(prepared.links, links);
    assert_eq!(
        plan_restoration(&volume, &seen(None, None), &site()),
        Ok(None),
        "the storage must be observed first"
    );
    assert_eq!(
        plan_restoration(&new_volume(), &now, &site()),
        Ok(Some(Restoration::default())),
        "a volume that was never Ready has no export"
    );
}

#[test]
fn an_export_that_differs_is_repaired() {
    let volume = ready(&["node0"], &["node0"]);
    let repair = |change: fn(&mut ObservedSubsystem)| {
        let mut found = subsystem(&admission("node0"));
        change(&mut found);
        let mut export = target_with(Vec::new());
        let key = (found.nqn.clone(), admission("node0").nsid);
        export.namespaces.entry(key).or_default().subsystem = Some(found);
        let unobserved = plan(&volume, &seen(Some(export.clone()), None), &site());
        assert_eq!(unobserved, Ok(Plan::ObserveStorage));
        run(&volume, &with_storage(export)).1
    };
    assert_eq!(repair(|s| s.ports = vec![2]), ["nvmet.link"]);
    assert_eq!(
        repair(|s| s.namespaces[0].enabled = false),
        ["nvmet.namespace"]
    );
    assert_eq!(
        repair(|s| s.namespaces[0].uuid = Uuid::nil()),
        ["nvmet.namespace"]
    );
    assert_eq!(repair(|s| s.namespaces.clear()), ["nvmet.namespace"]);
    assert_eq!(repair(|s| s.allowed_hosts.clear()), ["nvmet.allow-host"]);
}

#[test]
fn rule_03_a_namespace_has_the_right_zvol_behind_it() {
    let mut volume = ready(&["node0"], &["node0"]);
    volume.status.state = State::Error;
    for (dataset, wanted) in [
        ("tank/csi/block/v", &["store.status"][..]),
        ("tank/csi/block/w", &["nvmet.namespace", "store.status"]),
    ] {
        let mut now = with_storage(exported(&["node0"]));
        let found = now.export.namespaces.values_mut().next().unwrap();
        found.backing = BackingDevice::Zvol(dataset.into());
        assert_eq!(run(&volume, &now).1, wanted, "{dataset}");
    }
}

#[test]
fn a_port_without_its_address_delays_nothing() {
    let volume = ready(&["node0"], &["node0"]);
    let mut now = with_storage(target_with(Vec::new()));
    now.export.ports = vec![2];
    let (_, steps) = run(&volume, &now);
    assert_eq!(steps.iter().filter(|s| **s == "nvmet.link").count(), 1);
    // A linked port stays linked when its address is removed.
    let mut now = seen(Some(exported(&["node0"])), None);
    now.export.ports = vec![1];
    assert_eq!(plan(&volume, &now, &site()), Ok(Plan::Nothing));
}

/// A Ready volume whose nodes may only read.
fn ready_for_readers(mapped: &[&str], published: &[&str]) -> Volume {
    let mut volume = ready(mapped, published);
    for initiator in &mut volume.status.mapped_initiators {
        initiator.read_only = true;
    }
    volume.status.admissions = published.iter().map(|node| reader(node).into()).collect();
    volume
}

/// A node's admission to the namespace that all readers share.
fn reader(node: &str) -> NamespaceAdmission {
    let subsystem = Subsystem::Readers {
        pool: POOL,
        handle: "v",
        nsid: 3000,
    };
    NamespaceAdmission {
        portal: Some(site().portal(&new_volume())),
        ..NamespaceAdmission::new(&names::host_nqn(node), subsystem.nqn(), "v", POOL, 3000)
    }
}

#[test]
fn rule_05_the_first_reader_is_admitted_after_write_protection_and_the_second_at_once() {
    let mut now = with_storage(target_with(Vec::new()));
    now.export.pending = vec![reader("node0")];
    let first = ready_for_readers(&["node0"], &[]);
    let (_, steps) = run(&first, &now);
    assert_eq!(
        steps,
        [
            "zvol.released",
            "nvmet.subsystem",
            "nvmet.namespace",
            "nvme.write-protect",
            "nvmet.allow-host",
            "nvmet.link",
            "nvmet.link",
            "zvol.released",
            "store.status"
        ]
    );
    assert_eq!(written(&first, &now).write_protect, WriteProtect::On);
    let mut second = ready_for_readers(&["node0", "node1"], &["node0"]);
    second.status.write_protect = WriteProtect::On;
    let mut now = with_storage(target_with(vec![subsystem(&reader("node0"))]));
    now.export.pending = vec![reader("node1")];
    assert_eq!(run(&second, &now).1, ["nvmet.allow-host", "store.status"]);
}

#[test]
fn rule_05_interrupted_or_lost_write_protection_is_restored_before_a_host_reaches_the_namespace() {
    let volume = ready_for_readers(&["node0"], &["node0"]);
    let mut interrupted = subsystem(&reader("node0"));
    interrupted.allowed_hosts = vec![names::agent_nqn(NODE)];
    interrupted.ports = vec![LOOP_PORT];
    assert_eq!(
        run(&volume, &with_storage(target_with(vec![interrupted]))).1[..2],
        ["nvme.write-protect", "nvmet.allow-host"]
    );
    let mut lost = subsystem(&reader("node0"));
    lost.namespaces[0].enabled = false;
    assert_eq!(
        run(&volume, &with_storage(target_with(vec![lost]))).1[..6],
        [
            "nvmet.unlink",
            "nvmet.unlink",
            "nvmet.namespace",
            "nvme.write-protect",
            "nvmet.link",
            "nvmet.link"
        ]
    );
}

#[test]
fn rule_04_one_of_two_readers_is_fenced_and_the_other_reconnects() {
    let volume = ready_for_readers(&["node1"], &["node0", "node1"]);
    let mut both = subsystem(&reader("node0"));
    both.allowed_hosts.push(names::host_nqn("node1"));
    assert_eq!(
        run(&volume, &seen(Some(target_with(vec![both])), None)).1,
        ["nvmet.disallow-host", "nvmet.cut", "store.status"]
    );
}

#[test]
fn the_consumer_on_the_storage_host_needs_no_export_and_is_removed_last() {
    let local = names::host_nqn(NODE);
    let mut volume = ready(&[NODE], &[]);
    let now = seen(None, None);
    assert_eq!(run(&volume, &now), ("agent.publish", vec!["store.status"]));
    assert_eq!(
        written(&volume, &now).published_initiators,
        std::slice::from_ref(&local)
    );
    volume = ready(&[], &["node0"]);
    volume.status.published_initiators.push(local.clone());
    let now = seen(Some(exported(&["node0"])), None);
    assert_eq!(
        written(&volume, &now).published_initiators,
        std::slice::from_ref(&local)
    );
    volume = ready(&[], &[]);
    volume.status.published_initiators.push(local);
    assert_eq!(
        run(&volume, &seen(None, None)).1,
        ["zvol.released", "store.status"]
    );
}

#[test]
fn rule_04_the_destination_of_a_volume_move_restores_paused_namespaces_but_no_fenced_one() {
    let mut volume = ready(&["node0"], &["node0"]);
    volume.status.moving = Some(MoveStatus {
        to: volume.place(),
        phase: MovePhase::Switching,
        admissions: vec![admission("node0")],
        ..MoveStatus::default()
    });
    volume.spec.owner_node = "source".into();
    let incoming = volume.as_incoming().unwrap();
    let pauses = |copy: Dataset| {
        let now = seen(None, Some(storage(Some(copy))));
        let acts = plan_restoration(&incoming, &now, &site())
            .unwrap()
            .unwrap()
            .build;
        Vec::from_iter(acts.iter().filter_map(|act| match act {
            NvmeAct::Namespace(namespace) => Some(namespace.is_paused),
            _ => None,
        }))
    };
    let mut copy = Dataset {
        guid: GUID + 1,
        ..dataset()
    };
    assert_eq!(pauses(copy.clone()), [true]);
    // The store is from a backup, and the node was fenced after the move.
    copy.own.insert(
        property_name(ENDED),
        ended::by_status(&incoming, &new_volume()).concat(),
    );
    assert!(pauses(copy).is_empty());
}
