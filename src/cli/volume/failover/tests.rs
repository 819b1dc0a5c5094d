//! Tests of the plans of a failover.

use super::losses::describe;
use crate::agent::adopt::{BackingDataset, CopyRecord, FoundCopy, Role};
use crate::cli::volume::objects::with_copies;
use crate::controller::failovers::plan::{Request, plan};
use crate::controller::failovers::turn_of;
use crate::controller::requests::fixtures::{observed, place, replicated, volume};
use crate::model::volume::copies::{CopyState, CopyStatus, MovePhase, MoveStatus, format_moment};
use crate::model::volume::failover::Turn;
use crate::model::workload::Pod;
use crate::store::conformance;

fn request(handle: &str, off: &[&str]) -> Request {
    Request {
        volume: Some(handle.into()),
        host_is_off: off.iter().map(|host| (*host).to_owned()).collect(),
        ..Request::default()
    }
}

#[test]
fn a_replica_group_fails_over_as_of_one_moment_and_a_second_run_only_finishes_it() {
    let mut seen = observed(vec![
        replicated("a", "g", 1000),
        replicated("b", "g", 2000),
        replicated("c", "", 500),
        volume("d"),
    ]);
    let first = plan(&seen, &request("b", &[])).unwrap();
    assert_eq!(
        Vec::from_iter(first.failovers.iter().map(|f| f.arrival.as_of.clone())),
        vec![Some(format_moment(1000)); 2]
    );
    assert_eq!(first.confirming_hosts().next(), Some("storage0"));
    assert!(describe(&first, &seen, 61_000)[1].contains("60s ago"));

    // Only the first member was written.
    seen.volumes[0] = first.failovers[0].volume.clone();
    let second = plan(&seen, &request("a", &["storage0"])).unwrap();
    assert_eq!(second.confirming_hosts().count(), 0);
    assert!(
        second
            .failovers
            .iter()
            .all(|f| f.needs_write && f.arrival.number == 1 && f.volume.place() == place(1))
    );
    let on = |node: &str| Pod {
        node: node.into(),
        ..Pod::default()
    };
    assert_eq!(
        turn_of(&on("storage0"), &first.failovers[0], &[]),
        Some(Turn::First)
    );
    assert_eq!(
        turn_of(&on("storage0"), &second.failovers[0], &[]),
        Some(Turn::Forced)
    );
    assert_eq!(
        turn_of(&on("node0"), &second.failovers[0], &[]),
        Some(Turn::Afterwards)
    );

    // It has arrived, so its status no longer has the moment.
    seen.volumes[0].status.arrival.number = 1;
    seen.volumes[0].status.copies = vec![CopyStatus {
        place: place(0),
        state: CopyState::Diverged,
        ..CopyStatus::default()
    }];
    let all = plan(
        &seen,
        &Request {
            all_of: Some("storage0".into()),
            ..Request::default()
        },
    )
    .unwrap();
    let moment = Some(format_moment(1000));
    let found = Vec::from_iter(
        all.failovers
            .iter()
            .map(|f| (f.needs_write, f.arrival.as_of.clone())),
    );
    assert_eq!(
        found,
        [(false, moment.clone()), (true, moment), (true, None)]
    );
    assert_eq!(all.refused, ["d cannot fail over: it has no replica"]);
    assert_eq!(turn_of(&on("node0"), &all.failovers[0], &[]), None);

    seen.setting.down.insert("storage1".into());
    let refusal = plan(&seen, &request("a", &[])).unwrap_err();
    assert!(format!("{refusal:#}").contains("--host-is-off storage1"));
    let mut back = request("a", &["storage1"]);
    assert!(plan(&seen, &back).is_err(), "a former copy must be named");
    back.destination.host = Some("storage0".into());
    assert_eq!(
        plan(&seen, &back).unwrap().failovers[0].volume.place(),
        place(0)
    );
}

#[test]
fn a_volume_move_that_is_switching_has_newer_data_than_the_replica() {
    let mut seen = observed(vec![replicated("a", "g", 1000)]);
    seen.volumes[0].status.moving = Some(MoveStatus {
        to: place(2),
        phase: MovePhase::Switching,
        ..MoveStatus::default()
    });
    for (off, to) in [("storage0", 2), ("storage2", 1)] {
        assert_eq!(
            plan(&seen, &request("a", &[off])).unwrap().failovers[0]
                .volume
                .place(),
            place(to)
        );
    }
    seen.setting.down.insert("storage2".into());
    assert!(plan(&seen, &request("a", &[])).is_err());
}

#[test]
fn a_replica_of_an_unknown_volume_fails_over_by_its_record() {
    let record = CopyRecord {
        role: Role::Replica,
        epoch: 4,
        source: Some(place(0)),
        as_of: Some(1000),
        ..CopyRecord::default()
    };
    let backing = BackingDataset {
        is_set_aside: false,
        dataset: "tank/csi/replicas/a".into(),
        guid: 9,
        createtxg: 1,
        snapshots: Vec::new(),
        uid: None,
        received: Default::default(),
        volume: Ok(conformance::volume("a")),
        notes: Vec::new(),
        copy: Some(record.clone()),
    };
    let seen = with_copies(
        observed(Vec::new()),
        &[FoundCopy {
            pool_guid: "1".into(),
            record,
            backing,
        }],
    );
    let failover = plan(&seen, &request("a", &[])).unwrap().failovers.remove(0);
    assert_eq!(
        (failover.volume.place(), failover.volume.spec.replica),
        (place(1), Some(place(0)))
    );
    assert_eq!(
        (
            failover.arrival.number,
            failover.arrival.from,
            failover.arrival.has_snapshots
        ),
        (5, vec![place(0)], true)
    );
}

#[test]
fn a_replica_failover_warns_of_different_moments_and_of_a_failed_pool() {
    let mut seen = observed(vec![replicated("a", "g", 2000), replicated("b", "g", 1000)]);
    let lines = describe(&plan(&seen, &request("a", &[])).unwrap(), &seen, 0);
    assert!(!lines.concat().contains('!'), "{lines:?}");
    seen.volumes[1].spec.replica = Some(place(2));
    seen.hosts[0].status.pools[0].health = "SUSPENDED".into();
    for off in [&[][..], &["storage0"][..]] {
        let planned = plan(&seen, &request("a", off)).unwrap();
        assert_eq!(planned.failovers[0].as_of, Some(format_moment(2000)));
        let text = describe(&planned, &seen, 0).concat();
        assert!(text.contains("different moments"), "{text}");
        assert_eq!(text.contains("keep hanging"), off.is_empty());
    }
}

#[test]
fn a_discarded_replica_is_served_only_when_it_is_named() {
    let mut seen = observed(vec![replicated("a", "", 1000)]);
    seen.volumes[0].status.copies[0].state = CopyState::Discarded;
    let mut named = request("a", &[]);
    assert!(plan(&seen, &named).is_err());
    named.destination.host = Some("storage1".into());
    let planned = plan(&seen, &named).unwrap();
    assert_eq!(planned.failovers[0].volume.place(), place(1));
}
