//! The cases about streams. Each copies the zvol `v` to `copy`.

use zvolt_kernel::zfs::{Destroy, Error};

use super::{Case, Scene, Transfer, assert_refused, blocks, key};
use crate::Change;

pub(super) const CASES: &[Case] = &[
    an_interrupted_receive_is_resumed_or_aborted,
    a_receive_that_does_not_fit_keeps_its_space,
    an_increment_needs_its_base_and_an_unchanged_copy,
    a_raw_increment_brings_the_key_and_minds_an_empty_snapshot,
];

/// Takes `v@number`, and describes its transfer from the bookmark of the one before.
fn prepare(s: &Scene<'_>, number: u64) -> Transfer {
    let snapshot = format!("v@{number}");
    s.snapshot(&snapshot).unwrap();
    s.bookmark(&snapshot).unwrap();
    Transfer {
        snapshot: s.full(&snapshot),
        from: (number > 1).then(|| s.full(&format!("v#{}", number - 1))),
        to: s.full(&format!("copy@{number}")),
        resume: None,
        is_cut: false,
    }
}

#[track_caller]
fn interrupt(s: &Scene<'_>, transfer: &Transfer) {
    assert_refused(
        s.0.transfer(&Transfer {
            is_cut: true,
            ..transfer.clone()
        }),
        "EPIPE",
    );
}

#[track_caller]
fn resume(s: &Scene<'_>, transfer: &Transfer) -> Result<(), Error> {
    let point = s.0.resume_point(&s.full("copy")).unwrap();
    s.0.transfer(&Transfer {
        resume: Some(point),
        ..transfer.clone()
    })
}

fn an_interrupted_receive_is_resumed_or_aborted(s: &Scene<'_>) {
    s.zvol("v", None);
    for number in [1, 2] {
        s.write("v", 4, number);
        let transfer = prepare(s, number);
        interrupt(s, &transfer);
        assert_refused(s.0.transfer(&transfer), "Busy");
        match number {
            1 => assert_refused(s.snapshot("copy@foreign"), "Busy"),
            _ => assert_eq!(s.snapshots("copy")[0].clones, [s.full("copy/%recv")]),
        }
        s.must(Change::AbortReceive(s.full("copy")));
        assert_eq!(s.0.properties(&s.full("copy")).is_ok(), number > 1);
        interrupt(s, &transfer);
        resume(s, &transfer).unwrap();
        assert_eq!(s.read("copy"), blocks(4, number));
        assert_eq!(
            s.snapshots("copy").last().unwrap().guid,
            s.snapshots("v")[0].guid
        );
        s.must(Change::DestroySnapshot(transfer.snapshot, Destroy::Now));
    }
}

fn a_receive_that_does_not_fit_keeps_its_space(s: &Scene<'_>) {
    s.zvol("v", None);
    s.write("v", 16, 1);
    let transfer = prepare(s, 1);
    s.leave_free(4);
    assert_refused(s.0.transfer(&transfer), "NoSpace");
    assert_eq!(s.space("v", "available"), 0);
    s.set("filler", "refreservation", "none").unwrap();
    resume(s, &transfer).unwrap();
    assert_eq!(s.read("copy"), blocks(16, 1));
}

fn an_increment_needs_its_base_and_an_unchanged_copy(s: &Scene<'_>) {
    s.zvol("v", None);
    let [first, second, third] = [1, 2, 3].map(|number| {
        s.write("v", 4, number);
        prepare(s, number)
    });
    assert_refused(s.0.transfer(&second), "Diverged");
    s.0.transfer(&first).unwrap();
    assert_refused(s.0.transfer(&first), "Exists");
    assert_refused(s.0.transfer(&third), "Diverged");
    interrupt(s, &second);
    s.snapshot("copy@foreign").unwrap();
    assert_refused(resume(s, &second), "Diverged");
    s.must(Change::AbortReceive(s.full("copy")));
    s.0.transfer(&second).unwrap();
    s.write("copy", 4, 9);
    assert_refused(s.0.transfer(&third), "Diverged");
    assert_eq!(s.read("copy"), blocks(4, 9));
}

fn a_raw_increment_brings_the_key_and_minds_an_empty_snapshot(s: &Scene<'_>) {
    s.zvol("v", Some(key("one")));
    s.0.transfer(&prepare(s, 1)).unwrap();
    assert_eq!(s.get("copy", "keystatus"), "unavailable");
    assert_eq!(s.get("copy", "keylocation"), "prompt");
    s.must(Change::ChangeKey(s.full("v"), key("two")));
    let second = prepare(s, 2);
    s.snapshot("copy@foreign").unwrap();
    assert_refused(s.0.transfer(&second), "Diverged");
    s.must(Change::DestroySnapshot(
        s.full("copy@foreign"),
        Destroy::Now,
    ));
    s.0.transfer(&second).unwrap();
    assert_refused(
        s.apply(Change::LoadKey(s.full("copy"), key("one"))),
        "WrongKey",
    );
    s.must(Change::LoadKey(s.full("copy"), key("two")));
    assert_eq!(s.read("copy"), blocks(4, 1));
}
