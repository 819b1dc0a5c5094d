//! Module `nvme` against the real host driver, which connects to the target of the same machine.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::OFlags;
use uuid::Uuid;
use zvolt_kernel::error::Errno;
use zvolt_kernel::nvme::{self, ConnectOptions, Discovery, Error, Transport, WriteProtect};
use zvolt_kernel::nvmet::{NamespaceSpec, Outcome, PortSpec, SubsystemSpec};

use super::fabric::{DEV, Fabric, NSID, new_disk, sys};
use super::format::host::LoopDevice;
use super::{WAIT, has_linux, has_module, skip};

const IPV4: &str = "127.0.0.1";

/// The error of a connect that has to fail.
fn connect_errno(options: &ConnectOptions) -> Errno {
    match nvme::connect(Path::new(DEV), options) {
        Err(Error::Sys(error)) => error.errno,
        other => panic!("{other:?}"),
    }
}

fn device(block: &str) -> PathBuf {
    Path::new(DEV).join(block)
}

/// Opens the device past the page cache.
fn open_direct(device: impl AsRef<Path>) -> File {
    File::options()
        .read(true)
        .write(true)
        .custom_flags(i32::try_from(OFlags::DIRECT.bits()).unwrap())
        .open(Path::new(DEV).join(device))
        .unwrap()
}

/// A buffer with the alignment that `O_DIRECT` needs.
#[repr(align(4096))]
struct Page([u8; 4096]);

fn write_page(file: &mut File, byte: u8) -> std::io::Result<()> {
    file.rewind()?;
    file.write_all(&Page([byte; 4096]).0)
}

fn read_page(file: &mut File) -> std::io::Result<u8> {
    let mut page = Page([0; 4096]);
    file.rewind()?;
    file.read_exact(&mut page.0)?;
    Ok(page.0[4095])
}

#[test]
fn a_connect_returns_the_controller_and_a_uevent_names_the_namespace() {
    let fabric = Fabric::exported(IPV4);
    let connected = fabric.connect().unwrap();
    let name = format!("nvme{}", connected.instance);
    let namespace = fabric.await_namespace(fabric.namespace.uuid);

    let controller = fabric.controller(&name).unwrap();
    assert_eq!(
        (controller.state.as_str(), controller.transport.as_str()),
        ("live", "tcp")
    );
    assert_eq!(
        (controller.subsystem_nqn.as_str(), &controller.host_nqn),
        (fabric.nqn(), &fabric.host.nqn)
    );
    let portal = format!(
        "traddr=127.0.0.1,trsvcid={}",
        fabric.port.address.unwrap().port()
    );
    assert!(controller.address.starts_with(&portal), "{controller:?}");
    assert_eq!(fabric.controllers(), [controller]);
    let cntlid = fs::read_to_string(sys().join("class/nvme").join(&name).join("cntlid")).unwrap();
    assert_eq!(cntlid.trim(), connected.cntlid.to_string());

    assert_eq!(
        (namespace.nsid, namespace.nguid),
        (NSID, Some(fabric.namespace.nguid))
    );
    assert!(
        !namespace.block.ends_with(&format!("n{NSID}")),
        "this test needs a device name without the namespace ID"
    );
    let subsystem = nvme::subsystem_of(sys(), &namespace.block)
        .unwrap()
        .unwrap();
    assert_eq!(
        (subsystem.nqn.as_str(), subsystem.controllers),
        (fabric.nqn(), vec![name.clone()])
    );
    let listed: Vec<_> = nvme::namespaces(sys()).unwrap();
    assert_eq!(
        listed.iter().filter(|n| n.uuid == namespace.uuid).count(),
        1,
        "{listed:?}"
    );
    // The multipath head may be live before its path is registered, and there is no event for a hidden disk.
    let path = WAIT.until("the path appears", || hidden_path(fabric.namespace.uuid));
    assert!(!device(&path).exists(), "{path}");
    assert_eq!(nvme::namespace(sys(), &path).unwrap(), None, "{path}");
    assert_ne!(path, namespace.block);

    let again = fabric.connect();
    assert!(
        matches!(&again, Err(Error::AlreadyConnected { nqn }) if nqn == fabric.nqn()),
        "{again:?}"
    );
    assert_eq!(fabric.controllers().len(), 1);

    nvme::delete(sys(), &name).unwrap();
    assert_eq!(fabric.controller(&name), None);
    assert_eq!(nvme::namespace(sys(), &namespace.block).unwrap(), None);
    assert_eq!(nvme::subsystem_of(sys(), &namespace.block).unwrap(), None);
    nvme::delete(sys(), &name).unwrap();
}

