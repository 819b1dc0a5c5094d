//! Tests of the plans that create and format a new volume.

use super::*;

#[test]
fn a_new_volume_is_observed_then_created_then_made_ready() {
    let volume = new_volume();
    assert_eq!(
        plan(&volume, &seen(None, None), &site()),
        Ok(Plan::ObserveStorage)
    );
    assert_eq!(
        run(&volume, &seen(None, Some(storage(None)))),
        ("agent.create", vec!["store.status", "zfs.create"])
    );
    let created = Dataset {
        format: Format::Pending,
        ..dataset()
    };
    let now = seen(None, Some(storage(Some(created))));
    assert_eq!(
        run(&volume, &now),
        (
            "agent.create",
            vec![
                "zvol.appear",
                "zvol.format",
                "zfs.record-format",
                "store.status",
            ]
        )
    );
    let status = written(&volume, &now);
    assert_eq!(status.state, State::Ready);
    assert!(status.was_ready);
    assert_eq!(status.portal.as_deref(), Some("192.0.2.1:4420"));
    assert_eq!(
        status.target_nqn, None,
        "an unpublished volume has no target NQN"
    );
    assert_eq!(
        status.zvol_path.as_deref(),
        Some("/dev/zvol/tank/csi/block/v")
    );
    assert_eq!(status.dataset_path.as_deref(), Some("tank/csi/block/v"));
    assert_eq!(status.device_guid, Some(identity().nguid_hex()));
    assert_eq!(status.device_uuid, Some(identity().namespace_uuid));
    assert_eq!(status.filesystem_uuid, Some(identity().filesystem_uuid));
    assert_eq!(status.pool_guid.as_deref(), Some("77"));
    assert_eq!(status.observed_generation, 1);
    assert_eq!(status.conditions[0].reason, reason::RECONCILED);
    let mut ready = volume;
    ready.status = status;
    assert_eq!(
        plan(&ready, &seen(Some(exported(&[])), None), &site()),
        Ok(Plan::Nothing)
    );
}

#[test]
fn creating_a_zvol_also_writes_which_volume_it_belongs_to() {
    let mut volume = new_volume();
    volume.spec.tuning.compression = "zstd-3-fast".into();
    volume.spec.claim = Some(Claim {
        namespace: "shop".into(),
        name: "db".into(),
    });
    let DatasetAct::Create {
        spec,
        provisioning,
        key,
    } = kind::of(&volume).create().unwrap()
    else {
        panic!("expected DatasetAct::Create")
    };
    assert_eq!((provisioning, key), (Provisioning::Thin, None));
    assert_eq!(spec.dataset, "tank/csi/block/v");
    let pair = |k: &str, v: &str| (k.to_owned(), v.to_owned());
    let tuned = pair("compression", "zstd-fast-3");
    assert!(spec.properties.contains(&tuned), "{:?}", spec.properties);
    assert!(
        !spec.properties.iter().any(|(k, _)| k == "refreservation"),
        "a thin volume has no refreservation"
    );
    for (key, value) in [
        ("handle", "v"),
        ("uid", "uid-1"),
        ("name", "v"),
        ("claim", "shop/db"),
        ("fstype", "ext4"),
        ("version", env!("CARGO_PKG_VERSION")),
        ("format", "pending"),
    ] {
        let key = format!("zfs.csi.randomvariable.co.uk:{key}");
        assert!(spec.user_properties.contains(&pair(&key, value)), "{key}");
    }
}

#[test]
fn rule_01_only_the_volumes_own_pending_zvol_is_formatted() {
    let volume = new_volume();
    let with_format = |format: Format, change: fn(&mut Dataset)| {
        let mut found = Dataset {
            format,
            ..dataset()
        };
        change(&mut found);
        seen(None, Some(storage(Some(found))))
    };
    assert!(
        run(&volume, &with_format(Format::Pending, |_| {}))
            .1
            .contains(&"zvol.format")
    );
    let made = Format::Made(FsType::Ext4, Uuid::from_u128(9));
    assert!(
        !run(&volume, &with_format(made.clone(), |_| {}))
            .1
            .contains(&"zvol.format"),
        "a formatted zvol is not formatted again"
    );
    for (what, now) in [
        ("no record", with_format(Format::Absent, |_| {})),
        (
            "a record of a newer version",
            with_format(Format::Unknown("zfs:1".into()), |_| {}),
        ),
        (
            "another filesystem",
            with_format(Format::Made(FsType::Xfs, Uuid::nil()), |_| {}),
        ),
        (
            "a clone",
            with_format(Format::Pending, |d| d.origin = Some("tank/x@s".into())),
        ),
        (
            "another handle",
            with_format(Format::Pending, |d| d.handle = Some("w".into())),
        ),
        (
            "no handle",
            with_format(Format::Pending, |d| d.handle = None),
        ),
        (
            "another volume of this name",
            with_format(Format::Pending, |d| d.uid = Some("uid-0".into())),
        ),
        (
            "no zvol",
            with_format(Format::Pending, |d| d.volsize = None),
        ),
    ] {
        let failure = failure(&volume, &now);
        assert_eq!(
            (failure.reason, failure.class),
            (reason::DATASET_FOREIGN, Class::Permanent),
            "{what}"
        );
    }
    let mut again = ready(&[], &[]);
    again.status.state = State::Error;
    assert_eq!(
        failure(&again, &with_format(Format::Pending, |_| {})).reason,
        reason::DATASET_FOREIGN,
        "a volume that was ever Ready is never formatted"
    );
}

