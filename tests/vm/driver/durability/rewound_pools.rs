//! A mount never goes on with a pool that was imported in an older state.

use std::thread;
use std::time::Duration;

use zvolt_bench::job::RAW;
use zvolt_lab::Vm;
use zvolt_lab::durability::{Case, Writer};
use zvolt_lab::fleet::{STORE, scrub};
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::wait::Wait;

use super::rewinds::{PATIENCE, wait_for_loss, write_to};
use super::{Outage, health, volume_of};
use crate::fleet::{Fleet, SOON, retry_while_busy};

const IMPORT: &str = "zpool import -f -o cachefile=none -d /var/tmp/rewinds";

/// The arguments of an import that goes back by one transaction group, which the counter does not show.
fn rewind(pool: &str) -> String {
    let newest = format!(
        "zdb -lu /var/tmp/rewinds/{pool} | awk '$1 == \"txg\" {{ print $3 }}' | sort -n | tail -1"
    );
    format!("-T $(( $({newest}) - 1 )) {pool}")
}

/// A command that prints the pool's counter.
fn count(pool: &str) -> String {
    format!("zfs get -Ho value zfs.csi.randomvariable.co.uk:progress {pool}/csi")
}

/// A command that succeeds if the counter is above `before`, and in the store.
fn has_risen(pool: &str, before: &str) -> String {
    format!(
        "count=$({}) && [ $count -gt {} ] && cat {STORE}/storagenodes/*.json | tr -d ' \\n\"' | \
         grep guid:$(zpool get -Ho value guid {pool}),count:$count,",
        count(pool),
        before.trim()
    )
}

