//! The defaults that `cargo lab bench io` has led to.

use zvolt_lab::orchestrator::Wanted;

use crate::durability::flushes::skipping_fleet;
use crate::fleet::{SOON, TestVolume};
use crate::has_linux;

#[test]
fn a_commit_takes_one_round_trip_and_a_scan_does_not_undo_the_read_ahead() {
    let fleet = skipping_fleet();
    let node = fleet.vm("node0");
    let attribute = |volume: &TestVolume<'_>, name: &str| {
        format!(
            "/sys/dev/block/$(mountpoint -d {})/queue/{name}",
            volume.target()
        )
    };
    let wait_for_read_ahead = |host: &str, volume: &TestVolume<'_>| {
        SOON.until_ok(
            fleet.vm(host),
            &format!("[ $(< {}) -le 2048 ]", attribute(volume, "read_ahead_kb")),
        );
    };
    let [first, second] =
        ["pvc-first", "pvc-second"].map(|name| fleet.create(&Wanted::named(name)));
    first.attach_and_mount("node0");
    if has_linux(node, [6, 12]) {
        SOON.until_ok(
            node,
            &format!("grep through {}", attribute(&first, "write_cache")),
        );
        let write = format!(
            "dd if=/dev/zero of={}/log bs=64k count=100 conv=notrunc status=none",
            first.target()
        );
        let answers = "$(ss -tinH dport = 4420 | grep -oP 'data_segs_in:\\K\\d+' | paste -sd+)";
        let count = node.ok(&format!("{write} && sync && before=$(({answers})) && {write} oflag=dsync && echo $(({answers} - before))"));
        let count: u32 = count.unwrap().trim().parse().unwrap();
        // With a flush, or with data that the target has to ask for, it would be 200.
        assert!(
            (100..150).contains(&count),
            "{count} answers to 100 commits"
        );
    }
    wait_for_read_ahead("node0", &first);

    second.attach_and_mount("node0");
    wait_for_read_ahead("node0", &second);
    wait_for_read_ahead("node0", &first);
    second.unmount_and_detach("node0");
    second.attach_and_mount("storage0");
    wait_for_read_ahead("storage0", &second);
    wait_for_read_ahead("node0", &first);

    for (volume, host) in [(first, "node0"), (second, "storage0")] {
        volume.unmount_and_detach(host);
        volume.delete();
    }
    fleet.assert_clean();
}

#[test]
fn slow_a_publish_makes_the_node_look_at_no_disk_of_another_subsystem() {
    let fleet = skipping_fleet();
    let node = fleet.vm("node0");
    let volumes =
        ["pvc-old", "pvc-new"].map(|name| fleet.create(&Wanted::named(name).per_volume()));
    let [old, new] = &volumes;
    let was_checked = |volume: &TestVolume<'_>| {
        format!(
            "grep -F /$(mountpoint -d {})/bdi/ /run/opened",
            volume.target()
        )
    };
    old.attach_and_mount("node0");
    // Its own checks then pause for five minutes.
    node.ok("sleep 50; systemd-run --collect --unit=opened strace -f -e openat -o /run/opened -p $(pgrep -x zvolt)").unwrap();
    new.attach_and_mount("node0");
    SOON.until_ok(node, &was_checked(new));
    node.ok(&format!(
        "sleep 3; systemctl stop opened; ! {}",
        was_checked(old)
    ))
    .unwrap();
    for volume in volumes {
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    fleet.assert_clean();
}
