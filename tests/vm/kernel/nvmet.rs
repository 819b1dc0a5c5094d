//! Module `nvmet` against the configfs tree of the kernel.

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use uuid::Uuid;
use zvolt_kernel::block;
use zvolt_kernel::error::Errno;
use zvolt_kernel::nvme;
use zvolt_kernel::nvmet::{
    Error, NamespaceSpec, ObservedNamespace, ObservedSubsystem, Outcome, PortSpec,
};

use super::fabric::{DEV, DISK_BYTES, Fabric, NSID, NVMET, new_disk, sys};
use super::{has_module, skip};

const IPV4: &str = "127.0.0.1";

fn errno<T: std::fmt::Debug>(result: Result<T, Error>) -> Errno {
    match result {
        Err(Error::Sys(error)) => error.errno,
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_call_converges_and_its_repetition_changes_nothing() {
    let fabric = Fabric::new(IPV4);
    let target = &fabric.target;
    for expected in [Outcome::Changed, Outcome::Unchanged] {
        assert_eq!(target.converge_port(&fabric.port).unwrap(), expected);
        assert_eq!(
            target.converge_subsystem(&fabric.subsystem).unwrap(),
            expected
        );
        assert_eq!(
            target
                .converge_namespace(fabric.nqn(), &fabric.namespace)
                .unwrap(),
            expected
        );
        assert_eq!(
            target.allow_host(fabric.nqn(), &fabric.host.nqn).unwrap(),
            expected
        );
        assert_eq!(
            target.link_port(fabric.nqn(), fabric.port.id).unwrap(),
            expected
        );
    }
    let seen = target.observe(fabric.nqn()).unwrap().unwrap();
    assert_eq!(
        seen,
        ObservedSubsystem {
            nqn: fabric.nqn().into(),
            serial: fabric.subsystem.serial.clone(),
            allowed_hosts: vec![fabric.host.nqn.clone()],
            namespaces: vec![ObservedNamespace {
                nsid: NSID,
                device: fabric.disk.device.clone(),
                uuid: fabric.namespace.uuid,
                nguid: fabric.namespace.nguid,
                enabled: true,
                is_inaccessible: false,
                is_paused: false,
            }],
            ports: vec![fabric.port.id],
        }
    );
    let any = fs::read_to_string(fabric.subsystem_dir().join("attr_allow_any_host")).unwrap();
    assert_eq!(any.trim(), "0");
    assert!(
        target
            .subsystems()
            .unwrap()
            .contains(&fabric.nqn().to_owned())
    );

    for expected in [Outcome::Changed, Outcome::Unchanged] {
        assert_eq!(
            target.unlink_port(fabric.nqn(), fabric.port.id).unwrap(),
            expected
        );
        assert_eq!(
            target
                .disallow_host(fabric.nqn(), &fabric.host.nqn)
                .unwrap(),
            expected
        );
        assert_eq!(target.remove_host(&fabric.host.nqn).unwrap(), expected);
        assert_eq!(
            target.remove_namespace(fabric.nqn(), NSID).unwrap(),
            expected
        );
        assert_eq!(target.remove_subsystem(fabric.nqn()).unwrap(), expected);
        assert_eq!(target.remove_port(fabric.port.id).unwrap(), expected);
    }
    assert_eq!(target.observe(fabric.nqn()).unwrap(), None);
}

#[test]
fn a_namespace_that_differs_is_rewritten() {
    let fabric = Fabric::exported(IPV4);
    let other = new_disk();
    let wanted = NamespaceSpec {
        device: other.device.clone(),
        uuid: Uuid::from_u128(1),
        nguid: [2; 16],
        nsid: NSID,
        is_paused: false,
    };
    for expected in [Outcome::Changed, Outcome::Unchanged] {
        assert_eq!(
            fabric
                .target
                .converge_namespace(fabric.nqn(), &wanted)
                .unwrap(),
            expected
        );
    }
    let seen = fabric.observe_namespace();
    assert_eq!(
        (seen.device, seen.uuid, seen.nguid),
        (wanted.device, wanted.uuid, wanted.nguid)
    );
    assert!(seen.enabled);
    fabric.target.remove_namespace(fabric.nqn(), NSID).unwrap();
}

#[test]
fn a_namespace_without_a_device_is_refused_with_the_error_of_the_kernel() {
    let fabric = Fabric::new(IPV4);
    fabric.target.converge_subsystem(&fabric.subsystem).unwrap();
    fs::create_dir(fabric.subsystem_dir().join(format!("namespaces/{NSID}"))).unwrap();
    let new = fabric.observe_namespace();
    assert_eq!((new.nsid, new.enabled), (NSID, false));
    assert_eq!(new.device, Path::new(""));
    let mut wanted = fabric.namespace.clone();
    wanted.device = "/dev/nosuchdevice".into();
    let failed = fabric.target.converge_namespace(fabric.nqn(), &wanted);
    assert_eq!(errno(failed), Errno::ENOENT);
    let seen = fabric.observe_namespace();
    assert!(!seen.enabled);
    // The next call finishes what the failed one began.
    fabric
        .target
        .converge_namespace(fabric.nqn(), &fabric.namespace)
        .unwrap();
}

#[test]
fn a_host_in_use_keeps_its_entry_and_a_port_its_address() {
    let fabric = Fabric::exported(IPV4);
    let other = PortSpec {
        address: Some("127.0.0.2:4420".parse().unwrap()),
        ..fabric.port
    };
    let refused = fabric.target.converge_port(&other);
    assert!(matches!(refused, Err(Error::Foreign { .. })), "{refused:?}");
    assert_eq!(
        errno(fabric.target.remove_port(fabric.port.id)),
        Errno::ENOTEMPTY
    );
    assert_eq!(
        fabric.target.remove_host(&fabric.host.nqn).unwrap(),
        Outcome::Unchanged
    );
    assert!(
        Path::new(NVMET)
            .join("hosts")
            .join(&fabric.host.nqn)
            .exists()
    );
    fabric.unlink();
    assert_eq!(
        fabric.target.converge_port(&other).unwrap(),
        Outcome::Changed
    );
}

#[test]
fn a_subsystem_that_was_made_in_part_assigns_controller_ids_of_the_wanted_range() {
    let mut fabric = Fabric::new(IPV4);
    fabric.subsystem.controller_ids = 100..=110;
    fs::create_dir(fabric.subsystem_dir()).unwrap();
    // The kernel refuses a minimum above this maximum.
    fs::write(fabric.subsystem_dir().join("attr_cntlid_max"), "20").unwrap();
    fabric.target.converge_port(&fabric.port).unwrap();
    fabric.export();
    let mut connected = fabric.connect().unwrap();
    assert_eq!(connected.cntlid, 100);
    // The IDs also change while a host is connected.
    for ids in [105..=110, 30..=40] {
        fabric
            .target
            .set_controller_ids(fabric.nqn(), &ids)
            .unwrap();
        nvme::delete(sys(), &format!("nvme{}", connected.instance)).unwrap();
        connected = fabric.connect().unwrap();
        assert_eq!(connected.cntlid, u32::from(*ids.start()));
    }
}

#[test]
fn a_serial_that_a_host_has_read_is_not_changed() {
    let fabric = Fabric::exported(IPV4);
    fabric.attach();
    let mut wanted = fabric.subsystem.clone();
    wanted.serial = "another".into();
    let refused = fabric.target.converge_subsystem(&wanted);
    assert!(matches!(refused, Err(Error::Foreign { .. })), "{refused:?}");
    assert_eq!(
        fabric.target.converge_subsystem(&fabric.subsystem).unwrap(),
        Outcome::Unchanged
    );
}

#[test]
fn rule_08_teardown_removes_the_subsystem_and_nothing_else() {
    let fabric = Fabric::exported(IPV4);
    let (controller, namespace) = fabric.attach();
    let mut neighbour = fabric.subsystem.clone();
    neighbour.nqn.push_str("-neighbour");
    fabric.target.converge_subsystem(&neighbour).unwrap();
    fabric
        .target
        .allow_host(&neighbour.nqn, &fabric.host.nqn)
        .unwrap();
    fabric
        .target
        .link_port(&neighbour.nqn, fabric.port.id)
        .unwrap();
    let mut options = fabric.options();
    options.subsystem_nqn.clone_from(&neighbour.nqn);
    let other = nvme::connect(Path::new(DEV), &options).unwrap();
    let other = format!("nvme{}", other.instance);

    assert_eq!(
        fabric.target.remove_subsystem(fabric.nqn()).unwrap(),
        Outcome::Changed
    );
    assert_eq!(fabric.target.observe(fabric.nqn()).unwrap(), None);
    fabric.await_refusal(&controller);
    assert_eq!(nvme::namespace(sys(), &namespace.block).unwrap(), None);
    assert_eq!(fabric.controller(&other).unwrap().state, "live");
    let seen = fabric.target.observe(&neighbour.nqn).unwrap().unwrap();
    assert_eq!(
        (seen.ports, seen.allowed_hosts.len()),
        (vec![fabric.port.id], 1)
    );

    nvme::delete(sys(), &other).unwrap();
    fabric.target.remove_subsystem(&neighbour.nqn).unwrap();
}

#[test]
fn rule_08_teardown_finishes_what_a_crash_left() {
    let fabric = Fabric::exported(IPV4);
    let (target, nqn) = (&fabric.target, fabric.nqn());
    let enable = fabric
        .subsystem_dir()
        .join(format!("namespaces/{NSID}/enable"));
    let steps: [&dyn Fn() -> bool; 4] = [
        &|| target.unlink_port(nqn, fabric.port.id).is_ok(),
        &|| target.disallow_host(nqn, &fabric.host.nqn).is_ok(),
        &|| fs::write(&enable, "0").is_ok(),
        &|| target.remove_namespace(nqn, NSID).is_ok(),
    ];
    for crashed_after in 0..=steps.len() {
        fabric.export();
        assert!(steps[..crashed_after].iter().all(|step| step()));
        assert_eq!(
            fabric.target.remove_subsystem(fabric.nqn()).unwrap(),
            Outcome::Changed,
            "{crashed_after}"
        );
        assert_eq!(
            fabric.target.observe(fabric.nqn()).unwrap(),
            None,
            "{crashed_after}"
        );
        let is_left = Path::new(NVMET)
            .join("hosts")
            .join(&fabric.host.nqn)
            .exists();
        // Teardown finds a host entry by the links of the subsystem: it cannot see one whose link was already removed.
        assert_eq!(is_left, crashed_after >= 2, "{crashed_after}");
    }
}

#[test]
fn rule_09_the_consumer_sees_the_new_size_after_revalidation() {
    let fabric = Fabric::exported(IPV4);
    let (_, namespace) = fabric.attach();
    let device = Path::new(DEV).join(&namespace.block);
    let size = || block::size_bytes(&fs::File::open(&device).unwrap(), &device).unwrap();
    assert_eq!(size(), DISK_BYTES);
    fabric.disk.resize(2 * DISK_BYTES);
    fabric.target.revalidate_size(fabric.nqn(), NSID).unwrap();
    fabric.await_event("the resize", |event| {
        event.devname == namespace.block && event.pairs.contains(&("RESIZE".into(), "1".into()))
    });
    assert_eq!(size(), 2 * DISK_BYTES);
}

#[test]
fn the_loop_port_serves_its_own_machine() {
    if !has_module("nvme-loop") {
        return skip("this kernel is built without nvme-loop");
    }
    let mut fabric = Fabric::new(IPV4);
    fabric.port.address = None;
    for expected in [Outcome::Changed, Outcome::Unchanged] {
        assert_eq!(fabric.target.converge_port(&fabric.port).unwrap(), expected);
    }
    fabric.export();
    let (controller, namespace) = fabric.attach();
    let seen = fabric.controller(&controller).unwrap();
    assert_eq!(
        (
            seen.transport.as_str(),
            seen.address.as_str(),
            seen.state.as_str()
        ),
        (
            "loop",
            format!("traddr={}", fabric.port.id).as_str(),
            "live"
        )
    );
    assert_eq!(namespace.nguid, Some(fabric.namespace.nguid));
}

#[test]
fn volume_move_a_paused_namespace_keeps_writes_waiting_and_a_fenced_one_stays_fenced() {
    let mut fabric = Fabric::new(IPV4);
    fabric.namespace.is_paused = true;
    fabric.target.converge_port(&fabric.port).unwrap();
    fabric.export();
    let (target, nqn) = (&fabric.target, fabric.nqn());
    let converge = |is_paused| {
        let wanted = NamespaceSpec {
            is_paused,
            ..fabric.namespace.clone()
        };
        target.converge_namespace(nqn, &wanted).unwrap()
    };
    let state = || {
        let seen = fabric.observe_namespace();
        (seen.enabled, seen.is_paused, seen.is_inaccessible)
    };
    assert_eq!(state(), (true, true, false));
    for expected in [Outcome::Changed, Outcome::Unchanged] {
        assert_eq!(target.disable_namespace(nqn, NSID).unwrap(), expected);
    }
    assert_eq!(state(), (false, true, false));
    converge(false);
    let device = Path::new(DEV).join(fabric.attach().1.block);
    let mut disk = fs::File::options().write(true).open(device).unwrap();
    for expected in [Outcome::Changed, Outcome::Unchanged] {
        assert_eq!(target.pause_namespace(nqn, NSID).unwrap(), expected);
    }
    let (done, written) = mpsc::channel();
    thread::spawn(move || done.send(disk.write_all(&[7; 4096]).and_then(|()| disk.sync_all())));
    written.recv_timeout(Duration::from_secs(1)).unwrap_err();
    assert_eq!(converge(false), Outcome::Changed);
    written
        .recv_timeout(Duration::from_secs(30))
        .unwrap()
        .unwrap();

    target.make_inaccessible(nqn, NSID).unwrap();
    target.pause_namespace(nqn, NSID).unwrap();
    assert_eq!([true, false].map(converge), [Outcome::Unchanged; 2]);
    assert_eq!(state(), (true, false, true));
}

#[test]
#[allow(
    clippy::disallowed_methods,
    reason = "nvme-cli sends a request that the driver never sends"
)]
fn volume_move_a_namespace_that_got_a_request_while_it_was_disabled_can_be_removed() {
    let fabric = Fabric::new(IPV4);
    fabric.target.converge_port(&fabric.port).unwrap();
    fabric.export();
    let (target, nqn, (controller, _)) = (&fabric.target, fabric.nqn(), fabric.attach());
    let active = || {
        nvme::active_namespaces(DEV.as_ref(), &controller, Duration::from_secs(10))
            .unwrap()
            .len()
    };
    target.disable_namespace(nqn, NSID).unwrap();
    let identify = [
        "id-ns",
        &format!("{DEV}/{controller}"),
        "-n",
        &NSID.to_string(),
    ];
    assert!(
        Command::new("nvme")
            .args(identify)
            .output()
            .unwrap()
            .status
            .success()
    );
    target.converge_namespace(nqn, &fabric.namespace).unwrap();
    assert_eq!(active(), 1);
    target.remove_namespace(nqn, NSID).unwrap();
    assert_eq!(active(), 0);
}
