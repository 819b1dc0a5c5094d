//! The NFS server outlives its agent, and others on the storage host reach it too.

use zvolt_lab::fleet::{Member, STORE, scrub};
use zvolt_lab::wait::Wait;

use super::{LAB, mount_another, shared, wanted};
use crate::fleet::{Fleet, TestVolume, lab};

/// The files that control the server.
pub(super) const SERVER: &str = "/run/zvolt/nfsd";
/// Empties the server's caches. `zfs` runs `exportfs` whenever it mounts or unmounts a dataset, with the same effect.
const EMPTY_CACHES: &str = "exportfs -f";

/// Starts the daemon of nfs-utils that notes clients, with none noted, and waits until it watches for the server's pipe.
const START_NFSDCLD: &str = "modprobe nfsd && rm -rf /run/clients && mkdir -p /run/clients /run/pipes && \
     systemd-run --quiet --collect --unit=other-nfsdcld --property=PrivateMounts=yes \
       sh -c 'mount -t rpc_pipefs none /run/pipes && exec nfsdcld -F -p /run/pipes -s /run/clients' && \
     timeout 60 sh -c 'until grep -qs ^inotify /proc/$(pgrep -x nfsdcld)/fdinfo/*; do sleep 0.3; done'";

pub(super) const A_MINUTE: Wait = Wait::seconds(60).every_ms(300);

/// Has a process on node0 keep a file of the volume open and locked.
fn hold_lock(volume: &TestVolume<'_>) {
    let node = volume.fleet.vm("node0");
    node.ok(&format!(
        "systemctl stop holder 2>/dev/null; rm -f /run/held; \
         systemd-run --quiet --collect --unit=holder flock -n {}/lock sh -c 'touch /run/held; sleep 600'",
        volume.target()
    ))
    .unwrap();
    A_MINUTE.until_ok(node, "[ -e /run/held ]");
}

/// Asserts that node1 does not get the lock of [`hold_lock`], and ends that.
fn assert_lock_was_kept(volume: &TestVolume<'_>) {
    let try_lock = format!("flock -n -E 42 {}/lock true", volume.target());
    let tried = volume.fleet.vm("node1").run(&try_lock).unwrap();
    let node = volume.fleet.vm("node0");
    node.ok("systemctl stop holder; rm /run/held").unwrap();
    assert_eq!(tried.status, 42, "{}", tried.stderr);
}

#[test]
fn an_agent_takes_over_its_server_with_empty_caches_and_applies_the_networks_of_now() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let [kept, moved] = ["pvc-kept", "pvc-moved"].map(|name| shared(&fleet, name, LAB));
    for volume in [&kept, &moved] {
        volume.attach_and_mount("node0");
        volume.write("node0");
    }
    let writer = kept.start_writer("node0");
    fleet.storage.stop().unwrap();
    storage
        .ok(&format!(
            "sed -i 's,10.77.0.0/24,192.0.2.0/24,' {STORE}/volumes/pvc-moved.json"
        ))
        .unwrap();
    fleet.storage.start().unwrap();
    moved.assert_takes_no_write("node0");

    fleet.storage.stop().unwrap();
    storage.ok(EMPTY_CACHES).unwrap();
    fleet.storage.start().unwrap();
    writer.finish_and_check(lab()).unwrap();
    let controller = fleet.storage.csi().unwrap();
    let next = mount_another(&fleet, &controller, "pvc-next");
    // Without this, Linux 6.1 has room for the connections of 95 nodes.
    let limit = format!("{SERVER}/max_connections");
    storage
        .ok(&format!("[ ! -e {limit} ] || [ $(cat {limit}) -gt 16000 ]"))
        .unwrap();
    for volume in [kept, moved, next] {
        volume.unmount_and_delete_by(&controller, "node0");
    }
    fleet.assert_clean();
}

/// The node comes back from another address, and nfsdcld notes the clients, so that the agent's folder for them stays empty.
#[test]
fn rule_04_a_stopped_server_keeps_no_node_from_being_fenced_and_comes_back_with_its_locks() {
    let (fleet, storage) = (Fleet::fresh(), lab().vm("storage0"));
    // The kernel looks for nfsdcld when the server starts.
    scrub(storage).unwrap();
    let fleet = fleet.with_storage(Member::storage(lab()));
    storage.ok(START_NFSDCLD).unwrap();
    // An agent that was killed while it started the server leaves a port without threads.
    storage
        .ok("mount -t nfsd nfsd /proc/fs/nfsd && echo -3 > /proc/fs/nfsd/versions && echo tcp 2049 > /proc/fs/nfsd/portlist")
        .unwrap();
    let [volume, fenced] = ["pvc-shared", "pvc-fenced"].map(|name| shared(&fleet, name, LAB));
    for (volume, node) in [(&volume, "node0"), (&volume, "node1"), (&fenced, "node1")] {
        volume.attach_and_mount(node);
    }
    storage
        .ok(&format!("[ -z \"$(ls {STORE}/nfs)\" ]"))
        .unwrap();
    hold_lock(&volume);
    let writer = volume.start_writer("node0");
    let node = fleet.vm("node0");
    let (address, server) = ("10.77.0.120", storage.ipv4());
    node.ok(&format!(
        "ip address replace {address}/24 dev lan0 && ip route replace {server} dev lan0 src {address}"
    ))
    .unwrap();

    storage.ok(&format!("echo 0 > {SERVER}/threads")).unwrap();
    fenced.detach("node1").unwrap();
    let written = writer.finish().unwrap();
    storage
        .ok(&format!("grep {address} /proc/net/rpc/nfsd.fh/content"))
        .unwrap();
    written.check_in_pool(lab(), &volume.id).unwrap();
    fenced.assert_takes_no_write("node1");
    assert_lock_was_kept(&volume);

    fenced.unmount_and_delete_by(&fleet.controller, "node1");
    volume.unmount_and_detach("node1");
    volume.unmount_and_delete_by(&fleet.controller, "node0");
    // With its address goes the route.
    node.ok(&format!("ip address del {address}/24 dev lan0"))
        .unwrap();
    fleet.assert_clean();
    scrub(storage).unwrap();
}

