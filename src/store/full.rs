//! Objects in which every field differs from its default, to test that a store keeps all fields. A new field of the
//! model must be added here, or this module does not compile.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::time;
use crate::model::access::AccessMode;
use crate::model::authentication::{Authentication, Guest, Method};
use crate::model::failover_check;
use crate::model::healing::{Cause, MountFault, Restarts};
use crate::model::host_access::{AccessLevel, AccessStatus, Gap, gap};
use crate::model::io_limits::IoLimits;
use crate::model::names::host_nqn;
use crate::model::pool::{Importer, Pool, PoolOwnership, PoolSpec};
use crate::model::snapshot::{
    self, MemberSpec, MemberStatus, Snapshot, SnapshotKind, SnapshotSpec, SnapshotState,
    SnapshotStatus,
};
use crate::model::storage_node::{
    CopyEndpoint, DrainIntent, PoolProgress, PoolStatus, StorageNode, StorageNodeSpec,
    StorageNodeStatus,
};
use crate::model::volume::NamespaceAdmission;
use crate::model::volume::copies::{
    Arrival, ArrivalKind, ArrivalStatus, CopySpace, CopyState, CopyStatus, MovePhase, MoveStatus,
    Place, Progress,
};
use crate::model::volume::failover::{self, FailoverIntent, PodRestart, Turn};
use crate::model::volume::{
    self, Admission, AttachMode, BlockTransport, Claim, Condition, DeletionPolicy, DirectAdmission,
    FsType, MappedInitiator, Metadata, Provenance, Provisioning, State, Tuning, Volume, VolumeMode,
    VolumeSpec, VolumeStatus, VolumeType, WriteProtect,
};
use crate::model::volume_import::{
    ImportState, VolumeImport, VolumeImportSpec, VolumeImportStatus,
};
use crate::model::workload::PodRef;

fn metadata(name: &str, finalizer: Option<&str>) -> Metadata {
    Metadata {
        name: name.into(),
        finalizers: finalizer.into_iter().map(str::to_owned).collect(),
        ..Metadata::default()
    }
}

fn conditions() -> Vec<Condition> {
    vec![Condition {
        kind: "Ready".into(),
        status: "True".into(),
        reason: volume::reason::RECONCILED.into(),
        message: "all is well".into(),
        last_transition_time: time::now(),
        observed_generation: 1,
    }]
}

fn tuning() -> Tuning {
    Tuning {
        compression: "zstd-3-fast".into(),
        sync: "always".into(),
        logbias: "throughput".into(),
        primarycache: "metadata".into(),
        provisioning: Provisioning::Thick,
        key_rotation: "2026-12".into(),
        key_retention: "30d".into(),
        keep_deleted: "7d".into(),
        keep_deleted_key: "30d".into(),
        replica_pool: "backup/k8s".into(),
        replica_host: "storage1".into(),
        replica_interval: "90s".into(),
        trim_interval: "7d".into(),
        replica_group: "db".into(),
        io_limits: IoLimits {
            read_iops: 2000,
            write_iops: 500,
            read_bandwidth: 8 << 30,
            write_bandwidth: 50 << 20,
        },
    }
}

fn admission() -> NamespaceAdmission {
    NamespaceAdmission {
        initiator_id: host_nqn("node0"),
        target_nqn: "nqn.2026-11.uk.co.randomvariable.csi.zfs:pooled".into(),
        nsid: u32::MAX,
        device_uuid: Some(Uuid::from_u128(5)),
        device_guid: Some("fedcba9876543210fedcba9876543210".into()),
        portal: Some("192.0.2.1:4420".into()),
        authentication: Authentication::parse("mutual-chap/2026-12/0123abcd"),
        guest: Some(Guest { pool: u64::MAX }),
    }
}

fn place(node: &str) -> Place {
    Place {
        node: node.into(),
        base: "backup/k8s".into(),
    }
}

