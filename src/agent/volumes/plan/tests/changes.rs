//! Tests of the plans that change an existing volume.

use super::*;
use crate::agent::host::properties::WRITE_CACHE;
use crate::agent::volumes::status;

/// A volume that was Ready at generation 1 and has been changed since.
fn changed(mapped: &[&str], change: impl FnOnce(&mut Volume)) -> Volume {
    let mut volume = ready(mapped, mapped);
    volume.metadata.generation = 2;
    change(&mut volume);
    volume
}

/// An observation of the pool and this dataset, without any export.
fn observed(dataset: Dataset) -> ObservedVolume {
    seen(Some(exported(&[])), Some(storage(Some(dataset))))
}

fn pair(property: &str, value: &str) -> (String, String) {
    (property.to_owned(), value.to_owned())
}

/// The properties that are set, in order.
fn sets(volume: &Volume, dataset: Dataset) -> Vec<(String, String)> {
    match plan(volume, &observed(dataset), &site()).unwrap() {
        Plan::Run("agent.modify", steps) => steps
            .into_iter()
            .map(|step| match step {
                VolumeStep::Act(VolumeAct::Dataset(DatasetAct::Set {
                    property,
                    value,
                    guid: GUID,
                    ..
                })) => (property, value),
                VolumeStep::Act(VolumeAct::Dataset(DatasetAct::Reserve { volsize, .. })) => {
                    pair("reserve for", &volsize.to_string())
                }
                other => panic!("{other:?}"),
            })
            .collect(),
        other => panic!("{other:?}"),
    }
}

/// The default dataset, with these additional local properties.
fn dataset_with(pairs: &[(&str, &str)]) -> Dataset {
    let own = pairs
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    let mut found = dataset();
    found.own.extend(own);
    found
}

#[test]
fn a_change_never_delays_a_publish() {
    let mut volume = changed(&["node0"], |v| v.spec.capacity *= 2);
    let published = std::mem::take(&mut volume.status.published_initiators);
    let admissions = std::mem::take(&mut volume.status.admissions);
    let now = admitting(exported(&[]), &["node0"]);
    let now = seen(Some(now), Some(storage(Some(dataset()))));
    assert_eq!(run(&volume, &now), ("agent.publish", ADMISSION.to_vec()));
    volume.status.published_initiators = published;
    volume.status.admissions = admissions;
    let now = seen(Some(exported(&["node0"])), None);
    assert_eq!(plan(&volume, &now, &site()), Ok(Plan::ObserveStorage));
}

#[test]
fn every_property_that_differs_is_set_and_those_that_need_space_come_last() {
    let volume = changed(&[], |v| {
        v.spec.capacity = 2 << 30;
        v.spec.tuning = Tuning {
            compression: "zstd-3-fast".into(),
            sync: "always".into(),
            logbias: String::new(),
            primarycache: "metadata".into(),
            provisioning: Provisioning::Thick,
            key_rotation: String::new(),
            key_retention: String::new(),
            ..Tuning::default()
        };
    });
    let found = dataset_with(&[
        ("sync", "disabled"),
        ("logbias", "throughput"),
        ("primarycache", "metadata"),
    ]);
    assert_eq!(
        sets(&volume, found),
        [
            pair("compression", "zstd-fast-3"),
            pair("sync", "always"),
            pair("logbias", ""),
            pair("reserve for", "2147483648"),
            pair("volsize", "2147483648"),
        ]
    );
    let thin = changed(&[], |_| {});
    let reserved = |reserved| Dataset {
        reserved,
        ..dataset()
    };
    for part in [Reserved::Part, Reserved::All] {
        assert_eq!(
            sets(&thin, reserved(part)),
            [pair("refreservation", "none")]
        );
    }
    let thick = changed(&[], |v| v.spec.tuning.provisioning = Provisioning::Thick);
    assert_eq!(
        sets(&thick, reserved(Reserved::Part)),
        [pair("refreservation", "auto")]
    );
}

#[test]
fn rule_07_a_thick_zvol_reserves_its_new_space_before_it_grows() {
    let volume = changed(&[], |v| {
        v.spec.capacity = 2 << 30;
        v.spec.tuning.provisioning = Provisioning::Thick;
    });
    let thick = Dataset {
        reserved: Reserved::All,
        ..dataset()
    };
    let size = "2147483648";
    assert_eq!(
        sets(&volume, thick),
        [pair("reserve for", size), pair("volsize", size)]
    );
}

