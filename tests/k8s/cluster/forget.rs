//! A storage host is lost and forgotten, and then returns.

use zvolt_bench::job::RAW;
use zvolt_lab::chart::NAMESPACE;

use super::adopt::{ADMIN, install_admin_kubeconfig};
use super::fixture::names_of;
use super::two_pools::start;
use crate::copies::{FIRST, PATIENCE, WAIT, small};
use crate::fixture::processes::zvolt_command;
use crate::plane::{Api, block_on};

fn run(arguments: &str) -> Result<(), String> {
    let output = zvolt_command(NAMESPACE, arguments).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    output.status.success().then_some(()).ok_or(error)
}

#[test]
fn a_forgotten_host_blocks_no_deletion_and_serves_again_once_it_is_adopted() {
    let hosts = start();
    let [kept, deleted] = ["pvc-kept", "pvc-deleted"].map(|name| hosts.create(&small(name, RAW)));
    kept.attach_and_mount();
    let sum = kept.write(1);
    deleted.attach_and_mount();
    let snapshot = deleted.snapshot();
    let mut writer = deleted.start_writer();
    assert!(
        run("host forget storage0 --yes")
            .unwrap_err()
            .contains("is running")
    );
    assert!(
        run("pool forget tank --yes")
            .unwrap_err()
            .contains("reports pool tank")
    );

    hosts.scene("storage0 is lost");
    hosts.vm(FIRST).kill().unwrap();
    WAIT.until("it is forgotten", || run("host forget storage0 --yes"));
    run("host forget storage0 --yes").unwrap();
    assert_eq!(block_on(names_of("storagenodes")), ["storage1"]);
    let leases = format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases");
    let leases = block_on(async { Api::new().await.get(&leases).await });
    assert!(!leases.to_string().contains("zvolt-agent-storage0"));
    assert!(!writer.advance(PATIENCE).unwrap());
    assert!(writer.stop().unwrap().error.is_some());
    deleted.unmount_and_detach();
    deleted.delete_snapshot(&snapshot);
    hosts.controller(FIRST).delete(&deleted.id).unwrap();

    hosts.scene("storage0 returns");
    hosts.power_on(FIRST);
    assert!(!kept.is_open_on(FIRST));
    kept.unmount_and_detach();
    install_admin_kubeconfig(hosts.vm(FIRST));
    hosts.ok(
        FIRST,
        &format!(
            "zvolt adopt tank --node-id storage0 --namespace {NAMESPACE} --kubeconfig {ADMIN} --yes"
        ),
    );
    for volume in [&kept, &deleted] {
        volume.wait("it is ready", |v| v.why_not_ready().is_none());
    }
    kept.assert_has(&sum);
    kept.delete();
    deleted.delete_snapshot(&snapshot);
    deleted.delete();
    hosts.assert_clean();
}
