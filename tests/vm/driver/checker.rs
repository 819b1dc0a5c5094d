//! Shows that the tests' own checker can see a loss.

use zvolt_lab::durability::Writer;

use crate::fleet::lab;

const FOLDER: &str = "/run/dropping";
const ZVOL: &str = "tank/dropping/block/dropping";

#[test]
fn the_checker_fails_when_a_confirmed_write_is_dropped() {
    let host = lab().vm("storage0");
    let device = format!("/dev/zvol/{ZVOL}");
    host.ok(&format!(
        "zfs create -p -s -V 32M {ZVOL} && udevadm wait {device} && mkfs.ext4 -q -b 4096 {device} && \
         mkdir -p {FOLDER} && mount {device} {FOLDER}"
    ))
    .unwrap();
    let writer = Writer::resume(host, "dropping", FOLDER).unwrap();
    let written = writer.finish().unwrap();
    let before = written.check_in_pool(lab(), "dropping");

    // Under the mount, one block of record 3 becomes what it was before the write.
    host.ok(&format!(
        "block=$(filefrag -e {FOLDER}/3 | awk '$1 == \"0:\" {{print $4 + 0}}') && \
         dd if=/dev/zero of={device} bs=4k count=1 seek=$block oflag=direct"
    ))
    .unwrap();
    let from_cache = written.check(host, FOLDER);
    let from_pool = written.check_in_pool(lab(), "dropping");
    host.ok(&format!("umount {FOLDER} && mount {device} {FOLDER}"))
        .unwrap();
    let from_new_mount = written.check(host, FOLDER);
    host.ok(&format!(
        "umount {FOLDER} && udevadm settle && zfs destroy -r tank/dropping"
    ))
    .unwrap();

    before.unwrap();
    from_cache.expect("the mount that wrote cannot see the loss");
    for outcome in [from_pool, from_new_mount] {
        let error = outcome.unwrap_err().to_string();
        assert!(error.starts_with("record 3 is lost"), "{error}");
    }
}