#[test]
fn rule_07_a_modification_reserves_its_space_before_it_changes_other_properties() {
    let volume = changed(&[], |v| {
        v.spec.tuning_before = Some(v.spec.tuning.clone());
        v.spec.tuning.provisioning = Provisioning::Thick;
        v.spec.tuning.logbias = "latency".into();
    });
    assert_eq!(
        sets(&volume, dataset()),
        [pair("refreservation", "auto"), pair("logbias", "latency")]
    );
}

#[test]
fn rule_09_a_new_size_is_reported_only_after_zfs_and_the_target_applied_it() {
    let volume = changed(&[], |v| v.spec.capacity = 2 << 30);
    assert_eq!(sets(&volume, dataset()), [pair("volsize", "2147483648")]);
    let larger = Dataset {
        volsize: Some(2 << 30),
        ..dataset()
    };
    let had = changed(&["node0"], |v| v.spec.capacity = 2 << 30);
    let now = seen(
        Some(exported(&["node0"])),
        Some(storage(Some(larger.clone()))),
    );
    assert_eq!(
        run(&had, &now),
        ("agent.modify", vec!["nvmet.revalidate", "store.status"])
    );
    let now = observed(larger);
    let status = written(&volume, &now);
    assert_eq!(
        (status.actual_capacity, status.observed_generation),
        (Some(2 << 30), 2)
    );
    let mut reached = volume;
    reached.status = status;
    assert_eq!(
        reached.condition("Applied").map(|c| c.observed_generation),
        Some(2)
    );
    assert_eq!(
        plan(&reached, &seen(Some(exported(&[])), None), &site()),
        Ok(Plan::Nothing)
    );
}

#[test]
fn rule_09_a_size_never_shrinks() {
    let volume = changed(&[], |v| v.spec.capacity = 1 << 20);
    let now = observed(dataset());
    assert_eq!(run(&volume, &now), ("agent.modify", vec!["store.status"]));
    assert_eq!(
        written(&volume, &now).actual_capacity,
        Some(1 << 30),
        "the status reports the zvol's actual size"
    );
}

#[test]
fn rule_07_a_new_size_is_a_multiple_of_the_zvols_block_size() {
    let volume = changed(&[], |v| v.spec.capacity = (1 << 30) + 1);
    let block = Dataset {
        volblocksize: Some(64 << 10),
        ..dataset()
    };
    let size = (1_u64 << 30) + (64 << 10);
    assert_eq!(sets(&volume, block), [pair("volsize", &size.to_string())]);
}

#[test]
fn a_change_that_zfs_refuses_is_reported_and_leaves_the_volume_ready() {
    let mut volume = changed(&["node0"], |v| v.spec.capacity = 2 << 30);
    let failure = Failure::permanent(reason::NO_SPACE, "full");
    volume.status = status::refused(&volume, &failure, NOW);
    assert_eq!(
        (volume.status.state, volume.why_not_ready()),
        (State::Ready, None)
    );
    let applied = volume.condition("Applied").unwrap();
    assert_eq!(
        (
            applied.status.as_str(),
            applied.reason.as_str(),
            applied.observed_generation
        ),
        ("False", reason::NO_SPACE, 2)
    );
    // The volume is still served, and the change is retried.
    let now = seen(Some(exported(&["node0"])), None);
    assert_eq!(plan(&volume, &now, &site()), Ok(Plan::ObserveStorage));
    let larger = Dataset {
        volsize: Some(2 << 30),
        ..dataset()
    };
    let now = seen(Some(exported(&["node0"])), Some(storage(Some(larger))));
    let status = written(&volume, &now);
    let applied = status
        .conditions
        .iter()
        .find(|c| c.kind == "Applied")
        .unwrap();
    assert_eq!(applied.status, "True");
}

#[test]
fn an_impossible_size_is_refused_without_touching_the_volume() {
    let volume = changed(&[], |v| v.spec.capacity = u64::MAX);
    let plan = plan(&volume, &observed(dataset()), &site());
    assert!(
        matches!(
            plan,
            Ok(Plan::Refuse(Failure {
                reason: reason::BAD_PROPERTY,
                ..
            }))
        ),
        "{plan:?}"
    );
}

