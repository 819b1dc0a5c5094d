//! Parameters as people write them.

use super::*;

/// Splits `key=value;key=value`.
fn map(text: &str) -> HashMap<String, String> {
    let pairs = text.split(';').filter_map(|pair| pair.split_once('='));
    pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
}

#[track_caller]
fn parse(text: &str) -> Parameters {
    Parameters::parse(&map(text)).unwrap_or_else(|error| panic!("{text}: {error}"))
}

#[track_caller]
fn assert_faults(faults: &BadParameters, expected: &[(&str, &str)]) {
    assert_eq!(faults.0.len(), expected.len(), "{faults}");
    for (key, words) in expected {
        let is_it = |fault: &BadParameter| fault.key == *key && fault.problem.contains(words);
        assert!(faults.0.iter().any(is_it), "{key}, {words}: {faults}");
    }
}

#[track_caller]
fn assert_refused(text: &str, expected: &[(&str, &str)]) {
    assert_faults(&Parameters::parse(&map(text)).expect_err(text), expected);
}

const BLOCK: &str = "pool=tank";
const SHARED: &str = "pool=tank;type=filesystem;nfsExportCIDRs=10.0.0.0/24";

#[test]
fn other_spellings_mean_the_same_as_the_documented_ones() {
    for (base, typed, documented) in [
        ("", " POOL = tank\n", BLOCK),
        ("", "PoolName=tank", BLOCK),
        ("", "democratic-csi.org/zfs/datasetParentName=tank", BLOCK),
        (
            BLOCK,
            "Type=Block;TRANSPORT=NVMe-TCP;attach=Pooled",
            "attach=pooled",
        ),
        (BLOCK, "fstype=XFS", "fsType=xfs"),
        (BLOCK, "Compression= LZ4 ", "compression=lz4"),
        (BLOCK, "compression=true", "compression=on"),
        (BLOCK, "compression=No", "compression=off"),
        (BLOCK, "zvolCompression=gzip-6", "compression=gzip"),
        (BLOCK, "zvolCompression=;zvolDedup=", ""),
        (
            BLOCK,
            "sync=Always;logBias=LATENCY",
            "sync=always;logbias=latency",
        ),
        (BLOCK, "reclaimpolicy=retain", "reclaimPolicy=Retain"),
        (BLOCK, "thinprovision=no", "provisioning=thick"),
        (
            BLOCK,
            "thinProvision=YES;provisioning=Thin",
            "provisioning=thin",
        ),
        (BLOCK, "zvolEnableReservation=true", "provisioning=thick"),
        (
            BLOCK,
            "zvolBlocksize=8K;VOLBLOCKSIZE=8192",
            "volBlockSize=8k",
        ),
        (BLOCK, "dedup=off;shared=yes;quotatype=refquota", ""),
        (BLOCK, "detachedVolumesFromSnapshots=false", ""),
        (BLOCK, "encrypted=true", "encryption=transit"),
        (BLOCK, "encrypted=false;encryption=Off;nvmeTLS=false", ""),
        (BLOCK, "nvmeTLS=true", "authentication=tls"),
        (BLOCK, "keyRetention=30 D", "keyRetention=30d"),
        (BLOCK, "mkfsoptions=-m 1\n", "mkfsOptions=-m 1"),
        (BLOCK, "csi.storage.k8s.io/node-stage-secret-name=s", ""),
        (BLOCK, "fstype=zfs;nfsExportCIDRs=10.0.0.0/24", SHARED),
        (BLOCK, "fsType=NFS;nfsexportcidrs=10.0.0.0/24,", SHARED),
        (
            SHARED,
            "recordsize=1M;nfsTLS=on",
            "volBlockSize=1024k;authentication=tls",
        ),
        (
            SHARED,
            "datasetPermissionsMode=0o770;datasetPermissionsUser=7",
            "mode=770;uid=7",
        ),
        (
            SHARED,
            "mode=02770;nfsExportAccessMode=RO",
            "mode=2770;nfsExportAccessMode=ro",
        ),
        (
            SHARED,
            "nfsExportCIDRs=::/0\n10.0.0.0/8",
            "nfsExportCIDRs=::/0,10.0.0.0/8",
        ),
    ] {
        let with = |more: &str| parse(&format!("{base};{more}"));
        assert_eq!(with(typed), with(documented), "{typed}");
    }
}

#[test]
fn the_names_of_pools_and_keys_keep_their_letter_case() {
    let parsed = parse("pool=Tank;encryption=Transit/MyKey");
    assert_eq!(parsed.pools, ["Tank"]);
    let key = Encryption::TransitKey("MyKey".into());
    assert_eq!(parsed.encryption, Some(key));
}

#[test]
fn another_drivers_name_for_the_pool_takes_the_same_values() {
    let pools = |text: &str| Parameters::parse(&map(text)).ok().map(|p| p.pools);
    for key in ["poolname", "datasetParentName"] {
        assert_eq!(pools(&format!("{key}=tank/k8s")), pools("pool=tank/k8s"));
    }
}

