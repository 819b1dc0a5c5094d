//! Fuzz targets for the parsers of `/proc`, `/sys` and configfs. Each target writes its input to files in a temporary folder.

use std::fs;
use std::net::IpAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::block::{self, DevId};
use crate::mount::{self, Mount, Shown};
use crate::nfsd::{self, Upcall, Upcalls};
use crate::nvmet::Target;
use crate::{authentication, cgroup, module, nfs, nvme, process, scheduler, zfs};

/// A thread-local folder that is removed when the thread exits.
struct Folder(PathBuf);

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Calls `act` with a folder that only this thread uses. Files of earlier calls are still there.
pub(super) fn with_folder(act: impl FnOnce(&Path)) {
    thread_local!(static FOLDER: Folder = {
        let name = format!("zvolt-fuzz-{}-{:?}", std::process::id(), std::thread::current().id());
        let path = std::env::temp_dir().join(name.replace(['(', ')'], ""));
        fs::create_dir_all(&path).expect("a writable folder");
        Folder(path)
    });
    FOLDER.with(|folder| act(&folder.0));
}

fn write(root: &Path, file: &str, content: &[u8]) {
    let path = root.join(file);
    if fs::write(&path, content).is_err() {
        fs::create_dir_all(path.parent().expect("a folder")).expect("a writable folder");
        fs::write(&path, content).expect("a writable folder");
    }
}

/// Splits the input at NUL bytes, and writes one part to each file.
fn write_parts(root: &Path, files: &[&str], data: &[u8]) {
    let parts = data
        .split(|byte| *byte == 0)
        .chain(std::iter::repeat(&[][..]));
    for (file, part) in files.iter().zip(parts) {
        write(root, file, part);
    }
}

fn link(root: &Path, link: &str, target: &str) {
    let path = root.join(link);
    if !path.is_symlink() {
        fs::create_dir_all(path.parent().expect("a folder")).expect("a writable folder");
        symlink(target, path).expect("a writable folder");
    }
}

/// The mount table of a process.
pub fn mountinfo(data: &[u8]) {
    with_folder(|proc| {
        let read = |table: &[u8]| {
            write(proc, "self/mountinfo", table);
            mount::mounts(&proc.join("self")).expect("a readable table")
        };
        let mounts = read(data);
        let Some(first) = mounts.first() else { return };
        let found = mount::mounts_of(proc, Shown::Filesystem(first.device));
        let found = found.expect("a readable table");
        assert_eq!((found[0].id, &found[0].path), (first.id, &first.path));
        let table: Vec<u8> = mounts.iter().flat_map(line_of).collect();
        assert_eq!(read(&table), mounts);
    });
}

/// A line of the mount table, as the kernel writes it.
fn line_of(mount: &Mount) -> Vec<u8> {
    let Mount { id, device, .. } = mount;
    let group = |kind: &str, group: Option<u32>| group.map(|group| format!("{kind}:{group} "));
    let mut line = format!("{id} 1 {device} ").into_bytes();
    push_escaped(&mut line, mount.root.as_os_str().as_bytes());
    push_escaped(&mut line, mount.path.as_os_str().as_bytes());
    let (shared, master) = (group("shared", mount.shared), group("master", mount.master));
    let tags = shared.unwrap_or_default() + &master.unwrap_or_default();
    let (options, fs_type) = (&mount.options, &mount.fs_type);
    line.extend(format!("{} {tags}- {fs_type} ", options.mount).into_bytes());
    push_escaped(&mut line, mount.source.as_bytes());
    line.extend(options.filesystem.as_bytes());
    line.push(b'\n');
    line
}

fn push_escaped(line: &mut Vec<u8>, name: &[u8]) {
    for byte in name {
        match byte {
            b' ' | b'\t' | b'\n' | b'\\' => line.extend(format!("\\{byte:03o}").into_bytes()),
            byte => line.push(*byte),
        }
    }
    line.push(b' ');
}

