//! Outages of the API server and the agent.

use std::thread;
use std::time::{Duration, Instant};

use tonic::{Code, Status};
use zvolt_lab::orchestrator::{Csi, Wanted};
use zvolt_lab::wait::Wait;

use super::fixture::{Cluster, Controller};
use crate::fixture::machines::lab;
use crate::plane::plane;

/// Makes a call that may fail because its deadline passes or the server is away, but must end by its deadline.
fn call_in_time<T>(timeout: Duration, call: impl FnOnce() -> Result<T, Status>) -> Option<T> {
    let begin = Instant::now();
    let outcome = call();
    let took = begin.elapsed();
    assert!(took < timeout + Duration::from_secs(2), "{took:?}");
    match outcome {
        Ok(answer) => Some(answer),
        Err(status) => {
            let code = status.code();
            assert!(
                matches!(code, Code::DeadlineExceeded | Code::Unavailable),
                "{status}"
            );
            None
        }
    }
}

/// Repeats a call until it succeeds, as an orchestrator does.
fn retry<T>(call: impl Fn() -> Result<T, Status>) -> T {
    Wait::seconds(120)
        .every_ms(200)
        .until("the call succeeds", call)
}

#[test]
fn outage_api_server_under_io() {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let cluster = Cluster::fresh();
    let volume = cluster.create("pvc-busy");
    volume.attach_and_mount("node0");
    let writer = volume.writer("node0");
    writer.wait_for_progress().unwrap();
    let controller: &Csi = &cluster.controller.csi;
    let late = controller.within(TIMEOUT);
    plane().kill_api_server().unwrap();
    let wanted = Wanted::named("pvc-late");
    assert!(call_in_time(TIMEOUT, || late.create(&wanted)).is_none());
    assert!(call_in_time(TIMEOUT, || late.controller_unpublish(&volume.id, "node1")).is_none());
    writer.wait_for_progress().unwrap();
    plane().start_api_server().unwrap();
    let made = retry(|| controller.create(&wanted));
    writer.finish_and_check(lab()).unwrap();
    retry(|| controller.delete(&made.volume_id));
    volume.unmount_and_detach("node0");
    volume.delete();
    cluster.assert_clean();
}

#[test]
fn outage_api_server_in_the_midst_of_calls() {
    const TIMEOUT: Duration = Duration::from_secs(60);
    let cluster = Cluster::fresh();
    let controller = &cluster.controller.csi.within(TIMEOUT);
    // The API server dies at a different moment of each call.
    for (round, delay) in [0_u64, 150, 400, 900, 2000].into_iter().enumerate() {
        let wanted = Wanted::named(&format!("pvc-midst-{round}"));
        thread::scope(|scope| {
            let call = scope.spawn(|| {
                call_in_time(TIMEOUT, || controller.create(&wanted));
            });
            thread::sleep(Duration::from_millis(delay));
            plane().kill_api_server().unwrap();
            plane().start_api_server().unwrap();
            call.join().unwrap();
        });
        let id = retry(|| controller.create(&wanted)).volume_id;
        let first = retry(|| controller.controller_publish(&id, "node0", "ext4"));
        thread::scope(|scope| {
            let call = scope.spawn(|| {
                call_in_time(TIMEOUT, || controller.controller_unpublish(&id, "node0"));
            });
            thread::sleep(Duration::from_millis(delay / 4));
            plane().kill_api_server().unwrap();
            plane().start_api_server().unwrap();
            call.join().unwrap();
        });
        retry(|| controller.controller_unpublish(&id, "node0"));
        assert!(first.contains_key("nqn"), "{first:?}");
        retry(|| controller.delete(&id));
    }
    cluster.assert_clean();
}

#[test]
fn outage_agent_killed_and_started_again() {
    let cluster = Cluster::fresh();
    let volume = cluster.create("pvc-agent");
    volume.attach_and_mount("node0");
    let writer = volume.writer("node0");
    writer.wait_for_progress().unwrap();
    cluster.agent.kill().unwrap();
    writer.wait_for_progress().unwrap();
    // A volume that is requested while no agent runs is created by the next one.
    let wanted = Wanted::named("pvc-meanwhile");
    let second = Controller::start(&cluster.release);
    thread::scope(|scope| {
        let call = scope.spawn(|| second.csi.create(&wanted));
        thread::sleep(Duration::from_secs(1));
        cluster.agent.start().unwrap();
        call.join()
            .unwrap()
            .expect("created by the restarted agent");
    });
    writer.finish_and_check(lab()).unwrap();
    // The first controller can delete what the second one has created.
    drop(second);
    cluster.controller.csi.delete("pvc-meanwhile").unwrap();
    volume.unmount_and_detach("node0");
    volume.delete();
    cluster.assert_clean();
}