#[test]
fn block_sizes_are_taken_in_all_units_up_to_the_limit_of_zfs() {
    for (spellings, bytes) in [
        ("512,512B,0.5k", 512),
        ("128K,128k,128Ki,128KiB,128 kib,128KB,131072", 128 << 10),
        ("1M,1Mi,1 MiB,1024k,1.0M", 1 << 20),
        ("16M,16384k", 16 << 20),
    ] {
        for (text, base) in spellings.split(',').flat_map(|s| [(s, BLOCK), (s, SHARED)]) {
            let block = parse(&format!("{base};volBlockSize={text}")).block;
            assert_eq!(block, Some(bytes), "{text}");
        }
        assert_eq!(block_bytes(&vol_block_size(bytes)), Some(bytes));
    }
    for text in "32M|1G|128|1.5k|0.50001k|1,024|1 6k|16kk|1e3|.|-16k|1.2.8k".split('|') {
        let class = format!("{BLOCK};blocksize={text}");
        assert_refused(&class, &[("blocksize", "512 to 16M")]);
    }
}

#[test]
fn every_compression_of_zfs_is_taken_and_no_other() {
    let stored = |text: &str| parse_compression(text);
    for name in ["lzjb", "zle", "gzip-1", "gzip-9", "zstd-10", "zstd-19"] {
        assert_eq!(stored(name).as_deref(), Some(name));
    }
    assert_eq!(stored("zstd-fast").as_deref(), Some("zstd-1-fast"));
    let is_level = |level: &u32| stored(&format!("zstd-fast-{level}")).is_some();
    let levels: Vec<u32> = (0..2000).filter(is_level).collect();
    let tens = (20..=100).step_by(10);
    let expected: Vec<u32> = (1..=10).chain(tens).chain([500, 1000]).collect();
    assert_eq!(levels, expected);
    for name in ["gzip-0", "gzip-10", "zstd-20", "lz4-1", "zstd-fast-fast"] {
        assert_eq!(stored(name), None, "{name}");
    }
}

#[test]
fn root_squash_is_a_truth_value_for_new_filesystem_volumes() {
    assert_eq!(parse(SHARED).nfs_root_squash, None);
    for (words, truth) in [("true Yes ON y 1", true), ("False no off N 0", false)] {
        for word in words.split(' ') {
            let parsed = parse(&format!("{SHARED};nfsRootSquash={word}"));
            assert_eq!(parsed.nfs_root_squash, Some(truth), "{word}");
        }
    }
    let class = format!("{SHARED};nfsRootSquash=maybe");
    assert_refused(&class, &[(ROOT_SQUASH, "or false")]);
    assert_refused("pool=a;nfsRootSquash=no", &[(ROOT_SQUASH, "only for")]);
    let later = Changes::parse(&map("nfsRootSquash=no")).unwrap_err();
    assert_faults(&later, &[(ROOT_SQUASH, "cannot be changed")]);
}

#[test]
fn two_spellings_of_a_key_with_different_values_are_refused() {
    assert_refused("pool=a;Pool=b", &[(POOL, "Pool is \"b\"")]);
    assert_refused("pool=a;poolname=b", &[(POOL, "poolname is \"b\"")]);
    assert_refused(
        "pool=a;provisioning=thick;thinprovision=yes;encryption=kv;encrypted=no",
        &[(PROVISIONING, "thinprovision"), (ENCRYPTION, "encrypted")],
    );
}

#[test]
fn one_error_has_every_fault_with_what_to_write() {
    assert_refused(
        "fstype=btrfs;recordsize=4k;dedup=on;encryption=on;keyformat=raw;compresion=lz4;vol_block_size=4k;\
         thinprovision=maybe;refreservation=auto;mountOptions=ro;sync=;colour=blue",
        &[
            (POOL, "is missing"),
            ("fstype", "write ext4"),
            ("recordsize", "write volBlockSize"),
            ("dedup", "zfs set"),
            (ENCRYPTION, "write transit"),
            ("keyformat", "write encryption"),
            ("compresion", "did you mean compression?"),
            ("vol_block_size", "did you mean volBlockSize?"),
            ("thinprovision", "true or false"),
            (REFRESERVATION, "provisioning: thick"),
            ("mountOptions", "field of the StorageClass"),
            (SYNC, "is empty"),
            ("colour", "use one of pool"),
        ],
    );
    assert_refused(
        "pool=a;type=block;fsType=zfs",
        &[(FS_TYPE, "type: filesystem")],
    );
    assert_refused("pool=a;type=filesytem;uid=1", &[(TYPE, "or filesystem")]);
}

#[test]
fn changes_are_read_in_the_same_way() {
    let typed = Changes::parse(&map("Compress=ZSTD-19; Refreservation = Auto"));
    let documented = Changes::parse(&map("compression=zstd-19;refreservation=auto"));
    assert_eq!(typed.unwrap(), documented.unwrap());
    assert_faults(
        &Changes::parse(&map(
            "thinprovision=yes;recordsize=1M;synk=always;logbias=x",
        ))
        .unwrap_err(),
        &[
            ("thinprovision", "refreservation: none"),
            ("recordsize", "cannot be changed"),
            ("synk", "did you mean sync?"),
            (LOGBIAS, "latency or throughput"),
        ],
    );
}

#[test]
fn the_manual_names_every_foreign_key_that_is_taken() {
    let page = include_str!("../../../docs/import.md");
    for key in foreign::accepted_keys() {
        assert!(page.contains(&format!("`{key}")), "{key}");
    }
}
