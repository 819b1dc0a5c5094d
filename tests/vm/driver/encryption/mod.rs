//! Encrypted volumes, with a server for their keys on the host of the lab.
//!
//! ZFS keeps a key that is loaded, so a lost one shows only later. Each test therefore has ZFS forget its keys, and the agent load them
//! again, before it deletes its volumes.

mod proofs;

use std::time::Duration;

use tonic::Code;
use zvolt_bench::job::RAW;
use zvolt_lab::fleet::{Member, STORE};
use zvolt_lab::openbao::{Mode, OpenBao, ROOT_TOKEN};
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::wait::{Wait, accept};

use crate::crash::kill_during;
use crate::fleet::{Fleet, TestVolume, assert_refused, lab, retry_until_explained};
use crate::shares;
use crate::snapshots::changed::{MIB, list, take, write_mebibyte};
use crate::snapshots::make_from;

/// The folder with the credentials and the key files on the storage host.
const FOLDER: &str = "/etc/zvolt-keys";

/// A server for keys, and a fleet whose storage host uses it.
fn start() -> (OpenBao, Fleet) {
    let server = OpenBao::start().unwrap();
    server.mount("transit", "transit");
    server.mount("kv", "kv-v2");
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    storage.reverse_forward(server.port()).unwrap();
    // The files must survive a power cut.
    storage
        .ok(&format!(
            "mkdir -p {FOLDER} && echo {ROOT_TOKEN} > {FOLDER}/token && base64 -w0 < <(head -c 48 /dev/urandom) > {FOLDER}/first && \
             sync -f {FOLDER}"
        ))
        .unwrap();
    let member = Member::storage(lab()).with_keys(&server.url(), FOLDER);
    (server, fleet.with_storage(member))
}

fn encrypted(name: &str) -> Wanted {
    Wanted::named(name)
        .size(64 << 20)
        .parameter("encryption", "transit")
}

/// Exports and imports the pool: ZFS forgets all keys then.
fn forget_keys(fleet: &Fleet) {
    forget_keys_in(fleet, "tank");
}

fn forget_keys_in(fleet: &Fleet, pool: &str) {
    // The pool is busy for a moment whenever the agent reads or writes the keys of nodes.
    let command = format!(
        "udevadm settle; for _ in $(seq 20); do zpool export {pool} && break; sleep 0.5; done; \
         zpool import -d /dev/disk/by-id {pool} || zpool import {pool}"
    );
    fleet.vm("storage0").ok(&command).unwrap();
}

/// The same while no agent runs. The next one loads the keys when it starts.
fn restart_without_keys(fleet: &Fleet) {
    fleet.storage.stop().unwrap();
    forget_keys(fleet);
    fleet.storage.start().unwrap();
}