/// The upcalls of the kernel's NFS server, and the contents of its caches.
pub fn nfs_upcall(data: &[u8]) {
    with_folder(|proc| {
        for cache in ["auth.unix.ip", "nfsd.export", "nfsd.fh"] {
            for file in ["channel", "content"] {
                write(proc, &format!("net/rpc/{cache}/{file}"), data);
            }
        }
        let open = || Upcalls::open(proc).expect("the channels");
        let asked = open().next().expect("readable channels");
        let caches = open();
        let _ = (caches.handles(), caches.domains());
        for upcall in asked {
            for cache in ["auth.unix.ip", "nfsd.export", "nfsd.fh"] {
                write(proc, &format!("net/rpc/{cache}/channel"), b"");
            }
            answer(&open(), &upcall);
            // An answer starts with the same fields as its upcall, so it must parse as that upcall.
            let again = open().next().expect("readable channels");
            assert_eq!(again, [upcall]);
        }
    });
}

fn answer(upcalls: &Upcalls, upcall: &Upcall) {
    let written = match upcall {
        Upcall::Client(address) => upcalls.admit_client(address, "domain", Duration::ZERO),
        Upcall::Path { domain, path } => upcalls.export(domain, path, None, Duration::ZERO),
        Upcall::Handle(handle) => upcalls.locate(handle, None, Duration::ZERO),
    };
    written.expect("a writable channel");
}

/// Attributes of block devices, NVMe controllers and the NVMe target.
pub fn sysfs(data: &[u8]) {
    const NQN: &str = "nqn.2026-11.example:subsystem";
    const FILES: [&str; 27] = [
        "block/nvme0n1/nsid",
        "block/nvme0n1/uuid",
        "block/nvme0n1/nguid",
        "block/nvme0n1/hidden",
        "block/nvme0n1/size",
        "block/nvme0n1/ro",
        "block/nvme0n1/dev",
        "block/loop0/loop/backing_file",
        "class/block/nvme0n1/stat",
        "class/nvme/nvme0/state",
        "class/nvme/nvme0/transport",
        "class/nvme/nvme0/subsysnqn",
        "class/nvme/nvme0/hostnqn",
        "class/nvme/nvme0/hostid",
        "class/nvme/nvme0/dhchap_secret",
        "module/nvme_core/parameters/multipath",
        "nvmet/subsystems/nqn.2026-11.example:subsystem/attr_serial",
        "nvmet/subsystems/nqn.2026-11.example:subsystem/namespaces/1/enable",
        "nvmet/subsystems/nqn.2026-11.example:subsystem/namespaces/1/device_path",
        "nvmet/subsystems/nqn.2026-11.example:subsystem/namespaces/1/device_uuid",
        "nvmet/subsystems/nqn.2026-11.example:subsystem/namespaces/1/device_nguid",
        "nvmet/subsystems/nqn.2026-11.example:subsystem/namespaces/1/ana_grpid",
        "nvmet/ports/1/addr_trtype",
        "nvmet/ports/1/addr_traddr",
        "nvmet/ports/1/addr_trsvcid",
        "target/core/iblock_0/a/enable",
        "target/core/iblock_0/a/info",
    ];
    with_folder(|sys| {
        write_parts(sys, &FILES, data);
        for file in [
            "io.max",
            "io.stat",
            "inflight",
            "fs/cgroup/cgroup.controllers",
        ] {
            write(sys, file, data);
        }
        let _ = (
            cgroup::rules(sys),
            cgroup::usage(sys),
            cgroup::controllers(sys),
        );
        let _ = (
            block::traffic(sys, "nvme0n1"),
            nvme::flushes::writes_in_flight(sys),
        );
        let _ = block::Activity::of(sys, "nvme0n1");
        let _ = nvme::namespace(sys, "nvme0n1");
        let _ = nvme::controller(sys, "nvme0");
        let _ = nvme::host_identity(sys, "nvme0");
        let _ = module::parameter(sys, "nvme_core", "multipath");
        let _ = (block::requests(sys, "nvme0n1"), block::loops(sys));
        if let Ok(Some(extent)) = block::extent(sys, "nvme0n1") {
            assert!(extent.bytes.is_multiple_of(512));
        }
        if let Ok(Some(id)) = block::number(sys, "nvme0n1") {
            write(sys, "block/nvme0n1/dev", id.to_string().as_bytes());
            assert_eq!(block::number(sys, "nvme0n1"), Ok(Some(id)));
        }
        let target = Target::at(sys.join("nvmet"));
        let _ = (target.observe(NQN), target.tcp_ports(), block::exports(sys));
    });
}

