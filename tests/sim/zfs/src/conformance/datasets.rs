//! The cases about properties, space, snapshots, clones and keys.

use zvolt_kernel::zfs::Destroy;

use super::{Case, Scene, ZVOL_BLOCKS, assert_refused, blocks, in_blocks, key};
use crate::{BLOCK, Change};

pub(super) const CASES: &[Case] = &[
    native_properties_are_inherited_and_follow_a_rename,
    nothing_that_is_in_use_is_destroyed,
    a_deferred_snapshot_goes_with_its_last_hold_and_clone,
    a_promotion_moves_older_snapshots_bookmarks_and_the_key,
    a_rollback_needs_the_newest_snapshot_and_a_closed_zvol,
    shared_blocks_count_once_and_not_towards_a_reservation,
    a_reservation_and_a_refquota_limit_each_other,
    a_full_pool_refuses_writes_snapshots_and_bookmarks,
    a_locked_dataset_can_be_snapshotted_and_cloned,
];

fn native_properties_are_inherited_and_follow_a_rename(s: &Scene<'_>) {
    assert_refused(s.filesystem("a/child"), "NotFound");
    for (parent, sync) in [("a", "always"), ("b", "disabled")] {
        s.filesystem(parent).unwrap();
        s.set(parent, "sync", sync).unwrap();
        s.set(parent, "test:owner", parent).unwrap();
    }
    s.filesystem("a/child").unwrap();
    assert_eq!(s.get("a/child", "sync"), "always");
    assert_eq!(s.get("a/child", "test:owner"), "");
    s.set("a/child", "sync", "standard").unwrap();
    assert_refused(
        s.apply(Change::Rename(s.full("a/child"), s.full("b"))),
        "Exists",
    );
    s.must(Change::Rename(s.full("a/child"), s.full("b/child")));
    assert_eq!(
        s.0.properties(&s.full("b/child")).unwrap().own["sync"],
        "standard"
    );
    s.must(Change::Inherit(s.full("b/child"), "sync".into()));
    assert_eq!(s.get("b/child", "sync"), "disabled");
}

fn nothing_that_is_in_use_is_destroyed(s: &Scene<'_>) {
    let destroy = |name| Change::Destroy(s.full(name));
    s.filesystem("a").unwrap();
    s.zvol("a/v", None);
    assert_refused(s.apply(destroy("a")), "Busy");
    assert_refused(s.0.apply_while_open(&s.full("a/v"), destroy("a/v")), "Busy");
    s.snapshot("a/v@1").unwrap();
    s.bookmark("a/v@1").unwrap();
    assert_refused(s.apply(destroy("a/v")), "Busy");
    s.must(Change::DestroySnapshot(s.full("a/v@1"), Destroy::Now));
    s.must(destroy("a/v"));
    assert_refused(s.apply(destroy("a/v")), "NotFound");
}

fn a_deferred_snapshot_goes_with_its_last_hold_and_clone(s: &Scene<'_>) {
    s.filesystem("a").unwrap();
    s.snapshot("a@1").unwrap();
    s.must(Change::Hold(s.full("a@1"), "tag".into()));
    assert_refused(
        s.apply(Change::DestroySnapshot(s.full("a@1"), Destroy::Now)),
        "Busy",
    );
    s.clone_of("a@1", "b").unwrap();
    s.must(Change::DestroySnapshot(s.full("a@1"), Destroy::Deferred));
    s.must(Change::Release(s.full("a@1"), "tag".into()));
    assert!(s.snapshots("a")[0].is_deferred);
    assert_eq!(s.snapshots("a")[0].clones, [s.full("b")]);
    s.must(Change::Destroy(s.full("b")));
    assert_eq!(s.snapshots("a"), []);
}

fn a_promotion_moves_older_snapshots_bookmarks_and_the_key(s: &Scene<'_>) {
    s.zvol("v", Some(key("one")));
    for snapshot in ["v@1", "v@2", "v@3"] {
        s.snapshot(snapshot).unwrap();
        s.bookmark(snapshot).unwrap();
    }
    s.clone_of("v@2", "c").unwrap();
    s.filesystem("a").unwrap();
    let rename = || Change::Rename(s.full("c"), s.full("a/c"));
    assert_refused(s.apply(rename()), "EACCES");
    s.snapshot("c@1").unwrap();
    assert_refused(s.apply(Change::Promote(s.full("c"))), "Exists");
    s.must(Change::DestroySnapshot(s.full("c@1"), Destroy::Now));
    s.must(Change::Promote(s.full("c")));
    s.must(rename());
    for (name, count, used) in [("a/c", 2, 4), ("v", 1, 0)] {
        assert_eq!(s.snapshots(name).len(), count);
        assert_eq!(s.0.bookmarks(&s.full(name)).len(), count);
        assert_eq!(s.space(name, "used"), used);
        assert_eq!(s.get(name, "encryptionroot"), s.full("a/c"));
    }
    assert_eq!(s.get("v", "origin"), s.full("a/c@2"));
    assert_eq!(s.get("a/c", "keylocation"), key("one").location);
}

