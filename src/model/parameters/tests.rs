use super::*;

fn parse(given: &[(&str, &str)]) -> Result<Parameters, BadParameter> {
    let mut map = HashMap::from([(POOL.to_owned(), "tank".to_owned())]);
    map.extend(
        given
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned())),
    );
    Parameters::parse(&map).map_err(only_fault)
}

fn only_fault(mut faults: BadParameters) -> BadParameter {
    assert_eq!(faults.0.len(), 1, "{faults}");
    faults.0.remove(0)
}

#[test]
fn only_the_pool_is_required() {
    let parsed = parse(&[]).unwrap();
    assert_eq!(
        (parsed.pools, parsed.block),
        (vec!["tank".to_owned()], None)
    );
    assert_eq!((parsed.fs_type, parsed.tuning), (None, Tuning::default()));
    let missing = Parameters::parse(&HashMap::new()).unwrap_err();
    assert_eq!(only_fault(missing).key, POOL);
}

#[test]
fn the_help_names_every_parameter_and_fits_a_terminal() {
    let text = help();
    assert!(TABLE.iter().all(|known| text.contains(known.key)));
    assert!(
        text.lines().all(|line| line.chars().count() <= 80),
        "{text}"
    );
}

#[test]
fn an_unknown_parameter_is_rejected_with_a_list_of_the_known_ones() {
    let error = parse(&[("colour", "blue")]).unwrap_err().to_string();
    assert!(error.contains("colour"), "{error}");
    for known in TABLE.iter().filter(|known| known.given != Given::Later) {
        assert!(error.contains(known.key), "{error}");
    }
    let hostile = parse(&[("a\nb\0", "x")]).unwrap_err().to_string();
    assert!(
        !hostile.contains('\n') && !hostile.contains('\0'),
        "{hostile}"
    );
}

#[test]
fn a_volume_with_authentication_has_a_connection_of_its_own() {
    let pool = (POOL, "tank");
    let parsed = parse(&[pool, (AUTHENTICATION, "chap")]).unwrap();
    assert_eq!(parsed.attach, AttachMode::PerVolume);
    let shared = [pool, (TYPE, "filesystem"), (NETWORKS, "10.0.0.0/24")];
    assert!(parse(&[&shared[..], &[(AUTHENTICATION, "tls")]].concat()).is_ok());
    for refused in [
        [&shared[..], &[(AUTHENTICATION, "chap")]].concat(),
        vec![pool, (AUTHENTICATION, "tls"), (ATTACH, "pooled")],
    ] {
        assert_eq!(parse(&refused).unwrap_err().key, AUTHENTICATION);
    }
}

#[test]
fn an_invalid_value_is_rejected_with_its_key() {
    for (key, value) in [
        (POOL, ""),
        (POOL, "a/csi"),
        (POOL, "../x"),
        (POOL, "1pool"),
        (POOL, "a\0"),
        (POOL, "a b"),
        (POOL, "mirror"),
        (POOL, "raidz2"),
        (POOL, "log"),
        (POOL, &"p".repeat(64)),
        (NETWORKS, "10.0.0.0/24"),
        (UID, "0"),
        (TYPE, "file"),
        (TRANSPORT, "iscsi"),
        (ATTACH, "warm"),
        (AUTHENTICATION, "none"),
        (FS_TYPE, "btrfs"),
        (K8S_FS_TYPE, ""),
        (BLOCK_SIZE, "3k"),
        (BLOCK_SIZE, "32m"),
        (BLOCK_SIZE, "256"),
        (BLOCK_SIZE, "k"),
        (BLOCK_SIZE, ""),
        (BLOCK_SIZE, "+16k"),
        (BLOCK_SIZE, "99999999999999999999g"),
        (BLOCK_SIZE, "18446744073709551615g"),
        (BLOCK_SIZE_ALIAS, "16q"),
        (MKFS_OPTIONS, ""),
        (MKFS_OPTIONS, "-d name=/dev/sda"),
        (COMPRESSION, "best"),
        (COMPRESSION, "zstd-20"),
        (COMPRESSION, "zstd-0"),
        (COMPRESSION, "zstd-fast-"),
        (COMPRESSION, "lz4,off"),
        (CLAIM_NAME, "A\n"),
        (PV_NAME, "../x"),
        (PV_NAME, "a..b"),
        (PV_NAME, "a-"),
    ] {
        assert_eq!(parse(&[(key, value)]).unwrap_err().key, key, "{value:?}");
    }
    assert!(
        parse(&[(COMPRESSION, &"x".repeat(MAP_MAX))])
            .unwrap_err()
            .problem
            .contains("4096")
    );
}