/// The hidden disk of a namespace, which exists only with native multipath.
fn hidden_path(uuid: Uuid) -> Option<String> {
    fs::read_dir(sys().join("block"))
        .unwrap()
        .find_map(|entry| {
            let entry = entry.unwrap();
            let has = |attribute: &str, expected: &str| {
                let text = fs::read_to_string(entry.path().join(attribute));
                text.is_ok_and(|text| text.trim() == expected)
            };
            let is_wanted = has("hidden", "1") && has("uuid", &uuid.to_string());
            is_wanted.then(|| entry.file_name().into_string().unwrap())
        })
}

#[test]
fn a_controller_that_is_still_connecting_belongs_to_no_subsystem() {
    let fabric = Fabric::exported(IPV4);
    std::thread::scope(|scope| {
        let connecting = scope.spawn(|| fabric.connect().unwrap());
        let added = fabric.await_event("the controller", |e| {
            e.action == "add" && e.subsystem == "nvme"
        });
        let seen = fabric.controller(&added.devname).unwrap();
        assert!(
            seen.subsystem_nqn.is_empty() || seen.subsystem_nqn == fabric.nqn(),
            "the kernel's placeholder was taken for an NQN: {seen:?}"
        );
        let name = format!("nvme{}", connecting.join().unwrap().instance);
        assert_eq!(
            fabric.controller(&name).unwrap().subsystem_nqn,
            fabric.nqn()
        );
    });
}

#[test]
fn every_option_reaches_the_controller() {
    let fabric = Fabric::exported(IPV4);
    let options = ConnectOptions {
        nr_io_queues: Some(1),
        queue_size: Some(32),
        ctrl_loss_tmo: Some(120),
        reconnect_delay: Some(3),
        fast_io_fail_tmo: Some(17),
        keep_alive_tmo: Some(9),
        ..fabric.options()
    };
    let connected = nvme::connect(Path::new(DEV), &options).unwrap();
    let dir = sys().join(format!("class/nvme/nvme{}", connected.instance));
    let read = |name: &str| {
        fs::read_to_string(dir.join(name))
            .unwrap()
            .trim()
            .to_owned()
    };
    for (attribute, expected) in [
        ("queue_count", "2"), // the admin queue is one of them
        ("sqsize", "31"),     // counted from zero
        ("ctrl_loss_tmo", "120"),
        ("reconnect_delay", "3"),
        ("fast_io_fail_tmo", "17"),
        ("kato", "9"),
        ("hostid", &fabric.host.id.to_string()),
    ] {
        assert_eq!(read(attribute), expected, "{attribute}");
    }
}

#[test]
fn an_ipv6_portal_works() {
    let fabric = Fabric::exported("::1");
    let (name, _) = fabric.attach();
    let controller = fabric.controller(&name).unwrap();
    assert!(
        controller.address.starts_with("traddr=::1,"),
        "{controller:?}"
    );
}

#[test]
fn each_refusal_has_its_errno() {
    let fabric = Fabric::exported(IPV4);
    let not_allowed = ConnectOptions {
        host: fabric.other_host(),
        ..fabric.options()
    };
    assert_eq!(
        connect_errno(&not_allowed),
        Errno::EIO,
        "a host that is not allowed"
    );
    let unknown = ConnectOptions {
        subsystem_nqn: format!("{}-none", fabric.nqn()),
        ..fabric.options()
    };
    assert_eq!(
        connect_errno(&unknown),
        Errno::EIO,
        "a subsystem that does not exist"
    );
    fabric.attach();
    let mut borrowed = not_allowed;
    borrowed.host.id = fabric.host.id;
    // Older ones do not notice, and the target refuses the host NQN.
    let refusal = match has_linux(6, 5) {
        true => Errno::EINVAL,
        false => Errno::EIO,
    };
    assert_eq!(
        connect_errno(&borrowed),
        refusal,
        "a host ID that is in use with another host NQN"
    );
    nvme::delete(sys(), &fabric.controllers()[0].name).unwrap();
    fabric.unlink();
    assert_eq!(
        connect_errno(&fabric.options()),
        Errno::ECONNREFUSED,
        "nothing listens"
    );
    assert!(fabric.controllers().is_empty());
}

