//! The driver with nothing but the files of its container image, as on a host that has no shell and no libraries to lend.

use zvolt_lab::container;
use zvolt_lab::fleet::Member;
use zvolt_lab::orchestrator::Wanted;

use crate::fleet::{Fleet, lab};
use crate::skip;

const ROOT: &str = "/var/tmp/image";

#[test]
fn a_storage_host_needs_only_the_files_of_the_image() {
    let vm = lab().vm("storage0");
    let module = vm.ok("cut -d. -f1,2 /sys/module/zfs/version").unwrap();
    let expected = match module.trim() {
        "2.3" => "/usr/lib/x86_64-linux-gnu/",
        "2.4" => "/usr/lib/zvolt/zfs-2.4/",
        other => return skip(&format!("the image has no ZFS {other}")),
    };
    container::unpack_on(vm, ROOT).unwrap();
    let fleet = Fleet::fresh().with_storage(Member::storage(lab()).in_root(ROOT));

    let loaded = "grep -oE '/.*/lib(zfs|nvpair).*' /proc/$(pgrep -x zvolt)/maps | sort -u";
    let loaded = vm.ok(loaded).unwrap();
    let in_folder = loaded.lines().map(|file| file.starts_with(expected));
    assert_eq!(in_folder.collect::<Vec<_>>(), [true; 3], "{loaded}");
    vm.ok("cd /proc/$(pgrep -x zvolt)/root && [ ! -e usr/bin/sh ] && ! touch usr/bin/sh")
        .unwrap();

    for fs_type in ["ext4", "xfs"] {
        let volume = fleet.create(&Wanted::named("pvc-image").fs(fs_type));
        volume.attach_and_mount("node0");
        let sum = volume.write("node0");
        volume.unmount_and_detach("node0");
        volume.attach_and_mount("node1");
        assert_eq!(volume.read("node1"), sum, "{fs_type}");
        volume.unmount_and_detach("node1");
        volume.delete();
    }
    fleet.assert_clean();
    fleet.storage.stop().unwrap();
    vm.ok(&format!("rm -r --one-file-system {ROOT}")).unwrap();
}
