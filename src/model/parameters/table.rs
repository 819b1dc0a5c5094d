//! The table of all parameters. The parser, the documentation and the error messages all use it.

/// A parameter that the driver supports.
#[derive(Debug, Clone, Copy)]
pub struct Known {
    /// The key in the StorageClass.
    pub key: &'static str,
    /// The allowed values.
    pub values: &'static str,
    /// What the parameter does.
    pub meaning: &'static str,
    /// When the parameter may be set.
    pub given: Given,
    /// Additional text for the documentation; may be empty.
    pub note: &'static str,
}

/// When a parameter may be set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Given {
    /// Only in a StorageClass.
    AtCreation,
    /// In a StorageClass, and later in a VolumeAttributesClass.
    AnyTime,
    /// Only in a VolumeAttributesClass.
    Later,
}

pub(super) const POOL: &str = "pool";
pub(super) const TYPE: &str = "type";
pub(super) const TRANSPORT: &str = "transport";
pub(super) const ATTACH: &str = "attach";
pub(super) const AUTHENTICATION: &str = "authentication";
pub(super) const FS_TYPE: &str = "fsType";
pub(super) const K8S_FS_TYPE: &str = "csi.storage.k8s.io/fstype";
pub(super) const BLOCK_SIZE: &str = "volBlockSize";
pub(super) const BLOCK_SIZE_ALIAS: &str = "blocksize";
pub(super) const MKFS_OPTIONS: &str = "mkfsOptions";
pub(super) const COMPRESSION: &str = "compression";
pub(super) const PROVISIONING: &str = "provisioning";
pub(super) const RECLAIM_POLICY: &str = "reclaimPolicy";
pub(super) const SYNC: &str = "sync";
pub(super) const LOGBIAS: &str = "logbias";
pub(super) const PRIMARYCACHE: &str = "primarycache";
pub(super) const REFRESERVATION: &str = "refreservation";
pub(super) const READ_IOPS: &str = "readIOPS";
pub(super) const WRITE_IOPS: &str = "writeIOPS";
pub(super) const READ_BANDWIDTH: &str = "readBandwidth";
pub(super) const WRITE_BANDWIDTH: &str = "writeBandwidth";
pub(super) const TRIM_INTERVAL: &str = "trimInterval";
pub(super) const ENCRYPTION: &str = "encryption";
pub(super) const KEY_ROTATION: &str = "keyRotation";
pub(super) const KEY_RETENTION: &str = "keyRetention";
pub(super) const KEEP_DELETED: &str = "keepDeleted";
pub(super) const KEEP_DELETED_KEY: &str = "keepDeletedKey";
pub(super) const REPLICA_POOL: &str = "replicaPool";
pub(super) const REPLICA_HOST: &str = "replicaHost";
pub(super) const REPLICA_INTERVAL: &str = "replicaInterval";
pub(super) const REPLICA_GROUP: &str = "replicaGroup";
pub(super) const CLAIM_NAME: &str = "csi.storage.k8s.io/pvc/name";
pub(super) const CLAIM_NAMESPACE: &str = "csi.storage.k8s.io/pvc/namespace";
pub(super) const PV_NAME: &str = "csi.storage.k8s.io/pv/name";
pub(super) const NETWORKS: &str = "nfsExportCIDRs";
pub(super) const ACCESS: &str = "nfsExportAccessMode";
pub(super) const ROOT_SQUASH: &str = "nfsRootSquash";
pub(super) const UID: &str = "uid";
pub(super) const GID: &str = "gid";
pub(super) const MODE: &str = "mode";