/// Has ZFS forget the keys of these volumes, and the agent load them again. They must be in one pool, and on no node.
#[track_caller]
fn assert_keys_load(volumes: &[&TestVolume<'_>]) {
    let fleet = volumes[0].fleet;
    let dataset = dataset_of(volumes[0]);
    forget_keys_in(fleet, dataset.split_once('/').unwrap().0);
    let controller = fleet.storage.csi().unwrap();
    for volume in volumes {
        assert_eq!(key_status(volume), "unavailable");
    }
    for volume in volumes {
        let (id, fs_type) = (&volume.id, &volume.fs_type);
        controller.controller_publish(id, "node1", fs_type).unwrap();
        assert_eq!(key_status(volume), "available");
        controller.controller_unpublish(id, "node1").unwrap();
    }
}

fn dataset_of(volume: &TestVolume<'_>) -> String {
    let command = format!("zfs list -H -o name | grep '/{}$'", volume.id);
    let out = volume.fleet.vm("storage0").ok(&command).unwrap();
    out.trim().to_owned()
}

fn key_status(volume: &TestVolume<'_>) -> String {
    let command = format!("zfs get -H -o value keystatus {}", dataset_of(volume));
    let out = volume.fleet.vm("storage0").ok(&command).unwrap();
    out.trim().to_owned()
}

/// The key server comes back long after the storage host, and refuses it at first.
#[test]
fn outage_storage_power_cut_while_the_key_server_is_sealed() {
    let (server, fleet) = start();
    let secret = fleet.create(&encrypted("pvc-secret"));
    let plain = fleet.create(&Wanted::named("pvc-plain").size(64 << 20));
    for volume in [&secret, &plain] {
        volume.attach_and_mount("node0");
    }
    let writers = [&secret, &plain].map(|volume| volume.start_writer("node0"));
    let storage = fleet.vm("storage0");
    storage.reboot_hard().unwrap();
    server.set_mode(Mode::Sealed);
    storage.wait_ready(Duration::from_secs(300)).unwrap();
    storage.reverse_forward(server.port()).unwrap();
    storage
        .ok("systemctl start zvolt-lab-pool && udevadm settle")
        .unwrap();
    let acknowledged = writers.each_ref().map(|writer| writer.confirmed().unwrap());
    fleet.storage.start().unwrap();
    writers[1].wait_for_progress().unwrap();
    assert_eq!(writers[0].confirmed().unwrap(), acknowledged[0], "it waits");
    let log = fleet.storage.log().unwrap();
    assert!(log.contains("is sealed"), "{log}");
    server.set_mode(Mode::Refusing);
    Wait::seconds(60)
        .every_ms(0)
        .until("the agent asks again", || {
            let log = fleet.storage.log().unwrap();
            accept(log, |log| log.contains("403 permission denied"))
        });
    let rules = storage.ok("sleep 2; ip rule; ip -6 rule").unwrap();
    assert!(rules.contains("blackhole"), "the portal is silent: {rules}");
    server.set_mode(Mode::Active);
    writers[0].wait_for_progress().unwrap();
    for writer in writers {
        writer.finish_and_check(lab()).unwrap();
    }
    let controller = fleet.storage.csi().unwrap();
    for volume in [&secret, &plain] {
        volume.unmount_and_delete_by(&controller, "node0");
    }
    assert_eq!(server.keys(), [""; 0]);
    fleet.assert_clean();
}

/// ZFS gives a clone the key of its origin, and the key must live as long as one of them.
#[test]
fn a_family_of_encrypted_volumes_keeps_its_key_until_the_last_is_deleted() {
    let (server, fleet) = start();
    let source = fleet.create(&encrypted("pvc-source"));
    source.attach_and_mount("node0");
    let sum = source.write("node0");
    let snapshot = fleet
        .controller
        .create_snapshot("snap-1", &source.id)
        .unwrap();
    // The class of the clone does not say that it is encrypted.
    let wanted = Wanted::named("pvc-clone").size(64 << 20);
    let clone = make_from(&fleet, &wanted, ContentSource::Volume(&source.id));
    let later = fleet
        .controller
        .create_snapshot("snap-2", &clone.id)
        .unwrap();
    // A clone that is kept for its snapshot has to be renamed, which ZFS refuses while it has the key of a source that stays.
    let early = make_from(
        &fleet,
        &Wanted::named("pvc-early").size(64 << 20),
        ContentSource::Volume(&clone.id),
    );
    let kept = fleet
        .controller
        .create_snapshot("snap-3", &early.id)
        .unwrap();
    early.delete();
    fleet.controller.delete_snapshot(&kept.snapshot_id).unwrap();
    source.unmount_and_detach("node0");
    source.delete();
    restart_without_keys(&fleet);
    clone.attach_and_mount("node0");
    assert_eq!(clone.read("node0"), sum);
    clone.unmount_and_detach("node0");
    clone.delete();
    restart_without_keys(&fleet);
    for snapshot in [&snapshot, &later] {
        let wanted = encrypted("pvc-restored");
        let restored = make_from(
            &fleet,
            &wanted,
            ContentSource::Snapshot(&snapshot.snapshot_id),
        );
        restored.attach_and_mount("node0");
        assert_eq!(restored.read("node0"), sum);
        restored.unmount_and_detach("node0");
        restored.delete();
        assert_eq!(server.keys().len(), 1, "one key for all");
        fleet
            .controller
            .delete_snapshot(&snapshot.snapshot_id)
            .unwrap();
    }
    assert_eq!(server.keys(), [""; 0]);
    fleet.assert_clean();
}

/// A promotion locks a family of zvols, and leaves them devices that cannot be opened.
#[test]
fn clones_can_be_used_and_deleted_after_a_promotion() {
    let (server, fleet) = start();
    let on_host = |command: &str| fleet.vm("storage0").ok(command).unwrap();
    let source = fleet.create(&encrypted("pvc-source"));
    source.attach_and_mount("node0");
    let sum = source.write("node0");
    source.unmount_and_detach("node0");
    let clone_of = |id, name| make_from(&fleet, &encrypted(name), ContentSource::Volume(id));
    let first = clone_of(&source.id, "pvc-first");
    source.delete();
    assert_eq!(key_status(&first), "available");

    let second = clone_of(&first.id, "pvc-second");
    on_host(
        "udevadm settle; zfs promote tank/csi/block/pvc-second && zfs snapshot tank/csi/block/pvc-first@theirs",
    );
    assert_eq!(key_status(&first), "unavailable");
    first.delete();
    second.attach_and_mount("node0");
    assert_eq!(second.read("node0"), sum);
    second.unmount_and_detach("node0");

    on_host("zvolt trash purge --all --foreign-snapshots --yes");
    crate::trash::wait_until_empty(&fleet);
    second.delete();
    assert_eq!(server.keys(), [""; 0]);
    fleet.assert_clean();
}

/// The source hands the encryption root to its clone, and gets it back with another key.
#[test]
fn a_snapshot_of_a_deleted_source_is_restored_after_a_promotion_and_a_change_of_its_key() {
    let (server, fleet) = start();
    let source = fleet.create(&encrypted("pvc-source"));
    let clone = make_from(
        &fleet,
        &encrypted("pvc-clone"),
        ContentSource::Volume(&source.id),
    );
    source.attach_and_mount("node0");
    let sum = source.write("node0");
    source.unmount_and_detach("node0");
    let snapshot = fleet
        .controller
        .create_snapshot("snap-1", &source.id)
        .unwrap()
        .snapshot_id;
    source.delete();
    clone.modify("keyRotation", "2026-12").unwrap();
    clone.delete();

    let restored = make_from(
        &fleet,
        &encrypted("pvc-restored"),
        ContentSource::Snapshot(&snapshot),
    );
    restored.attach_and_mount("node0");
    assert_eq!(restored.read("node0"), sum);
    restored.unmount_and_delete_by(&fleet.controller, "node0");
    fleet.controller.delete_snapshot(&snapshot).unwrap();
    assert_eq!(server.keys(), [""; 0]);
    fleet.assert_clean();
}

/// The same for a source that comes back from the trash in between.
#[test]
fn a_source_from_the_trash_is_read_after_a_promotion_and_a_change_of_its_key() {
    let (server, fleet) = start();
    let on_host = |command: &str| fleet.vm("storage0").ok(command).unwrap();
    let source = fleet.create(&encrypted("pvc-source"));
    let clone = make_from(
        &fleet,
        &encrypted("pvc-clone"),
        ContentSource::Volume(&source.id),
    );
    source.attach_and_mount("node0");
    let sum = source.write("node0");
    source.unmount_and_detach("node0");
    on_host("zfs snapshot tank/csi/block/pvc-source@theirs");
    fleet.controller.delete(&source.id).unwrap();
    Wait::seconds(90).until("the clone is promoted", || {
        on_host("zfs get -H -o value origin tank/csi/block/pvc-clone").trim() == "-"
    });
    on_host(&format!(
        "zvolt trash restore pvc-source --store {STORE} && zfs destroy tank/csi/block/pvc-source@theirs"
    ));
    clone.modify("keyRotation", "2026-12").unwrap();
    clone.delete();

    source.attach_and_mount("node0");
    assert_eq!(source.read("node0"), sum);
    source.unmount_and_delete_by(&fleet.controller, "node0");
    assert_eq!(server.keys(), [""; 0]);
    fleet.assert_clean();
}

#[test]
fn a_key_is_changed_under_io_and_all_sources_give_theirs_again() {
    let (server, fleet) = start();
    let wanted = [
        encrypted("pvc-transit"),
        encrypted("pvc-kv").parameter("encryption", "kv"),
        encrypted("pvc-file").parameter("encryption", "file/first"),
        shares::wanted("pvc-shared").parameter("encryption", "file/first"),
    ];
    let volumes = wanted.each_ref().map(|wanted| fleet.create(wanted));
    for volume in &volumes {
        volume.attach_and_mount("node0");
        let writer = volume.start_writer("node0");
        let location = || {
            let command = format!(
                "zfs get -H -o value keylocation $(zfs list -H -o name -r tank | grep '/{}$')",
                volume.id
            );
            fleet.vm("storage0").ok(&command).unwrap()
        };
        let before = location();
        volume.modify("keyRotation", "2026-12").unwrap();
        assert_ne!(location(), before);
        writer.finish_and_check(lab()).unwrap();
        volume.unmount_and_detach("node0");
    }
    forget_keys(&fleet);
    for volume in &volumes {
        assert_eq!(key_status(volume), "unavailable");
        volume.attach_and_mount("node0");
        assert_eq!(key_status(volume), "available");
        let read = format!("test -s {}/records", volume.target());
        fleet.vm("node0").ok(&read).unwrap();
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    assert_eq!(server.keys(), [""; 0]);
    fleet.assert_clean();
}

/// What has its key goes on while the server is away, and what needs one says why it waits.
#[test]
fn outage_of_the_key_server_stops_only_new_and_deleted_volumes() {
    let (server, fleet) = start();
    let volume = fleet.create(&encrypted("pvc-secret"));
    let hasty = fleet.controller.within(Duration::from_secs(4));
    server.set_mode(Mode::Sealed);
    volume.attach_and_mount("node0");
    let written = volume.write("node0");
    assert_eq!(volume.read("node0"), written);
    volume.unmount_and_detach("node0");
    let late = encrypted("pvc-late");
    let create = retry_until_explained(|| hasty.create(&late).map(drop));
    assert_refused(create, Code::DeadlineExceeded, &["is sealed"]);
    let delete = retry_until_explained(|| hasty.delete(&volume.id));
    assert_refused(delete, Code::DeadlineExceeded, &["is sealed"]);
    server.set_mode(Mode::Active);
    let late = fleet.create(&late);
    volume.delete();
    assert_keys_load(&[&late]);
    late.delete();
    assert_eq!(server.keys(), [""; 0]);
    fleet.assert_clean();
}

#[test]
fn classes_without_a_source_of_keys_are_refused_with_the_missing_option() {
    let fleet = Fleet::fresh();
    for (class, option) in [
        ("transit", "--openbao"),
        ("kv", "--openbao"),
        ("file/first", "--key-files"),
    ] {
        let wanted = Wanted::named("pvc-secret").parameter("encryption", class);
        let refused = fleet.controller.create(&wanted);
        assert_refused(refused, Code::FailedPrecondition, &[option]);
        fleet.controller.delete("pvc-secret").unwrap();
    }
    fleet.assert_clean();
}

#[test]
fn a_volume_can_be_encrypted_at_rest_and_on_the_network() {
    let (server, fleet) = start();
    let (folder, secret) = (format!("{FOLDER}/nodes"), "1".repeat(64));
    let write = format!("mkdir -p {folder} && echo {secret} > {folder}/first");
    fleet.vm("storage0").ok(&write).unwrap();
    let member = Member::storage(lab()).with_keys(&server.url(), FOLDER);
    let mut fleet = fleet.with_storage(member.with_node_secrets(&folder));
    for node in fleet.nodes.values_mut() {
        *node = node.with_secrets(&[("first", &secret)]);
    }
    for machine in ["storage0", "node0"] {
        fleet.vm(machine).ok("systemctl start tlshd").unwrap();
    }
    let volume = fleet.create(&encrypted("pvc-secret").parameter("authentication", "tls"));
    let context = volume.attach_and_mount("node0");
    assert!(context["portal"].ends_with(":4423"), "{context:?}");
    let written = volume.write("node0");
    assert_eq!(volume.read("node0"), written);
    volume.unmount_and_detach("node0");
    assert_keys_load(&[&volume]);
    volume.delete();
    for machine in ["storage0", "node0"] {
        fleet.vm(machine).ok("systemctl stop tlshd").unwrap();
    }
    fleet.assert_clean();
}

/// The agent is killed right after the dataset was made, and right after it was destroyed.
#[test]
fn crash_leaves_no_key_and_no_volume_without_one() {
    let (server, fleet) = start();
    let wanted = encrypted("pvc-secret");
    let create = || fleet.controller.create(&wanted).map(drop);
    kill_during(&fleet.storage, "zfs.create:after", create);
    assert_keys_load(&[&fleet.create(&wanted)]);
    assert_eq!(server.keys().len(), 1);
    let delete = || fleet.controller.delete("pvc-secret");
    kill_during(&fleet.storage, "zfs.destroy:after", delete);
    delete().unwrap();
    assert_eq!(server.keys(), [""; 0]);
    fleet.assert_clean();
}

#[test]
fn rule_11_no_byte_of_a_key_is_in_the_agents_memory_or_on_its_disk() {
    let (server, fleet) = start();
    let volume = fleet.create(&encrypted("pvc-secret"));
    volume.attach_and_mount("node0");
    volume.modify("keyRotation", "1").unwrap();
    volume.unmount_and_detach("node0");
    forget_keys(&fleet);
    volume.attach_and_mount("node0");
    let keys = server.data_keys();
    assert!(!keys.is_empty());
    // Reads all memory of the agent, and looks for each key as it is and in base64.
    let search = r#"use MIME::Base64; my $pid = shift; my @words = map { ($_, decode_base64($_)) } @ARGV;
        my ($bytes, $found) = (0, 0);
        open my $maps, "<", "/proc/$pid/maps" or die $!; open my $mem, "<:raw", "/proc/$pid/mem" or die $!;
        while (<$maps>) {
            my ($from, $to, $mode) = /^([0-9a-f]+)-([0-9a-f]+) (r\S+)/ or next; next if /\[v/;
            seek $mem, hex $from, 0 or next; read $mem, my $text, hex($to) - hex($from) or next;
            $bytes += length $text; $found += index($text, $_) >= 0 for @words; $seen ||= index($text, "zvolt") >= 0;
        }
        die "the memory was not read" unless $seen && $bytes > 1e6; print $found;"#;
    let storage = fleet.vm("storage0");
    let command = format!(
        "perl -e {} $(pidof zvolt) {}",
        zvolt_lab::quote(search),
        keys.join(" ")
    );
    assert_eq!(storage.ok(&command).unwrap(), "0");
    let patterns = keys.join("\\n");
    let on_disk = format!(
        "journalctl --flush; printf '{patterns}\\n' > /dev/shm/keys; \
         grep -rlaFf /dev/shm/keys /var/log /var/lib /run /tmp /etc /var/tmp 2>/dev/null; rm /dev/shm/keys"
    );
    assert_eq!(storage.ok(&on_disk).unwrap(), "");
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn changed_blocks_need_no_key() {
    let (_server, fleet) = start();
    let member = fleet.storage.clone().with_options("--changed-blocks");
    let fleet = fleet.with_storage(member);
    let volume = fleet.create(&encrypted("pvc-secret").fs(RAW));
    let [base, target] = [0, 2].map(|number| {
        write_mebibyte(&volume.id, number);
        take(&fleet, &volume.id, number)
    });
    fleet
        .vm("storage0")
        .ok("udevadm settle; zfs unload-key tank/csi/block/pvc-secret")
        .unwrap();
    assert_eq!(list(&fleet, None, &base), [(0, MIB)]);
    let resumed = fleet.controller.changed_blocks(None, &target, 500_000, 0);
    assert_eq!(resumed.unwrap().1, [(500_000, MIB), (2 * MIB, 3 * MIB)]);
    fleet.controller.delete_snapshot(&base).unwrap();
    assert_eq!(list(&fleet, Some(&base), &target), [(2 * MIB, 3 * MIB)]);
    assert_eq!(key_status(&volume), "unavailable");
    fleet.controller.delete_snapshot(&target).unwrap();
    assert_keys_load(&[&volume]);
    volume.delete();
    fleet.assert_clean();
}