#[test]
fn fault_a_dataset_that_is_unmounted_comes_back_and_another_nfs_daemon_is_named() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let volume = shared(&fleet, "pvc-shared", LAB);
    volume.attach_and_mount("node0");
    let writer = volume.start_writer("node0");
    // As `zfs unmount -a` does it, but also while the node has a file open.
    storage
        .ok(&format!("umount --lazy /run/zvolt/nfs/* && {EMPTY_CACHES}"))
        .unwrap();
    writer.finish_and_check(lab()).unwrap();
    storage.ok("mountpoint /run/zvolt/nfs/*").unwrap();
    let started = storage.ok("systemctl unmask nfs-server && systemctl start nfs-server && ! systemctl is-active nfs-server nfs-mountd");
    storage.ok("systemctl mask nfs-server; systemctl stop nfsdcld nfs-idmapd fsidd proc-fs-nfsd.mount; true").unwrap();
    started.unwrap();

    let sum = volume.write("node0");
    let object = format!("{STORE}/volumes/pvc-shared.json");
    // The last line is what the daemon answers when it is asked about the node.
    storage
        .ok(&format!(
            "systemd-run --quiet --collect --service-type=exec --unit=other-mountd rpc.mountd --foreground -N 2 -N 3 && \
             echo nfsd {} $(($(date +%s) + 1800)) DEFAULT > /proc/net/rpc/auth.unix.ip/channel",
            fleet.vm("node0").ipv4()
        ))
        .unwrap();
    A_MINUTE.until_ok(
        storage,
        &format!("grep -q 'somebody else (rpc.mountd' {object}"),
    );
    let found = storage.run("zvolt doctor").unwrap().stdout;
    assert!(found.contains("nfs.server"), "{found}");
    let is_old_zfs = "dpkg --compare-versions $(cat /sys/module/zfs/version) lt 2.4.1";
    let is_old_zfs = storage.run(is_old_zfs).unwrap().status == 0;
    assert_eq!(
        found.contains("nfs.change-attribute"),
        is_old_zfs,
        "{found}"
    );
    assert_ne!(volume.write("node0"), sum, "the node has its answers back");
    // For 30 s the kernel still asks the daemon for the groups of users (`cache_listeners_exist`). Such a request then waits for two
    // minutes, and no flush ends that. So the next test must not mount a share in that time.
    storage
        .ok("systemctl stop other-mountd && sleep 32")
        .unwrap();
    A_MINUTE.until_ok(storage, &format!("! grep -q 'somebody else' {object}"));
    volume.unmount_and_delete_by(&fleet.controller, "node0");
    fleet.assert_clean();
}

/// After a boot, one pool comes later than the node could claim its locks, if the server had started with the first one.
#[test]
fn slow_a_pool_that_is_late_costs_no_lock() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    storage
        .ok("truncate -s 256M /var/tmp/late && zpool create -f -O mountpoint=none late /var/tmp/late")
        .unwrap();
    let early = shared(&fleet, "pvc-early", LAB);
    let late = fleet.create(&wanted("pvc-late").parameter("pool", "late"));
    early.attach_and_mount("node0");
    for node in ["node0", "node1"] {
        late.attach_and_mount(node);
    }
    hold_lock(&late);
    fleet.storage.stop().unwrap();
    storage
        .ok(&format!(
            "echo 0 > {SERVER}/threads && umount /run/zvolt/nfs/* && rmdir /run/zvolt/nfs/* && zpool export late"
        ))
        .unwrap();
    fleet.storage.start().unwrap();
    let threads = storage.ok(&format!("sleep 35; cat {SERVER}/threads"));
    storage.ok("zpool import -d /var/tmp late").unwrap();
    early.write("node0");
    assert_lock_was_kept(&late);
    assert_eq!(threads.unwrap().trim(), "0");
    let controller = fleet.storage.csi().unwrap();
    late.unpublish("node1").unwrap();
    late.unstage("node1").unwrap();
    controller.controller_unpublish(&late.id, "node1").unwrap();
    for volume in [early, late] {
        volume.unmount_and_delete_by(&controller, "node0");
    }
    fleet.assert_clean();
    storage.ok("zpool destroy late; rm /var/tmp/late").unwrap();
}
