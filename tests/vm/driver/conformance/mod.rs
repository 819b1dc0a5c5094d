//! A volume behaves like a disk: each write, discard and zeroing does all that it confirms, or is refused. One node writes, and another
//! one checks, so no cache can hide a loss.

use zvolt_bench::job::RAW;
use zvolt_lab::orchestrator::{SHARED, Wanted};
use zvolt_lab::quote;

use crate::fleet::{Fleet, TestVolume};
use crate::shares;

const CHECKER: &str = "node1";

/// Makes the same sparse image on any machine. Its hole is larger than one NVMe command can zero.
const MAKE_IMAGE: &str = "qemu-img create -q -f qcow2 /tmp/image.qcow2 48M && \
     qemu-io -c 'write -q -P 17 0 1M' -c 'write -q -P 34 45M 1536' -c 'write -q -P 51 47M 64k' /tmp/image.qcow2";

fn wanted(fs_type: &str) -> Wanted {
    let wanted = match fs_type {
        SHARED => shares::wanted("pvc-conformance"),
        _ => Wanted::named("pvc-conformance")
            .fs(fs_type)
            .parameter("volBlockSize", "16k"),
    };
    wanted.size(1 << 30).parameter("compression", "lz4")
}

/// Runs `write` on a node, and then the command that `check` makes of its output on another node.
fn write_and_check(
    volume: &TestVolume<'_>,
    node: &str,
    write: &str,
    check: impl FnOnce(&str) -> String,
) {
    volume.attach_and_mount(node);
    let output = volume.fleet.vm(node).ok(write).unwrap();
    volume.unmount_and_detach(node);
    volume.attach_and_mount(CHECKER);
    volume.fleet.vm(CHECKER).ok(&check(&output)).unwrap();
    volume.unmount_and_detach(CHECKER);
}

fn assert_conforms(fs_type: &str, node: &str) {
    let fleet = Fleet::fresh();
    let volume = fleet.create(&wanted(fs_type));
    let path = match fs_type {
        RAW => volume.target(),
        _ => format!("{}/disk", volume.target()),
    };

    let seed: u32 = std::env::var("ZVOLT_MODEL_SEED")
        .map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("ZVOLT_MODEL_SEED={seed}");
    let perl = format!("perl -e {}", quote(include_str!("model.pl")));
    write_and_check(
        &volume,
        node,
        &format!("{perl} run {path} {seed}"),
        |model| format!("{perl} check {path} {model}"),
    );

    let fio = format!(
        "fio --name=verify --filename={path} --size=48M --rw=randwrite --bssplit=512/35:4k/35:68k/24:1M/5:5M/1 --direct=1 \
         --ioengine=libaio --iodepth=8 --randseed={seed} --verify=crc32c --verify_fatal=1 --verify_state_save=0"
    );
    write_and_check(
        &volume,
        node,
        &format!("{fio} --do_verify=0 --end_fsync=1"),
        |_| format!("{fio} --verify_only"),
    );

    // The image lands on the data of fio.
    let convert = format!(
        "{MAKE_IMAGE} && qemu-img convert -n -t none -O raw /tmp/image.qcow2 {path} && rm /tmp/image.qcow2"
    );
    write_and_check(&volume, node, &convert, |_| {
        format!(
            "{MAKE_IMAGE} && qemu-img compare -T none --image-opts driver=raw,size=48M,file.filename={path} \
             driver=qcow2,file.filename=/tmp/image.qcow2 && rm /tmp/image.qcow2"
        )
    });
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn slow_conformance_of_a_raw_volume_over_nvme() {
    assert_conforms(RAW, "node0");
}

#[test]
fn slow_conformance_of_a_local_raw_volume() {
    assert_conforms(RAW, "storage0");
}

#[test]
fn slow_conformance_of_a_file_on_ext4() {
    assert_conforms("ext4", "node0");
}

#[test]
fn slow_conformance_of_a_file_on_xfs() {
    assert_conforms("xfs", "node0");
}

#[test]
fn slow_conformance_of_a_file_on_nfs() {
    assert_conforms(SHARED, "node0");
}

/// A request counts its bytes in 32 bits, so the kernel has to make several of this range. A restore of a large, empty volume does the same.
#[test]
fn slow_conformance_of_a_zeroing_and_a_discard_of_5_gib() {
    const MIB: u64 = 1 << 20;
    let fleet = Fleet::fresh();
    let volume = fleet.create(&wanted(RAW).size(6 << 30).parameter("volBlockSize", "128k"));
    let path = volume.target();
    let range = MIB..MIB + (5 << 30);
    let mut markers = vec![range.start - 4096, range.start, range.end - 4096, range.end];
    markers.extend((40 * MIB..range.end).step_by(127 << 20));
    let at_markers = |command: &dyn Fn(&u64) -> String| {
        let commands: Vec<_> = markers
            .iter()
            .map(|at| format!("-c '{} {at} 4k'", command(at)))
            .collect();
        format!("qemu-io -f raw -t none {} {path}", commands.join(" "))
    };
    for option in ["--zeroout", ""] {
        let mark = at_markers(&|_| "write -q -P 85".into());
        let clear = format!("{mark} && blkdiscard {option} --offset 1MiB --length 5GiB {path}");
        write_and_check(&volume, "node0", &clear, |_| {
            at_markers(&|at| format!("read -q -P {}", if range.contains(at) { 0 } else { 85 }))
        });
    }
    volume.delete();
    fleet.assert_clean();
}
