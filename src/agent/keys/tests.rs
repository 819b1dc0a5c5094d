//! Tests when keys are deleted and when they are kept (rule 15), with an agent on a simulated host.

use std::collections::BTreeSet;
use std::sync::MutexGuard;
use std::time::Instant;

use super::elsewhere::{FoundUser, SearchedPool};
use super::notes::{self, OldVersions};
use super::verdict::{self, KeyReferrers, Verdict};
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::KeyHost;
use crate::agent::host::properties::{KEY_RETENTION, property_name};
use crate::agent::tests::sim::agent::SimAgent;
use crate::agent::tests::sim::zfs::snapshot;
use crate::agent::tests::sim::{Content, SimHost, World};
use crate::model::event;
use crate::model::object::Object;
use crate::model::snapshot::Snapshot;
use crate::model::volume::{DeletionPolicy, Volume, reason};
use crate::store::conformance::volume;

const KEY: &str = "kv/zvolt/a-0a1b2c3d";
const A: &str = "tank/csi/block/a";

fn encrypted(name: &str) -> Volume {
    let mut volume = volume(name);
    volume.spec.encryption_key_ref = Some(KEY.into());
    volume
}

fn clone_of_a(name: &str) -> Volume {
    let mut clone = encrypted(name);
    clone.spec.source_volume_id = Some("a".into());
    clone
}

/// An agent with the encrypted volume `a`.
fn with_a() -> SimAgent {
    let agent = SimAgent::on(SimHost::with_pool());
    agent.make(encrypted("a"));
    agent
}

impl SimAgent {
    pub(in crate::agent) fn world(&self) -> MutexGuard<'_, World> {
        self.host.world.lock().unwrap()
    }

    pub(in crate::agent) fn make(&self, volume: Volume) -> Volume {
        let name = volume.metadata.name.clone();
        self.store.volumes.put(volume);
        self.reconcile::<Volume>(&name);
        self.store.volumes.find(&name).unwrap()
    }

    /// Deletes a volume, and returns it if it still exists afterwards.
    pub(in crate::agent) fn remove(&self, name: &str) -> Option<Volume> {
        self.store.volumes.ask_to_delete(name);
        self.reconcile::<Volume>(name);
        self.store.volumes.find(name)
    }

    fn rotate(&self, name: &str, label: &str, retention: &str) {
        self.store.volumes.change(name, |volume| {
            volume.metadata.generation += 1;
            volume.spec.tuning.key_rotation = label.into();
            volume.spec.tuning.key_retention = retention.into();
        });
        assert!(!self.reconcile::<Volume>(name).retry);
    }

    pub(in crate::agent) fn collect(&self) {
        self.reconciler.collect_garbage("tank");
    }

    fn has_key(&self) -> bool {
        self.world().keys.contains(KEY)
    }

    fn retired(&self) -> Vec<u64> {
        Vec::from_iter(self.host.keys.retired.lock().unwrap().clone())
    }

    fn has_notes(&self) -> bool {
        !self.host.key_notes("tank").unwrap().is_empty()
    }

    /// The messages of all Events about keys that were kept.
    fn kept(&self) -> String {
        let events = self.store.events.lock().unwrap();
        let kept = events
            .iter()
            .filter(|e| e.reason == event::reason::KEY_KEPT);
        kept.map(|event| event.note.clone()).collect()
    }

    fn add_foreign_root(&self, name: &str, version: u64) {
        let location = [("keylocation", format!("file:///zvolt/1/{KEY}#{version}"))];
        self.world().zvol(name, &location, Content::Data);
    }
}

#[test]
fn rule_15_a_clone_that_fails_leaves_the_key_of_its_source() {
    // The source was renamed, or its pool was exported and another pool has taken the name.
    for aside in ["tank/aside", "exported/csi/block/a"] {
        let agent = with_a();
        let source = agent.world().zvols.remove(A).unwrap();
        agent.world().zvols.insert(aside.into(), source);
        let failed = agent.make(clone_of_a("b"));
        assert_eq!(failed.status.conditions[0].reason, reason::SOURCE_MISSING);
        assert_eq!(agent.remove("b"), None);
        agent.collect();
        assert!(agent.has_key(), "{aside}");
        assert_eq!(agent.remove("a"), None);
        agent.collect();
        assert!(
            agent.has_key(),
            "the key is kept, because zvolt did not destroy {aside}"
        );
        assert!(agent.kept().contains(KEY));
    }
}

