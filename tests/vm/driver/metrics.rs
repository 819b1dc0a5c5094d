//! The metrics for Prometheus, and `zvolt trace --follow`.

use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::{Vm, quote};

use crate::fleet::Fleet;

pub(crate) const ADDRESS: &str = "127.0.0.1:9810";

/// Requests the metrics as Prometheus does.
pub(crate) fn scrape(vm: &Vm) -> String {
    let path = ADDRESS.replace(':', "/");
    let ask = "printf \"GET /metrics HTTP/1.0\\r\\n\\r\\n\" >&3; cat <&3";
    vm.ok(&format!("bash -c 'exec 3<>/dev/tcp/{path}; {ask}'"))
        .unwrap()
}

/// The value of a sample, which is named with its labels.
fn value(text: &str, sample: &str) -> f64 {
    let line = text
        .lines()
        .find(|line| line.starts_with(&format!("{sample} ")));
    let line = line.unwrap_or_else(|| panic!("no {sample} in:\n{text}"));
    line.rsplit_once(' ').unwrap().1.parse().unwrap()
}

/// Prints each operation of a volume when it ends, as `zvolt trace` does for a person who waits.
struct Follower<'a>(&'a Vm);

impl<'a> Follower<'a> {
    fn start(vm: &'a Vm, volume: &str) -> Self {
        let follow =
            format!("/usr/local/bin/zvolt trace {volume} --follow --output json > /run/followed");
        vm.ok(&format!(
            "systemd-run --quiet --unit=follow sh -c {}",
            quote(&follow)
        ))
        .unwrap();
        Self(vm)
    }

    /// The names of the operations, once an unstage is among them.
    fn finish(self) -> String {
        self.0
            .ok("timeout 20 sh -c 'until grep -q NodeUnstageVolume /run/followed; do sleep 0.1; done'; \
                 systemctl stop follow; jq -r .name /run/followed; rm /run/followed")
            .unwrap()
    }
}

#[test]
fn metrics_cover_steps_connections_and_pools_and_a_trace_can_be_followed() {
    let fleet = Fleet::fresh();
    for member in [&fleet.storage, &fleet.node0] {
        member.stop().unwrap();
        member.start_with(&[("ZVOLT_METRICS", ADDRESS)]).unwrap();
    }
    let fleet = Fleet::fresh();
    let (node, storage) = (fleet.vm("node0"), fleet.vm("storage0"));
    let live = "zvolt_controllers{state=\"live\"}";
    assert_eq!(value(&scrape(node), live), 0.0);
    let volume = fleet.create(&Wanted::named("pvc-metrics"));
    let follower = Follower::start(node, &volume.id);
    volume.attach_and_mount("node0");

    let of_node = scrape(node);
    assert_eq!(value(&of_node, live), 1.0);
    let labels = |step: &str, outcome: &str| {
        format!("operation=\"NodeStageVolume\",{step}outcome=\"{outcome}\"")
    };
    let staged = format!(
        "zvolt_operation_duration_seconds_count{{{}}}",
        labels("", "ok")
    );
    assert_eq!(value(&of_node, &staged), 1.0);
    let mounted = labels("step=\"mount.attach\",", "ok");
    let mounted = format!("zvolt_step_duration_seconds_sum{{{mounted}}}");
    assert!(value(&of_node, &mounted) > 0.0);

    let of_storage = scrape(storage);
    assert_eq!(
        value(&of_storage, "zvolt_access_mode{mode=\"closed\"}"),
        1.0
    );
    let health = "zvolt_pool_health{pool=\"tank\",health=\"ONLINE\"}";
    assert_eq!(value(&of_storage, health), 1.0);
    let available = value(&of_storage, "zvolt_pool_available_bytes{pool=\"tank\"}");
    let free = storage.ok("zfs get -Hp -o value available tank").unwrap();
    let free: f64 = free.trim().parse().unwrap();
    // The pool was reported before the last writes of the filesystem's creation.
    let written_since = 64.0 * 1024.0 * 1024.0;
    assert!(
        available > 0.0 && available <= free + written_since,
        "{available} of {free}"
    );

    volume.unmount_and_detach("node0");
    assert_eq!(
        follower.finish(),
        "NodeStageVolume\nNodePublishVolume\nNodeUnpublishVolume\nNodeUnstageVolume\n"
    );
    volume.delete();
    fleet.assert_clean();
    // The next test starts the drivers without metrics.
    for member in [&fleet.storage, &fleet.node0] {
        member.stop().unwrap();
    }
}
