//! Measures what the layer costs a raw volume, against the last driver without one. A volume with ext4 must cost no more.

use zvolt_bench::job::RAW;
use zvolt_lab::earlier::EarlierDriver;
use zvolt_lab::orchestrator::Wanted;

use super::counts::count;
use super::trace_driver;
use crate::fleet::{Fleet, TestVolume, lab};

const NODE: &str = "node0";

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

/// The system calls of a stage and a publish.
fn count_calls(volume: &TestVolume<'_>) -> u32 {
    let context = volume.attach(NODE).unwrap();
    let trace = trace_driver(volume.fleet.vm(NODE), || {
        volume.stage(NODE, &context).unwrap();
        volume.publish(NODE, &context, false).unwrap();
    });
    volume.unmount_and_detach(NODE);
    assert!(!trace.contains("/mountinfo"), "{trace}");
    count(&trace).0
}

/// How many milliseconds a stage and a publish take in the driver.
fn time_calls(volume: &TestVolume<'_>) -> f64 {
    volume.attach_and_mount(NODE);
    let operations = volume.fleet.nodes[NODE].operations(&volume.id).unwrap();
    volume.unmount_and_detach(NODE);
    let last = |name: &str| {
        operations
            .iter()
            .rfind(|operation| operation.name == name)
            .unwrap()
            .total_nanos
    };
    (last("NodeStageVolume") + last("NodePublishVolume")) as f64 / 1e6
}

#[test]
fn slow_cost_of_the_layer_of_a_raw_volume() {
    let fleet = Fleet::fresh();
    let volume = fleet.create(&Wanted::named("pvc-cost").fs(RAW));
    let mut times = [Vec::new(), Vec::new()];
    let ext4 = fleet.create(&Wanted::named("pvc-ext4"));
    let mut calls = [u32::MAX; 2];
    let mut ext4_calls = [u32::MAX; 2];
    for side in [0, 1, 0, 1] {
        let _earlier = (side == 0).then(|| EarlierDriver::install(lab(), "ab42570").unwrap());
        fleet.node0.stop().unwrap();
        fleet.node0.start().unwrap();
        time_calls(&volume);
        times[side].extend((0..5).map(|_| time_calls(&volume)));
        // Work in the background can fall into a trace, so the lowest count is the true one.
        for _ in 0..2 {
            calls[side] = calls[side].min(count_calls(&volume));
            ext4_calls[side] = ext4_calls[side].min(count_calls(&ext4));
        }
    }
    ext4.delete();
    let mut report = format!(
        "without and with the layer: {calls:?} system calls, {:.0?} ms; ext4: {ext4_calls:?} system calls\n",
        times.map(median)
    );

    volume.attach_and_mount(NODE);
    let node = fleet.vm(NODE);
    for job in [
        "--rw=randwrite --bs=4k --fsync=1",
        "--rw=randread --bs=4k --iodepth=16",
        "--rw=read --bs=1M --iodepth=4",
    ] {
        let turns = format!(
            "--name=disk --filename=$disk --name=layer --filename={} ",
            volume.target()
        );
        let ratios = node.ok(&format!(
            "disk=$(ls /dev/nvme*n*); fio --output-format=json --thread --direct=1 --ioengine=libaio --size=64M --time_based --runtime=1 \
             --stonewall {job} {} | jq '[.jobs[] | .read.iops + .write.iops] | range(0; length; 2) as $at | .[$at + 1] / .[$at]'",
            turns.repeat(9)
        ));
        let ratios: Vec<f64> = ratios
            .unwrap()
            .lines()
            .map(|line| line.parse().unwrap())
            .collect();
        report += &format!(
            "{job}: {:.2} of the disk's speed, the median of {ratios:.2?}\n",
            median(ratios.clone())
        );
    }
    // `eprintln!` would show nothing, because the test passes.
    std::io::Write::write_all(&mut std::io::stderr(), report.as_bytes()).unwrap();
    assert!(calls[1] < 2 * calls[0], "{report}");
    assert!(ext4_calls[1] <= ext4_calls[0], "{report}");
    volume.unmount_and_detach(NODE);
    volume.delete();
    fleet.assert_clean();
}