#[test]
fn rule_04_a_disallowed_host_can_write_until_the_port_is_unlinked() {
    let fabric = Fabric::exported(IPV4);
    let (controller, namespace) = fabric.attach();
    let mut file = open_direct(&namespace.block);
    write_page(&mut file, 1).unwrap();

    fabric
        .target
        .disallow_host(fabric.nqn(), &fabric.host.nqn)
        .unwrap();
    write_page(&mut file, 2).unwrap();
    assert_eq!(fabric.controller(&controller).unwrap().state, "live");

    assert_eq!(fabric.unlink(), Outcome::Changed);
    assert_eq!(fabric.link(), Outcome::Changed);
    fabric.await_refusal(&controller);
    assert!(write_page(&mut file, 3).is_err());
    // The page cache may have what udevd read between two writes.
    let mut backing = open_direct(&fabric.disk.device);
    assert_eq!(
        read_page(&mut backing).unwrap(),
        2,
        "the device must have the last write before the fence, and no later one"
    );
    assert_eq!(connect_errno(&fabric.options()), Errno::EIO);
}

#[test]
fn rule_04_an_allowed_host_reconnects_once_the_port_is_linked_again() {
    let fabric = Fabric::exported(IPV4);
    let (controller, namespace) = fabric.attach();
    let mut file = open_direct(&namespace.block);
    fabric.unlink();
    fabric.link();
    fabric.await_reconnect(&controller);
    write_page(&mut file, 4).unwrap();
    assert_eq!(read_page(&mut file).unwrap(), 4);
}

#[test]
fn a_host_continues_on_a_target_rebuilt_with_the_same_identifiers() {
    let fabric = Fabric::exported(IPV4);
    let (controller, namespace) = fabric.attach();
    let mut file = open_direct(&namespace.block);
    write_page(&mut file, 5).unwrap();
    // The port is unlinked first and linked last: a host that finds the subsystem missing gives up for good.
    fabric.unlink();
    fabric.target.remove_subsystem(fabric.nqn()).unwrap();
    fabric.export();
    fabric.await_reconnect(&controller);
    assert_eq!(read_page(&mut file).unwrap(), 5);
    write_page(&mut file, 6).unwrap();
}

#[test]
fn a_host_drops_the_device_of_a_target_rebuilt_with_other_identifiers() {
    let mut fabric = Fabric::exported(IPV4);
    let (controller, namespace) = fabric.attach();
    let mut file = open_direct(&namespace.block);
    fabric.unlink();
    fabric.target.remove_subsystem(fabric.nqn()).unwrap();
    fabric.namespace.uuid = Uuid::from_u128(0xcccc);
    fabric.export();
    fabric.await_removal(&namespace.block);
    assert!(
        write_page(&mut file, 7).is_err(),
        "the old device wrote to another volume"
    );
    assert!(read_page(&mut file).is_err());
    // The scan that removes the old namespace does not add the new one; the next scan does.
    nvme::rescan(sys(), &controller).unwrap();
    fabric.await_namespace(fabric.namespace.uuid);
}

/// Exports another namespace of the subsystem. The live controller finds it by itself: the target sends an asynchronous event.
fn add_namespace(fabric: &Fabric, disk: &LoopDevice, nsid: u32) -> nvme::Namespace {
    let second = NamespaceSpec {
        nsid,
        device: disk.device.clone(),
        uuid: Uuid::from_u128(0xdddd),
        nguid: [0xdd; 16],
        is_paused: false,
    };
    fabric
        .target
        .converge_namespace(fabric.nqn(), &second)
        .unwrap();
    // Recent targets announce a namespace just before it is enabled, so the scan that follows can miss it. A stage scans again too.
    for controller in fabric.controllers() {
        nvme::rescan(sys(), &controller.name).unwrap();
    }
    let appeared = fabric.await_namespace(second.uuid);
    assert_eq!(appeared.nsid, nsid);
    appeared
}

