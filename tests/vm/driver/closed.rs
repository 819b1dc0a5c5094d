//! Who gets in on a closed storage host, and how its keys change. The outsiders use stock tools.

use std::time::Duration;

use zvolt::model::names;
use zvolt_lab::fleet::{Member, TICKETS};
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::quote;

use crate::fleet::{Fleet, MACHINES, SOON, TestVolume, lab};
use crate::hung_pool::Hung;
use crate::waiting::in_use;

const WRONG_KEY: &str = "DHHC-1:00:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACtVQoZ:";

/// What root on node0 can read about its pooled connection.
struct Login {
    subsystem: String,
    host: String,
    key: String,
}

impl Login {
    fn of_node0() -> Self {
        let script = "cd $(dirname $(grep -l .pool: /sys/class/nvme/*/subsysnqn)); chmod u+r dhchap_secret; \
                      cat subsysnqn hostnqn dhchap_secret; chmod u-r dhchap_secret";
        let text = lab().vm("node0").ok(script).unwrap();
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        let [subsystem, host, key] = lines.try_into().unwrap();
        Self {
            subsystem,
            host,
            key,
        }
    }

    /// Whether `nvme connect` on node1 gets in with this host NQN and key. `none` is no key.
    fn connects_as(&self, host: &str, key: &str) -> bool {
        let key = match key {
            "none" => String::new(),
            key => format!("--dhchap-secret={key}"),
        };
        let (address, id) = (lab().vm("storage0").ipv4(), names::host_id(host));
        let command = format!(
            "nvme connect -t tcp -a {address} -s 4420 -c 1 -n {} -q {host} -I {id} {key}",
            self.subsystem
        );
        lab().vm("node1").run(&command).unwrap().status == 0
    }

    fn connects(&self) -> bool {
        self.connects_as(&self.host, &self.key)
    }
}

fn wait_for_no_gaps() {
    Member::storage(lab()).wait_for_keys().unwrap();
}

fn wait_until_node1_is_out() {
    SOON.until_ok(lab().vm("node1"), "! grep live /sys/class/nvme/*/state");
    lab().vm("node1").ok("nvme disconnect-all").unwrap();
}

fn storage(mode: Option<&str>, rotation: &str) -> Member<'static> {
    let member = Member::storage(lab()).with_access(mode);
    match mode {
        Some(_) => member.with_rotation(rotation),
        None => member,
    }
}

/// Restarts the storage host's driver with other options, while volumes keep their handles to the old fleet.
fn restart(fleet: &Fleet, member: &Member<'_>) {
    fleet.storage.stop().unwrap();
    member.start().unwrap();
}

