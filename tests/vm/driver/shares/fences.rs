//! A fence ends only when the server has finished what it had accepted from that node. Tier `systems` has the kernels that differ in this.

use std::time::{Duration, Instant};

use zvolt_lab::fleet::Member;
use zvolt_lab::{Running, Vm};

use super::{MIB, wanted};
use crate::fleet::{Fleet, SOON, TestVolume, lab, retry_while_busy};
use crate::hung_pool::Hung;
use crate::{has_linux, skip};

/// Prints how far [`begin_copy`] has come.
const COPIED: &str = "stat -c %s /run/zvolt/nfs/*/to | head -1";

/// The command that makes the server forget a node.
fn expire(node: &Vm) -> String {
    let address = node.ipv4();
    format!(
        "for info in $(grep -l {address} /run/zvolt/nfsd/clients/*/info); do echo expire > $(dirname $info)/ctl; done"
    )
}

fn remove_fenced(volume: &TestVolume<'_>, node: &str) {
    volume.unpublish(node).unwrap();
    retry_while_busy(|| volume.unstage(node));
    let storage = volume.fleet.vm("storage0");
    // Older kernels cannot close the files of one volume.
    if !has_linux(storage, [6, 9]) {
        storage.ok(&expire(volume.fleet.vm(node))).unwrap();
    }
    volume.delete();
}