#[test]
fn an_export_is_repaired_before_a_change_is_made() {
    let volume = changed(&["node0"], |v| v.spec.tuning.logbias = "latency".into());
    let mut export = exported(&["node0"]);
    for found in export.namespaces.values_mut() {
        found.subsystem.as_mut().unwrap().ports.clear();
    }
    let now = seen(Some(export), Some(storage(Some(dataset()))));
    assert_eq!(
        run(&volume, &now),
        ("agent.converge", vec!["nvmet.link", "nvmet.link"])
    );
    let now = seen(Some(exported(&["node0"])), Some(storage(Some(dataset()))));
    assert_eq!(run(&volume, &now), ("agent.modify", vec!["zfs.set"]));
}

#[test]
fn a_new_volume_gets_its_requested_size_before_it_is_ready() {
    let mut volume = new_volume();
    volume.spec.capacity = 2 << 30;
    let made = Dataset {
        format: Format::Pending,
        ..dataset()
    };
    let now = seen(None, Some(storage(Some(made))));
    assert_eq!(run(&volume, &now), ("agent.create", vec!["zfs.set"]));
}

#[test]
fn a_degraded_pool_still_serves() {
    let volume = ready(&["node0"], &["node0"]);
    let mut degraded = storage(Some(dataset()));
    degraded.pool.as_mut().unwrap().health = "DEGRADED".into();
    let now = seen(None, Some(degraded));
    assert_eq!(run(&volume, &now).0, "agent.converge");
}

#[test]
fn rule_02_nothing_is_changed_in_another_pool_of_the_same_name() {
    let volume = changed(&[], |v| v.spec.capacity = 2 << 30);
    let mut other = storage(Some(dataset()));
    other.pool.as_mut().unwrap().guid += 1;
    let now = seen(Some(exported(&[])), Some(other));
    assert_eq!(failure(&volume, &now).reason, reason::POOL_REPLACED);
}

#[test]
fn a_value_that_zfs_reports_under_another_name_is_set_only_once() {
    for (stored, reported) in [
        ("zstd-1-fast", "zstd-fast"),
        ("zstd-1000-fast", "zstd-fast-1000"),
        ("gzip-6", "gzip"),
    ] {
        let volume = changed(&[], |v| v.spec.tuning.compression = stored.into());
        assert_eq!(sets(&volume, dataset()), [pair("compression", reported)]);
        let now = observed(dataset_with(&[("compression", reported)]));
        assert_eq!(run(&volume, &now), ("agent.modify", vec!["store.status"]));
    }
}

#[test]
fn rule_14_no_volume_becomes_write_back_where_zfs_ignores_flushes() {
    let defect = zvolt_kernel::zfs::FlushDefect {
        version: "2.3.1".into(),
        mended_in: "2.3.2",
        is_of_blk_mq: false,
    };
    let site = Site {
        flush_defect: Some(defect),
        ..site()
    };
    let mut new = new_volume();
    let nothing = seen(None, Some(storage(None)));
    assert!(plan(&new, &nothing, &site).is_ok());
    new.spec.tuning.sync = "standard".into();
    let refused = plan(&new, &nothing, &site).unwrap_err();
    assert!(refused.message.contains("2.3.2"), "{refused}");

    let volume = changed(&[], |v| v.spec.tuning.sync = "standard".into());
    let record = property_name(WRITE_CACHE);
    let write_through = observed(dataset());
    assert_eq!(
        plan(&volume, &write_through, &site),
        Ok(Plan::Refuse(refused))
    );
    let write_back = Dataset {
        cache: CacheMode::WriteBack,
        ..dataset_with(&[("sync", "standard"), (&record, &site.boot_id)])
    };
    let Ok(Plan::Run(_, steps)) = plan(&volume, &observed(write_back), &site) else {
        panic!("a zvol that is already write-back is still served")
    };
    let [VolumeStep::Status(status)] = &steps[..] else {
        panic!("{steps:?}")
    };
    let mut after = volume.clone();
    after.status = (**status).clone();
    let events = crate::model::event::of_volume(&volume, &after);
    assert_eq!(events[0].reason, reason::FLUSH_IGNORED);
}

#[test]
fn rule_14_the_record_of_a_cache_is_written_right_before_sync_changes() {
    let volume = changed(&[], |v| {
        v.spec.tuning.compression = "lz4".into();
        v.spec.tuning.sync = "standard".into();
    });
    assert_eq!(
        sets(&volume, dataset()),
        [
            pair("compression", "lz4"),
            pair(&property_name(WRITE_CACHE), &site().boot_id),
            pair("sync", "standard")
        ]
    );
}
