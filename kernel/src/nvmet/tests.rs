//! Tests of the logic on a plain directory. The behaviour of configfs itself is tested in the lab.

use std::fs;
use std::path::Path;

use uuid::Uuid;

use super::*;

const NQN: &str = "nqn.2026-11.test:a";
const HOST: &str = "nqn.2026-11.test:host";

/// A tree that already has the attribute files which configfs creates with each directory.
struct Tree(tempfile::TempDir);

impl Tree {
    fn new() -> Self {
        let tree = Self(tempfile::tempdir().expect("a directory"));
        for dir in ["ports", "hosts", "subsystems"] {
            fs::create_dir(tree.path().join(dir)).expect("mkdir");
        }
        tree
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn target(&self) -> Target {
        Target::at(self.path())
    }

    fn fill(&self, dir: &str, attributes: &[(&str, &str)], groups: &[&str]) {
        let dir = self.path().join(dir);
        fs::create_dir_all(&dir).expect("mkdir");
        for (name, value) in attributes {
            fs::write(dir.join(name), format!("{value}\n")).expect("write");
        }
        for group in groups {
            fs::create_dir(dir.join(group)).expect("mkdir");
        }
    }

    fn with_subsystem(self) -> Self {
        self.fill(
            &format!("subsystems/{NQN}"),
            &[
                ("attr_allow_any_host", "1"),
                ("attr_serial", "x"),
                ("attr_model", "Linux"),
            ],
            &["namespaces", "allowed_hosts"],
        );
        self
    }

    fn with_namespace(self) -> Self {
        self.fill(
            &format!("subsystems/{NQN}/namespaces/1"),
            &[
                ("device_path", "(null)"),
                ("device_uuid", "00000000-0000-0000-0000-000000000000"),
                ("device_nguid", "00000000-0000-0000-0000-000000000000"),
                ("enable", "0"),
                ("ana_grpid", "1"),
            ],
            &[],
        );
        self
    }

    fn with_port(self, id: u16) -> Self {
        self.fill(
            &format!("ports/{id}"),
            &[
                ("addr_trtype", ""),
                ("addr_adrfam", ""),
                ("addr_traddr", ""),
                ("addr_trsvcid", ""),
                ("param_inline_data_size", "-1"),
            ],
            &["subsystems"],
        );
        self
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path().join(path))
            .expect("read")
            .trim()
            .to_owned()
    }
}

fn namespace() -> NamespaceSpec {
    NamespaceSpec {
        nsid: 1,
        device: "/dev/zd0".into(),
        uuid: Uuid::from_u128(1),
        nguid: [2; 16],
        is_paused: false,
    }
}

#[test]
fn a_subsystem_is_closed_to_unknown_hosts_and_a_second_call_changes_nothing() {
    let tree = Tree::new().with_subsystem();
    let wanted = SubsystemSpec {
        nqn: NQN.into(),
        serial: "0123456789abcdef0123".into(),
        model: "zvolt".into(),
        controller_ids: CONTROLLER_IDS,
    };
    assert_eq!(
        tree.target()
            .converge_subsystem(&wanted)
            .expect("converged"),
        Outcome::Changed
    );
    assert_eq!(
        tree.read(&format!("subsystems/{NQN}/attr_allow_any_host")),
        "0"
    );
    assert_eq!(
        tree.target()
            .converge_subsystem(&wanted)
            .expect("converged"),
        Outcome::Unchanged
    );
}

#[test]
fn an_interrupted_creation_is_finished_with_the_wanted_controller_ids() {
    let tree = Tree::new().with_subsystem();
    let subsystem = format!("subsystems/{NQN}");
    tree.fill(&subsystem, &[("attr_cntlid_min", "1")], &[]);
    // /dev/null accepts every write and reads as empty, so the first call fails here.
    let max = tree.path().join(&subsystem).join("attr_cntlid_max");
    std::os::unix::fs::symlink("/dev/null", &max).expect("symlink");
    let wanted = SubsystemSpec {
        nqn: NQN.into(),
        serial: "1".into(),
        model: "zvolt".into(),
        controller_ids: 10_001..=20_000,
    };
    let interrupted = tree.target().converge_subsystem(&wanted);
    assert!(
        matches!(interrupted, Err(Error::ReadBack { .. })),
        "{interrupted:?}"
    );
    assert_eq!(tree.read(&format!("{subsystem}/attr_serial")), "x");

    fs::remove_file(&max).expect("unlink");
    fs::write(&max, "65519\n").expect("write");
    for expected in [Outcome::Changed, Outcome::Unchanged] {
        let outcome = tree.target().converge_subsystem(&wanted);
        assert_eq!(outcome.expect("converged"), expected);
    }
    assert_eq!(tree.read(&format!("{subsystem}/attr_cntlid_min")), "10001");
    assert_eq!(tree.read(&format!("{subsystem}/attr_cntlid_max")), "20000");
}