/// A Volume.
pub fn volume(name: &str) -> Volume {
    Volume {
        metadata: metadata(name, Some(volume::FINALIZER)),
        spec: VolumeSpec {
            provenance: Provenance::Imported,
            backend_path: "tank/old/data".into(),
            deletion_policy: DeletionPolicy::Retain,
            pool: "tank".into(),
            base_dataset: Some("tank/k8s".into()),
            capacity: 1 << 40,
            volume_type: VolumeType::Filesystem,
            fs_type: FsType::Xfs,
            vol_block_size: "16k".into(),
            volume_mode: VolumeMode::Block,
            wants_filesystem: true,
            tuning: tuning(),
            tuning_before: Some(tuning()),
            mkfs_options: vec!["-i".into(), "8192".into()],
            encryption_key_ref: Some("transit/key".into()),
            transport: BlockTransport::NvmeTcp,
            attach: AttachMode::Pooled,
            authentication: Some(Method::MutualChap),
            owner_node: "storage0.example".into(),
            network_domain: Some("Rack_1.a".into()),
            vol_name: "A name, by CSI".into(),
            volume_id: name.into(),
            source_snapshot_id: Some("pvc-1@snapshot-1".into()),
            source_volume_id: Some("pvc-1".into()),
            nfs_export_cidrs: vec!["10.0.0.0/8".into(), "fd00::/8".into()],
            nfs_export_access_mode: "ro".into(),
            nfs_root_user: volume::NfsRootUser::Owner,
            root_directory: volume::RootDirectory {
                uid: 1000,
                gid: 2000,
                mode: 0o2770,
            },
            claim: Some(Claim {
                namespace: "default".into(),
                name: "claim.1".into(),
            }),
            replica: Some(place("storage1")),
            move_to: Some(place("storage2")),
            failovers: vec![failover(name)],
            arrival: Some(Arrival {
                number: 2,
                kind: ArrivalKind::Failover,
                from: vec![place("storage1")],
                hosts_off: vec!["storage1".into()],
                as_of: Some(time::now()),
                has_snapshots: true,
                former_admissions: vec![Admission::Namespace(admission())],
            }),
            resyncs: 3,
        },
        status: VolumeStatus {
            conditions: conditions(),
            state: State::ReadyToPublish,
            observed_generation: 1,
            target_nqn: Some(format!("nqn.2026-11.uk.co.randomvariable.csi.zfs:{name}")),
            other_portals: vec!["10.1.0.1:4420".into()],
            portal: Some("[fd00::1]:4420".into()),
            device_guid: Some("0123456789abcdef0123456789abcdef".into()),
            device_uuid: Some(Uuid::from_u128(1)),
            export_path: Some("storage0:/tank/csi/fs/x".into()),
            mapped_initiators: vec![MappedInitiator {
                node_name: "node0".into(),
                initiator_id: host_nqn("node0"),
                attached_at: time::now(),
                read_only: true,
                access_mode: AccessMode::MultiNodeReaderOnly,
                direct: Some(DirectAdmission {
                    id: "5f0c".into(),
                    pod: PodRef {
                        namespace: "shop".into(),
                        name: "db-0".into(),
                        uid: "77".into(),
                    },
                    ending: true,
                    addresses: vec!["192.0.2.1".into(), "2001:db8::1".into()],
                    fault: Some(Box::new(MountFault {
                        cause: Cause::DeviceGone,
                        since: time::now(),
                        pods: vec![PodRef {
                            namespace: "shop".into(),
                            name: "db-0".into(),
                            uid: "77".into(),
                        }],
                    })),
                }),
            }],
            restarts: Some(Box::new(Restarts {
                count: 2,
                last: time::now(),
            })),
            published_initiators: vec![host_nqn("node0")],
            admissions: vec![Admission::Namespace(admission())],
            key_status: Some("Available".into()),
            zvol_path: Some("/dev/zvol/tank/csi/block/x".into()),
            dataset_path: Some("tank/csi/block/x".into()),
            actual_capacity: Some(1 << 40),
            pool_guid: Some(u64::MAX.to_string()),
            filesystem_uuid: Some(Uuid::from_u128(2)),
            probe: Some(Box::new(volume::conversion::Probe {
                generation: 2,
                fs_type: Some(FsType::Xfs),
                uuid: Some(Uuid::from_u128(2)),
                other_content: "unknown data".into(),
                mount_stamp: Some("7".into()),
                may_be_mounted: true,
            })),
            write_protect: WriteProtect::Changing,
            was_ready: true,
            replicated_at: Some("2026-12-24T00:00:00.123Z".into()),
            copies: vec![CopyStatus {
                place: place("storage1"),
                state: CopyState::Diverged,
                as_of: Some(time::now()),
                group: "db".into(),
                progress: Some(Progress {
                    done_bytes: 1 << 30,
                    total_bytes: 1 << 40,
                }),
                sent_bytes: 1 << 41,
                space: Some(CopySpace {
                    data_bytes: 1 << 40,
                    missing_bytes: 1 << 35,
                }),
                key_version: Some(4),
                has_paths: true,
                obstacle: "the key is not loaded".into(),
                message: "the pool is full".into(),
            }],
            moving: Some(MoveStatus {
                to: place("storage2"),
                phase: MovePhase::AwaitingDetach,
                message: "node0 is attached".into(),
                admissions: vec![admission()],
            }),
            arrival: ArrivalStatus {
                number: 2,
                snapshots: vec![u64::MAX.to_string()],
            },
            resyncs: 3,
        },
    }
}