/// Hangs the pool while node0 writes, and returns that writer.
fn hang_a_write(stuck: &TestVolume<'_>, hung: &Hung) -> Running<'static> {
    let storage = stuck.fleet.vm("storage0");
    let write = format!(
        "exec dd if=/dev/zero of={}/file bs=512 oflag=sync",
        stuck.target()
    );
    let writer = stuck.fleet.vm("node0").spawn(&write).unwrap();
    SOON.until_ok(storage, "find /run/zvolt/nfs -name file -size +2 | grep .");
    hung.hang();
    SOON.until_ok(storage, "ps -o stat= -C nfsd | grep D");
    writer
}

/// Makes the disk of the pool `hung` slow.
fn delay_writes(storage: &Vm, milliseconds: u32) {
    let delay = format!(
        "read -r _ size _ disk _ < <(dmsetup table hung) && \
         dmsetup reload hung --table \"0 $size delay $disk 0 0 $disk 0 {milliseconds}\" && dmsetup resume hung"
    );
    storage.ok(&delay).unwrap();
}

/// Lets node0 ask the server for a long copy, and returns when that has begun.
fn begin_copy(volume: &TestVolume<'_>) -> Running<'static> {
    const BYTES: i64 = 768 * MIB;
    let (storage, node) = (volume.fleet.vm("storage0"), volume.fleet.vm("node0"));
    // ZFS cannot clone blocks to this odd offset, so the server has to copy them.
    let folder = volume.target();
    let copy = format!(
        "cd {folder} && truncate -s {BYTES} from && exec xfs_io -f -c 'copy_range -d 1 -l {BYTES} from' to"
    );
    let copy = node.spawn(&copy).unwrap();
    SOON.until_ok(storage, &format!("[ $({COPIED}) -gt 0 ]"));
    let copied: i64 = storage.ok(COPIED).unwrap().trim().parse().unwrap();
    assert!(copied < BYTES, "the copy has ended too early for this test");
    copy
}

/// `hang` hangs the pool under some work of node0, of which the server has no open file.
fn assert_holds_up_the_fence(hang: impl FnOnce(&TestVolume<'_>, &Hung) -> Running<'static>) {
    let fleet = Fleet::fresh();
    let hung = Hung::make(fleet.vm("storage0"));
    let stuck = wanted("pvc-stuck").parameter("pool", "hung");
    let stuck = fleet.create(&stuck.size(1024 * MIB));
    stuck.attach_and_mount("node0");
    let work = hang(&stuck, &hung);

    let hasty = fleet.controller.within(Duration::from_secs(10));
    hasty
        .controller_unpublish(&stuck.id, "node0")
        .expect_err("the fence has not waited");

    hung.resume();
    retry_while_busy(|| stuck.detach("node0"));
    fleet.vm("node0").restore_network().unwrap();
    work.stop().unwrap();
    remove_fenced(&stuck, "node0");
    fleet.assert_clean();
    hung.undo();
}

#[test]
fn rule_04_no_copy_goes_on_after_the_fence() {
    assert_no_copy_goes_on(&Fleet::fresh());
}

#[test]
fn rule_04_no_copy_goes_on_after_the_fence_by_an_agent_that_sees_no_threads() {
    assert_no_copy_goes_on(&Fleet::fresh().with_storage(Member::storage(lab()).isolated()));
}

#[test]
fn rule_04_a_fence_waits_until_the_agent_can_look_for_copies_but_not_for_a_program_of_their_name() {
    let storage = lab().vm("storage0");
    if has_linux(storage, [6, 10]) && !has_linux(storage, [6, 17]) {
        return skip("Linux 6.10 to 6.16 does not copy in the background");
    }
    let fleet = Fleet::fresh().with_storage(Member::storage(lab()).isolated());
    let volume = fleet.create(&wanted("pvc-open"));
    volume.attach_and_mount("node0");
    let hold = format!("exec sleep infinity > {}/file", volume.target());
    let holder = fleet.vm("node0").spawn(&hold).unwrap();
    SOON.until_ok(storage, "grep superblock /run/zvolt/nfsd/clients/*/states");
    // With a CPU weight, it has a group of its own in the scheduler, as a pod has.
    let lookalike = "systemd-run --collect --unit=lookalike -p CPUWeight=50 \
        bash -c 'printf \"copy thread 1 /\" > /proc/self/comm; while sleep 9; do :; done'";
    storage.ok(lookalike).unwrap();
    SOON.until_ok(storage, "pgrep -x 'copy thread 1 /'");
    let out_of_memory = "systemd-run --collect --unit=no-memory strace -f -o /run/no-memory -P /sched/debug \
        -e trace=read -e inject=read:error=ENOMEM -p $(pgrep -xo zvolt)";
    storage.ok(out_of_memory).unwrap();
    SOON.until_ok(storage, "journalctl -u no-memory | grep attached");

    let hasty = fleet.controller.within(Duration::from_secs(10));
    let fenced = hasty.controller_unpublish(&volume.id, "node0");
    let failed_read = "systemctl stop no-memory && grep INJECTED /run/no-memory";
    storage.ok(failed_read).unwrap();
    fenced.expect_err("the fence has not looked for copies");
    retry_while_busy(|| volume.detach("node0"));

    storage.ok("systemctl stop lookalike").unwrap();
    holder.stop().unwrap();
    remove_fenced(&volume, "node0");
    fleet.assert_clean();
}

fn assert_no_copy_goes_on(fleet: &Fleet) {
    let storage = fleet.vm("storage0");
    let volume = fleet.create(&wanted("pvc-copied").size(1024 * MIB));
    volume.attach_and_mount("node0");
    volume.attach("node1").unwrap();
    let copy = begin_copy(&volume);

    retry_while_busy(|| volume.detach("node0"));
    let at_fence = storage.ok(COPIED).unwrap();
    assert_eq!(storage.ok(&format!("sleep 3; {COPIED}")).unwrap(), at_fence);

    copy.wait().unwrap();
    volume.detach("node1").unwrap();
    remove_fenced(&volume, "node0");
    fleet.assert_clean();
}

#[test]
fn rule_04_a_request_without_an_open_file_holds_up_the_fence() {
    assert_holds_up_the_fence(|volume, hung| {
        hung.hang();
        let mkdir = format!("exec mkdir {}/new", volume.target());
        let mkdir = volume.fleet.vm("node0").spawn(&mkdir).unwrap();
        SOON.until_ok(volume.fleet.vm("storage0"), "ps -o stat= -C nfsd | grep D");
        mkdir
    });
}

#[test]
fn rule_04_a_copy_of_a_client_that_the_server_expires_holds_up_the_fence() {
    if !has_linux(lab().vm("storage0"), [6, 2]) {
        return skip("Linux 6.1 oopses when the copy of an expired client ends");
    }
    assert_holds_up_the_fence(|volume, hung| {
        let (storage, node) = (volume.fleet.vm("storage0"), volume.fleet.vm("node0"));
        let copy = begin_copy(volume);
        hung.hang();
        let has_stopped = format!("size=$({COPIED}); sleep 3; [ $({COPIED}) = $size ]");
        SOON.until_ok(storage, &has_stopped);
        // The node would otherwise open its files again.
        node.cut_network().unwrap();
        // The server closes the client's files, and then waits for its copies. If it copies in the request, it waits for that first.
        let expire = expire(node);
        storage
            .ok(&format!("({expire}) &> /dev/null & sleep 2"))
            .unwrap();
        copy
    });
}

#[test]
fn rule_04_a_write_that_hangs_holds_up_the_fence_of_its_own_node_only() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let hung = Hung::make(storage);
    let stuck = fleet.create(&wanted("pvc-stuck").parameter("pool", "hung"));
    let other = fleet.create(&wanted("pvc-other"));
    stuck.attach_and_mount("node0");
    other.attach_and_mount("node1");
    let hold_open = format!("exec sleep 600 > {}/open", other.target());
    let holder = fleet.vm("node1").spawn(&hold_open).unwrap();
    SOON.until_ok(storage, "ls /run/zvolt/nfs/*/open");
    let writer = hang_a_write(&stuck, &hung);

    let hasty = fleet.controller.within(Duration::from_secs(5));
    hasty
        .controller_unpublish(&stuck.id, "node0")
        .expect_err("the fence has not waited for the write");
    // Older kernels do not say whose request it is.
    if has_linux(storage, [6, 7]) {
        retry_while_busy(|| other.detach("node1"));
    }
    hasty
        .controller_unpublish(&stuck.id, "node0")
        .expect_err("the fence has given up");

    hung.resume();
    retry_while_busy(|| stuck.detach("node0"));
    retry_while_busy(|| other.detach("node1"));
    assert_ne!(writer.wait().unwrap().status, 0);
    remove_fenced(&stuck, "node0");
    holder.stop().unwrap();
    remove_fenced(&other, "node1");
    fleet.assert_clean();
    hung.undo();
}

/// The volume's own pool works all the time.
#[test]
fn slow_rule_04_a_copy_from_a_hung_pool_never_lands_after_the_fence() {
    let fleet = Fleet::fresh();
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    let hung = Hung::make(storage);
    let source = fleet.create(&wanted("pvc-stuck").parameter("pool", "hung"));
    let volume = fleet.create(&wanted("pvc-copied"));
    source.attach_and_mount("node0");
    volume.attach_and_mount("node0");
    // This share keeps the dataset mounted on the storage host.
    volume.attach("node1").unwrap();
    let (from, to) = (source.target(), volume.target());
    storage.ok("zfs set primarycache=metadata hung").unwrap();
    node.ok(&format!("head -c 64K /dev/urandom > {from}/from"))
        .unwrap();
    storage.ok("zpool sync hung").unwrap();
    hung.hang();
    // The server makes so short a copy within the request.
    let copy = format!("exec xfs_io -f -c 'copy_range -l 64K {from}/from' {to}/to");
    let copy = node.spawn(&copy).unwrap();
    SOON.until_ok(
        storage,
        "grep nfsd4_copy $(pgrep -x nfsd | sed 's,.*,/proc/&/stack,')",
    );

    let hasty = fleet.controller.within(Duration::from_secs(5));
    let end = Instant::now() + Duration::from_secs(60);
    let mut is_fenced = false;
    while !is_fenced && Instant::now() < end {
        is_fenced = hasty.controller_unpublish(&volume.id, "node0").is_ok();
    }
    let size = || storage.ok(COPIED).unwrap().trim().to_owned();
    let before = size();
    hung.resume();
    copy.wait().unwrap();
    let after = size();
    assert!(
        !is_fenced,
        "the file had {before} bytes at the fence, and then {after}"
    );
    assert_eq!([before, after], ["0", "65536"]);

    volume.detach("node1").unwrap();
    for volume in [&volume, &source] {
        retry_while_busy(|| volume.detach("node0"));
    }
    remove_fenced(&volume, "node0");
    remove_fenced(&source, "node0");
    fleet.assert_clean();
    hung.undo();
}

#[test]
fn slow_a_fence_ends_while_the_server_has_more_requests_than_threads() {
    const NODES: [&str; 2] = ["node0", "node1"];
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let hung = Hung::make(storage);
    let loaded = fleet.create(&wanted("pvc-loaded").parameter("pool", "hung"));
    let volume = fleet.create(&wanted("pvc-other"));
    volume.attach_and_mount("node0");
    storage.ok("zfs set sync=always hung").unwrap();
    let writers = NODES.map(|node| {
        loaded.attach_and_mount(node);
        let write = format!(
            "exec fio --name={node} --directory={} --ioengine=libaio --direct=1 --rw=randwrite --bs=4k --size=1M --iodepth=64 \
             --fallocate=none --time_based --runtime=1h --thread",
            loaded.target()
        );
        fleet.vm(node).spawn(&write).unwrap()
    });
    delay_writes(storage, 500);
    let are_all_busy = "[ $(ps -o stat= -C nfsd | grep -c D) = $(cat /run/zvolt/nfsd/threads) ]";
    SOON.until_ok(storage, are_all_busy);

    let hasty = fleet.controller.within(Duration::from_secs(5));
    retry_while_busy(|| hasty.controller_unpublish(&volume.id, "node0"));
    SOON.until_ok(storage, are_all_busy);

    delay_writes(storage, 0);
    for (node, writer) in NODES.into_iter().zip(writers) {
        writer.stop().unwrap();
        retry_while_busy(|| loaded.detach(node));
    }
    loaded.unpublish("node1").unwrap();
    retry_while_busy(|| loaded.unstage("node1"));
    remove_fenced(&volume, "node0");
    remove_fenced(&loaded, "node0");
    fleet.assert_clean();
    hung.undo();
}

#[test]
fn rule_04_a_write_that_hangs_delays_the_refusal_of_no_node() {
    const NODES: [&str; 2] = ["node0", "node1"];
    let fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let hung = Hung::make(storage);
    let volume = fleet.create(&wanted("pvc-stuck").parameter("pool", "hung"));
    for node in NODES {
        volume.attach_and_mount(node);
    }
    let writer = hang_a_write(&volume, &hung);
    let hasty = fleet.controller.within(Duration::from_secs(5));
    for node in NODES {
        hasty.controller_unpublish(&volume.id, node).unwrap_err();
    }
    SOON.until_ok(
        fleet.vm("node1"),
        &format!("stat -f {} 2>&1 | grep -i stale", volume.target()),
    );

    hung.resume();
    for node in NODES {
        retry_while_busy(|| volume.detach(node));
    }
    writer.wait().unwrap();
    volume.unpublish("node1").unwrap();
    retry_while_busy(|| volume.unstage("node1"));
    remove_fenced(&volume, "node0");
    fleet.assert_clean();
    hung.undo();
}
