//! The readiness probe of an agent, with a real pool that is missing.

use std::thread;
use std::time::Duration;

use zvolt_lab::Vm;
use zvolt_lab::fleet::REMOVE_EXPORTS;
use zvolt_lab::wait::{Wait, accept};

use super::fixture::Cluster;

const ADDRESS: &str = "127.0.0.1:9814";

/// Asks as kubelet does, until the answer has this text. Returns that answer.
fn wait_for_answer(vm: &Vm, text: &str) -> String {
    let path = ADDRESS.replace(':', "/");
    let ask = "printf \"GET /readyz HTTP/1.0\\r\\n\\r\\n\" >&3; cat <&3";
    let script = format!("bash -c 'exec 3<>/dev/tcp/{path}; {ask}'");
    Wait::seconds(90).every_ms(500).until(text, || {
        accept(vm.ok(&script).unwrap(), |answer| answer.contains(text))
    })
}

/// Imports the pool if a failed test has left it exported, because the next tests need it.
struct Reimport<'a>(&'a Vm);

impl Drop for Reimport<'_> {
    fn drop(&mut self) {
        let _ = self.0.run("zpool list tank || zpool import tank");
    }
}

#[test]
fn an_agent_is_ready_only_when_it_has_exported_the_volumes_in_use() {
    let cluster = Cluster::fresh();
    let storage = cluster.vm("storage0");
    let volume = cluster.create("pvc-ready");
    volume.attach("node0").unwrap();
    cluster.agent.stop().unwrap();
    let _reimport = Reimport(storage);
    storage.ok(REMOVE_EXPORTS).unwrap();
    storage.ok("udevadm settle; zpool export tank").unwrap();
    // The portals answer after a second, but that must not make the agent ready.
    let variables = [("ZVOLT_HEALTHZ", ADDRESS), ("ZVOLT_AWAIT_POOLS", "1")];
    cluster.agent.start_with(&variables).unwrap();
    thread::sleep(Duration::from_secs(3));
    let answer = wait_for_answer(storage, &format!("volume {} is in use", volume.id));
    assert!(answer.contains(" 503 "), "{answer}");

    storage.ok("zpool import tank").unwrap();
    wait_for_answer(storage, " 200 OK");
    let exported = "cat /sys/kernel/config/nvmet/subsystems/*/namespaces/*/enable";
    assert_eq!(storage.ok(exported).unwrap().trim(), "1");
    volume.detach("node0");
    volume.delete();
    cluster.assert_clean();
}
