//! An export that fails has already removed the devices of the pool's zvols. The agent brings them back.

use serde_json::json;
use zvolt::model::DRIVER_NAME;

use super::fixture::{FS, driver_objects};
use super::pair::{ADDRESS, POOL, Pair, has_event};
use crate::fixture::machines::lab;
use crate::plane::{Api, block_on};

#[test]
fn slow_a_pool_that_a_backup_keeps_from_moving_is_served_again() {
    let pair = Pair::new(|agent| agent);
    let first = pair.agents[0].vm();
    let (volume, writer) = pair.write_to("pvc-ext4", FS);
    let old = format!("{POOL}/old");
    let make = format!(
        "zfs create -V 64M {old} && udevadm settle && mkfs.ext4 -q /dev/zvol/{old} && zfs snapshot {old}@backup && udevadm settle"
    );
    first.ok(&make).unwrap();
    let import = json!({
        "apiVersion": format!("{DRIVER_NAME}/v1alpha1"), "kind": "VolumeImport", "metadata": {"name": "old"},
        "spec": {"backendPath": old, "ownerNode": "storage0"},
    });
    let imports = driver_objects("volumeimports");
    block_on(async { Api::new().await.send("POST", &imports, &import).await });
    let state = || block_on(async { Api::new().await.get(&format!("{imports}/old")).await });
    pair.wait_until("the import", || state()["status"]["state"] == "Ready");
    writer.wait_for_progress().unwrap();

    let stalled = "touch /run/held; while [ -e /run/held ]; do sleep 1; done; cat >/dev/null";
    let backup = format!("zfs send {old}@backup | ({stalled})");
    let backup = first.spawn(&backup).unwrap();
    // A busy udev leaves the links of the devices for a while.
    first.ok("udevadm control --stop-exec-queue").unwrap();
    pair.try_move_to("storage1", 1).unwrap_err();
    pair.wait_until("the move is given up", || has_event("given up"));
    first.ok("udevadm control --start-exec-queue").unwrap();
    assert!(!has_event("not served here again"), "{}", pair.logs());
    writer.wait_for_progress().unwrap();
    let has_device = || first.ok(&format!("test -b /dev/zvol/{old}")).is_ok();
    pair.wait_until("the imported zvol has its device", has_device);
    let source = first.ok(&format!("zfs get -H -o source volmode {old}"));
    assert_eq!(source.unwrap().trim(), "default");

    first.ok("rm /run/held").unwrap();
    backup.wait().unwrap();
    pair.move_to("storage1");
    writer.finish_and_check(lab()).unwrap();
    volume.unmount_and_detach("node0");
    volume.delete();
}

/// A pool that left its devices behind would not replay their intent logs when it comes back.
#[test]
fn slow_an_export_that_ends_after_its_move_was_given_up_leaves_no_device() {
    let pair = Pair::new(|agent| agent);
    let first = pair.agents[0].vm();
    let [opened, _] = ["pvc-opened", "pvc-idle"].map(|name| {
        let (volume, writer) = pair.write_to(name, FS);
        writer.finish_and_check(lab()).unwrap();
        volume.unmount_and_detach("node0");
        volume.id
    });
    // The move has looked for users of the zvols when it removes the address.
    let user = format!(
        "touch /run/held; while [[ $(</proc/net/fib_trie) == *{ADDRESS}* ]]; do :; done; \
         exec 3</dev/zvol/{POOL}/csi/block/{opened} && while [ -e /run/held ]; do sleep 1; done"
    );
    let user = first.spawn(&user).unwrap();
    pair.try_move_to("storage1", 1).unwrap_err();
    pair.wait_until("the move is given up", || has_event("given up"));
    first.ok("rm /run/held").unwrap();
    user.wait().unwrap();
    pair.wait_for_host("storage1");
    assert_eq!(first.ok("ls /sys/block | grep zd; true").unwrap(), "");
}

/// With `volmode=default`, as after a `zfs receive`, ZFS replaces even a device that is in use when the property is written.
#[test]
fn slow_a_zvol_that_only_lacks_its_link_costs_no_other_its_device() {
    let pair = Pair::new(|agent| agent);
    let first = pair.agents[0].vm();
    let [idle, used] = ["pvc-idle", "pvc-used"].map(|name| {
        let (volume, writer) = pair.write_to(name, FS);
        writer.finish_and_check(lab()).unwrap();
        volume.unmount_and_detach("node0");
        volume
    });
    let parent = format!("{POOL}/csi/block");
    let inherit = format!("zfs inherit volmode {parent} && sleep 3 && udevadm settle");
    first.ok(&inherit).unwrap();
    used.attach_and_mount("node0");
    let writer = used.writer("node0");
    pair.agents[0].stop().unwrap();
    let unlink = format!("udevadm settle && rm /dev/zvol/{parent}/{}", idle.id);
    first.ok(&unlink).unwrap();
    pair.agents[0].start().unwrap();
    idle.attach_and_mount("node1");
    writer.wait_for_progress().unwrap();
    writer.finish_and_check(lab()).unwrap();
    idle.unmount_and_detach("node1");

    // Here it is not an export that waits for a zvol to be closed, and only a detach can close it.
    pair.agents[0].stop().unwrap();
    let change = format!(
        "zfs set volmode=none {parent}/{} && zfs set volmode=dev {parent}/{} && sleep 15",
        idle.id, used.id
    );
    first.ok(&change).unwrap();
    pair.agents[0].start().unwrap();
    used.unmount_and_detach("node0");
}