#[test]
fn a_namespace_is_enabled_and_a_second_call_changes_nothing() {
    let tree = Tree::new().with_subsystem().with_namespace();
    let target = tree.target();
    assert_eq!(
        target
            .converge_namespace(NQN, &namespace())
            .expect("converged"),
        Outcome::Changed
    );
    let seen = target
        .observe(NQN)
        .expect("read")
        .expect("there")
        .namespaces
        .remove(0);
    assert!(seen.enabled);
    assert_eq!(
        (seen.device, seen.uuid, seen.nguid),
        (namespace().device, namespace().uuid, namespace().nguid)
    );
    assert_eq!(
        target
            .converge_namespace(NQN, &namespace())
            .expect("converged"),
        Outcome::Unchanged
    );
}

#[test]
fn a_port_has_the_address_family_of_its_portal() {
    let tree = Tree::new().with_port(1);
    let port = PortSpec {
        id: 1,
        address: Some("[fd00::1]:4420".parse().expect("an address")),
        has_tls: false,
    };
    assert_eq!(
        tree.target().converge_port(&port).expect("converged"),
        Outcome::Changed
    );
    assert_eq!(tree.read("ports/1/addr_adrfam"), "ipv6");
    assert_eq!(tree.read("ports/1/addr_traddr"), "fd00::1");
    assert_eq!(
        tree.target().converge_port(&port).expect("converged"),
        Outcome::Unchanged
    );
}

#[test]
fn a_port_announces_its_largest_request_where_the_kernel_can() {
    let tree = Tree::new().with_port(1);
    fs::write(tree.path().join("ports/1/param_mdts"), "0").expect("written");
    let port = PortSpec {
        id: 1,
        address: Some("10.0.0.1:4420".parse().expect("an address")),
        has_tls: false,
    };
    tree.target().converge_port(&port).expect("converged");
    assert_eq!(tree.read("ports/1/param_mdts"), "8");
}

#[test]
fn a_link_local_portal_needs_its_interface() {
    let port = |address: &str| PortSpec {
        id: 1,
        address: Some(address.parse().expect("an address")),
        has_tls: false,
    };
    let tree = Tree::new().with_port(1);
    let refused = tree.target().converge_port(&port("[fe80::1]:4420"));
    assert!(matches!(refused, Err(Error::BadName { .. })), "{refused:?}");
    tree.target()
        .converge_port(&port("[fe80::1%3]:4420"))
        .expect("converged");
    assert_eq!(tree.read("ports/1/addr_traddr"), "fe80::1%3");
}

#[test]
fn a_serial_number_that_the_kernel_refuses_to_change_is_a_conflict() {
    let tree = Tree::new().with_subsystem();
    // Simulate `attr_serial` after a host has connected. Writing text to `oom_score_adj` also fails with EINVAL.
    let serial = tree.path().join(format!("subsystems/{NQN}/attr_serial"));
    fs::remove_file(&serial).expect("unlink");
    std::os::unix::fs::symlink("/proc/self/oom_score_adj", &serial).expect("symlink");
    let wanted = SubsystemSpec {
        nqn: NQN.into(),
        serial: "another".into(),
        model: "zvolt".into(),
        controller_ids: CONTROLLER_IDS,
    };
    let refused = tree.target().converge_subsystem(&wanted);
    assert!(matches!(refused, Err(Error::Foreign { .. })), "{refused:?}");
}

#[test]
fn rule_08_a_subsystem_is_removed_with_hosts_that_an_administrator_linked() {
    let tree = Tree::new().with_subsystem().with_port(1);
    let target = tree.target();
    target.link_port(NQN, 1).expect("linked");
    target.allow_host(NQN, HOST).expect("allowed");
    let foreign = tree.path().join("hosts/by hand");
    fs::create_dir(&foreign).expect("mkdir");
    let allowed = tree.path().join(format!("subsystems/{NQN}/allowed_hosts"));
    std::os::unix::fs::symlink(&foreign, allowed.join("by hand")).expect("symlink");

    // The final rmdir fails, because a plain directory still contains the files and groups that configfs would remove with the subsystem.
    assert!(target.remove_subsystem(NQN).is_err());
    let left = target.observe(NQN).expect("read").expect("there");
    assert_eq!((left.allowed_hosts, left.ports), (vec![], vec![]));
    assert!(foreign.exists());
}

#[test]
fn a_port_in_use_with_another_address_is_refused() {
    let tree = Tree::new().with_subsystem().with_port(1);
    let port = |address: &str| PortSpec {
        id: 1,
        address: Some(address.parse().expect("an address")),
        has_tls: false,
    };
    tree.target()
        .converge_port(&port("10.0.0.1:4420"))
        .expect("converged");
    tree.target().link_port(NQN, 1).expect("linked");
    let refused = tree.target().converge_port(&port("10.0.0.2:4420"));
    assert!(matches!(refused, Err(Error::Foreign { .. })), "{refused:?}");
}