/// Pools in files. Each has a log device, and is not imported at a boot.
struct FilePools(&'static Vm, &'static [&'static str]);

impl FilePools {
    fn create(storage: &'static Vm, names: &'static [&'static str]) -> Self {
        let pools = Self(storage, names);
        for name in names {
            let file = format!("/var/tmp/rewinds/{name}");
            let create = format!(
                "mkdir -p /var/tmp/rewinds && truncate -s 2G {file} && truncate -s 64M {file}.log && \
                 zpool create -f -o cachefile=none -O mountpoint=none {name} {file} log {file}.log"
            );
            storage.ok(&create).unwrap();
        }
        pools
    }
}

impl Drop for FilePools {
    fn drop(&mut self) {
        let _ = scrub(self.0);
        let names = self.1.join(" ");
        let _ = self.0.run(&format!(
            "for pool in {names}; do zpool destroy -f $pool; done; rm -r /var/tmp/rewinds"
        ));
    }
}

#[test]
fn slow_rule_14_mounts_end_only_in_the_pools_that_come_back_older() {
    const NAMES: [&str; 5] = ["intact", "rewound", "recovered", "logless", "declared"];
    let mut fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let _pools = FilePools::create(storage, &NAMES);
    let writers = NAMES.map(|pool| {
        let volume = fleet.create(&Wanted::named(pool).parameter("pool", pool));
        volume.attach_and_mount("node0");
        Writer::start(fleet.vm("node0"), &volume.id, &volume.target()).unwrap()
    });
    let before = storage.ok(&count("rewound")).unwrap();
    storage.ok("zpool checkpoint rewound").unwrap();
    SOON.until_ok(storage, &has_risen("rewound", &before));
    // The checkpoint has raised the counters of all pools. That must not be in the transaction group which a rewind discards.
    let more_groups = "for n in 1 2 3 4; do zfs set test:n=$n recovered; done; sync";
    storage.ok(more_groups).unwrap();

    Outage::PowerCut.happen(storage);
    let only_look = format!(
        "{IMPORT} -o readonly=on {} && zpool export intact",
        rewind("intact")
    );
    let recovered = rewind("recovered");
    storage.ok(&only_look).unwrap();
    fleet.start_storage();
    storage
        .ok("zvolt pool caches-lost intact && zvolt pool caches-lost declared --yes")
        .unwrap();
    storage
        .ok(&format!(
            "rm /var/tmp/rewinds/logless.log && {IMPORT} declared && {IMPORT} -F intact && \
             {IMPORT} --rewind-to-checkpoint rewound && {IMPORT} {recovered} && {IMPORT} -m logless"
        ))
        .unwrap();
    wait_for_loss(storage, "rewound", "older state");
    wait_for_loss(storage, "recovered", "older state");
    wait_for_loss(storage, "logless", "without its log device");
    wait_for_loss(storage, "declared", "declared lost");
    // A loss is found only once.
    let namespace = format!("grep -i nsid {STORE}/volumes/recovered.json");
    let replaced = storage.ok(&namespace).unwrap();
    fleet.storage.stop().unwrap();
    fleet.start_storage();
    assert_eq!(storage.ok(&namespace).unwrap(), replaced);
    for (id, mut writer) in NAMES.into_iter().zip(writers) {
        assert_eq!(writer.advance(PATIENCE).unwrap(), id == "intact", "{id}");
        assert_eq!(
            health(&fleet, id).contains(&"WriteCacheLost".into()),
            id != "intact",
            "{id}"
        );
        let written = writer.stop().unwrap();
        let volume = volume_of(&fleet, Case::new("ext4", "", "pooled"), id);
        volume.unpublish("node0").unwrap();
        retry_while_busy(|| volume.unstage("node0"));
        volume.detach("node0").unwrap();
        volume.attach_and_mount("node1");
        written.check(fleet.vm("node1"), &volume.target()).unwrap();
        volume.unmount_and_detach("node1");
        volume.delete();
    }
    fleet.assert_clean();
}

#[test]
fn slow_rule_14_a_rewind_and_a_rollback_are_found_after_another_reboot() {
    let mut fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let _pools = FilePools::create(storage, &["intact", "recovered"]);
    let case = Case::new(RAW, "", "pooled");
    let volumes = [
        ("intact", "intact"),
        ("rolled-back", "intact"),
        ("recovered", "recovered"),
    ];
    for (id, pool) in volumes {
        let wanted = Wanted::named(id).fs(RAW).parameter("pool", pool);
        fleet.create(&wanted).attach_and_mount("node0");
        let has_offset =
            format!("zfs get -Ho value zfs.csi.randomvariable.co.uk:history {pool}/csi | grep :");
        SOON.until_ok(storage, &has_offset);
    }
    fleet.storage.stop().unwrap();
    // This is more history than ZFS returns at once.
    let more_groups = "for n in 1 2 3 4; do zfs set $(seq -f test:%g=$(printf %04000d $n) 80) recovered; done; sync";
    storage.ok(more_groups).unwrap();

    Outage::PowerCut.happen(storage);
    let snapshot = "intact/csi/block/rolled-back@a";
    let repair = format!(
        "{IMPORT} {} && {IMPORT} intact && udevadm settle && zfs snapshot {snapshot} && zfs rollback {snapshot} && \
         zfs destroy {snapshot} && zpool sync && sync",
        rewind("recovered")
    );
    storage.ok(&repair).unwrap();
    // Neither of these imports discards anything. The agent looks before ZFS has recorded the second command.
    let boot = |fleet: &mut Fleet, option| {
        Outage::PowerCut.happen(storage);
        storage
            .ok(&format!("{IMPORT} {option} intact && zpool sync"))
            .unwrap();
        fleet.start_storage();
        storage.ok(&format!("{IMPORT} -F recovered")).unwrap();
        volumes.map(|(id, _)| write_to(&volume_of(fleet, case, id)).is_ok())
    };
    assert_eq!(boot(&mut fleet, "-Fn"), [true, false, false]);
    for (id, cause) in [
        ("rolled-back", "was rolled back"),
        ("recovered", "older state"),
    ] {
        wait_for_loss(storage, id, cause);
        let volume = volume_of(&fleet, case, id);
        volume.unpublish("node0").unwrap();
        retry_while_busy(|| volume.unstage("node0"));
        volume.attach_and_mount("node0");
    }
    // A loss is found only once.
    storage.ok("zpool sync && sync").unwrap();
    assert_eq!(boot(&mut fleet, "-F"), [true; 3]);
    for (id, _) in volumes {
        let volume = volume_of(&fleet, case, id);
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    fleet.assert_clean();
}

/// Reverted disks leave no trace in the pool's history.
#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "the pool has to be idle for a while"
)]
fn slow_rule_14_reverted_disks_are_noticed_by_a_single_lost_write() {
    let mut fleet = Fleet::fresh();
    let storage = fleet.vm("storage0");
    let _pools = FilePools::create(storage, &["quiet"]);
    let wanted = Wanted::named("quiet").fs(RAW).parameter("pool", "quiet");
    fleet.create(&wanted).attach_and_mount("node0");
    let case = Case::new(RAW, "", "pooled");
    let count_after = |seconds| {
        thread::sleep(Duration::from_secs(seconds));
        storage.ok(&count("quiet")).unwrap()
    };
    let before = count_after(120);
    // The agent looks at all pools within 30 s of a new dataset, and then leaves them alone for minutes.
    storage
        .ok("zfs create tank/look && zfs destroy tank/look")
        .unwrap();
    assert_eq!(count_after(130), before, "the pool is idle");

    let files = "/var/tmp/rewinds";
    let save = format!("mkdir {files}/old && cp --sparse=always {files}/quiet* {files}/old");
    storage.ok(&save).unwrap();
    write_to(&volume_of(&fleet, case, "quiet")).unwrap();
    let wait = Wait::seconds(60).every_ms(2000);
    wait.until_ok(storage, &has_risen("quiet", &before));
    storage.ok("sync").unwrap();

    Outage::PowerCut.happen(storage);
    let revert = format!("mv {files}/old/* {files} && {IMPORT} quiet");
    storage.ok(&revert).unwrap();
    fleet.start_storage();
    wait_for_loss(storage, "quiet", "older state");
    let volume = volume_of(&fleet, case, "quiet");
    write_to(&volume).unwrap_err();
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}