/// Files about processes, swap space, NFS mounts, pools and the kernel itself.
pub fn procfs(data: &[u8]) {
    const FILES: [&str; 13] = [
        "7/maps",
        "7/comm",
        "7/cgroup",
        "7/mountinfo",
        "swaps",
        "net/nfsfs/volumes",
        "net/nfsfs/servers",
        "spl/kstat/zfs/tank/state",
        "fs/nfsd/threads",
        "fs/nfsd/versions",
        "fs/nfsd/nfsv4leasetime",
        "sys/kernel/osrelease",
        "kallsyms",
    ];
    with_folder(|proc| {
        write_parts(proc, &FILES, data);
        link(proc, "7/ns/mnt", "mnt:[4026531841]");
        let namespaces = process::mount_namespaces(proc).expect("a readable folder");
        assert_eq!(namespaces.len(), 1);
        let devices = [DevId { major: 8, minor: 1 }];
        let holders = process::holders(proc, &devices, &namespaces).expect("a readable folder");
        for holder in holders {
            let comm = data.split(|byte| *byte == 0).nth(1).unwrap_or_default();
            let name = comm.strip_suffix(b"\n").unwrap_or(comm);
            assert_eq!(holder.command, String::from_utf8_lossy(name));
        }
        block::swaps(proc).expect("a readable file");
        let _ = nfs::mounted(proc);
        write(proc, "self/mountstats", data);
        nfs::traffic(proc).expect("a readable file");
        nvme::flushes::can_skip(proc);
        let _ = nfs::has_client(proc, IpAddr::from([10, 0, 0, 1]));
        let _ = nfsd::state(&proc.join("fs/nfsd"), 15);
        write_parts(
            proc,
            &[
                "7/stat",
                "7/stack",
                "fs/nfsd/clients/1/info",
                "fs/nfsd/clients/1/states",
            ],
            data,
        );
        let _ = nfsd::busy_threads(proc, nfsd::Work::Requests);
        scheduler::parse(&String::from_utf8_lossy(data), "copy thread");
        let clients = nfsd::clients(&proc.join("fs/nfsd"), &[IpAddr::from([10, 0, 0, 1])]);
        for client in clients.expect("readable files") {
            let _ = client.may_have_copies(devices[0], 15);
        }
        write(proc, "spl/kstat/zfs/tank/txgs", data);
        zfs::late_group(proc, "tank", std::time::Duration::ZERO);
        write(proc, "spl/kstat/zfs/dbgmsg", data);
        let (present, answered) = (8, 7);
        let counts = zfs::Counts { present, answered };
        let log = zfs::DebugLog::since_set(proc, "tank/csi", "my:count", counts);
        let mut history = zfs::HistorySearch::since_set("tank/csi", "my:count");
        let text = String::from_utf8_lossy(data).into_owned();
        for operation in ["set", "clone swap", "open"] {
            let (operation, dataset, detail) = (operation.into(), text.clone(), text.clone());
            history.read(&zfs::HistoryRecord::Change {
                txg: 1,
                operation,
                dataset,
                detail,
            });
        }
        history.read(&zfs::HistoryRecord::Command(text));
        history.with(log);
        write(proc, "spl/kstat/zfs/tank/objset-0x36", data);
        zfs::active_datasets(proc);
        write(proc, "diskstats", data);
        let mut stats = block::DiskStats::open(proc).expect("a readable file");
        stats.changes("").expect("a readable file");
        let _ = zfs::suspended_pools(proc);
        authentication::has_target_of(proc, (6, 16), "nvmet");
    });
}