#[test]
fn block_sizes_have_one_canonical_form() {
    for (text, form) in [
        ("16k", "16k"),
        ("16384", "16k"),
        ("16K", "16k"),
        ("512", "512"),
        ("128k", "128k"),
        ("0001k", "1k"),
    ] {
        for key in [BLOCK_SIZE, BLOCK_SIZE_ALIAS] {
            let block = parse(&[(key, text)]).unwrap().block.unwrap();
            assert_eq!(vol_block_size(block), form);
            assert_eq!(block_bytes(form), Some(block));
        }
    }
}

#[test]
fn two_names_of_one_parameter_must_agree() {
    let same = parse(&[
        (FS_TYPE, "xfs"),
        (K8S_FS_TYPE, "xfs"),
        (BLOCK_SIZE, "8k"),
        (BLOCK_SIZE_ALIAS, "8192"),
    ])
    .unwrap();
    assert_eq!((same.fs_type, same.block), (Some(FsType::Xfs), Some(8192)));
    assert_eq!(
        parse(&[(FS_TYPE, "xfs"), (K8S_FS_TYPE, "ext4")])
            .unwrap_err()
            .key,
        FS_TYPE
    );
    assert_eq!(
        parse(&[(BLOCK_SIZE, "8k"), (BLOCK_SIZE_ALIAS, "16k")])
            .unwrap_err()
            .key,
        BLOCK_SIZE
    );
}

#[test]
fn compressions_are_named_as_in_the_volume_api() {
    for text in [
        "on",
        "off",
        "lz4",
        "gzip",
        "zstd",
        "zstd-1",
        "zstd-9",
        "zstd-3-fast",
    ] {
        let tuning = parse(&[(COMPRESSION, text)]).unwrap().tuning;
        assert_eq!(tuning.compression, text);
    }
    assert_eq!(
        parse(&[(COMPRESSION, "zstd-fast-3")])
            .unwrap()
            .tuning
            .compression,
        "zstd-3-fast"
    );
}

#[test]
fn a_change_keeps_the_properties_that_are_not_given() {
    let before = Tuning {
        compression: "lz4".into(),
        sync: "always".into(),
        ..Tuning::default()
    };
    let map = |key: &str, value: &str| HashMap::from([(key.to_owned(), value.to_owned())]);
    let after = |key, value| Changes::parse(&map(key, value)).unwrap().apply(&before);
    assert_eq!(
        after(SYNC, "disabled"),
        Tuning {
            sync: "disabled".into(),
            ..before.clone()
        }
    );
    assert_eq!(
        after(REFRESERVATION, "auto").provisioning,
        Provisioning::Thick
    );
    let lz4 = Changes::parse(&map(COMPRESSION, "lz4")).unwrap();
    assert!(lz4.is_satisfied_by(&before) && !lz4.is_satisfied_by(&Tuning::default()));
    assert!(!lz4.is_empty() && Changes::parse(&HashMap::new()).unwrap().is_empty());
    for (key, value) in [
        (POOL, "tank"),
        (PROVISIONING, "thick"),
        (SYNC, "maybe"),
        (LOGBIAS, ""),
        (PRIMARYCACHE, "all,none"),
        (REFRESERVATION, "1G"),
    ] {
        let error = only_fault(Changes::parse(&map(key, value)).unwrap_err());
        assert!(error.key.contains(key), "{error}");
    }
    assert!(
        parse(&[(REFRESERVATION, "auto")]).is_err(),
        "provisioning says it"
    );
}

