//! Rounds that are interrupted while the replica's pool is nearly full. Its margin is 8 MiB here.

use zvolt::model::names::PROPERTY_PREFIX;
use zvolt_bench::job::RAW;

use super::outages::failure;
use super::start;
use crate::copies::volume::{Copied, replicated_at};
use crate::copies::{FIRST, Hosts, SECOND, WAIT};

fn member<'a>(hosts: &'a Hosts, name: &str) -> Copied<'a> {
    let volume = hosts.create(&hosts.replicated(name, RAW).parameter("replicaGroup", "all"));
    volume.attach_and_mount();
    volume.round();
    volume
}

fn leave_free(hosts: &Hosts, mebibytes: u64) {
    let quota = format!("$(($(zfs get -Hpo value used depot) + ({mebibytes} << 20)))");
    hosts.ok(SECOND, &format!("zpool sync; zfs set quota={quota} depot"));
}

/// Gives the replica of `large` 16 MiB, and then has a write to `blocked` wait for space.
fn fill(hosts: &Hosts, large: &Copied<'_>, blocked: &Copied<'_>) {
    hosts.ok(SECOND, "zfs set quota=none depot");
    large.write(16);
    large.round();
    leave_free(hosts, 6);
    blocked.write(1);
    blocked.start_round();
    blocked.wait("it does not fit", |v| failure(v).contains("no space"));
}

/// Kills the sender at this point of the round that follows `change`.
fn interrupt(hosts: &Hosts, point: &str, change: impl FnOnce()) {
    let agent = &hosts.agents[FIRST];
    agent.stop().unwrap();
    change();
    // It begins with a round.
    agent.start_with(&[("ZVOLT_KILL_AT", point)]).unwrap();
    WAIT.until("the agent is killed", || agent.vm().ok("! pgrep -x zvolt"));
}

fn discard(volume: &Copied<'_>) {
    volume.on_node(&format!("blkdiscard -f -o 1M {}", volume.target()));
}

/// Writes so much, restarts the sender, and checks that the replica then holds little more than that.
fn assert_shrinks_to(hosts: &Hosts, volume: &Copied<'_>, mebibytes: u64) {
    volume.write(mebibytes);
    hosts.restart(FIRST);
    volume.round();
    let list = format!("zfs list -Hpo used depot/csi/replicas/{}", volume.id);
    WAIT.until("the space is back", || {
        hosts.ok(SECOND, &list).trim().parse::<u64>().unwrap() < (mebibytes + 3) << 20
    });
}

fn clean_up(hosts: &Hosts, volumes: &[Copied<'_>]) {
    hosts.ok(SECOND, "zfs set quota=none depot");
    for volume in volumes {
        volume.unmount_and_detach();
        volume.delete();
    }
    hosts.assert_clean();
}

#[test]
fn transfer_uses_the_margin_only_if_it_frees_space() {
    let hosts = &start();
    let [volume, other] = ["pvc-shrinks", "pvc-other"].map(|name| member(hosts, name));
    // The first fits into the margin. The second fits only after the interrupted round is committed.
    for mebibytes in [1, 8] {
        hosts.scene(&format!("{mebibytes} MiB follow an interrupted discard"));
        fill(hosts, &volume, &other);
        interrupt(hosts, "copy.commit:before", || discard(&volume));
        assert_shrinks_to(hosts, &volume, mebibytes);
    }
    clean_up(hosts, &[volume, other]);
}

#[test]
fn bookmark_that_a_kill_has_left_holds_no_space_of_the_replica() {
    let hosts = &start();
    let volume = member(hosts, "pvc-alone");
    fill(hosts, &volume, &volume);
    interrupt(hosts, "copy.send:after", || discard(&volume));
    // The agent's next step has no kill point.
    hosts.ok(FIRST, &format!("zfs destroy {}", volume.kept('@')));
    assert_shrinks_to(hosts, &volume, 8);
    clean_up(hosts, &[volume]);
}

#[test]
fn round_that_is_committed_late_says_that_its_image_was_open() {
    let hosts = &start();
    let [small, large] = ["pvc-a", "pvc-b"].map(|name| member(hosts, name));
    interrupt(hosts, "copy.commit:before", || {
        small.write(1);
        large.write(1);
    });
    let before = replicated_at(&small.object().unwrap());
    // A kill just before that point leaves the round without a mark.
    let list = "zfs list -Ht snapshot -s createtxg depot/csi/replicas/pvc-a";
    hosts.ok(
        SECOND,
        &format!("zfs inherit {PROPERTY_PREFIX}:image $({list} -o name | tail -1)"),
    );
    leave_free(hosts, 16);
    small.write(1);
    large.write(24);
    hosts.restart(FIRST);
    small.start_round();
    small.wait("that round is committed", |v| replicated_at(v) > before);
    let marks = hosts.ok(SECOND, &format!("{list} -o {PROPERTY_PREFIX}:image"));
    assert!(marks.lines().count() > 1, "the next round has not arrived");
    assert!(marks.lines().all(|mark| mark == "open"), "{marks}");
    clean_up(hosts, &[small, large]);
}