fn a_rollback_needs_the_newest_snapshot_and_a_closed_zvol(s: &Scene<'_>) {
    let rollback = || Change::Rollback(s.full("v@1"));
    s.zvol("v", None);
    s.snapshot("v@1").unwrap();
    s.write("v", 5, 2);
    s.snapshot("v@2").unwrap();
    assert_refused(s.apply(rollback()), "EEXIST");
    s.bookmark("v@2").unwrap();
    s.must(Change::DestroySnapshot(s.full("v@2"), Destroy::Now));
    assert_refused(s.apply(rollback()), "EEXIST");
    s.must(Change::DestroyBookmarks(vec![s.full("v#2")]));
    assert_refused(s.0.apply_while_open(&s.full("v"), rollback()), "Busy");
    s.must(rollback());
    assert_eq!(s.read("v"), blocks(4, 1));
}

fn shared_blocks_count_once_and_not_towards_a_reservation(s: &Scene<'_>) {
    s.zvol("v", None);
    s.snapshot("v@1").unwrap();
    s.write("v", 3, 2);
    assert_eq!(s.space("v", "referenced"), 4);
    assert_eq!(s.space("v", "used"), 7);
    assert_eq!(in_blocks(s.snapshots("v")[0].used), 3);
    s.set("v", "refreservation", 12 * BLOCK).unwrap();
    assert_eq!(s.space("v", "usedbyrefreservation"), 9);
    s.leave_free(3);
    s.write("v", 8, 3);
    assert_refused(s.snapshot("v@2"), "NoSpace");
    s.set("v", "refreservation", "none").unwrap();
    s.snapshot("v@2").unwrap();
    assert_refused(s.set("v", "refreservation", 12 * BLOCK), "NoSpace");
}

fn a_reservation_and_a_refquota_limit_each_other(s: &Scene<'_>) {
    s.filesystem("a").unwrap();
    s.set("a", "refquota", 8 * BLOCK).unwrap();
    assert_eq!(s.space("a", "available"), 8);
    assert_refused(s.set("a", "refreservation", 9 * BLOCK), "NoSpace");
    s.set("a", "refreservation", 8 * BLOCK).unwrap();
    assert_refused(s.set("a", "refquota", 7 * BLOCK), "BadProperty");
}

fn a_full_pool_refuses_writes_snapshots_and_bookmarks(s: &Scene<'_>) {
    s.zvol("v", None);
    s.snapshot("v@1").unwrap();
    s.leave_free(3);
    assert!((4..ZVOL_BLOCKS).any(|at| s.0.write(&s.full("v"), &[(at, 2)].into()).is_err()));
    // Before ZFS 2.2, writes stop right at the limit, and can leave room for a bookmark.
    s.must(Change::Sync);
    s.set("filler", "refreservation", s.get("filler", "available"))
        .unwrap();
    assert_refused(s.snapshot("v@2"), "NoSpace");
    assert_refused(s.bookmark("v@1"), "NoSpace");
    assert_refused(s.filesystem("a"), "NoSpace");
    s.set("v", "test:owner", "somebody").unwrap();
    s.must(Change::DestroySnapshot(s.full("v@1"), Destroy::Now));
}

fn a_locked_dataset_can_be_snapshotted_and_cloned(s: &Scene<'_>) {
    s.zvol("v", Some(key("one")));
    assert_refused(
        s.0.apply_while_open(&s.full("v"), Change::UnloadKey(s.full("v"))),
        "Busy",
    );
    s.must(Change::UnloadKey(s.full("v")));
    assert_eq!(s.get("v", "keystatus"), "unavailable");
    s.snapshot("v@1").unwrap();
    s.clone_of("v@1", "c").unwrap();
    assert_eq!(s.get("c", "keystatus"), "unavailable");
    s.must(Change::LoadKey(s.full("v"), key("one")));
    assert_eq!(s.get("c", "keystatus"), "available");
    assert_eq!(s.read("c"), blocks(4, 1));
}
