//! Tests of drains.

use super::plan::plan;
use super::*;
use crate::controller::requests::fixtures::{Interrupted, observed, place, replicated, volume};
use crate::model::volume::copies::{ArrivalKind, CopySpace};
use crate::model::volume::{Provenance, Provisioning};
use crate::store::agents::Agents;
use crate::store::full;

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
    let first = plan(&seen, "storage0", &Destination::default());
    assert_eq!(
        Vec::from_iter(first.awaited.values().cloned()),
        [2, 2, 1, 2].map(place)
    );
    assert_eq!(first.staying.len(), 2, "{:?}", first.staying);
    seen.volumes[0] = first.changed[0].clone();
    assert_eq!(
        plan(&seen, "storage0", &Destination::default()).changed,
        first.changed[1..]
    );

    let mut seen = observed(vec![replicated("d", "", 0)]);
    let to_replica = Destination {
        to: None,
        host: Some("storage1".into()),
    };
    assert_eq!(
        plan(&seen, "storage0", &to_replica).changed[0].spec.replica,
        Some(place(2))
    );
    assert_eq!(
        plan(&seen, "storage1", &Destination::default()).changed[0]
            .spec
            .replica,
        Some(place(2))
    );
    seen.hosts.pop();
    assert!(plan(&seen, "storage0", &to_replica).staying[0].starts_with("the replica of d"));
}

#[test]
fn a_drain_respects_replica_host_unless_the_volume_itself_goes_there() {
    let mut seen = observed(vec![replicated("d", "", 0)]);
    seen.volumes[0].spec.tuning.replica_pool = "tank".into();
    seen.volumes[0].spec.tuning.replica_host = "storage1".into();
    let pinned = plan(&seen, "storage1", &Destination::default());
    assert!(pinned.changed.is_empty() && !pinned.is_unfinished);
    assert!(pinned.staying[0].contains("replicaHost allows only storage1"));
    let to_replica = Destination {
        to: None,
        host: Some("storage1".into()),
    };
    assert_eq!(
        plan(&seen, "storage0", &to_replica).changed[0].spec.replica,
        Some(place(2))
    );
}

#[tokio::test]
async fn two_controllers_finish_a_drain_that_was_interrupted_after_any_write() {
    for writes in 0..=3 {
        let mut volumes = vec![volume("a"), volume("b"), volume("c")];
        volumes[0].spec.tuning.replica_group = "g".into();
        volumes[1].spec.tuning.replica_group = "g".into();
        volumes[2].spec.owner_node = "storage1".into();
        volumes[2].spec.replica = Some(place(0));
        let store = Interrupted::with(volumes).await;
        request(&store, "storage0", &Destination::default())
            .await
            .unwrap();
        let setting = Setting::default();
        let step = || advance(&store, &setting, "storage0");
        store.allow(writes);
        assert_eq!(step().await.is_ok(), writes == 3);
        store.allow(usize::MAX);
        tokio::try_join!(step(), step()).unwrap();
        for Volume { spec, .. } in store.seen().await.volumes {
            assert_eq!(spec.move_to.or(spec.replica), Some(place(2)));
        }
    }
}

#[tokio::test]
async fn nothing_moves_without_both_a_cordon_and_an_intent_for_this_object() {
    let changes: [fn(&mut StorageNode); 3] = [
        |host| host.spec.drain = None,
        |host| host.spec.unschedulable = false,
        |host| host.spec.drain.as_mut().unwrap().uid = "of-a-backup".into(),
    ];
    let store = Interrupted::with(vec![volume("a")]).await;
    for change in changes {
        request(&store, "storage0", &Destination::default())
            .await
            .unwrap();
        edit(&store, "storage0", change).await.unwrap();
        advance(&store, &Setting::default(), "storage0")
            .await
            .unwrap();
        let seen = store.seen().await;
        assert_eq!(seen.volumes[0].spec.move_to, None);
        assert_eq!(seen.hosts[0].spec.drain, None);
    }
}

