//! Volumes whose nodes must authenticate with a shared secret, on a host that is otherwise open.

use std::thread;
use std::time::Duration;

use tonic::Code;
use zvolt::model::names;
use zvolt_lab::certificate;
use zvolt_lab::fleet::Member;
use zvolt_lab::orchestrator::{Csi, Wanted};
use zvolt_lab::quote;

use crate::fleet::{Fleet, MACHINES, TestVolume, assert_refused, lab, retry_while_busy};
use crate::shares;

/// The folder with the secrets on the storage host.
const FOLDER: &str = "/etc/zvolt-node-secrets";
const OLD: (&str, &str) = ("2026-11", "an old secret of more than 32 bytes, for tests");
const NEW: (&str, &str) = ("2026-12", "a new secret of more than 32 bytes, for tests");

/// Prints `nqn,hostnqn,hostid,key` of the node's only controller that has authenticated.
const LOGIN: &str = "cd /sys/class/nvme; chmod u+r */dhchap*; for c in *; do grep -q DHHC $c/dhchap_secret || continue; \
    cat $c/subsysnqn $c/hostnqn $c/hostid $c/dhchap_secret | paste -sd,; done";

fn start() -> Fleet {
    let fleet = Fleet::fresh();
    let write = |(name, secret)| format!("echo {} > {FOLDER}/{name}", quote(secret));
    let make = format!(
        "rm -rf {FOLDER}; mkdir {FOLDER}; {}; {}; sync",
        write(OLD),
        write(NEW)
    );
    fleet.vm("storage0").ok(&make).unwrap();
    let member = Member::storage(lab())
        .with_access(None)
        .with_node_secrets(FOLDER);
    let mut fleet = fleet.with_storage(member);
    let without_ticket = Member::node(lab(), "node0").with_access(None);
    without_ticket.stop().unwrap();
    without_ticket.start().unwrap();
    fleet.nodes.insert("node0", without_ticket.csi().unwrap());
    let has_secrets = |node: &Csi| node.with_secrets(&[OLD, NEW]);
    for node in fleet.nodes.values_mut() {
        *node = has_secrets(node);
    }
    fleet
}

/// Whether a node can connect to a port by hand: to a subsystem, as this host, and with this proof.
fn can_connect(
    fleet: &Fleet,
    node: &str,
    port: u16,
    [nqn, host_nqn, host_id]: [&str; 3],
    credentials: &str,
) -> bool {
    let options = format!(
        "transport=tcp,traddr={},trsvcid={port},ctrl_loss_tmo=0,nqn={nqn},hostnqn={host_nqn},hostid={host_id}{credentials}",
        fleet.vm("storage0").ipv4()
    );
    let connect = format!("printf %s {} > /dev/nvme-fabrics", quote(&options));
    let done = fleet.vm(node).run(&connect).unwrap();
    done.status == 0
}

#[test]
fn only_a_node_with_its_own_key_is_connected_and_a_fence_takes_the_key() {
    let fleet = start();
    let of_target =
        "cd /sys/class/nvme; chmod u+r */dhchap*; cat */dhchap_ctrl_secret | cut -c 1-4";
    let one_way = Wanted::named("pvc-one-way").parameter("authentication", "chap");
    let one_way = fleet.create(&one_way);
    one_way.attach_and_mount("node0");
    assert_eq!(fleet.vm("node0").ok(of_target).unwrap(), "none\n");
    one_way.unmount_and_detach("node0");
    one_way.delete();

    let wanted = Wanted::named("pvc-guarded").parameter("authentication", "mutual-chap");
    let volume = fleet.create(&wanted);
    let context = volume.attach("node0").unwrap();
    let named = format!("mutual-chap/{}/", NEW.0);
    assert!(context["authentication"].starts_with(&named), "{context:?}");
    let stage = |secrets: &[(&str, &str)]| {
        let node = fleet.nodes["node0"].with_secrets(secrets);
        let make = format!("mkdir -p {}", volume.staging());
        fleet.vm("node0").ok(&make).unwrap();
        node.stage(&volume.id, &context, &volume.staging(), "ext4")
    };
    let code = Code::FailedPrecondition;
    assert_refused(stage(&[OLD]), code, &[NEW.0, "node-stage-secret-name"]);
    assert_refused(stage(&[(NEW.0, OLD.1)]), code, &[NEW.0, "put that back"]);
    stage(&[OLD, NEW]).unwrap();
    volume.publish("node0", &context, false).unwrap();
    assert_eq!(fleet.vm("node0").ok(of_target).unwrap(), "DHHC\n");
    let written = volume.write("node0");

    let login = fleet.vm("node0").ok(LOGIN).unwrap();
    let login: Vec<&str> = login.trim().split(',').collect();
    let [nqn, host_nqn, host_id, key] = login[..] else {
        panic!("{login:?}");
    };
    let host = [nqn, host_nqn, host_id];
    let with = |key: &str| format!(",dhchap_secret={key}");
    let other = "DHHC-1:00:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACtVQoZ:";
    assert!(
        !can_connect(&fleet, "node1", 4420, host, ""),
        "without a key"
    );
    // The kernel may take a minute to find out.
    assert!(!can_connect(&fleet, "node1", 4420, host, &with(other)));
    let plain = names::host_nqn("node0");
    let as_node = [nqn, &plain, "00000000-0000-4000-8000-000000000001"];
    assert!(!can_connect(&fleet, "node1", 4420, as_node, &with(key)));

    // The storage host finds the key again, and the node goes on by itself. Meanwhile the port does not answer, because the node
    // would be refused for good.
    let storage = fleet.vm("storage0");
    storage.reboot_hard().unwrap();
    storage.wait_ready(Duration::from_secs(300)).unwrap();
    let import = "systemctl start zvolt-lab-pool && udevadm settle";
    storage.ok(import).unwrap();
    storage.ok(&format!("mv {FOLDER} {FOLDER}.away")).unwrap();
    fleet.storage.start().unwrap();
    storage.ok(&format!("mv {FOLDER}.away {FOLDER}")).unwrap();
    assert_eq!(volume.read("node0"), written);

    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();
    let controller = fleet.storage.csi().unwrap();
    let detached = controller.controller_unpublish(&volume.id, "node0");
    detached.unwrap();
    let left = "grep -l DHHC /sys/kernel/config/nvmet/hosts/*/dhchap_key";
    assert_ne!(storage.run(left).unwrap().status, 0);
    let is_old_accepted = can_connect(&fleet, "node0", 4420, host, &with(key));
    assert!(!is_old_accepted, "an old key");
    controller.delete(&volume.id).unwrap();
    fleet.assert_clean();
}