/// Detaches and deletes volumes after a [`restart`].
fn remove(fleet: &Fleet, volumes: &[&TestVolume<'_>]) {
    let (controller, node) = (fleet.storage.csi().unwrap(), fleet.node0.csi().unwrap());
    for volume in volumes {
        node.unpublish(&volume.id, &volume.target()).unwrap();
        node.unstage(&volume.id, &volume.staging()).unwrap();
        controller
            .controller_unpublish(&volume.id, "node0")
            .unwrap();
        controller.delete(&volume.id).unwrap();
    }
    fleet.assert_clean();
}

#[test]
fn rule_11_closed_names_are_not_enough_and_a_removed_node_loses_its_key() {
    let fleet = Fleet::fresh();
    let [host, node0, node1] = MACHINES.map(|name| fleet.vm(name));
    let volume = fleet.create(&Wanted::named("pvc-closed"));
    volume.attach_and_mount("node0");
    let written = volume.write("node0");
    wait_for_no_gaps();
    let login = Login::of_node0();
    assert!(login.key.starts_with("DHHC-1:"));

    let plain = names::host_nqn("node0");
    let discover = |nqn: &str| {
        let (address, id) = (host.ipv4(), names::host_id(nqn));
        let listed = node1.ok(&format!(
            "nvme discover -t tcp -a {address} -s 4420 -q {nqn} -I {id}"
        ));
        listed.unwrap().contains(&login.subsystem)
    };
    assert!(!discover(&plain) && discover(&login.host));
    for (nqn, key) in [
        (&plain, "none"),
        (&login.host, "none"),
        (&login.host, WRONG_KEY),
    ] {
        assert!(!login.connects_as(nqn, key), "{nqn} with {key}");
    }

    // A user without rights finds no key, no ticket and no device. Nor does root, unless it may change sysfs, which a pod may not.
    let search = format!(
        "cat /sys/class/nvme/*/* /sys/kernel/config/nvmet/hosts/*/* /proc/keys /proc/*/cmdline /proc/*/environ {TICKETS}/* \
         /var/lib/zvolt/access/*.member; /sbin/zfs get -r all tank/csi; head -c 1 /dev/nvme*n* && echo $((1)) block; true"
    );
    for vm in [node0, host] {
        let found = vm.ok(&format!("setpriv --reuid 1000 --regid 1000 --clear-groups sh -c {} 2>/dev/null | tr -cd '[:print:]'", quote(&search)));
        let found = found.unwrap()
            + &vm
                .ok("cat /sys/class/nvme/*/dhchap*; journalctl -u zvolt -n 2000")
                .unwrap();
        assert!(found.contains("--node-id"), "the search has not run");
        for secret in ["DHHC-1:", "\"ticket\"", "1 block"] {
            assert!(!found.contains(secret), "{secret} on {}", vm.name());
        }
    }

    // node1 now plays the machine that is removed. It keeps a connection open, and it may still write its data.
    assert!(login.connects());
    host.ok("zvolt access revoke node0").unwrap();
    assert_eq!(volume.read("node0"), written);
    volume.unmount_and_detach("node0");
    wait_until_node1_is_out();
    SOON.until_ok(node0, "! ls /sys/class/nvme/*");

    // A new machine gets its name, and a volume.
    fleet.storage.grant(node0).unwrap();
    SOON.until_ok(
        node0,
        "journalctl -u zvolt | grep 'to the agent' | tail -n 1 | grep connected",
    );
    wait_for_no_gaps();
    volume.attach_and_mount("node0");
    assert_eq!(volume.read("node0"), written);
    assert!(!login.connects());
    assert!(!login.connects_as(&Login::of_node0().host, &login.key));
    remove(&fleet, &[&volume]);
}

/// Writes large requests to the volumes on node0 and verifies them, until [`stop_io`].
fn start_io(volumes: &[&TestVolume<'_>]) {
    let each = volumes
        .iter()
        .map(|volume| format!("{}/data", volume.target()));
    let script = format!(
        "set -e; head -c 6M /dev/urandom > /dev/shm/data; \
         while [ ! -e /run/io.stop ]; do for f in {}; do \
           dd if=/dev/shm/data of=$f bs=6M oflag=direct conv=notrunc; dd if=$f bs=6M iflag=direct | cmp - /dev/shm/data; \
         done; touch /run/io.began; done; touch /run/io.done",
        each.collect::<Vec<_>>().join(" ")
    );
    let node = lab().vm("node0");
    node.ok(&format!("systemctl stop closed-io; rm -f /run/io.*; dmesg -C; systemd-run -q -G -u closed-io --expand-environment=no bash -c {}", quote(&script))).unwrap();
    SOON.until_ok(node, "[ -e /run/io.began ]");
}

/// Returns the kernel's log since [`start_io`].
fn stop_io() -> String {
    let node = lab().vm("node0");
    node.ok("touch /run/io.stop").unwrap();
    SOON.until_ok(
        node,
        "[ -e /run/io.done ] || ! journalctl -u closed-io -n 9",
    );
    let log = node.ok("dmesg").unwrap();
    assert!(!log.contains("I/O error"), "{log}");
    log
}

fn mount_for_reading(volume: &TestVolume<'_>) {
    let context = volume.attach_read_only("node0").unwrap();
    volume.stage("node0", &context).unwrap();
    volume.publish("node0", &context, true).unwrap();
}

fn host_nqns_of_node0() -> Vec<String> {
    let text = lab()
        .vm("node0")
        .ok("cat /sys/class/nvme/*/hostnqn")
        .unwrap();
    text.lines().map(str::to_owned).collect()
}

fn set_tlshd(verb: &str) {
    for machine in &MACHINES[..2] {
        lab()
            .vm(machine)
            .ok(&format!("systemctl {verb} tlshd"))
            .unwrap();
    }
}

#[test]
fn closed_every_change_of_keys_ends_old_connections_and_does_not_pause_io() {
    let fleet = Fleet::fresh().with_storage(storage(Some("open"), ""));
    set_tlshd("start");
    let pooled = fleet.create(&Wanted::named("pvc-pooled").size(64 << 20));
    let alone = fleet.create(&Wanted::named("pvc-alone").size(64 << 20).per_volume());
    let read = fleet.create(&Wanted::named("pvc-read").size(64 << 20));
    wait_for_no_gaps();
    pooled.attach_and_mount("node0");
    alone.attach_and_mount("node0");
    mount_for_reading(&read);
    start_io(&[&pooled, &alone]);
    for (mode, rotation) in [
        ("closed", ""),
        ("closed", "next"),
        ("tls", "next"),
        ("tls", ""),
        ("closed", ""),
        ("open", ""),
    ] {
        let old = Login::of_node0();
        assert_eq!(old.connects(), !names::has_tls(&old.host), "before {mode}");
        restart(&fleet, &storage(Some(mode), rotation));
        wait_for_no_gaps();
        let new = Login::of_node0().host;
        assert_ne!(new, old.host);
        assert_eq!(host_nqns_of_node0(), [new.as_str(); 3]);
        assert_eq!(
            (names::is_authenticated(&new), names::has_tls(&new)),
            (mode != "open", mode == "tls")
        );
        if mode == "open" {
            fleet.vm("node1").ok("nvme disconnect-all").unwrap();
        }
        wait_until_node1_is_out();
        assert!(!old.connects(), "after {mode}");
    }
    // The kernel logs whenever a request has to wait for a path, and whenever it loses a connection.
    let log = stop_io();
    assert!(
        !log.contains("no usable path") && !log.contains("Reconnecting"),
        "{log}"
    );
    remove(&fleet, &[&pooled, &alone, &read]);
    set_tlshd("stop");
}

#[test]
fn slow_closed_a_change_of_keys_waits_for_a_pool_that_hangs() {
    change_keys_on_a_hung_pool("pooled", |driver, hung| {
        hung.hang();
        driver.start().unwrap();
    });
}

#[test]
fn slow_closed_a_change_of_keys_waits_for_a_pool_that_hangs_halfway() {
    change_keys_on_a_hung_pool("per-volume", |driver, hung| {
        let node = driver.vm();
        let hold = "/run/holds/pvc-stuck@queue.bound";
        node.ok(&format!("mkdir -p /run/holds && touch {hold}"))
            .unwrap();
        driver
            .start_with(&[("ZVOLT_HOLD_IN", "/run/holds")])
            .unwrap();
        SOON.until_ok(node, &format!("[ -e {hold}.held ]"));
        hung.hang();
        SOON.until_ok(node, "grep '[1-9]' /sys/block/nvme*c*n*/inflight");
        node.ok("rm -r /run/holds").unwrap();
    });
}

/// `begin` hangs the pool and starts the node's driver, for which a new key is waiting.
fn change_keys_on_a_hung_pool(attach: &str, begin: fn(&Member<'_>, &Hung)) {
    let fleet = Fleet::fresh();
    let node = fleet.vm("node0");
    let hung = Hung::make(fleet.vm("storage0"));
    let wanted = Wanted::named("pvc-stuck")
        .parameter("pool", "hung")
        .parameter("attach", attach);
    let (volume, mut writer) = in_use(&fleet, &wanted);
    SOON.until_ok(node, "grep -x 300000 /sys/block/nvme*c*n*/queue/io_timeout");
    fleet.node0.stop().unwrap();
    restart(&fleet, &storage(Some("closed"), "next"));
    SOON.until_ok(
        fleet.vm("storage0"),
        "zvolt access status | grep 'OldKeys.*node0'",
    );
    begin(&fleet.node0, &hung);
    // By then, the target has dropped a controller that is being deleted.
    node.ok("sleep 30").unwrap();
    hung.resume();

    assert!(writer.advance(Duration::from_secs(60)).unwrap());
    wait_for_no_gaps();
    writer.finish_and_check(lab()).unwrap();
    remove(&fleet, &[&volume]);
    hung.undo();
}

#[test]
fn closed_a_change_of_keys_survives_crashes_of_the_node_and_power_cuts_of_the_host() {
    let fleet = Fleet::fresh().with_storage(storage(Some("open"), ""));
    let host = fleet.vm("storage0");
    set_tlshd("start");
    let volume = fleet.create(&Wanted::named("pvc-halfway").size(64 << 20));
    wait_for_no_gaps();
    volume.attach_and_mount("node0");
    start_io(&[&volume]);
    let power_cut = |member: &Member<'_>| {
        host.reboot_hard().unwrap();
        host.wait_ready(zvolt_lab::BOOT).unwrap();
        host.ok("systemctl start zvolt-lab-pool tlshd && udevadm settle")
            .unwrap();
        member.start().unwrap();
        fleet.vm("node0").ok("rm /run/io.began").unwrap();
        SOON.until_ok(fleet.vm("node0"), "[ -e /run/io.began ]");
    };

    // The host's first closed start is after a power cut, and the node's driver is down.
    fleet.node0.stop().unwrap();
    power_cut(&storage(Some("closed"), ""));
    SOON.until_ok(host, "zvolt access status | grep 'OldKeys.*node0'");

    // The driver dies with two paths, and then with only the new one, which the host does not know.
    let with_tls = storage(Some("tls"), "");
    for (point, paths) in [
        ("successor.connect:after", 2),
        ("predecessor.delete:after", 1),
    ] {
        // It may die before it says that it is ready.
        drop(fleet.node0.start_with(&[("ZVOLT_KILL_AT", point)]));
        fleet.node0.wait_dead().unwrap();
        assert_eq!(host_nqns_of_node0().len(), paths, "{point}");
        restart(&fleet, &with_tls);
    }
    power_cut(&with_tls);
    fleet.node0.start().unwrap();
    wait_for_no_gaps();
    assert!(matches!(&host_nqns_of_node0()[..], [only] if names::has_tls(only)));
    stop_io();
    assert_eq!(
        crate::authentication::count_packets_while_written(&fleet, &volume),
        0
    );
    remove(&fleet, &[&volume]);
    set_tlshd("stop");
}

#[test]
fn closed_classes_with_authentication_need_no_secret_on_the_node() {
    const FOLDER: &str = "/run/node-secrets";
    let fleet = Fleet::fresh();
    let host = fleet.vm("storage0");
    host.ok(&format!("mkdir -p {FOLDER}; seq 100 > {FOLDER}/first"))
        .unwrap();
    let fleet = fleet.with_storage(storage(None, "").with_node_secrets(FOLDER));
    set_tlshd("start");
    let volumes = ["chap", "mutual-chap", "tls"].map(|method| {
        fleet.create(&Wanted::named(&format!("pvc-{method}")).parameter("authentication", method))
    });
    let before = volumes[0].attach("node0").unwrap();
    assert!(before["authentication"].starts_with("chap/first/"));
    restart(
        &fleet,
        &storage(Some("closed"), "").with_node_secrets(FOLDER),
    );
    let controller = fleet.storage.csi().unwrap();
    for volume in &volumes {
        let context = controller
            .controller_publish(&volume.id, "node0", "ext4")
            .unwrap();
        assert_eq!(
            context["authentication"].contains("/first/"),
            context == before
        );
        let refused = volume.stage("node1", &context).unwrap_err();
        assert!(refused.message().contains("not admitted"), "{refused}");
        volume.stage("node0", &context).unwrap();
        volume.publish("node0", &context, false).unwrap();
        assert_eq!(volume.write("node0"), volume.read("node0"));
    }
    remove(&fleet, &volumes.each_ref());
    set_tlshd("stop");
}

/// A network stall can make the authentication of a reconnect fail. That depends on a race in the target, so
/// this test gives the target a wrong key for a moment, which causes the same error on the node.
#[test]
fn closed_a_failed_authentication_gives_io_errors_and_keeps_what_was_flushed() {
    let fleet = Fleet::fresh();
    let (host, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    let volume = fleet.create(&Wanted::named("pvc-stalled"));
    let context = volume.attach_and_mount("node0");
    let flushed = volume.write("node0");
    let cached = format!("{}/cached", volume.target());
    node.ok(&format!("dmesg -C; echo text > {cached}")).unwrap();

    let file = format!(
        "/sys/kernel/config/nvmet/hosts/{}/dhchap_ctrl_key",
        Login::of_node0().host
    );
    let key = host.ok(&format!("cat {file}")).unwrap();
    host.ok(&format!("echo {WRONG_KEY} > {file} && ss -K sport 4420"))
        .unwrap();
    SOON.until_ok(
        node,
        "dmesg | grep 'Removing controller (-129)' && ! ls /dev/nvme*n*",
    );
    host.ok(&format!("echo {} > {file}", key.trim())).unwrap();
    assert_ne!(node.run(&format!("sync {cached}")).unwrap().status, 0);
    volume.assert_takes_no_write("node0");

    // The pod is restarted on the same node, and so keeps its admission.
    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();
    volume.stage("node0", &context).unwrap();
    volume.publish("node0", &context, false).unwrap();
    assert_eq!(volume.read("node0"), flushed);
    assert_eq!(volume.write("node0"), volume.read("node0"));
    remove(&fleet, &[&volume]);
}

/// The kernel takes a failed handshake for an outage, and so keeps the controller with the revoked key.
#[test]
fn closed_with_tls_a_removed_node_can_join_again_without_a_reboot() {
    let fleet = Fleet::fresh();
    set_tlshd("start");
    let fleet = fleet.with_storage(storage(Some("tls"), ""));
    let (host, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    let volume = fleet.create(&Wanted::named("pvc-again"));
    wait_for_no_gaps();
    volume.attach_and_mount("node0");
    let written = volume.write("node0");
    volume.unmount_and_detach("node0");
    host.ok("zvolt access revoke node0").unwrap();
    SOON.until_ok(node, "grep connecting /sys/class/nvme/*/state");

    fleet.storage.grant(node).unwrap();
    SOON.until_ok(node, "! grep connecting /sys/class/nvme/*/state");
    volume.attach_and_mount("node0");
    assert_eq!(volume.read("node0"), written);

    // This time the node is cut off, so its kernel still has the namespace when it comes back.
    volume.unpublish("node0").unwrap();
    volume.unstage("node0").unwrap();
    node.ok("systemctl stop tlshd; ss -K dport 4424").unwrap();
    SOON.until_ok(node, "grep connecting /sys/class/nvme/*/state");
    let login = host_nqns_of_node0().remove(0);
    volume.detach("node0").unwrap();
    host.ok("zvolt access revoke node0").unwrap();
    SOON.until_ok(
        host,
        &format!("[ ! -e /sys/kernel/config/nvmet/hosts/{login} ]"),
    );
    node.ok("ls /dev/nvme*n* && systemctl start tlshd").unwrap();
    fleet.storage.grant(node).unwrap();
    volume.attach("node0").unwrap();
    SOON.until_ok(node, "! grep connecting /sys/class/nvme/*/state");
    volume.attach_and_mount("node0");
    assert_eq!(volume.read("node0"), written);
    remove(&fleet, &[&volume]);
    set_tlshd("stop");
}

#[test]
fn closed_nodes_keep_their_mounts_while_the_keys_in_the_pool_cannot_be_read() {
    let fleet = Fleet::fresh();
    let (host, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    let volume = fleet.create(&Wanted::named("pvc-late-keys"));
    volume.attach_and_mount("node0");
    wait_for_no_gaps();
    start_io(&[&volume]);
    let in_dataset = |command: &str| {
        let script =
            format!("mount -t zfs tank/csi/access /mnt && cd /mnt && {command} && sync -f .");
        host.ok(&format!("unshare -m sh -c {}", quote(&script)))
            .unwrap();
    };
    host.reboot_hard().unwrap();
    host.wait_ready(zvolt_lab::BOOT).unwrap();
    host.ok("systemctl start zvolt-lab-pool && udevadm settle")
        .unwrap();
    in_dataset("mv record.json kept && echo damaged > record.json");
    fleet
        .storage
        .start_with(&[("ZVOLT_AWAIT_POOLS", "3")])
        .unwrap();
    SOON.until_ok(
        host,
        "[ $(journalctl -b -u zvolt | grep -c 'stay silent') -ge 4 ]",
    );

    in_dataset("mv kept record.json");
    node.ok("rm /run/io.began").unwrap();
    SOON.until_ok(node, "[ -e /run/io.began ]");
    stop_io();
    remove(&fleet, &[&volume]);
}
