//! Rule 14 for pools that move: everything that an fsync has confirmed is there, or the program was told of an error.

use zvolt_lab::durability::{Case, Writer, keep_caches, write_caches_in_time};
use zvolt_lab::fleet::Member;

use super::fixture::Volume;
use super::pair::{POOL, Pair};
use crate::fixture::machines::lab;

type Used<'a> = (Case, Volume<'a>, Writer<'static>);

/// A volume for each case on node0, with acknowledged writes that no fsync has followed.
fn write_without_syncing(pair: &Pair) -> Vec<Used<'_>> {
    let start = |case: Case| {
        let wanted = case.wanted().parameter("pool", POOL);
        let made = pair.cluster.controller.csi.create(&wanted).unwrap();
        let volume = pair.cluster.volume_with(&made.volume_id, case.fs_type);
        volume.attach_and_mount("node0");
        let writer = Writer::start(lab().vm("node0"), &volume.id, &volume.target());
        (case, volume, writer.unwrap())
    };
    let mut used = Vec::from(Case::ALL.map(start));
    keep_caches(lab().vm("storage0")).unwrap();
    for (_, _, writer) in &mut used {
        writer.stop_syncing().unwrap();
    }
    used
}

/// Checks the volumes when storage1 has their pool. `is_told` says whose programs must have got an error.
fn check_and_delete(mut used: Vec<Used<'_>>, is_told: fn(Case) -> bool) {
    for (_, _, writer) in &mut used {
        writer.sync().unwrap();
    }
    let stopped = used.into_iter().map(|(c, v, writer)| (c, v, writer.stop()));
    for (case, volume, written) in stopped.collect::<Vec<_>>() {
        let written = written.unwrap();
        volume.unmount_and_detach("node0");
        volume.attach_and_mount("node1");
        written.check(lab().vm("node1"), &volume.target()).unwrap();
        let id = &volume.id;
        assert_eq!(written.error.is_some(), is_told(case), "{id}: {written:?}");
        volume.unmount_and_detach("node1");
        case.check_filesystem(lab().vm("storage1"), POOL).unwrap();
        volume.delete();
    }
}

#[test]
fn rule_14_durable_through_a_move() {
    let pair = Pair::new(|agent| agent);
    let used = write_without_syncing(&pair);
    pair.move_to("storage1");
    write_caches_in_time(lab().vm("storage0")).unwrap();
    check_and_delete(used, |_| false);
}

#[test]
fn rule_14_durable_through_a_takeover() {
    let pair = Pair::new(Member::taking_over);
    let used = write_without_syncing(&pair);
    lab().vm("storage0").kill().unwrap();
    pair.wait_for_host("storage1");
    pair.restart(0);
    check_and_delete(used, Case::loses_its_cache);
}