#[tokio::test]
async fn a_drain_outlasts_an_agent_that_is_down_but_not_an_uncordon() {
    let store = Interrupted::with(vec![volume("a")]).await;
    let wanted = Destination::default();
    request(&store, "storage0", &wanted).await.unwrap();
    let down = Setting {
        down: ["storage0".into()].into(),
        ..Setting::default()
    };
    advance(&store, &down, "storage0").await.unwrap();
    let seen = store.seen().await;
    assert!(seen.hosts[0].drain().is_some());
    let changed = plan(&seen, "storage0", &wanted).changed;
    uncordon(&store, "storage0").await.unwrap();
    assert!(!begin(&store, &seen.hosts[0], &changed).await.unwrap());
}

#[tokio::test]
async fn old_definitions_still_take_the_cordon() {
    let store = Interrupted::with(Vec::new()).await;
    store.is_old.store(true, Ordering::Relaxed);
    assert_eq!(
        request(&store, "storage0", &Destination::default())
            .await
            .unwrap(),
        None
    );
    assert!(store.seen().await.hosts[0].spec.unschedulable);
}

async fn assert_waits_for_a_renewal(before: Agents) {
    let store = Interrupted::with(vec![replicated("d", "", 0)]).await;
    request(&store, "storage1", &Destination::default())
        .await
        .unwrap();
    let drains = Drains::default();
    let mut setting = Setting::default();
    store.agents.send_replace(before.clone());
    drains.advance_all(&store, &mut setting).await.unwrap();
    let seen = store.seen().await;
    assert_eq!(seen.volumes[0].spec.replica, Some(place(1)));
    assert!(seen.hosts[1].drain().is_some());
    assert!(drains.is_active.load(Ordering::Relaxed));

    let renewed = Agents::after_reads("storage2", &["1", "2", "2"]);
    assert_ne!(before, renewed, "only a change wakes the task");
    store.agents.send_replace(renewed);
    drains.advance_all(&store, &mut setting).await.unwrap();
    assert_eq!(store.seen().await.volumes[0].spec.replica, Some(place(2)));
}

#[tokio::test]
async fn a_drain_waits_while_the_leases_are_unknown() {
    assert_waits_for_a_renewal(Agents::Unknown).await;
}

#[tokio::test]
async fn a_drain_sends_nothing_to_a_host_until_its_lease_has_changed() {
    assert_waits_for_a_renewal(Agents::after_reads("storage2", &["1", "1"])).await;
}

#[test]
fn a_drain_leaves_the_replica_of_a_volume_whose_owner_is_down() {
    let mut seen = observed(vec![replicated("d", "", 0)]);
    seen.setting.down.insert("storage0".into());
    let waiting = plan(&seen, "storage1", &Destination::default());
    assert!(waiting.changed.is_empty() && waiting.is_unfinished);
    assert!(waiting.staying[0].starts_with("the replica of d"));
}

#[test]
fn a_replica_waits_for_a_host_that_is_away_and_does_not_join_its_volume() {
    let absences: [fn(&mut Observed); 3] = [
        |seen| seen.setting.down.extend(["storage2".to_owned()]),
        |seen| seen.hosts[2].status.pools.clear(),
        |seen| seen.hosts[2].status.pools[1].health = "SUSPENDED".into(),
    ];
    for absence in absences {
        let mut seen = observed(vec![replicated("d", "", 0)]);
        for host in &mut seen.hosts {
            let mut backup = host.status.pools[0].clone();
            backup.name = "backup".into();
            backup.guid += "9";
            host.status.pools.push(backup);
        }
        let spec = &mut seen.volumes[0].spec;
        spec.tuning.replica_pool = "backup".into();
        spec.replica.as_mut().unwrap().base = "backup".into();
        absence(&mut seen);
        let waiting = plan(&seen, "storage1", &Destination::default());
        assert!(
            waiting.changed.is_empty() && waiting.is_unfinished,
            "{:?}",
            waiting.staying
        );

        // A standby host has no pool by design.
        seen.setting.down.clear();
        seen.hosts[2].status.pools.clear();
        seen.hosts[2].status.standby = vec!["7".into()];
        let changed = plan(&seen, "storage1", &Destination::default()).changed;
        assert_eq!(changed[0].spec.replica.as_ref().unwrap().node, "storage0");
    }
}

