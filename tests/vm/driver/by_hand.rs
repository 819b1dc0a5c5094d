//! The commands for rescue work and for tuning: `attach`, `publish`, `bench`.

use std::time::Duration;

use serde_json::Value;
use tonic::Code;
use zvolt_bench::job::RAW;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::wait::{Wait, accept};
use zvolt_lab::{Vm, quote};

use crate::fleet::{Fleet, SOON, assert_refused, retry_until_explained};
use crate::{has_linux, shares};

const DRIVER: &str = "/usr/local/bin/zvolt";
const STORAGE: &str = "storage0";
const NODE: &str = "node1";

/// Runs a command of the driver, which has to end with this status. Returns its output.
fn run_zvolt(fleet: &Fleet, machine: &str, status: i32, command: &str) -> String {
    let output = fleet.vm(machine).run(&format!("{DRIVER} {command}"));
    let output = output.unwrap();
    let text = output.stdout + &output.stderr;
    assert_eq!(output.status, status, "{command}: {text}");
    text
}

#[test]
fn rule_04_no_node_is_admitted_while_the_zvol_is_mounted_by_hand() {
    let fleet = Fleet::fresh();
    let wanted = Wanted::named("pvc-rescued")
        .parameter("csi.storage.k8s.io/pvc/namespace", "shop")
        .parameter("csi.storage.k8s.io/pvc/name", "data");
    let volume = fleet.create(&wanted);
    let whole = run_zvolt(&fleet, STORAGE, 0, "explain shop/data");
    assert!(whole.starts_with("pvc-rescued\n"), "{whole}");

    let mounted = run_zvolt(&fleet, STORAGE, 0, "attach pvc-rescued");
    assert!(mounted.contains("mount.attach"), "{mounted}");
    assert!(mounted.ends_with("\nit is on /run/zvolt/mounts/pvc-rescued\n"));
    let write = "echo rescued > /run/zvolt/mounts/pvc-rescued/note";
    fleet.vm(STORAGE).ok(write).unwrap();
    let hasty = fleet.controller.within(Duration::from_secs(3));
    let refused = retry_until_explained(|| hasty.controller_publish(&volume.id, NODE, "ext4"));
    assert_refused(
        refused,
        Code::DeadlineExceeded,
        &["still used on this host"],
    );
    run_zvolt(&fleet, STORAGE, 0, "detach pvc-rescued");

    volume.attach_and_mount(NODE);
    let note = format!("cat {}/note", volume.target());
    assert_eq!(fleet.vm(NODE).ok(&note).unwrap(), "rescued\n");
    let refused = run_zvolt(&fleet, STORAGE, 1, "attach pvc-rescued");
    assert!(refused.contains("node1 is let in"), "{refused}");
    volume.unmount_and_detach(NODE);
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn rule_04_no_node_is_admitted_while_a_raw_zvol_is_attached_by_hand() {
    let fleet = Fleet::fresh();
    let volume = fleet.create(&Wanted::named("pvc-raw-rescued").fs(RAW));
    run_zvolt(&fleet, STORAGE, 0, "attach pvc-raw-rescued");
    let hasty = fleet.controller.within(Duration::from_secs(3));
    for node in [STORAGE, NODE] {
        let refused = retry_until_explained(|| hasty.controller_publish(&volume.id, node, RAW));
        assert_refused(refused, Code::DeadlineExceeded, &["zvolt detach"]);
        volume.detach(node).unwrap();
    }
    let while_open = format!(
        "udevadm settle; exec 3<> /dev/zvol/tank/csi/block/pvc-raw-rescued; ! {DRIVER} detach pvc-raw-rescued 2>&1"
    );
    let refused = fleet.vm(STORAGE).ok(&while_open).unwrap();
    assert!(refused.contains("has it open"), "{refused}");
    let zvol = "/dev/zvol/tank/csi/block/pvc-raw-rescued";
    let while_mounted = format!(
        "mkfs.ext4 -q {zvol} 32M && mount -m {zvol} /run/image && {{ {DRIVER} detach pvc-raw-rescued 2>&1; umount /run/image; }}"
    );
    let refused = fleet.vm(STORAGE).ok(&while_mounted).unwrap();
    assert!(refused.contains("is still mounted"), "{refused}");
    run_zvolt(&fleet, STORAGE, 0, "detach pvc-raw-rescued");
    volume.attach_and_mount(NODE);
    let refused = run_zvolt(&fleet, STORAGE, 1, "publish pvc-raw-rescued /run/rescued");
    assert!(refused.contains("may be writing"), "{refused}");
    volume.unmount_and_detach(NODE);
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn rule_04_no_node_is_admitted_while_something_in_a_raw_zvol_is_mounted() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm(STORAGE);
    let volume = fleet.create(&Wanted::named("pvc-image").fs(RAW));
    let zvol = "/dev/zvol/tank/csi/block/pvc-image";
    let hasty = fleet.controller.within(Duration::from_secs(3));
    let map = format!("dmsetup create guest --table \"0 65536 linear {zvol} 0\"");
    let format = format!("udevadm settle; mkdir -p /run/image; mkfs.ext4 -q {zvol} 32M");
    storage.ok(&format).unwrap();
    for mount in [
        format!("mount {zvol} /run/image"),
        format!("mount -o loop {zvol} /run/image"),
        format!("udevadm settle; {map} && mount /dev/mapper/guest /run/image"),
    ] {
        storage.ok(&mount).unwrap();
        for node in [STORAGE, NODE] {
            let refused = retry_until_explained(|| hasty.controller_publish(&volume.id, node, RAW));
            assert_refused(refused, Code::DeadlineExceeded, &["/run/image"]);
            volume.detach(node).unwrap();
        }
        storage.ok("umount /run/image").unwrap();
    }
    // The table alone is what LVM leaves on any zvol that has a physical volume.
    volume.attach_and_mount(NODE);
    volume.unmount_and_detach(NODE);
    storage.ok("dmsetup remove --retry guest").unwrap();
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn rule_04_no_node_is_admitted_after_an_attach_that_came_between_check_and_export() {
    let mut fleet = Fleet::fresh();
    let storage = fleet.vm(STORAGE);
    storage.ok("mkdir -p /run/holds").unwrap();
    fleet.storage.stop().unwrap();
    fleet
        .storage
        .start_with(&[("ZVOLT_HOLD_IN", "/run/holds")])
        .unwrap();
    fleet.controller = fleet.storage.csi().unwrap();
    let hasty = fleet.controller.within(Duration::from_secs(3));
    for fs_type in ["ext4", RAW] {
        let volume = fleet.create(&Wanted::named("pvc-raced").fs(fs_type));
        let publish = || hasty.controller_publish(&volume.id, NODE, fs_type);
        let hold = "/run/holds/pvc-raced@zvol.released";
        storage.ok(&format!("touch {hold}")).unwrap();
        publish().unwrap_err();
        SOON.until_ok(storage, &format!("test -e {hold}.held"));
        run_zvolt(&fleet, STORAGE, 0, "attach pvc-raced");
        storage.ok(&format!("rm {hold}.held")).unwrap();
        let refused = retry_until_explained(publish);
        assert_refused(
            refused,
            Code::DeadlineExceeded,
            &["still used on this host"],
        );
        run_zvolt(&fleet, STORAGE, 0, "detach pvc-raced");
        volume.attach_and_mount(NODE);
        volume.unmount_and_detach(NODE);
        volume.delete();
    }
    fleet.assert_clean();
}

#[test]
fn a_volume_can_be_attached_and_published_by_hand() {
    let fleet = Fleet::fresh();
    for wanted in [
        Wanted::named("pvc-by-hand").fs("xfs"),
        shares::wanted("pvc-by-hand"),
    ] {
        attach_and_publish_by_hand(&fleet, &wanted);
    }
    fleet.vm(NODE).ok("rm /run/context").unwrap();
    fleet.assert_clean();
}

fn attach_and_publish_by_hand(fleet: &Fleet, wanted: &Wanted) {
    let volume = fleet.create(wanted);
    let asked = run_zvolt(fleet, NODE, 1, "attach pvc-by-hand /mnt/hand");
    assert!(asked.contains("--context is needed"), "{asked}");
    let context = serde_json::to_string(&volume.attach(NODE).unwrap()).unwrap();
    let keep = format!("printf %s {} > /run/context", quote(&context));
    fleet.vm(NODE).ok(&keep).unwrap();
    let context = format!(
        "--context /run/context --tickets {}",
        zvolt_lab::fleet::TICKETS
    );
    run_zvolt(
        fleet,
        NODE,
        0,
        &format!("attach pvc-by-hand /mnt/hand {context}"),
    );
    let bind = format!("publish pvc-by-hand /srv/hand --attached /mnt/hand --read-only {context}");
    run_zvolt(fleet, NODE, 0, &bind);
    let use_it =
        "echo kept > /mnt/hand/note && ! touch /srv/hand/other 2>/dev/null && cat /srv/hand/note";
    assert_eq!(fleet.vm(NODE).ok(use_it).unwrap(), "kept\n");
    let busy = run_zvolt(fleet, NODE, 1, "detach pvc-by-hand /mnt/hand");
    assert!(busy.contains("still in use"), "{busy}");
    run_zvolt(fleet, NODE, 0, "unpublish pvc-by-hand /srv/hand");
    run_zvolt(fleet, NODE, 0, "detach pvc-by-hand /mnt/hand");
    fleet
        .vm(NODE)
        .ok("[ ! -e /srv/hand ] && rmdir /mnt/hand")
        .unwrap();

    volume.detach(NODE).unwrap();
    volume.delete();
}

/// A filesystem of ZFS needs no driver on its own host.
#[test]
fn attach_says_how_a_filesystem_volume_is_mounted_on_its_storage_host() {
    let fleet = Fleet::fresh();
    let volume = fleet.create(&shares::wanted("pvc-shared"));
    volume.attach_and_mount(NODE);
    let said = run_zvolt(&fleet, STORAGE, 1, "attach pvc-shared");
    let (_, command) = said.split_once("mount -i").expect(&said);
    let command = command.trim().replace("PATH", "/mnt");
    let sum = volume.write(NODE);
    let read = format!("mount -i {command} && ls /mnt && umount /mnt");
    let files = fleet.vm(STORAGE).ok(&read).unwrap();
    assert!(!files.trim().is_empty());
    assert_eq!(volume.read(NODE), sum);
    volume.unmount_and_detach(NODE);
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn bench_measures_every_kind_of_volume() {
    let fleet = Fleet::fresh();
    let pooled = Wanted::named("pvc-warm").parameter("attach", "pooled");
    for (wanted, node, step) in [
        (
            Wanted::named("pvc-cold").per_volume(),
            NODE,
            "  fabrics.connect ",
        ),
        (pooled, NODE, "  mount.attach "),
        (Wanted::named("pvc-near"), STORAGE, "  mount.attach "),
        (shares::wanted("pvc-shared"), NODE, "  mount.attach "),
    ] {
        let volume = fleet.create(&wanted);
        let context = serde_json::to_string(&volume.attach(node).unwrap()).unwrap();
        let bench = format!("{DRIVER} bench {} --rounds 2 --context -", volume.id);
        let script = format!("printf %s {} | {bench}", quote(&context));
        let table = fleet.vm(node).ok(&script).unwrap();
        for row in ["attach ", step, "detach "] {
            assert!(table.lines().any(|line| line.starts_with(row)), "{table}");
        }
        volume.detach(node).unwrap();
        volume.delete();
    }
    fleet.assert_clean();
}

/// The shortest run of the I/O benchmark.
const BENCH_IO: &str = "bench --io --size 4Mi --duration 500ms --output json";

/// Checks that a report has five jobs for each of `N` paths, and returns the rows of the commits.
fn commits_in<const N: usize>(report: &str) -> [Value; N] {
    let rows: Vec<Value> = serde_json::from_str(report).unwrap();
    assert_eq!(rows.len(), 5 * N, "{report}");
    for (number, row) in rows.iter().enumerate() {
        let figure = |name: &str| row[name].as_f64().unwrap();
        assert_eq!(row["job"] == "commit", number < N, "{row}");
        assert!(figure("iops") > 0.0 && figure("ratio") > 0.0, "{row}");
        assert!((1.0..=figure("p99")).contains(&figure("p50")), "{row}");
    }
    std::array::from_fn(|number| rows[number].clone())
}

fn zvols_and_exports(storage: &Vm) -> String {
    storage
        .ok("zfs list -H -o name -t volume; echo /sys/kernel/config/nvmet/*/* /sys/class/nvme/*")
        .unwrap()
}

/// Starts a benchmark. While its first job runs, this tries a second benchmark, and then sends the signal to the first.
fn stop_a_benchmark(storage: &Vm, signal: &str) -> String {
    let script = format!(
        "log=$(mktemp); {DRIVER} bench --io --pool tank --size 4Mi --duration 1m >$log 2>&1 & pid=$!; \
         while kill -0 $pid && ! grep -q measuring $log; do sleep 1; done; \
         {DRIVER} {BENCH_IO} --pool tank 2>&1 || true; kill -{signal} $pid; wait $pid || true; cat $log; rm $log"
    );
    storage.ok(&script).unwrap()
}

#[test]
fn slow_the_agent_removes_what_a_killed_benchmark_has_left() {
    let fleet = Fleet::fresh();
    let storage = fleet.vm(STORAGE);
    let state = || zvols_and_exports(storage);
    let before = state();
    let text = stop_a_benchmark(storage, "KILL");
    assert!(state().contains("tank/zvolt-bench-raw"), "{text}");
    // It takes two looks, five minutes apart.
    Wait::seconds(660)
        .every_ms(10_000)
        .until("nothing is left", || accept(state(), |now| *now == before));
    fleet.assert_clean();
}

#[test]
fn bench_io_measures_every_path_and_leaves_nothing() {
    let fleet = Fleet::fresh();
    let (storage, node) = (fleet.vm(STORAGE), fleet.vm(NODE));
    let state = || zvols_and_exports(storage);
    let before = state();
    for (options, status, advice) in [
        ("--pool tank --size 512", 2, "such as 512Mi"),
        ("--pool tank --size 1Ti", 1, "a smaller --size"),
        ("--pool missing", 1, "zfs list"),
        ("--path /tmp/missing", 1, "expected a folder"),
        ("--path /tmp --size 1Ti", 1, "a smaller --size"),
    ] {
        let text = run_zvolt(&fleet, STORAGE, status, &format!("bench --io {options}"));
        assert!(text.contains(advice), "{text}");
    }
    storage
        .ok("zfs create -o mountpoint=none tank/zvolt-bench-raw")
        .unwrap();
    let text = run_zvolt(&fleet, STORAGE, 1, "bench --io --pool tank");
    storage.ok("zfs destroy tank/zvolt-bench-raw").unwrap();
    assert!(text.contains("not marked as a scratch zvol"), "{text}");

    let stopped_by = |signal: &str| stop_a_benchmark(storage, signal);
    let text = stopped_by("KILL");
    assert!(state().contains("tank/zvolt-bench-raw"), "{text}");
    let doctor = format!("{DRIVER} doctor --output json || true");
    let (report, remedy) = (
        storage.ok(&doctor).unwrap(),
        "bench --io --pool tank --clean",
    );
    assert!(report.contains("tank/zvolt-bench-raw"), "{report}");
    assert!(report.contains(remedy), "{report}");
    run_zvolt(&fleet, STORAGE, 0, remedy);
    assert_eq!(state(), before);
    stopped_by("KILL");
    let text = stopped_by("INT");
    for words in [
        "an earlier run had left",
        "another zvolt bench",
        "interrupted",
    ] {
        assert!(text.contains(words), "{text}");
    }
    assert_eq!(state(), before);

    let report = storage
        .ok(&format!("{DRIVER} {BENCH_IO} --pool tank"))
        .unwrap();
    assert_eq!(state(), before);
    let [zvol, local, ours, by_hand] = commits_in::<4>(&report);
    for row in [&zvol, &local, &ours, &by_hand] {
        assert!(row["log_writes_per_commit"].as_f64() > Some(0.0), "{row}");
    }
    assert_eq!(ours["flushes_skipped"], has_linux(storage, [6, 12]));
    assert_eq!(by_hand["flushes_skipped"], false);
    for row in [&ours, &by_hand] {
        let expected = if row["flushes_skipped"] == true {
            1.0
        } else {
            2.0
        };
        let requests = row["nvme_requests_per_commit"].as_f64().unwrap();
        assert!((requests - expected).abs() < 0.5, "{row}");
    }

    // Across the network and without privileges, as in a pod.
    let volumes = [Wanted::named("pvc-io"), shares::wanted("pvc-io-shared")]
        .map(|wanted| fleet.create(&wanted));
    for volume in &volumes {
        volume.attach_and_mount(NODE);
    }
    let (disk, share) = (volumes[0].target(), volumes[1].target());
    // The descriptors let the user reach the folders, whatever the modes of kubelet's directories are.
    let script = format!(
        "mkdir -m 777 {disk}/scratch {share}/scratch && setpriv --reuid 1000 --regid 1000 --clear-groups \
         {DRIVER} {BENCH_IO} --path /proc/self/fd/7 --by-hand /proc/self/fd/8 7<{disk}/scratch 8<{share}/scratch"
    );
    let [on_disk, on_share] = commits_in::<2>(&node.ok(&script).unwrap());
    assert!(
        on_disk["nvme_requests_per_commit"].as_f64() > Some(0.5),
        "{on_disk}"
    );
    assert!(on_disk["flushes_skipped"].is_boolean(), "{on_disk}");
    assert!(on_disk["log_writes_per_commit"].is_null(), "{on_disk}");
    assert!(on_share["nvme_requests_per_commit"].is_null(), "{on_share}");
    // Only empty folders can be removed.
    node.ok(&format!("rmdir {disk}/scratch {share}/scratch"))
        .unwrap();
    for volume in &volumes {
        volume.unmount_and_detach(NODE);
        volume.delete();
    }
    fleet.assert_clean();
}