#[test]
fn rule_15_a_key_stays_for_any_dataset_of_the_pool() {
    let agent = with_a();
    agent.add_foreign_root("tank/home/mine", 1);
    assert_eq!(agent.remove("a"), None);
    assert!(agent.has_key() && !agent.has_notes());
    assert!(agent.kept().contains("tank/home/mine"), "{}", agent.kept());
}

#[test]
fn rule_15_a_key_stays_for_a_volume_whose_dataset_is_missing() {
    let agent = with_a();
    agent.make(clone_of_a("b"));
    let mut world = agent.world();
    world.zvols.remove("tank/csi/block/b");
    world.zvols.get_mut(A).unwrap().snapshots.clear();
    drop(world);
    assert_eq!(agent.remove("a"), None);
    assert!(agent.kept().contains("volume b"), "{}", agent.kept());
    assert_eq!(agent.remove("b"), None);
    agent.collect();
    assert!(agent.has_key() && !agent.has_notes());
}

#[test]
fn rule_15_a_key_is_kept_until_a_pending_copy_is_deleted() {
    let agent = with_a();
    agent.store.volumes.put(clone_of_a("b"));
    assert_eq!(agent.remove("a"), None);
    agent.collect();
    assert!(agent.has_key() && agent.reconciler.take_full_gc_request());
    agent.reconcile::<Volume>("b");
    assert_eq!(agent.remove("b"), None);
    agent.collect();
    assert!(!agent.has_key() && !agent.has_notes());
    assert!(!agent.reconciler.take_full_gc_request());
}

#[test]
fn rule_15_objects_of_other_pools_and_unreadable_ones_keep_a_key() {
    let here = ("storage0", "tank");
    let mut elsewhere = encrypted("b");
    elsewhere.spec.owner_node = "storage1".into();
    elsewhere.metadata.deletion_timestamp = Some(String::new());
    let mut referrers = KeyReferrers {
        volumes: vec![elsewhere],
        ..KeyReferrers::default()
    };
    assert!(matches!(referrers.verdict(here), Verdict::Later(_)));
    referrers.volumes[0].metadata.deletion_timestamp = None;
    assert!(matches!(referrers.verdict(here), Verdict::Keep(_)));
    assert!(referrers.reason_to_keep_old_versions(here).is_some());
    let mut taken = snapshot("s", &[&encrypted("a")]);
    taken.status.was_ready = true;
    let referrers = KeyReferrers {
        snapshots: vec![taken],
        ..KeyReferrers::default()
    };
    assert!(matches!(referrers.verdict(here), Verdict::Keep(_)));
    assert_eq!(referrers.reason_to_keep_old_versions(here), None);
    let referrers = KeyReferrers {
        unreadable: vec!["x".into()],
        ..KeyReferrers::default()
    };
    assert!(matches!(referrers.verdict(here), Verdict::Later(_)));
    assert!(referrers.reason_to_keep_old_versions(here).is_some());
    assert_eq!(KeyReferrers::default().verdict(here), Verdict::Delete);
}

/// A volume, its clone and its snapshot are deleted in every order, and the agent is killed before every act.
#[test]
fn crash_rule_15_a_key_goes_after_its_last_dataset_and_never_before() {
    for order in ["abs", "asb", "bas", "bsa", "sab", "sba"] {
        for kill_at in 0.. {
            let mut agent = with_a();
            agent.make(clone_of_a("b"));
            let source = agent.store.volumes.find("a").unwrap();
            agent.store.snapshots.put(snapshot("s", &[&source]));
            agent.reconcile::<Snapshot>("s");
            let host = agent.host.clone();
            *agent.host.check.lock().unwrap() = Some(Box::new(move || {
                let world = host.world.lock().unwrap();
                assert!(
                    world.zvols.is_empty() || world.keys.contains(KEY),
                    "{order}"
                );
            }));
            agent.kill_after(kill_at);
            let mut was_killed = false;
            for name in order.chars().map(String::from) {
                let reconcile = |agent: &SimAgent| match &*name {
                    "s" => drop(agent.reconcile::<Snapshot>("s")),
                    name => drop(agent.reconcile::<Volume>(name)),
                };
                match &*name {
                    "s" => agent.store.snapshots.ask_to_delete("s"),
                    name => agent.store.volumes.ask_to_delete(name),
                }
                reconcile(&agent);
                if agent.is_dead() {
                    was_killed = true;
                    agent.stop_killing();
                    agent.restart();
                    agent.collect();
                    reconcile(&agent);
                }
            }
            let when = format!("{order}, killed before act {kill_at}");
            assert!(agent.world().zvols.is_empty(), "{when}");
            assert!(!agent.has_key() && !agent.has_notes(), "{when}");
            assert!(agent.store.volumes.all().is_empty(), "{when}");
            if !was_killed {
                assert_eq!(agent.kept(), "");
                break;
            }
        }
    }
}

