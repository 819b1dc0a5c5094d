//! Crash tests of creating, changing and deleting a volume.

use super::*;

#[test]
fn crash_create() {
    crash_everywhere(simulation);
}

#[test]
fn crash_delete_while_published() {
    crash_everywhere(|| {
        let mut sim = ready(&["node0"]);
        sim.delete_volume();
        sim
    });
}

#[test]
fn crash_delete_of_a_volume_that_was_never_ready() {
    crash_everywhere(|| {
        let mut sim = simulation();
        sim.drive_and_kill_after(3);
        sim.delete_volume();
        sim
    });
}

#[test]
fn crash_rule_01_create_of_a_raw_volume() {
    crash_everywhere(|| {
        let mut sim = simulation();
        sim.change(|volume| {
            volume.spec.volume_mode = VolumeMode::Block;
            volume.spec.tuning.provisioning = Provisioning::Thick;
        });
        sim
    });
}

#[test]
fn crash_rule_09_expand_and_tune_while_published() {
    for provisioning in [Provisioning::Thin, Provisioning::Thick] {
        crash_everywhere(|| {
            let mut sim = ready(&["node0"]);
            sim.modify(|spec| {
                spec.capacity *= 2;
                spec.tuning.provisioning = provisioning;
                spec.tuning.sync = "standard".into();
            });
            sim
        });
    }
}

#[test]
fn crash_rule_09_a_thick_volume_grows_with_its_reservation() {
    crash_everywhere(|| {
        let mut sim = simulation();
        sim.change(|volume| {
            volume.spec.tuning.provisioning = Provisioning::Thick;
            volume.spec.tuning.compression = "zstd-3-fast".into();
        });
        sim.drive().unwrap();
        sim.modify(|spec| {
            spec.capacity *= 2;
            spec.tuning.compression.clear();
        });
        sim
    });
}

#[test]
fn rule_01_data_on_a_zvol_that_says_pending_survives() {
    let mut sim = simulation();
    let uid = sim.volume().unwrap().metadata.uid;
    let pairs = [("handle", "v"), ("uid", &uid), ("format", "pending")]
        .map(|(k, v)| (property_name(k), v.to_owned()));
    let pairs: Vec<_> = pairs.iter().map(|(k, v)| (k.as_str(), v.clone())).collect();
    sim.world().zvol("tank/csi/block/v", &pairs, Content::Data);
    let refused = sim.drive().unwrap_err();
    assert_eq!(refused.reason, reason::DATASET_FOREIGN);
    let world = sim.world();
    assert_eq!(world.zvols["tank/csi/block/v"].content, Content::Data);
    assert!(world.subsystems.is_empty());
}

/// ZFS creates a zvol first and writes its properties afterwards, so a crash can leave a zvol without them.
#[test]
fn crash_rule_01_a_zvol_without_properties_is_completed_only_when_it_is_blank() {
    for (content, is_blank) in [(Content::Blank, true), (Content::Data, false)] {
        let mut sim = simulation();
        sim.world().zvol("tank/csi/block/v", &[], content);
        match sim.drive() {
            Ok(()) => assert!(is_blank),
            Err(failure) => {
                assert!(!is_blank, "{failure:?}");
                assert_eq!(failure.reason, reason::DATASET_FOREIGN);
            }
        }
    }
}