/// Counts the packets of a machine that contain this text, for 6 seconds.
fn count_packets_with(fleet: &Fleet, text: &str) -> u32 {
    let capture = r#"my ($text, $found, $end) = (shift, 0, time + 6); socket my $all, 17, 3, 768 or die $!;
        while (time < $end) {
            vec(my $ready = "", fileno $all, 1) = 1; select($ready, undef, undef, 0.5) > 0 or next;
            recv $all, my $packet, 65536, 0; $found += index($packet, $text) >= 0;
        }
        print $found;"#;
    let command = format!("perl -e {} {text}", quote(capture));
    let found = fleet.vm("storage0").ok(&command).unwrap();
    found.parse().unwrap()
}

/// Writes a text to the volume on node0, again and again, and counts the packets that have it.
pub(crate) fn count_packets_while_written(fleet: &Fleet, volume: &TestVolume<'_>) -> u32 {
    let text = "words-that-only-this-volume-has";
    let write = format!(
        "yes {text} | head -c 65536 > /dev/shm/text; for i in $(seq 40); do \
         dd if=/dev/shm/text of={}/text bs=64k oflag=direct status=none; sleep 0.1; done",
        volume.target()
    );
    thread::scope(|scope| {
        let found = scope.spawn(|| count_packets_with(fleet, text));
        fleet.vm("node0").ok(&write).unwrap();
        found.join().unwrap()
    })
}