#[test]
fn the_space_of_a_thick_volume_stays_booked_until_it_has_arrived() {
    let mut seen = observed(vec![volume("a"), volume("b")]);
    seen.hosts.pop();
    for Volume { spec, .. } in &mut seen.volumes {
        spec.capacity = 20 << 30;
        spec.tuning.provisioning = Provisioning::Thick;
    }
    let begun = |seen: &Observed| plan(seen, "storage0", &Destination::default()).changed;
    [seen.volumes[0]] = begun(&seen).try_into().unwrap();
    seen.volumes[0].status.copies = replicated("a", "", 0).status.copies;
    assert_eq!(begun(&seen), []);
    seen.volumes[0].relocate(&place(1), ArrivalKind::Move);
    assert_eq!(begun(&seen), []);
}

#[tokio::test]
async fn the_controller_says_what_cannot_leave() {
    let mut imported = volume("a");
    imported.spec.provenance = Provenance::Imported;
    let store = Interrupted::with(vec![imported]).await;
    request(&store, "storage0", &Destination::default())
        .await
        .unwrap();
    let drains = Drains::default();
    drains
        .advance_all(&store, &mut Setting::default())
        .await
        .unwrap();
    assert!(
        drains.reported.locked()["storage0"]
            .note
            .contains("a: it is imported")
    );
}

/// A volume of 20 GiB with so many GiB of data, and a replica on this host.
fn measured(handle: &str, data: u64, host: u64) -> Volume {
    let mut volume = replicated(handle, "", 0);
    volume.spec.capacity = 20 << 30;
    volume.spec.replica = Some(place(host));
    volume.status.copies[0].place = place(host);
    volume.status.copies[0].space = Some(CopySpace {
        data_bytes: data << 30,
        missing_bytes: 0,
    });
    volume
}

/// That host has 25.25 GiB.
fn plan_to_storage1(volumes: Vec<Volume>) -> plan::Plan {
    let wanted = Destination {
        to: None,
        host: Some("storage1".into()),
    };
    plan(&observed(volumes), "storage0", &wanted)
}

#[test]
fn a_drain_counts_the_data_of_thin_volumes_and_says_what_is_missing() {
    let both = plan_to_storage1(vec![measured("a", 12, 2), measured("b", 12, 2)]);
    assert_eq!(both.changed.len(), 2);
    let one = plan_to_storage1(vec![measured("a", 13, 2), measured("b", 13, 2)]);
    assert_eq!(one.changed.len(), 1);
    assert!(one.staying[0].contains(&format!("free at least {} bytes", 768 << 20)));
}

#[test]
fn a_drain_counts_data_that_was_copied_ahead_only_once() {
    for (data, moving) in [(7, 1), (8, 2)] {
        let mut volumes = vec![measured("a", data, 1), measured("b", data, 1)];
        for volume in &mut volumes {
            volume.spec.tuning.provisioning = Provisioning::Thick;
        }
        assert_eq!(plan_to_storage1(volumes).changed.len(), moving);
    }
}

#[test]
fn a_drain_leaves_the_replica_of_a_volume_whose_pool_is_lost() {
    let losses: [fn(&mut StorageNode); 2] = [
        |host| host.status.pools.clear(),
        |host| host.status.pools[0].health = "SUSPENDED".into(),
    ];
    for loss in losses {
        let mut seen = observed(vec![replicated("d", "g", 0)]);
        loss(&mut seen.hosts[0]);
        let waiting = plan(&seen, "storage1", &Destination::default());
        assert!(waiting.changed.is_empty() && waiting.is_unfinished);
        assert!(waiting.staying[0].contains("a failover may need it"));
    }
}