#[test]
fn rule_04_a_removed_namespace_takes_no_more_writes_and_its_neighbour_does() {
    let fabric = Fabric::exported(IPV4);
    let (controller, first) = fabric.attach();
    let disk = new_disk();
    let second = add_namespace(&fabric, &disk, NSID + 1);
    let (mut kept, mut cut) = (open_direct(&first.block), open_direct(&second.block));
    write_page(&mut cut, 8).unwrap();
    fabric
        .target
        .remove_namespace(fabric.nqn(), second.nsid)
        .unwrap();
    assert!(write_page(&mut cut, 9).is_err());
    write_page(&mut kept, 9).unwrap();
    assert_eq!(fabric.controller(&controller).unwrap().state, "live");
}

/// A fence makes the namespace inaccessible, because that does not wait for the disk. The highest namespace ID works like any
/// other.
#[test]
fn rule_04_an_inaccessible_namespace_takes_no_more_writes_and_its_neighbour_does() {
    let fabric = Fabric::exported(IPV4);
    let (_, first) = fabric.attach();
    let disk = new_disk();
    // Linux 6.1 looks for a namespace of each ID up to the highest that the target has, which takes minutes for the last.
    let id = if has_linux(6, 12) {
        u32::MAX - 1
    } else {
        1 << 16
    };
    let second = add_namespace(&fabric, &disk, id);
    let (mut kept, mut cut) = (open_direct(&first.block), open_direct(&second.block));
    write_page(&mut cut, 8).unwrap();
    let made = fabric.target.make_inaccessible(fabric.nqn(), second.nsid);
    assert_eq!(made.unwrap(), Outcome::Changed);
    let seen = fabric
        .target
        .observe_one(fabric.nqn(), second.nsid)
        .unwrap()
        .unwrap();
    assert!(seen.namespaces[0].is_inaccessible && seen.namespaces[0].enabled);
    let late_write = std::thread::spawn(move || write_page(&mut cut, 9));
    for byte in 1..100 {
        write_page(&mut kept, byte).unwrap();
    }
    assert!(
        !late_write.is_finished(),
        "the host keeps the write and tries again"
    );
    let mut backing = open_direct(&disk.device);
    assert_eq!(read_page(&mut backing).unwrap(), 8);
    fabric
        .target
        .remove_namespace(fabric.nqn(), second.nsid)
        .unwrap();
    assert!(late_write.join().unwrap().is_err(), "the late write fails");
    assert_eq!(read_page(&mut backing).unwrap(), 8);
    write_page(&mut kept, 9).unwrap();
}

#[test]
fn a_rescan_of_a_live_or_deleted_controller_changes_nothing() {
    let fabric = Fabric::exported(IPV4);
    let (controller, namespace) = fabric.attach();
    nvme::rescan(sys(), &controller).unwrap();
    assert_eq!(
        nvme::namespace(sys(), &namespace.block).unwrap(),
        Some(namespace)
    );
    nvme::delete(sys(), &controller).unwrap();
    nvme::rescan(sys(), &controller).unwrap();
}