#[test]
fn rule_01_a_raw_volume_is_never_formatted() {
    let mut volume = new_volume();
    volume.spec.volume_mode = VolumeMode::Block;
    let DatasetAct::Create { spec, .. } = kind::of(&volume).create().unwrap() else {
        panic!("expected DatasetAct::Create")
    };
    let record = |key: &str| {
        let key = property_name(key);
        spec.user_properties
            .iter()
            .find(|(k, _)| *k == key)
            .map(|(_, v)| v.as_str())
    };
    assert_eq!(
        (record("format"), record("fstype")),
        (Some("none"), Some("none"))
    );
    let with_record = |format: Format| {
        seen(
            None,
            Some(storage(Some(Dataset {
                format,
                ..dataset()
            }))),
        )
    };
    let now = with_record(Format::Raw);
    assert_eq!(run(&volume, &now).1, ["store.status"]);
    assert_eq!(written(&volume, &now).filesystem_uuid, None);
    // With any other record the zvol is neither formatted nor exported.
    for format in [
        Format::Pending,
        Format::Absent,
        Format::Made(FsType::Ext4, Uuid::from_u128(9)),
        Format::Unknown("zfs:1".into()),
    ] {
        let refused = failure(&volume, &with_record(format.clone()));
        assert_eq!(refused.reason, reason::DATASET_FOREIGN, "{format:?}");
        let command = format!(
            "zfs set zfs.csi.randomvariable.co.uk:format=none {}",
            volume.dataset()
        );
        assert_eq!(
            refused.message.ends_with(&command),
            matches!(format, Format::Made(..))
        );
    }
    volume.spec.volume_mode = VolumeMode::Filesystem;
    let refused = failure(&volume, &now);
    assert_eq!(
        refused.reason,
        reason::DATASET_FOREIGN,
        "a raw zvol is not formatted later"
    );
}

#[test]
fn rule_07_the_size_is_a_multiple_of_the_block_size_and_read_back() {
    let size = |capacity: u64, block: &str| {
        let mut volume = new_volume();
        volume.spec.capacity = capacity;
        volume.spec.vol_block_size = block.into();
        kind::of(&volume).create().map(|act| match act {
            DatasetAct::Create { spec, .. } => (spec.volsize, spec.volblocksize),
            other => panic!("{other:?}"),
        })
    };
    assert_eq!(size(1 << 30, "16k"), Ok((1 << 30, 16384)));
    assert_eq!(size((1 << 30) + 1, "16k"), Ok(((1 << 30) + 16384, 16384)));
    assert_eq!(size(1, ""), Ok((16384, 16384)));
    assert_eq!(size(1000, "512"), Ok((1024, 512)));
    assert_eq!(size(1, "16384k"), Ok((16 << 20, 16 << 20)));
    assert_eq!(size(1, "128K"), Ok((131_072, 131_072)));
    for (capacity, block) in [
        (0, "16k"),
        (u64::MAX, "16k"),
        (1 << 63, "16k"),
        (1, "3k"),
        (1, "256"),
        (1, "32m"),
    ] {
        assert_eq!(
            size(capacity, block).unwrap_err().reason,
            reason::BAD_PROPERTY,
            "{capacity} {block}"
        );
    }
    for block in [
        "k",
        "-1",
        "16 k",
        "1e3",
        "16kk",
        "99999999999999999999g",
        "16384g",
        "é",
    ] {
        assert_eq!(
            size(1, block).unwrap_err().reason,
            reason::BAD_PROPERTY,
            "{block}"
        );
    }
    let larger = Dataset {
        volsize: Some(1 << 31),
        ..dataset()
    };
    let now = seen(None, Some(storage(Some(larger))));
    assert_eq!(
        written(&new_volume(), &now).actual_capacity,
        Some(1 << 31),
        "the status reports the actual size, not the requested one"
    );
}