#[test]
fn with_tls_nothing_can_be_read_on_the_network_and_nobody_connects_without_a_key() {
    let fleet = start();
    for machine in MACHINES {
        fleet.vm(machine).ok("systemctl start tlshd").unwrap();
    }
    let wanted = Wanted::named("pvc-private").parameter("authentication", "tls");
    let private = fleet.create(&wanted.size(64 << 20));
    let context = private.attach("node0").unwrap();
    fleet.vm("node0").ok("systemctl stop tlshd").unwrap();
    assert_refused(
        private.stage("node0", &context),
        Code::Unavailable,
        &["tlshd"],
    );
    fleet.vm("node0").ok("systemctl start tlshd").unwrap();

    let open = fleet.create(&Wanted::named("pvc-open").size(64 << 20));
    for (volume, is_readable) in [(&open, true), (&private, false)] {
        let context = volume.attach_and_mount("node0");
        let port = if is_readable { ":4420" } else { ":4422" };
        assert!(context["portal"].ends_with(port), "{context:?}");
        let found = count_packets_while_written(&fleet, volume);
        assert_eq!(found > 0, is_readable, "{found} packets of {}", volume.id);
    }
    open.unmount_and_detach("node0");
    open.delete();

    let login = "cd $(dirname $(grep -l trsvcid=4422 /sys/class/nvme/*/address)) && cat subsysnqn hostnqn hostid | paste -sd,";
    let login = fleet.vm("node0").ok(login).unwrap();
    let login: Vec<&str> = login.trim().split(',').collect();
    let host = login.try_into().unwrap();
    assert!(!can_connect(&fleet, "node1", 4422, host, ""), "without TLS");
    assert!(
        !can_connect(&fleet, "node1", 4422, host, ",tls"),
        "without a key"
    );

    let written = private.write("node0");
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    node.ok("systemctl stop tlshd").unwrap();
    storage.reboot_hard().unwrap();
    storage.wait_ready(Duration::from_secs(300)).unwrap();
    let prepare = "systemctl start zvolt-lab-pool tlshd && udevadm settle";
    storage.ok(prepare).unwrap();
    fleet.storage.start().unwrap();
    // The node cannot reconnect without tlshd. That is no refusal: the connection stays, with what is not written yet.
    private.unpublish("node0").unwrap();
    let hasty = fleet.nodes["node0"].within(Duration::from_secs(8));
    hasty.unstage(&private.id, &private.staging()).unwrap_err();
    assert_ne!(node.ok("ls /sys/class/nvme").unwrap(), "");
    node.ok("systemctl start tlshd").unwrap();
    retry_while_busy(|| private.unstage("node0"));
    let controller = fleet.storage.csi().unwrap();
    controller
        .controller_unpublish(&private.id, "node0")
        .unwrap();
    let context = controller.controller_publish(&private.id, "node0", "ext4");
    let context = context.unwrap();
    private.stage("node0", &context).unwrap();
    private.publish("node0", &context, false).unwrap();
    assert_eq!(private.read("node0"), written);
    private.unmount_and_delete_by(&controller, "node0");
    for machine in MACHINES {
        let keys = fleet.vm(machine).ok("systemctl stop tlshd; cat /proc/keys");
        assert!(!keys.unwrap().contains("NVMe0R01"), "{machine} has a key");
    }
    fleet.assert_clean();
}

/// Gives tlshd one certificate for all machines.
pub(crate) fn set_certificate(fleet: &Fleet) {
    let address = fleet.vm("storage0").ipv4().to_string();
    let [certificate, key] = certificate::pem(&[&address, "node0"]).unwrap();
    let write = |name: &str, text: &str| format!("printf %s {} > /etc/{name}", quote(text));
    let section = |side| {
        format!(
            "\\n[authenticate.{side}]\\nx509.truststore=/etc/nfs.crt\\nx509.certificate=/etc/nfs.crt\\nx509.private_key=/etc/nfs.key\\n"
        )
    };
    let prepare = format!(
        "umask 077; {}; {}; chmod 644 /etc/nfs.crt; printf '{}{}' > /run/tlshd.conf; systemctl stop tlshd tlshd-x509 2>&1; systemd-run --collect --unit=tlshd-x509 tlshd -c /run/tlshd.conf",
        write("nfs.crt", &certificate),
        write("nfs.key", &key),
        section("client"),
        section("server")
    );
    for machine in MACHINES {
        fleet.vm(machine).ok(&prepare).unwrap();
    }
}

#[test]
fn a_filesystem_volume_with_tls_is_only_for_nodes_with_a_certificate() {
    let fleet = Fleet::fresh();
    set_certificate(&fleet);
    let open = fleet.create(&shares::wanted("pvc-open"));
    let private = shares::wanted("pvc-private").parameter("authentication", "tls");
    let private = fleet.create(&private);
    for (volume, is_readable) in [(&open, true), (&private, false)] {
        volume.attach_and_mount("node0");
        let found = count_packets_while_written(&fleet, volume);
        assert_eq!(found > 0, is_readable, "{found} packets of {}", volume.id);
    }
    // A node that was told nothing of TLS gets nothing.
    let mut context = private.attach("node1").unwrap();
    assert_eq!(context.remove("authentication").unwrap(), "tls");
    let refused = private.stage("node1", &context);
    assert_refused(refused, Code::Unavailable, &["refuses this node"]);
    private.detach("node1").unwrap();
    for volume in [&open, &private] {
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    for machine in MACHINES {
        let stop = "systemctl stop tlshd-x509; rm /etc/nfs.crt /etc/nfs.key";
        fleet.vm(machine).ok(stop).unwrap();
    }
    fleet.assert_clean();
}

#[test]
fn a_class_is_refused_where_storage_hosts_have_no_secrets() {
    // With `--access`, the pool would supply the secret.
    let fleet = Fleet::fresh().with_storage(Member::storage(lab()).with_access(None));
    let wanted = Wanted::named("pvc-guarded").parameter("authentication", "chap");
    let refused = fleet.controller.create(&wanted);
    assert_refused(refused, Code::FailedPrecondition, &["--node-secrets"]);
    fleet.controller.delete("pvc-guarded").unwrap();
    fleet.assert_clean();
}
