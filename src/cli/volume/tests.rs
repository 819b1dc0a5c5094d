//! Tests of the plans of a move and a drain.

use super::objects::Observed;
use super::wait::Stage;
use super::{Destination, drain, moves};
use crate::model::storage_node::{CopyEndpoint, PoolStatus, StorageNode};
use crate::model::volume::copies::{ArrivalKind, CopyState, CopyStatus, Place, format_moment};
use crate::model::volume::{Provenance, Volume};
use crate::store::{conformance, full, time};

pub(super) fn place(host: u64) -> Place {
    Place {
        node: format!("storage{host}"),
        base: "tank".into(),
    }
}

/// A volume of 1 GiB on storage0.
pub(super) fn volume(handle: &str) -> Volume {
    let mut volume = conformance::volume(handle);
    (volume.metadata.uid, volume.status.was_ready) = (handle.into(), true);
    volume
}

/// A volume with a replica on storage1.
pub(super) fn replicated(handle: &str, group: &str, as_of: i64) -> Volume {
    let mut volume = volume(handle);
    (volume.spec.replica, volume.spec.tuning.replica_group) = (Some(place(1)), group.into());
    volume.status.copies = vec![CopyStatus {
        place: place(1),
        as_of: Some(format_moment(as_of)),
        group: group.into(),
        ..CopyStatus::default()
    }];
    volume
}

/// Three hosts, each with a little more space than the one before.
pub(super) fn observed(volumes: Vec<Volume>) -> Observed {
    let host = |number: u64| {
        let mut host = StorageNode::new(&place(number).node);
        host.status.observed_at = time::now();
        host.status.copies = Some(CopyEndpoint {
            key: "key".into(),
            addresses: vec!["192.0.2.1:4418".into()],
        });
        host.status.pools = vec![PoolStatus {
            name: "tank".into(),
            guid: number.to_string(),
            health: "ONLINE".into(),
            available: (100 + number) << 28,
            datasets: Some(Vec::new()),
            ..PoolStatus::default()
        }];
        host
    };
    Observed {
        volumes,
        hosts: (0..3).map(host).collect(),
        ..Observed::default()
    }
}

#[test]
fn a_volume_move_prefers_the_replica_and_is_not_repeated() {
    let mut seen = observed(vec![replicated("a", "g", 0), replicated("b", "g", 0)]);
    let (mut a, wanted) = (
        seen.volumes[0].clone(),
        Destination {
            to: Some("tank".into()),
            host: None,
        },
    );
    assert_eq!(moves::plan(&seen, &volume("c"), &wanted).unwrap(), place(2));
    assert_eq!(moves::plan(&seen, &a, &wanted).unwrap(), place(1));
    assert!(moves::warnings(&seen, &a, &place(1))[0].contains("splits its group"));
    assert_eq!(moves::judge(&seen, Some(&a), &place(1)).0, Stage::Failed);
    a.relocate(&place(1), ArrivalKind::Move).has_snapshots = true;
    assert_eq!(moves::judge(&seen, Some(&a), &place(1)).0, Stage::Running);
    a.status.arrival.number = 1;
    assert_eq!(moves::judge(&seen, Some(&a), &place(1)).0, Stage::Done);
    assert_eq!(moves::plan(&seen, &a, &wanted).unwrap(), place(1));

    seen.volumes[1].status.copies[0].state = CopyState::Diverged;
    seen.suffix = " --namespace n".into();
    seen.down.insert("storage2".into());
    let refusal = moves::plan(&seen, &seen.volumes[1], &wanted)
        .unwrap_err()
        .to_string();
    assert!(
        refusal.contains("resync b --namespace n") && refusal.contains("storage2 is down"),
        "{refusal}"
    );
}

#[test]
fn a_drain_spreads_volumes_keeps_groups_together_and_leaves_no_replica_behind() {
    let mut seen = observed(vec![
        volume("a"),
        volume("b"),
        volume("c"),
        replicated("d", "", 0),
        volume("e"),
    ]);
    for member in &mut seen.volumes[..2] {
        member.spec.tuning.replica_group = "g".into();
    }
    seen.volumes[4].spec.provenance = Provenance::Imported;
    seen.snapshots.push(full::snapshot("of-a-group"));
    let plan = drain::plan(&seen, "storage0", &Destination::default());
    assert_eq!(
        Vec::from_iter(plan.awaited.values().cloned()),
        [2, 2, 1, 2].map(place)
    );
    assert_eq!(plan.staying.len(), 2, "{:?}", plan.staying);
    seen.volumes[0] = plan.changed[0].clone();
    assert_eq!(
        drain::plan(&seen, "storage0", &Destination::default()).changed,
        plan.changed[1..]
    );

    let mut seen = observed(vec![replicated("d", "", 0)]);
    let to_replica = Destination {
        to: None,
        host: Some("storage1".into()),
    };
    assert_eq!(
        drain::plan(&seen, "storage0", &to_replica).changed[0]
            .spec
            .replica,
        Some(place(2))
    );
    assert_eq!(
        drain::plan(&seen, "storage1", &Destination::default()).changed[0]
            .spec
            .replica,
        Some(place(2))
    );
    seen.hosts.pop();
    assert!(drain::plan(&seen, "storage0", &to_replica).staying[0].starts_with("the replica of d"));
}