/// All parameters.
pub const TABLE: [Known; 40] = [
    Known {
        key: POOL,
        values: "pools or datasets, such as tank or tank/k8s, with commas; required",
        meaning: "the pool or dataset to create the volume in, or several to choose from",
        given: Given::AtCreation,
        note: "If you list several pools, zvolt chooses the ONLINE or DEGRADED pool with the most unclaimed space. \
                For this choice, thin volumes count with their full size. A clone or restore is created in the \
                pool or dataset of its source, which must be in the list. The name of a pool has up to 63 characters. \
                That of a [dataset](volumes.md#below-a-dataset-of-your-own) has up to 80, without blanks, and is not in `POOL/csi`.",
    },
    Known {
        key: TYPE,
        values: "block (the default) or filesystem",
        meaning: "a zvol over NVMe/TCP, or a dataset over NFS for many writers",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: TRANSPORT,
        values: "nvme-tcp (the default)",
        meaning: "how nodes reach a block volume",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: ATTACH,
        values: "pooled (the default) or per-volume",
        meaning: "whether the volumes of a pool share a connection, or each has its own",
        given: Given::AtCreation,
        note: "For a volume that is created with a replica, the default is per-volume. \
               See [how volumes are attached](direct-attach.md#pooled-and-per-volume).",
    },
    Known {
        key: AUTHENTICATION,
        values: "chap, mutual-chap or tls",
        meaning: "how nodes authenticate; tls also encrypts the connection",
        given: Given::AtCreation,
        note: "See [encryption on the network](access.md#on-the-network).",
    },
    Known {
        key: FS_TYPE,
        values: "ext4 (the default) or xfs; zfs or nfs for a volume of type filesystem",
        meaning: "the filesystem to create on a block volume",
        given: Given::AtCreation,
        note: "With `zfs` or `nfs`, you can leave out `type: filesystem`.",
    },
    Known {
        key: K8S_FS_TYPE,
        values: "as fsType",
        meaning: "the Kubernetes name for fsType",
        given: Given::AtCreation,
        note: "Use this name on Kubernetes: kubelet has to know the filesystem type to apply a pod's fsGroup, and \
                reads it only here.",
    },
    Known {
        key: BLOCK_SIZE,
        values: "a power of two from 512 to 16M; 16k is the default of zvols",
        meaning: "the volblocksize of a zvol, or the recordsize of a dataset",
        given: Given::AtCreation,
        note: "Clones and restores of a zvol inherit it, and a zvol's capacity is rounded up to it. Sizes above 128k need the pool \
               feature `large_blocks`, which new pools have. OpenZFS 2.1 refuses sizes above 1M, unless you raise its module parameter \
               `zfs_max_recordsize`.",
    },
    Known {
        key: BLOCK_SIZE_ALIAS,
        values: "as volBlockSize",
        meaning: "an alias for volBlockSize",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: MKFS_OPTIONS,
        values: "ext4: -m -i -I -N -O -E; xfs: -m -i -n -s -d -l, as mkfs has them",
        meaning: "options for mkfs; ignored for clones, restores and raw volumes",
        given: Given::AtCreation,
        note: "See [filesystems](#filesystems).",
    },
    Known {
        key: COMPRESSION,
        values: "on, off, lz4, lzjb, zle, gzip[-1..9], zstd[-1..19] or zstd-fast[-N]",
        meaning: "ZFS compression; inherited from the pool when not given",
        given: Given::AnyTime,
        note: "The levels of `zstd-fast-N` are 1 to 10, 20 to 100 in steps of ten, 500 and 1000. `zstd-N-fast` means the same.",
    },
    Known {
        key: PROVISIONING,
        values: "thin (the default) or thick",
        meaning: "whether all of the volume's space is reserved (refreservation)",
        given: Given::AtCreation,
        note: "A thin volume uses space as it is written. It may be larger than the free space, but not larger than \
                the whole pool. A thick volume has all of its space reserved, \
                including the overhead of the pool's layout (raidz padding). When the pool is full, writes to both kinds fail.",
    },
    Known {
        key: RECLAIM_POLICY,
        values: "Delete (the default) or Retain",
        meaning: "whether DeleteVolume destroys the zvol or keeps it",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: SYNC,
        values: "standard, always or disabled",
        meaning: "ZFS sync; default: always (block volumes), standard (filesystem volumes)",
        given: Given::AnyTime,
        note: "`standard` gives a block volume a [write cache](guarantees.md#write-caches), so its pods get I/O errors if the \
               storage host loses power. With `disabled`, a power cut also loses writes that fsync has confirmed. That value is \
               offered only because ZFS has it.",
    },
    Known {
        key: LOGBIAS,
        values: "latency or throughput",
        meaning: "ZFS logbias; inherited from the pool when not given",
        given: Given::AnyTime,
        note: "",
    },
    Known {
        key: PRIMARYCACHE,
        values: "all, metadata or none",
        meaning: "ZFS primarycache; inherited from the pool when not given",
        given: Given::AnyTime,
        note: "",
    },
    Known {
        key: REFRESERVATION,
        values: "auto (thick) or none (thin)",
        meaning: "reserves all of the volume's space, or releases the reservation",
        given: Given::Later,
        note: "",
    },
    Known {
        key: READ_IOPS,
        values: "a number from 10 to 1000000000, such as 500 or 20k, or none",
        meaning: "limits a block volume's read requests per second, on each node",
        given: Given::AnyTime,
        note: "See [limits](performance.md#limit-the-io-of-a-volume).",
    },
    Known {
        key: WRITE_IOPS,
        values: "a number from 10 to 1000000000, such as 500 or 20k, or none",
        meaning: "limits a block volume's write requests per second, on each node",
        given: Given::AnyTime,
        note: "See [limits](performance.md#limit-the-io-of-a-volume).",
    },
    Known {
        key: READ_BANDWIDTH,
        values: "bytes per second from 64Ki to 1Ti, such as 100MB/s or 1.5Gi, or none",
        meaning: "limits a block volume's bytes read per second, on each node",
        given: Given::AnyTime,
        note: "See [limits](performance.md#limit-the-io-of-a-volume).",
    },
    Known {
        key: WRITE_BANDWIDTH,
        values: "bytes per second from 64Ki to 1Ti, such as 100MB/s or 1.5Gi, or none",
        meaning: "limits a block volume's bytes written per second, on each node",
        given: Given::AnyTime,
        note: "See [limits](performance.md#limit-the-io-of-a-volume).",
    },
    Known {
        key: TRIM_INTERVAL,
        values: "a time from 30s to 90d, such as 12h or 7d, or off; 1d is the default",
        meaning: "how often the space of deleted files goes back to the pool",
        given: Given::AnyTime,
        note: "See [trim](space.md#trim). Raw volumes and volumes of type filesystem ignore it.",
    },
    Known {
        key: ENCRYPTION,
        values: "transit, transit/KEY, kv, kv/PATH or file/NAME",
        meaning: "encrypts the volume, with keys from OpenBao or a key file",
        given: Given::AtCreation,
        note: "See [encryption](access.md#at-rest).",
    },
    Known {
        key: KEY_ROTATION,
        values: "1 to 63 letters, digits, '.', '-' and '_', such as a date",
        meaning: "gives an encrypted volume a new key whenever the value changes",
        given: Given::Later,
        note: "See [encryption](access.md#at-rest).",
    },
    Known {
        key: KEY_RETENTION,
        values: "hours or days, up to 9999, such as 36h or 30d; 0d is the default",
        meaning: "how long a replaced key is kept, so that older replicas can be opened",
        given: Given::AnyTime,
        note: "See [encryption](access.md#keys-for-backups).",
    },
    Known {
        key: KEEP_DELETED,
        values: "a time up to 9999 days, such as 12h or 7d, or off (the default)",
        meaning: "how long a deleted volume can be restored from the trash",
        given: Given::AtCreation,
        note: "See [the trash](space.md#the-trash).",
    },
    Known {
        key: KEEP_DELETED_KEY,
        values: "a time up to 9999 days, such as 12h or 30d, or off (the default)",
        meaning: "how long the key of a deleted volume is kept, for its backups",
        given: Given::AtCreation,
        note: "See [encryption](access.md#keys-for-backups).",
    },
    Known {
        key: REPLICA_POOL,
        values: "one pool or dataset, such as tank or tank/k8s, or none (the default)",
        meaning: "keeps a replica of the volume in this pool of another storage host",
        given: Given::AnyTime,
        note: "See [replicas](replicas.md). A change to `none` destroys the replica.",
    },
    Known {
        key: REPLICA_HOST,
        values: "the node ID of one storage host, or any (the default)",
        meaning: "the storage host of the replica; it may be the volume's own",
        given: Given::AnyTime,
        note: "",
    },
    Known {
        key: REPLICA_INTERVAL,
        values: "a time from 30s to 90d, such as 90s or 1h30m; 5m is the default",
        meaning: "how often the replica is updated",
        given: Given::AnyTime,
        note: "",
    },
    Known {
        key: REPLICA_GROUP,
        values: "1 to 63 letters, digits, '.', '-' and '_', or none (the default)",
        meaning: "volumes of a namespace with the same group are copied as of one moment",
        given: Given::AnyTime,
        note: "A new volume of a group goes to the pool that has the others, whatever the parameter `pool` says.",
    },
    Known {
        key: NETWORKS,
        values: "networks such as 10.0.0.0/24, with commas; required on an open host",
        meaning: "the networks from which a filesystem volume can be mounted",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: ACCESS,
        values: "rw (the default) or ro",
        meaning: "whether nodes may write to a filesystem volume",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: ROOT_SQUASH,
        values: "true (the default) or false",
        meaning: "whether root in a pod is squashed on a filesystem volume",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: UID,
        values: "a number; 0 is the default",
        meaning: "the owner of the root directory of a filesystem volume",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: GID,
        values: "a number; 0 is the default",
        meaning: "the group of the root directory of a filesystem volume",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: MODE,
        values: "three or four octal digits; 0777 is the default",
        meaning: "the permissions of the root directory of a filesystem volume",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: CLAIM_NAME,
        values: "a name",
        meaning: "set by the provisioner (--extra-create-metadata); stored with the volume",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: CLAIM_NAMESPACE,
        values: "a name",
        meaning: "set by the provisioner; stored with the volume",
        given: Given::AtCreation,
        note: "",
    },
    Known {
        key: PV_NAME,
        values: "a name",
        meaning: "set by the provisioner; not used",
        given: Given::AtCreation,
        note: "",
    },
];

/// Formats the table as text with at most 80 columns.
pub fn help() -> String {
    let mut text = String::from("StorageClass parameters:\n");
    for Known {
        key,
        values,
        meaning,
        ..
    } in TABLE
    {
        text.push_str(&format!("    {key}\n        {meaning}\n        {values}\n"));
    }
    text
}