#[test]
fn rule_15_a_key_stays_if_its_pool_is_replaced_during_the_deletion() {
    let agent = with_a();
    let host = agent.host.clone();
    *agent.host.check.lock().unwrap() = Some(Box::new(move || {
        let mut world = host.world.lock().unwrap();
        world.pools.insert("tank".into(), (78, "ONLINE".into()));
        world.zvols.clear();
    }));
    assert!(agent.remove("a").is_some() && agent.has_key());
}

#[test]
fn rule_15_a_checkpoint_keeps_keys_and_their_versions_until_it_is_discarded() {
    let agent = with_a();
    *agent.host.keys.has_checkpoint.lock().unwrap() = true;
    agent.rotate("a", "1", "");
    assert_eq!(agent.remove("a"), None);
    agent.collect();
    assert!(agent.has_key() && agent.retired().is_empty());
    assert!(agent.kept().contains("checkpoint"), "{}", agent.kept());
    *agent.host.keys.has_checkpoint.lock().unwrap() = false;
    agent.collect();
    assert!(!agent.has_key() && !agent.has_notes());
}

#[test]
fn rule_15_a_damaged_dataset_keeps_keys_as_they_are_and_holds_up_no_deletion() {
    let agent = with_a();
    *agent.host.keys.is_damaged.lock().unwrap() = true;
    agent.store.volumes.change("a", |volume| {
        volume.metadata.generation += 1;
        volume.spec.tuning.key_rotation = "1".into();
    });
    agent.reconcile::<Volume>("a");
    let done = agent.host.done.lock().unwrap().clone();
    assert!(!done.contains(&"zfs.change-key".to_owned()), "{done:?}");
    assert_eq!(agent.remove("a"), None);
    assert!(agent.has_key() && agent.kept().contains("tank/damaged"));
    *agent.host.keys.is_damaged.lock().unwrap() = false;
    agent.collect();
    assert!(!agent.has_key() && !agent.has_notes());
}

#[test]
fn rule_15_a_key_stays_if_its_volume_is_retained_after_a_failed_deletion() {
    let agent = with_a();
    let busy = Failure::transient(reason::BUSY, "busy");
    *agent.host.failing_act.lock().unwrap() = Some(("zfs.destroy", 1, busy));
    assert!(agent.remove("a").is_some() && agent.has_notes());
    let retain = |volume: &mut Volume| volume.spec.deletion_policy = DeletionPolicy::Retain;
    agent.store.volumes.change("a", retain);
    assert_eq!(agent.remove("a"), None);
    // An administrator moves the dataset to another pool.
    agent.world().zvols.remove(A).unwrap();
    agent.collect();
    assert!(agent.has_key());
}

#[test]
fn rule_15_a_pool_that_is_too_full_for_the_note_still_deletes() {
    let agent = with_a();
    let full = Failure::permanent(reason::NO_SPACE, "full");
    *agent.host.failing_act.lock().unwrap() = Some(("key.note", 1, full));
    assert_eq!(agent.remove("a"), None);
    assert!(!agent.has_key() && agent.world().zvols.is_empty());
}

#[test]
fn rule_15_a_volume_that_was_never_ready_waits_for_the_pool_that_has_its_zvol() {
    let agent = SimAgent::on(SimHost::with_pool());
    let late = Failure::kernel("no device has appeared");
    *agent.host.failing_act.lock().unwrap() = Some(("zvol.appear", 1, late));
    let begun = agent.make(encrypted("a"));
    assert!(!begun.status.was_ready && agent.has_key());
    assert!(encrypted("a").must_be_durable(&begun));
    let pools = std::mem::take(&mut agent.world().pools);
    let waiting = agent
        .remove("a")
        .expect("the deletion waits for the pool, or the zvol would leak");
    assert_eq!(waiting.status.conditions[0].reason, reason::POOL_NOT_FOUND);
    agent
        .world()
        .pools
        .insert("tank".into(), (78, "ONLINE".into()));
    let waiting = agent
        .remove("a")
        .expect("the deletion still waits, because this pool has another GUID");
    assert_eq!(waiting.status.conditions[0].reason, reason::POOL_REPLACED);
    agent.world().pools = pools;
    assert_eq!(agent.remove("a"), None);
    assert!(!agent.has_key() && agent.world().zvols.is_empty());
}

