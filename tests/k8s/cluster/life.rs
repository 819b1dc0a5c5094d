//! The life of a volume over the Kubernetes API, and the requests that it costs.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use zvolt_lab::orchestrator::{Csi, Wanted};
use zvolt_lab::snapshots::ContentSource;
use zvolt_lab::wait::{Wait, accept};
use zvolt_proto::csi;

use super::fixture::{Cluster, Controller, FS, names_of};
use crate::plane::{block_on, plane};

const GIB: i64 = 1 << 30;

fn expand(csi: &Csi, id: &str, bytes: i64) {
    let request = csi::ControllerExpandVolumeRequest {
        volume_id: id.into(),
        capacity_range: Some(csi::CapacityRange {
            required_bytes: bytes,
            limit_bytes: 0,
        }),
        ..Default::default()
    };
    let mut client = csi.controller();
    let answer = csi.call(client.controller_expand_volume(csi.request(request)));
    assert!(answer.unwrap().capacity_bytes >= bytes);
}

#[test]
fn a_volume_lives_moves_grows_is_copied_and_dies() {
    let cluster = Cluster::fresh();
    let controller = &cluster.controller.csi;
    let volume = cluster.create("pvc-life");
    assert_eq!(block_on(names_of("volumes")), ["pvc-life"]);
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");
    volume.attach_and_mount("node1");
    assert_eq!(
        volume.read("node1"),
        sum,
        "node1 must read what node0 wrote"
    );
    expand(controller, &volume.id, 2 * GIB);
    volume.expand_on("node1");
    assert!(volume.bytes("node1") > 3 << 29);

    let snapshot = controller.create_snapshot("snap-life", &volume.id).unwrap();
    let from_snapshot = Wanted::named("pvc-restored").size(2 * GIB);
    let from_snapshot = controller.create_from(
        &from_snapshot,
        ContentSource::Snapshot(&snapshot.snapshot_id),
    );
    let restored = cluster.volume(&from_snapshot.unwrap().volume_id);
    let clone = Wanted::named("pvc-clone").size(2 * GIB);
    let clone = controller.create_from(&clone, ContentSource::Volume(&volume.id));
    let clone = cluster.volume(&clone.unwrap().volume_id);
    for copy in [&restored, &clone] {
        copy.attach_and_mount("node0");
        assert_eq!(copy.read("node0"), sum, "{}", copy.id);
        copy.unmount_and_detach("node0");
    }
    volume.unmount_and_detach("node1");
    volume.delete();
    controller.delete_snapshot(&snapshot.snapshot_id).unwrap();
    restored.delete();
    clone.delete();
    cluster.assert_clean();
}

#[test]
fn two_controllers_can_serve_the_same_volume_in_turn() {
    let cluster = Cluster::fresh();
    let second = Controller::start(&cluster.release);
    let both = [&cluster.controller.csi, &second.csi];
    let wanted = Wanted::named("pvc-turns");
    let made = thread::scope(|scope| {
        let calls = both.map(|csi| scope.spawn(|| csi.create(&wanted)));
        calls.map(|call| call.join().unwrap().unwrap().volume_id)
    });
    assert_eq!(made[0], made[1], "both calls must return the same volume");
    let id = made[0].as_str();
    let context = second.csi.controller_publish(id, "node0", FS).unwrap();
    let volume = cluster.volume(id);
    assert_eq!(
        volume.attach("node0").unwrap(),
        context,
        "a repeated call returns the same context"
    );
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    let held = second.csi.controller_publish(id, "node1", FS).unwrap_err();
    assert_eq!(held.code(), tonic::Code::FailedPrecondition, "{held}");
    let held = second.csi.delete(id).unwrap_err();
    assert_eq!(held.code(), tonic::Code::FailedPrecondition, "{held}");
    volume.unmount_on("node0");
    second.csi.controller_unpublish(id, "node0").unwrap();
    volume.attach_and_mount("node1");
    assert_eq!(volume.read("node1"), sum);
    expand(&second.csi, id, 2 * GIB);
    volume.unmount_and_detach("node1");
    second.csi.delete(id).unwrap();
    volume.delete();
    cluster.assert_clean();
}

/// The requests so far of the accounts of controller and agent, except for those about Leases, which go by the clock.
pub(super) fn api_requests(cluster: &Cluster) -> Vec<Value> {
    let mut requests = all_api_requests(cluster);
    requests.retain(|request| request["objectRef"]["resource"] != "leases");
    requests
}

