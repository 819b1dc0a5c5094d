//! Fuzz targets for messages and on-disk structures: uevents, netlink replies, NVMe replies, superblocks and ZFS labels.

use std::cell::OnceCell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use nix::sys::signal::{SigSet, SigmaskHow};
use uuid::Uuid;

use super::files::with_folder;
use crate::nvme::{self, ConnectOptions, HostIdentity, Transport};
use crate::probe::{self, Content};
use crate::{net, nfsd, uevent, zfs};

/// A datagram of the kernel's uevent socket.
pub fn uevent(data: &[u8]) {
    let Some(event) = uevent::parse(data) else {
        return;
    };
    // Encoding the parsed event again must reproduce the input.
    let mut again = format!("{}@{}\0", event.action, event.devpath);
    for (key, value) in &event.pairs {
        again.push_str(&format!("{key}={value}\0"));
    }
    assert_eq!(again, String::from_utf8_lossy(data));
}

/// A datagram of the kernel's list of TCP connections.
pub fn connections(data: &[u8]) {
    let Ok(part) = net::connections::parse(data) else {
        return;
    };
    // Each connection takes at least 148 bytes: a netlink header, an `inet_diag_msg` and part of a `tcp_info`.
    assert!(part.connections.len() * 148 <= data.len());
    for connection in part.connections {
        assert_eq!(connection.peer, connection.peer.to_canonical());
    }
}

/// The first 4 KiB of a device.
pub fn superblock(data: &[u8]) {
    let mut head = [0; 4096];
    let length = data.len().min(head.len());
    head[..length].copy_from_slice(&data[..length]);
    let content = probe::classify(&head);
    assert_eq!(
        content == Content::Zeros,
        head.iter().all(|byte| *byte == 0),
        "a device with data is not blank"
    );
    if let Content::Filesystem(found) = &content {
        assert!(found.size_bytes >= 512, "{found:?}");
    }
    if probe::find_unfinished_mkfs(&head).is_some() {
        assert!(matches!(content, Content::Foreign(_)), "{content:?}");
    }
}

/// The nvlist in a ZFS vdev label. Needs the ZFS libraries.
pub fn zfs_label(data: &[u8]) {
    // The offset of the nvlist in the first of the four labels. Each label takes a quarter of the file.
    const OFFSET: u64 = 16 << 10;
    const FILE_BYTES: u64 = 1 << 20;
    with_folder(|folder| {
        let path = folder.join("disk");
        fs::write(&path, []).expect("a writable folder");
        let disk = File::options().read(true).write(true).open(&path);
        let disk = disk.expect("a writable file");
        disk.set_len(FILE_BYTES).expect("a writable file");
        let length = data.len().min(64 << 10);
        disk.write_all_at(&data[..length], OFFSET)
            .expect("a writable file");
        // Block signals such as the fuzzer's alarm. If one interrupts `zpool_read_label`, it frees memory that is still being written to.
        // The driver is not affected, because its signal handlers restart the system call.
        let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK);
        let label = zfs::Label::fuzz(&disk);
        mask.and_then(|mask| mask.thread_set_mask())
            .expect("a valid mask");
        if let Some(label) = label {
            assert!(!label.pool.is_empty(), "{label:?}");
        }
    });
}

/// What a discovery controller sends.
pub fn discovery(data: &[u8]) {
    nvme::fuzz_discovery(data);
}

/// Datagrams of the netlink family `nfsd`.
pub fn nfs_requests(data: &[u8]) {
    nfsd::fuzz_requests(data);
}

/// The reply of `/dev/nvme-fabrics` to a connect, and the address of a controller.
pub fn fabrics(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    // Skip addresses with an interface name, which would be looked up on this machine.
    if !text.contains('%')
        && let Some(portal) = nvme::portal(&text)
    {
        let again = format!("traddr={},trsvcid={}", portal.ip(), portal.port());
        assert_eq!(nvme::portal(&again), Some(portal));
    }
    with_folder(|dev| {
        let device = dev.join("nvme-fabrics");
        let options = connect_options();
        // The fake device is a plain file. The request overwrites this padding, and the read then returns the input as the reply.
        let mut content = vec![b' '; request_length(dev, &options)];
        content.extend(data);
        fs::write(&device, content).expect("a writable folder");
        if let Ok(connected) = nvme::connect_once(dev, &options) {
            assert!(
                text.contains("instance=") && text.contains("cntlid="),
                "{connected:?}"
            );
        }
    });
}

/// The length of the request that [`nvme::connect_once`] writes.
fn request_length(dev: &Path, options: &ConnectOptions) -> usize {
    thread_local!(static LENGTH: OnceCell<usize> = const { OnceCell::new() });
    let measure = || {
        let device = dev.join("nvme-fabrics");
        fs::write(&device, "").expect("a writable folder");
        // The connect fails because the file contains no reply, but it writes the request first.
        drop(nvme::connect_once(dev, options));
        fs::read(&device).expect("the request").len()
    };
    LENGTH.with(|length| *length.get_or_init(measure))
}

fn connect_options() -> ConnectOptions {
    ConnectOptions {
        transport: Transport::Loop { port: 1 },
        subsystem_nqn: "nqn.2026-11.example:subsystem".to_owned(),
        host: HostIdentity {
            nqn: "nqn.2026-11.example:host".to_owned(),
            id: Uuid::from_u128(1),
            credentials: None,
        },
        nr_io_queues: None,
        queue_size: None,
        ctrl_loss_tmo: None,
        reconnect_delay: None,
        fast_io_fail_tmo: None,
        keep_alive_tmo: None,
    }
}

/// Records of the kernel's log, one on each line.
pub fn kmsg(data: &[u8]) {
    let log = String::from_utf8_lossy(data);
    let quoted = crate::kmsg::select(log.lines().map(str::to_owned), &["nvme0n1"]);
    assert!(quoted.concat().chars().count() <= 800);
    for record in log.lines() {
        // A failed replay ends mounts, so a message that a process has written must not count. Those have priorities from 8 up.
        if crate::kmsg::failed_replay(record).is_some() {
            let priority = record.split(',').next().unwrap_or_default();
            assert!(matches!(priority.parse(), Ok(0..8u8)));
        }
    }
}
