//! Tests that a volume with a bad spec, pool or dataset is rejected, and that it recovers.

use super::*;

#[test]
fn rule_02_a_volume_that_was_ready_is_never_created_again() {
    let volume = ready(&["node0"], &["node0"]);
    let missing = failure(&volume, &seen(None, Some(storage(None))));
    assert_eq!(
        (missing.reason, missing.class),
        (reason::DATASET_MISSING, Class::Permanent)
    );
    let mut away = storage(None);
    away.pool = None;
    assert_eq!(
        failure(&volume, &seen(None, Some(away))).reason,
        reason::POOL_NOT_FOUND
    );
    let mut other = storage(None);
    other.pool.as_mut().unwrap().guid = 78;
    assert_eq!(
        failure(&volume, &seen(None, Some(other))).reason,
        reason::POOL_REPLACED
    );
    let mut suspended = storage(None);
    suspended.pool.as_mut().unwrap().health = "SUSPENDED".into();
    let failure = failure(&volume, &seen(None, Some(suspended)));
    assert_eq!(
        (failure.reason, failure.class),
        (reason::KERNEL, Class::Transient),
        "a failed pool does not prove that the dataset is gone"
    );
}

#[test]
fn a_volume_waits_for_its_encryption_key_and_names_it() {
    let locked = Dataset {
        locked_by: Some("tank/csi".into()),
        ..dataset()
    };
    let failure = failure(&new_volume(), &seen(None, Some(storage(Some(locked)))));
    assert_eq!(
        (failure.reason, failure.class),
        (reason::KEY_NOT_LOADED, Class::Transient)
    );
    assert!(
        failure.message.contains("zfs load-key tank/csi"),
        "{failure}"
    );
}

#[test]
fn rule_02_another_dataset_of_the_same_name_is_not_exported() {
    let replaced = Dataset {
        guid: GUID + 1,
        ..dataset()
    };
    let failure = failure(
        &ready(&["node0"], &["node0"]),
        &seen(None, Some(storage(Some(replaced)))),
    );
    assert_eq!(
        (failure.reason, failure.class),
        (reason::DATASET_FOREIGN, Class::Permanent)
    );
}

#[test]
fn an_unsupported_spec_is_refused_and_can_be_deleted() {
    let changes: [fn(&mut Volume); 4] = [
        |v| {
            v.spec.source_volume_id = Some("w".into());
            v.spec.source_snapshot_id = Some("w@s".into());
        },
        |v| v.spec.pool = "tank/other".into(),
        |v| v.spec.pool = "-tank".into(),
        |v| v.spec.pool = String::new(),
    ];
    for change in changes {
        let mut volume = new_volume();
        change(&mut volume);
        let failure = failure(&volume, &seen(None, Some(storage(None))));
        assert_eq!(
            (failure.reason, failure.class),
            (reason::BAD_PROPERTY, Class::Permanent)
        );
        assert_eq!(
            run(&deleting(volume), &seen(None, None)).1,
            ["store.finalize"]
        );
    }
}

#[test]
fn a_volume_that_recovers_becomes_ready_again() {
    let mut volume = ready(&[], &[]);
    volume.status = status::failed(
        &volume,
        &Failure::permanent(reason::POOL_NOT_FOUND, "away"),
        NOW,
    );
    assert_eq!(
        plan(&volume, &seen(None, None), &site()),
        Ok(Plan::ObserveStorage)
    );
    let now = seen(None, Some(storage(Some(dataset()))));
    assert_eq!(run(&volume, &now), ("agent.converge", vec!["store.status"]));
    assert_eq!(written(&volume, &now).state, State::Ready);
    assert_eq!(written(&volume, &now).conditions[0].status, "True");
}

#[test]
fn a_lost_pool_guid_is_written_again_if_the_dataset_is_the_volumes_own() {
    let whole = ready(&["node0"], &["node0"]);
    let mut edited = whole.clone();
    edited.status.pool_guid = None;
    let mut found = storage(Some(dataset()));
    let with = |found: &Storage| seen(Some(exported(&["node0"])), Some(found.clone()));
    assert_eq!(written(&edited, &with(&found)), whole.status);

    found.pool.as_mut().unwrap().guid += 1;
    assert!(plan(&edited, &with(&found), &site()).is_err());
}