#[test]
fn rule_15_only_datasets_that_a_deletion_renamed_are_collected() {
    let agent = with_a();
    let zvol = agent.world().zvols[A].clone();
    let names = ["a", "a.bak", "b.0a1b2c3d", "a.0a1b2c3d"].map(|n| format!("tank/csi/deleted/{n}"));
    for name in &names {
        agent.world().zvols.insert(name.clone(), zvol.clone());
    }
    agent.collect();
    let left = names.map(|name| agent.world().zvols.contains_key(&name));
    assert_eq!(left, [true, true, true, false]);
}

#[test]
fn rule_15_a_key_is_locked_from_its_change_until_old_versions_are_gone() {
    let agent = with_a();
    let host = agent.host.clone();
    *agent.host.check.lock().unwrap() = Some(Box::new(move || {
        let done = host.done.lock().unwrap();
        let is_changing = !done.is_empty() && !done.iter().any(|act| act == "label key");
        let lock = host.key_locks().lock(KEY, Instant::now());
        assert!(!is_changing || lock.is_err(), "{done:?}");
    }));
    agent.host.done.lock().unwrap().clear();
    agent.rotate("a", "1", "");
    assert_eq!(agent.retired(), [1]);
}

#[test]
fn rule_15_a_version_stays_for_a_replica_in_the_pool_and_for_a_volume_elsewhere() {
    let agent = with_a();
    agent.add_foreign_root("tank/replica", 1);
    agent.rotate("a", "1", "");
    agent.rotate("a", "2", "");
    assert_eq!(agent.retired(), [2]);
    let mut elsewhere = encrypted("b");
    elsewhere.spec.pool = "other".into();
    agent.store.volumes.put(elsewhere);
    agent.rotate("a", "3", "");
    assert_eq!(agent.retired(), [2]);
    assert!(agent.kept().contains("volume b"), "{}", agent.kept());
}

#[test]
fn rule_15_old_versions_stay_for_the_longest_time_that_a_volume_of_the_key_asks_for() {
    let mut agent = with_a();
    agent.make(clone_of_a("b"));
    agent.rotate("a", "1", "30d");
    agent.rotate("b", "1", "");
    let property = property_name(KEY_RETENTION);
    assert_eq!(agent.world().zvols[A].properties[&property], "30d");
    agent.restart();
    agent.collect();
    assert!(agent.retired().is_empty() && agent.reconciler.take_full_gc_request());
    let name = notes::old_name(KEY);
    let change = |change: &dyn Fn(&mut OldVersions)| {
        let mut pools = agent.host.keys.notes.lock().unwrap();
        let notes = pools.get_mut("tank").unwrap();
        let mut old = OldVersions::parse(&notes[&name]).unwrap();
        change(&mut old);
        notes.insert(name.clone(), old.to_string());
    };
    // Let the retention of the first version expire, and then that of the second.
    change(&|old| {
        assert_eq!(old.until.keys().collect::<BTreeSet<_>>(), [&1, &2].into());
        old.until.insert(1, 0);
    });
    agent.collect();
    assert_eq!(agent.retired(), [1]);
    change(&|old| old.until = [(2, 0)].into());
    agent.collect();
    assert_eq!(agent.retired(), [1, 2]);
    assert!(!agent.has_notes());
}

/// Adds the pool `depot`, with a retained volume that has the key of `a`.
fn add_retained_in_depot(agent: &SimAgent) {
    agent
        .world()
        .pools
        .insert("depot".into(), (99, "ONLINE".into()));
    agent.add_foreign_root("depot/csi/block/moved", 1);
}

#[test]
fn rule_15_a_key_and_its_versions_stay_for_a_retained_volume_that_has_moved() {
    let agent = with_a();
    add_retained_in_depot(&agent);
    agent.rotate("a", "1", "");
    assert_eq!(agent.remove("a"), None);
    agent.collect();
    assert!(agent.has_key() && agent.retired().is_empty());
    assert!(agent.kept().contains("depot/csi/block/moved"));
}