#[test]
fn links_are_created_and_removed_once() {
    let tree = Tree::new().with_subsystem().with_port(1);
    let target = tree.target();
    for expected in [Outcome::Changed, Outcome::Unchanged] {
        assert_eq!(target.link_port(NQN, 1).expect("linked"), expected);
        assert_eq!(target.allow_host(NQN, HOST).expect("allowed"), expected);
    }
    let seen = target.observe(NQN).expect("read").expect("there");
    assert_eq!(
        (seen.ports, seen.allowed_hosts),
        (vec![1], vec![HOST.to_owned()])
    );
    for expected in [Outcome::Changed, Outcome::Unchanged] {
        assert_eq!(target.unlink_port(NQN, 1).expect("unlinked"), expected);
        assert_eq!(target.disallow_host(NQN, HOST).expect("gone"), expected);
    }
}

#[test]
fn one_namespace_is_observed_without_the_others() {
    let tree = Tree::new().with_subsystem().with_namespace();
    let target = tree.target();
    let one = target.observe_one(NQN, 1).expect("read").expect("there");
    assert_eq!(one, target.observe(NQN).expect("read").expect("there"));
    let none = target.observe_one(NQN, 2).expect("read").expect("there");
    assert_eq!((none.namespaces, none.serial), (vec![], one.serial));
    assert_eq!(target.observe_one("nqn.none", 1).expect("read"), None);
    assert!(matches!(
        target.observe_one(NQN, u32::MAX),
        Err(Error::BadName { .. })
    ));
}

#[test]
fn a_namespace_that_disappears_while_it_is_read_does_not_exist() {
    let tree = Tree::new().with_subsystem().with_namespace();
    let namespace = format!("subsystems/{NQN}/namespaces/1");
    fs::remove_file(tree.path().join(namespace).join("device_path")).expect("unlink");
    let seen = tree.target().observe(NQN).expect("read").expect("there");
    assert_eq!(seen.namespaces, []);
}

#[test]
fn rule_12_an_invalid_name_never_becomes_a_path() {
    let target = Tree::new().target();
    for bad in ["", "..", "nqn.a/../b", "nqn.a\0", "nqn.a\n", "a", "nqn.a b"] {
        assert!(
            matches!(target.observe(bad), Err(Error::BadName { .. })),
            "{bad:?}"
        );
        assert!(
            matches!(target.allow_host(NQN, bad), Err(Error::BadName { .. })),
            "{bad:?}"
        );
    }
    let long = format!("nqn.{}", "a".repeat(220));
    assert!(matches!(target.observe(&long), Err(Error::BadName { .. })));
}

#[test]
fn a_value_that_reads_back_differently_is_an_error() {
    let tree = Tree::new().with_subsystem();
    // /dev/null accepts every write and reads as empty.
    let serial = tree.path().join(format!("subsystems/{NQN}/attr_serial"));
    fs::remove_file(&serial).expect("unlink");
    std::os::unix::fs::symlink("/dev/null", &serial).expect("symlink");
    let wanted = SubsystemSpec {
        nqn: NQN.into(),
        serial: "1".into(),
        model: "zvolt".into(),
        controller_ids: CONTROLLER_IDS,
    };
    let refused = tree.target().converge_subsystem(&wanted);
    assert!(
        matches!(refused, Err(Error::ReadBack { .. })),
        "{refused:?}"
    );
}

#[test]
fn tcp_ports_are_listed_with_their_addresses() {
    let tree = Tree::new().with_port(2).with_port(7);
    let target = tree.target();
    let port = |id: u16, address: &str| PortSpec {
        id,
        address: Some(address.parse().expect("an address")),
        has_tls: false,
    };
    let (v6, v4) = (port(2, "[fe80::1%3]:4420"), port(7, "192.0.2.1:4420"));
    target.converge_port(&v6).expect("a port");
    target.converge_port(&v4).expect("a port");
    tree.fill("ports/9", &[("addr_trtype", "loop")], &["subsystems"]);
    let expected = [&v6, &v4].map(|spec| (spec.id, spec.address.expect("an address")));
    assert_eq!(target.tcp_ports().expect("ports"), expected);
    assert!(target.linked_subsystems(2).expect("links").is_empty());
}

#[test]
fn a_namespace_is_made_inaccessible_once_and_a_missing_one_is_ignored() {
    let tree = Tree::new().with_subsystem().with_namespace();
    let target = tree.target();
    let is_inaccessible = || {
        let found = target.observe(NQN).expect("observed").expect("it is there");
        found.namespaces[0].is_inaccessible
    };
    assert!(!is_inaccessible());
    assert_eq!(
        target.make_inaccessible(NQN, 1).expect("inaccessible"),
        Outcome::Changed
    );
    assert!(is_inaccessible());
    for nsid in [1, 2] {
        let again = target.make_inaccessible(NQN, nsid).expect("fine");
        assert_eq!(again, Outcome::Unchanged);
    }
}