fn all_api_requests(cluster: &Cluster) -> Vec<Value> {
    let of = |component| {
        let account = cluster.release.account(component);
        plane().audited(&account).unwrap()
    };
    let mut requests = [of("controller"), of("agent")].concat();
    // The controller checks the key and the address of the channel once a minute.
    requests.retain(|request| {
        request["verb"] != "get" || request["objectRef"]["name"] != "zvolt-channel"
    });
    requests
}

/// How many of these requests are about Events.
fn count_event_requests(requests: &[Value]) -> usize {
    let uris = requests
        .iter()
        .filter_map(|event| event["requestURI"].as_str());
    uris.filter(|uri| uri.starts_with("/apis/events.k8s.io/"))
        .count()
}

pub(super) fn is_write(event: &Value) -> bool {
    !["get", "list", "watch"].contains(&event["verb"].as_str().unwrap())
}

#[test]
fn a_publish_writes_to_the_api_twice() {
    let cluster = Cluster::fresh();
    let volume = cluster.create("pvc-writes");
    let [before, all] =
        requests_around_a_publish(&cluster, || drop(volume.attach("node0").unwrap()));
    assert_eq!(
        count_event_requests(&all),
        count_event_requests(&before),
        "a publish creates no Event"
    );
    let before = before.len();
    let mut writes: Vec<&Value> = all.iter().filter(|event| is_write(event)).collect();
    writes.sort_by_key(|event| event["requestReceivedTimestamp"].as_str().unwrap());
    let since = all.len() - before;
    let last_two: Vec<String> = writes[writes.len() - 2..]
        .iter()
        .map(|event| {
            let text = |key: &str| event[key].as_str().unwrap().to_owned();
            let uri = text("requestURI");
            format!(
                "{} {} {}",
                event["user"]["username"].as_str().unwrap(),
                text("verb"),
                uri.split('?')
                    .next()
                    .unwrap()
                    .rsplit_once("volumes/")
                    .map_or("", |(_, rest)| rest)
            )
        })
        .collect();
    let expected = [("controller", "patch"), ("agent", "update")].map(|(component, verb)| {
        let account = cluster.release.account(component);
        format!("{account} {verb} pvc-writes/status")
    });
    assert_eq!(last_two, expected);
    assert!(
        since <= 6,
        "a get, a list, a watch and its end, and two writes are expected: {since}"
    );
    volume.detach("node0");
    volume.delete();
    cluster.assert_clean();
}

fn pool_counter(cluster: &Cluster) -> String {
    let get = "zfs get -Ho value zfs.csi.randomvariable.co.uk:progress tank/csi";
    cluster.agent.vm().ok(get).unwrap()
}

/// The requests before and after a publish, including its aftermath. The report of the pool's counter goes by the clock, and is left out.
pub(super) fn requests_around_a_publish(
    cluster: &Cluster,
    publish: impl FnOnce(),
) -> [Vec<Value>; 2] {
    let settle = Duration::from_secs(3);
    let counter = pool_counter(cluster);
    thread::sleep(settle);
    let before = api_requests(cluster);
    publish();
    thread::sleep(settle);
    let mut both = [before, api_requests(cluster)];
    if pool_counter(cluster) != counter {
        for requests in &mut both {
            requests.retain(|request| request["objectRef"]["resource"] != "storagenodes");
        }
    }
    both
}

/// The agent reports the last writes to its pool within a minute and a half.
pub(super) fn wait_until_writes_are_reported(cluster: &Cluster) {
    let mut last = (pool_counter(cluster), Instant::now());
    let wait = Wait::seconds(300).every_ms(5000);
    wait.until("the counter of the pool rests", || {
        let now = pool_counter(cluster);
        if now != last.0 {
            last = (now, Instant::now());
        }
        accept(last.1.elapsed(), |rest| rest.as_secs() > 100)
    });
}

#[test]
fn an_idle_cluster_sends_no_api_requests_but_for_leases() {
    /// Longer than the interval at which an agent checks its pools.
    const IDLE: Duration = Duration::from_secs(75);
    let cluster = Cluster::fresh();
    let volume = cluster.create("pvc-quiet");
    volume.attach("node0").unwrap();
    wait_until_writes_are_reported(&cluster);
    let before = api_requests(&cluster).len();
    let with_leases = all_api_requests(&cluster).len();
    thread::sleep(IDLE);
    // Every ten seconds, the agent renews its Lease and the controller looks at it.
    let for_leases = all_api_requests(&cluster).len() - with_leases;
    assert!((12..=18).contains(&for_leases), "{for_leases}");
    let all = api_requests(&cluster);
    assert_eq!(all.len(), before, "{:#?}", all[all.len() - 1]);
    volume.detach("node0");
    volume.delete();
    cluster.assert_clean();
}