/// A Snapshot.
pub fn snapshot(name: &str) -> Snapshot {
    Snapshot {
        metadata: metadata(name, Some(snapshot::FINALIZER)),
        spec: SnapshotSpec {
            has_moved: true,
            snap_name: "A name, by CSI".into(),
            kind: SnapshotKind::Group,
            owner_node: "storage0".into(),
            pool: "tank".into(),
            pool_guid: u64::MAX.to_string(),
            members: vec![MemberSpec {
                volume_id: "pvc-1".into(),
                volume_uid: Uuid::from_u128(3).to_string(),
                dataset_path: "tank/csi/block/pvc-1".into(),
                volume_mode: VolumeMode::Block,
                fs_type: FsType::Xfs,
                filesystem_uuid: Some(Uuid::from_u128(4)),
                vol_block_size: "128k".into(),
                encryption_key_ref: Some("file/2026".into()),
                nfs_root_user: volume::NfsRootUser::Root,
            }],
        },
        status: SnapshotStatus {
            conditions: conditions(),
            state: SnapshotState::Ready,
            members: vec![MemberStatus {
                volume_id: "pvc-1".into(),
                snapshot_path: "tank/csi/block/pvc-1@snapshot-1.01234567".into(),
                guid: u64::MAX.to_string(),
                created: 1_800_000_000,
                size: 1 << 40,
            }],
            was_ready: true,
        },
    }
}

/// A Pool.
pub fn pool(name: &str) -> Pool {
    Pool {
        metadata: metadata(name, None),
        spec: PoolSpec {
            pool_guid: u64::MAX.to_string(),
            owner_node: "Storage_0.example".into(),
            hosts: vec!["Storage_1.example".into()],
        },
        status: PoolOwnership {
            name: "tank".into(),
            node: "Storage_1.example".into(),
            since: time::now(),
            tenure: 7,
            health: "DEGRADED".into(),
            address: "10.0.0.50/24".into(),
            importer: Some(Importer {
                node: "Storage_0.example".into(),
                since: time::now(),
            }),
        },
    }
}

/// A VolumeImport.
pub fn volume_import(name: &str) -> VolumeImport {
    VolumeImport {
        metadata: metadata(name, None),
        spec: VolumeImportSpec {
            backend_path: "tank/old/data".into(),
            owner_node: "Storage_0.example".into(),
            pool: "tank".into(),
            volume_type: Some(VolumeType::Filesystem),
            capacity: 1 << 30,
            volume_mode: VolumeMode::Block,
            fs_type: Some(FsType::Xfs),
            transport: BlockTransport::NvmeTcp,
            nfs_export_cidrs: vec!["10.0.0.0/24".into()],
            nfs_root_squash: Some(false),
            nfs_export_access_mode: "ro".into(),
            deletion_policy: DeletionPolicy::Retain,
            claim: Some(Claim {
                namespace: "shop".into(),
                name: "db".into(),
            }),
            storage_class_name: "old".into(),
        },
        status: VolumeImportStatus {
            conditions: conditions(),
            state: ImportState::Failed,
            observed_generation: 1,
            volume_handle: "import-data".into(),
            volume_ref: "import-data".into(),
            actual_capacity: Some(1 << 30),
        },
    }
}