/// A read-only publish relies on this: write protection holds for every host, belongs to the namespace of the target,
/// survives a disable and ends with the namespace. Unlinking a loop port removes its controller.
#[test]
fn rule_05_write_protect_holds_for_all_hosts_and_ends_with_the_namespace() {
    if !has_module("nvme-loop") {
        return skip("this kernel is built without nvme-loop");
    }
    let fabric = Fabric::exported(IPV4);
    let (_, namespace) = fabric.attach();
    let device = Path::new(DEV).join(&namespace.block);
    let write = || {
        let file = fs::OpenOptions::new().write(true).open(&device)?;
        file.write_all_at(&[7; 4096], 0)?;
        file.sync_data()
    };
    write().expect("the namespace is writable");
    let port = PortSpec {
        id: fabric.port.id + 500,
        address: None,
        has_tls: false,
    };
    let local_host = fabric.other_host();
    fabric.target.converge_port(&port).unwrap();
    let with_loop_controller = |act: &dyn Fn(&str)| {
        fabric
            .target
            .allow_host(fabric.nqn(), &local_host.nqn)
            .unwrap();
        fabric.target.link_port(fabric.nqn(), port.id).unwrap();
        let options = ConnectOptions {
            transport: Transport::Loop { port: port.id },
            host: local_host.clone(),
            ctrl_loss_tmo: None,
            reconnect_delay: None,
            ..fabric.options()
        };
        let connected = nvme::connect(Path::new(DEV), &options).unwrap();
        let controller = format!("nvme{}", connected.instance);
        act(&controller);
        // The controller is not deleted, as after a crash: it goes when the port is unlinked.
        fabric.target.unlink_port(fabric.nqn(), port.id).unwrap();
        fabric
            .target
            .disallow_host(fabric.nqn(), &local_host.nqn)
            .unwrap();
        fabric.await_removal(&controller);
    };
    let timeout = Duration::from_secs(30);
    let dev = Path::new(DEV);
    let read = |controller: &str| nvme::write_protect(dev, controller, NSID, timeout).unwrap();
    let set = |controller: &str, state| {
        nvme::set_write_protect(dev, controller, NSID, state, timeout).unwrap();
        assert_eq!(read(controller), state);
    };
    with_loop_controller(&|controller| {
        let active = nvme::active_namespaces(dev, controller, timeout);
        assert_eq!(active.unwrap(), [NSID]);
        assert_eq!(read(controller), WriteProtect::Off);
        set(controller, WriteProtect::On);
    });
    write().expect_err("the namespace is write-protected");
    let enable = fabric
        .subsystem_dir()
        .join(format!("namespaces/{NSID}/enable"));
    // A plain write would leave out the mark, without which the removal below can leak the namespace.
    fabric.target.disable_namespace(fabric.nqn(), NSID).unwrap();
    fs::write(&enable, "1").unwrap();
    with_loop_controller(&|controller| assert_eq!(read(controller), WriteProtect::On));
    fabric.target.remove_namespace(fabric.nqn(), NSID).unwrap();
    fabric
        .target
        .converge_namespace(fabric.nqn(), &fabric.namespace)
        .unwrap();
    with_loop_controller(&|controller| {
        assert_eq!(read(controller), WriteProtect::Off);
        set(controller, WriteProtect::On);
        set(controller, WriteProtect::Off);
    });
    fabric.target.remove_port(port.id).unwrap();
}

#[tokio::test]
async fn the_discovery_controller_lists_what_the_host_may_use_and_reports_changes() {
    let fabric = Fabric::exported(IPV4);
    let portal = fabric.port.address.unwrap();
    let connect = |host| Discovery::connect(portal, Some(portal.ip()), Some("lo"), host);
    let other_host = fabric.other_host();
    let mut stranger = connect(&other_host).await.unwrap();
    assert!(stranger.subsystems().await.unwrap().is_empty());
    let mut discovery = connect(&fabric.host).await.unwrap();
    assert_eq!(discovery.subsystems().await.unwrap(), [fabric.nqn()]);
    // More subsystems than one command reads.
    let more: Vec<_> = (0..40).map(|n| format!("{}:{n}", fabric.nqn())).collect();
    for nqn in &more {
        let subsystem = SubsystemSpec {
            nqn: nqn.clone(),
            ..fabric.subsystem.clone()
        };
        fabric.target.converge_subsystem(&subsystem).unwrap();
        fabric.target.link_port(nqn, fabric.port.id).unwrap();
        fabric.target.allow_host(nqn, &fabric.host.nqn).unwrap();
    }
    let change = tokio::time::timeout(Duration::from_secs(30), discovery.wait_for_change());
    change.await.unwrap().unwrap();
    let listed: BTreeSet<_> = discovery.subsystems().await.unwrap().into_iter().collect();
    for nqn in &more {
        fabric.target.remove_subsystem(nqn).unwrap();
    }
    assert_eq!(listed.len(), 41);
    assert!(more.iter().all(|nqn| listed.contains(nqn)));
    let change = tokio::time::timeout(Duration::from_secs(30), discovery.wait_for_change());
    change.await.unwrap().unwrap();
    assert!(
        fabric.controllers().is_empty(),
        "the kernel has connected to nothing"
    );
}
