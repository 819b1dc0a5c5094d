//! What is checked before a copy is served.

use zvolt::model::names::PROPERTY_PREFIX;
use zvolt_bench::job::RAW;
use zvolt_lab::fleet::STORE;

use super::start;
use crate::copies::{FIRST, Hosts, SECOND};

/// Runs a failover that must fail, and returns its error.
#[track_caller]
fn refused(hosts: &Hosts, arguments: &str) -> String {
    let output = hosts
        .vm(SECOND)
        .run(&format!(
            "zvolt volume failover {arguments} --yes --timeout 20"
        ))
        .unwrap();
    assert_eq!(output.status, 1, "{}{}", output.stdout, output.stderr);
    output.stderr
}

#[test]
fn replica_without_room_for_its_thick_volume_says_so_and_takes_over_only_with_it() {
    let hosts = start();
    let volume = hosts.create(
        &hosts
            .replicated("pvc-thick", RAW)
            .parameter("provisioning", "thick"),
    );
    volume.attach_and_mount();
    let sum = volume.write(1);
    volume.round();

    hosts.scene("the replica's pool cannot reserve 64 MiB");
    hosts.ok(
        SECOND,
        "zpool sync depot; zfs set quota=$(($(zfs get -Hpo value used depot) + (40 << 20))) depot",
    );
    volume.round();
    for said in [
        hosts.zvolt(FIRST, "volume copies"),
        hosts.zvolt(SECOND, "volume failover pvc-thick"),
        refused(&hosts, "pvc-thick"),
    ] {
        assert!(said.contains("no space to reserve"), "{said}");
    }
    hosts.ok(SECOND, "zfs set quota=none depot");
    volume.round();
    assert_eq!(volume.object().unwrap().replica().unwrap().obstacle, "");

    hosts.scene("the old host is wrongly said to be off");
    let said = refused(&hosts, "pvc-thick --host-is-off storage0");
    assert!(said.contains("storage0 is not off"), "{said}");
    volume.assert_served_once();

    volume.unmount_and_detach();
    volume.fail_over();
    volume.assert_has(&sum);
    volume.delete();
    hosts.assert_clean();
}

#[test]
fn replica_from_the_middle_of_a_restore_is_not_mounted() {
    let hosts = start();
    let [half, whole, old] = ["pvc-half", "pvc-whole", "pvc-old"].map(|name| {
        let volume = hosts.create(&hosts.replicated(name, RAW));
        volume.attach_and_mount();
        volume.on_node(&format!("mkfs.ext4 -qF {}", volume.target()));
        volume.round();
        volume.unmount_and_detach();
        volume
    });
    whole.round();
    old.round();
    // An older agent marks no snapshot.
    hosts.ok(SECOND, &format!("zfs list -Ho name -t snapshot | grep /pvc-old@ | xargs zfs inherit {PROPERTY_PREFIX}:image"));
    old.fail_over();
    half.fail_over();
    whole.fail_over();
    let controller = hosts.controller(SECOND);
    let refusal = controller
        .controller_publish(&half.id, "node0", "ext4")
        .unwrap_err();
    assert!(
        refusal.message().contains("only a part of an image"),
        "{refusal}"
    );
    hosts.ok(
        SECOND,
        &format!("zfs inherit {PROPERTY_PREFIX}:partial-image depot/csi/block/pvc-half"),
    );
    for volume in [half, whole, old] {
        controller
            .controller_publish(&volume.id, "node0", "ext4")
            .unwrap();
        controller
            .controller_unpublish(&volume.id, "node0")
            .unwrap();
        volume.delete();
    }
    hosts.assert_clean();
}

#[test]
fn replicated_volume_waits_for_its_peer_after_a_boot() {
    let hosts = start();
    let volume = hosts.create(&hosts.replicated("pvc-waits", RAW));
    volume.round();
    hosts.agents[SECOND].stop().unwrap();
    let boot = || {
        hosts.agents[FIRST].stop().unwrap();
        hosts.ok(
            FIRST,
            &format!(
                r#"sed -i -E 's/("boot": *")[^"]+/\1earlier/' {STORE}/storagenodes/storage0.json"#
            ),
        );
        hosts.restart_with(FIRST, "--await-peers true");
        volume.wait("it is withheld", |v| {
            v.why_not_ready()
                .is_some_and(|why| why.contains("--await-peers"))
        });
    };
    boot();
    hosts.restart_with(FIRST, "--await-peers false");
    volume.wait("it is served on a person's word", |v| {
        v.why_not_ready().is_none()
    });
    boot();
    hosts.restart(SECOND);
    volume.wait("it is served on its peer's word", |v| {
        v.why_not_ready().is_none()
    });
    volume.delete();
    hosts.assert_clean();
}