#[test]
fn a_filesystem_volume_has_networks_and_an_owner() {
    let with = |given: &[(&str, &str)]| {
        parse(
            &[
                &[(TYPE, "filesystem"), (NETWORKS, "10.0.0.0/24, fd00::/8")],
                given,
            ]
            .concat(),
        )
    };
    assert_eq!(
        parse(&[(TYPE, "filesystem")]).unwrap().sharing.networks,
        OF_NODES
    );
    let sharing = with(&[]).unwrap().sharing;
    assert_eq!(sharing.networks, ["10.0.0.0/24", "fd00::/8"]);
    assert_eq!(sharing.root_directory, RootDirectory::default());
    let given = [(UID, "1000"), (GID, "2000"), (MODE, "2770"), (ACCESS, "ro")];
    let sharing = with(&given).unwrap().sharing;
    let root = &sharing.root_directory;
    assert_eq!((root.uid, root.gid, root.mode), (1000, 2000, 0o2770));
    assert!(sharing.is_read_only);
    for (key, value) in [
        (NETWORKS, "10.0.0.1"),
        (NETWORKS, "*"),
        (NETWORKS, "10.0.0.0/33"),
        (NETWORKS, ""),
        (ACCESS, "rwx"),
        (UID, "-1"),
        (UID, "4294967295"),
        (GID, "root"),
        (MODE, "777777"),
        (MODE, "9"),
    ] {
        assert_eq!(with(&[(key, value)]).unwrap_err().key, key, "{value:?}");
    }
}

#[test]
fn pools_to_choose_from_keep_their_order() {
    assert_eq!(
        parse(&[(POOL, "tank, fast")]).unwrap().pools,
        ["tank", "fast"]
    );
    for bad in ["tank,", ",", "tank,tank", "tank,a//b"] {
        assert_eq!(parse(&[(POOL, bad)]).unwrap_err().key, POOL, "{bad}");
    }
}

#[test]
fn the_claim_needs_both_names() {
    let claim = parse(&[(CLAIM_NAMESPACE, "demo"), (CLAIM_NAME, "data-0")])
        .unwrap()
        .claim
        .unwrap();
    assert_eq!(
        (claim.namespace.as_str(), claim.name.as_str()),
        ("demo", "data-0")
    );
    assert_eq!(parse(&[(CLAIM_NAME, "data-0")]).unwrap().claim, None);
}

#[test]
fn mkfs_options_are_split_into_words_and_checked_for_the_filesystem() {
    let parsed = parse(&[(MKFS_OPTIONS, " -m  1 -i 64k")]).unwrap();
    assert_eq!(parsed.mkfs_options, ["-m", "1", "-i", "64k"]);
    assert_eq!(
        check_mkfs_options(FsType::Ext4, &parsed.mkfs_options),
        Ok(())
    );
    let refused = check_mkfs_options(FsType::Xfs, &parsed.mkfs_options).unwrap_err();
    assert_eq!(refused.key, MKFS_OPTIONS);
    assert!(parse(&[]).unwrap().mkfs_options.is_empty());
}

#[test]
fn replica_parameters_have_one_stored_form_and_need_a_pool() {
    let with = |key: &str, value: &str| parse(&[(REPLICA_POOL, "backup/k8s"), (key, value)]);
    for (texts, stored) in [
        ("30s,0.5m", "30s"),
        ("90s,1m30s", "90s"),
        ("5min,300 Seconds,5m0s", "5m"),
        ("1h30m,1.5h,1 hour 30 min", "90m"),
        ("1w,168h", "7d"),
    ] {
        for text in texts.split(',') {
            let tuning = with(REPLICA_INTERVAL, text).unwrap().tuning;
            assert_eq!(tuning.replica_interval, stored, "{text}");
        }
    }
    for (key, values) in [
        (REPLICA_INTERVAL, ";300;29s;91d;-5m;500ms;m;1h30;1.2.3h;5é"),
        (REPLICA_INTERVAL, "18446744073709551615d"),
        (REPLICA_POOL, ";a,b;tank/csi"),
        (REPLICA_HOST, ";a,b"),
        (REPLICA_GROUP, ";a b"),
    ] {
        for value in values.split(';') {
            assert_eq!(with(key, value).unwrap_err().key, key, "{value}");
        }
    }
    assert_eq!(
        with(REPLICA_POOL, "None").unwrap().tuning,
        Tuning::default()
    );
    assert_eq!(
        parse(&[(REPLICA_GROUP, "db")]).unwrap_err().key,
        REPLICA_POOL
    );
}

#[test]
fn io_limit_of_none_is_accepted_for_a_filesystem() {
    for key in [READ_IOPS, WRITE_IOPS, READ_BANDWIDTH, WRITE_BANDWIDTH] {
        let with = |value: &str| {
            parse(&[
                ("type", "filesystem"),
                (NETWORKS, "10.0.0.0/24"),
                (key, value),
            ])
        };
        assert!(with("None").unwrap().tuning.io_limits.is_empty());
        assert_eq!(with("100k").unwrap_err().key, key);
    }
}