/// A StorageNode.
pub fn storage_node(name: &str) -> StorageNode {
    StorageNode {
        metadata: metadata(name, None),
        spec: StorageNodeSpec {
            node_name: "Storage_0.example".into(),
            failover_checks: vec![failover_check::Check {
                id: "1".into(),
                requested_at: time::now(),
                is_dry_run: true,
                volumes: vec![failover_check::Candidate {
                    name: "v".into(),
                    pool: "tank".into(),
                    arrival: 2,
                    from: vec![place("storage1")],
                    hosts_off: vec!["storage1".into()],
                    as_of: Some(time::now()),
                    rebuilt: "{}".into(),
                }],
            }],
            unschedulable: true,
            drain: Some(DrainIntent {
                uid: "uid-of-a-host".into(),
                pool: Some("tank/k8s".into()),
                node: Some("storage1".into()),
            }),
        },
        status: StorageNodeStatus {
            pools: vec![PoolStatus {
                name: "tank".into(),
                guid: u64::MAX.to_string(),
                health: "DEGRADED".into(),
                available: 1 << 50,
                used: 1 << 40,
                size: 1 << 51,
                commit_limit: Some(1 << 52),
                tenure: 7,
                since: time::now(),
                address: "10.0.0.50/24".into(),
                cost_of_gib: BTreeMap::from([(16 << 10, 3 << 29), (128 << 10, 1 << 30)]),
                datasets: Some(vec![crate::model::storage_node::DatasetSpace {
                    name: "tank/k8s".into(),
                    available: 1 << 40,
                    used: 1 << 30,
                }]),
            }],
            network_domain: Some("Rack_1.a".into()),
            controller_range: Some(15),
            failovers: Some(failover_check::FailoverReport {
                results: vec![failover_check::CheckResult {
                    id: "1".into(),
                    obstacles: vec![failover_check::Obstacle {
                        name: "v".into(),
                        message: "the pool is full".into(),
                    }],
                }],
                forgotten: vec![failover_check::Forgotten {
                    name: "v".into(),
                    uid: "uid-of-a-volume".into(),
                    pool: "tank".into(),
                    arrival: 1,
                }],
                boot: "id-of-a-boot".into(),
                unconfirmed: vec!["uid-of-a-volume".into()],
            }),
            portals: vec!["[fd00::1]:4420".into()],
            standby: vec![u64::MAX.to_string()],
            access: Some(AccessStatus {
                mode: AccessLevel::Tls,
                key: "a2V5".into(),
                addresses: vec!["[fd00::1]:4419".into()],
                gaps: vec![Gap {
                    reason: gap::OLD_KEYS.into(),
                    message: "node0 has not switched".into(),
                }],
            }),
            changed_blocks: Some(CopyEndpoint {
                key: "a2V5".into(),
                addresses: vec!["[fd00::1]:4417".into()],
            }),
            copies: Some(CopyEndpoint {
                key: "a2V5".into(),
                addresses: vec!["[fd00::1]:4418".into()],
            }),
            progress: vec![PoolProgress {
                guid: "77".into(),
                count: 12,
                log_worked_in: Some("boot".into()),
            }],
            observed_at: time::now(),
        },
    }
}

fn failover(name: &str) -> FailoverIntent {
    FailoverIntent {
        requested_at: time::now(),
        members: vec![failover::Member {
            name: name.into(),
            uid: "uid-of-a-volume".into(),
            from: place("storage0"),
            to: place("storage1"),
            arrival: 3,
            as_of: Some(time::now()),
            rebuilt: "{}".into(),
        }],
        hosts_off: vec!["storage0".into()],
        last_reports: vec![time::now()],
        is_forced: true,
        is_reassigned: true,
        pods: vec![PodRestart {
            pod: PodRef {
                namespace: "default".into(),
                name: "db-0".into(),
                uid: "uid-of-a-pod".into(),
            },
            turn: Turn::Afterwards,
            volumes: vec![name.into()],
        }],
    }
}