#[test]
fn rule_15_a_key_waits_for_a_pool_that_is_two_moves_away() {
    let agent = with_a();
    agent
        .world()
        .pools
        .insert("depot".into(), (99, "ONLINE".into()));
    let keys = agent.reconciler.keys();
    keys.note_other_pool("tank", KEY, "99").unwrap();
    keys.note_other_pool("depot", KEY, "55").unwrap();
    assert_eq!(agent.remove("a"), None);
    agent.collect();
    assert!(agent.has_key() && agent.kept().contains("GUID 55"));
}

#[test]
fn rule_15_a_key_waits_for_the_pool_to_which_it_has_gone() {
    let agent = with_a();
    agent.make(clone_of_a("b"));
    add_retained_in_depot(&agent);
    let keys = agent.reconciler.keys();
    keys.note_parting("tank", KEY, |search| keys.search_here(search, Some("tank")))
        .unwrap();
    let depot = agent.world().pools.remove("depot").unwrap();
    assert_eq!(agent.remove("b").or(agent.remove("a")), None);
    agent.collect();
    assert!(agent.has_key() && agent.kept().contains("GUID 99"));
    agent.world().zvols.clear();
    agent.world().pools.insert("depot".into(), depot);
    agent.collect();
    assert!(!agent.has_key() && !agent.has_notes());
}

#[test]
fn rule_15_a_key_and_its_versions_stay_for_the_backups_of_a_deleted_volume() {
    let mut agent = with_a();
    agent.make(clone_of_a("b"));
    agent.store.volumes.change("b", |volume| {
        volume.spec.deletion_policy = DeletionPolicy::Trash;
        volume.spec.tuning.keep_deleted = "0d".into();
        volume.spec.tuning.keep_deleted_key = "30d".into();
    });
    assert_eq!(agent.remove("b"), None);
    agent.rotate("a", "1", "");
    assert_eq!(agent.remove("a"), None);
    agent.restart();
    agent.collect();
    assert!(agent.world().zvols.is_empty());
    assert!(
        agent.has_key() && agent.retired().is_empty() && agent.reconciler.take_full_gc_request()
    );
    agent
        .host
        .write_key_note("tank", &notes::held_name(KEY), Some("1"))
        .unwrap();
    agent.collect();
    assert!(!agent.has_key() && !agent.has_notes());
}

#[test]
fn rule_15_a_volume_that_leaves_a_held_key_behind_notes_that_pool() {
    let agent = with_a();
    agent.make(clone_of_a("b"));
    agent.store.volumes.change("b", |volume| {
        volume.spec.deletion_policy = DeletionPolicy::Trash;
        volume.spec.tuning.keep_deleted = "0d".into();
        volume.spec.tuning.keep_deleted_key = "30d".into();
    });
    assert_eq!(agent.remove("b"), None);
    add_retained_in_depot(&agent);
    let keys = agent.reconciler.keys();
    keys.note_parting("tank", KEY, |search| keys.search_here(search, Some("tank")))
        .unwrap();
    let note = notes::other_pool_prefix(KEY) + "77";
    assert!(agent.host.key_notes("depot").unwrap().contains_key(&note));
}

#[test]
fn rule_15_a_received_pool_takes_over_the_retention_of_old_versions() {
    assert!(notes::names_other_user(&notes::old_name(KEY)));
    assert!(!notes::names_other_user(&notes::unused_name("a")));
}

/// A store that was restored does not know that the volume has moved.
#[test]
fn rule_15_a_volume_keeps_its_key_in_a_pool_that_its_object_does_not_name() {
    let mut volume = encrypted("a");
    volume.status.was_ready = true;
    let referrers = KeyReferrers {
        volumes: vec![volume],
        ..KeyReferrers::default()
    };
    for is_copy in [false, true] {
        let searched = SearchedPool {
            host: "other".into(),
            guid: "2".into(),
            users: vec![FoundUser {
                dataset: "depot/csi/block/a".into(),
                is_copy,
            }],
            noted: Vec::new(),
        };
        let verdict = verdict::from_other_pools(&[searched], &[], &referrers);
        assert_eq!(verdict == Verdict::Delete, is_copy);
    }
}
