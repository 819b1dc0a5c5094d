//! A closed storage host serves a share only to the addresses of its node, and listens only on its portals.

use std::collections::HashMap;

use tonic::Code;
use zvolt_lab::earlier::{self, EarlierDriver};
use zvolt_lab::fleet::{Member, scrub};
use zvolt_lab::orchestrator::Wanted;

use super::host::{A_MINUTE, SERVER};
use super::wanted;
use crate::fleet::{Fleet, assert_refused, lab};

/// A fleet whose NFS server is stopped, because a running one keeps its listeners.
fn fleet_without_server(access: Option<&'static str>) -> Fleet {
    let fleet = Fleet::fresh();
    scrub(fleet.vm("storage0")).unwrap();
    fleet.with_storage(Member::storage(lab()).with_access(access))
}

fn restart_agent(fleet: &Fleet, access: &'static str) {
    fleet.storage.stop().unwrap();
    let agent = Member::storage(lab()).with_access(Some(access));
    agent.start().unwrap();
}

fn without_networks(name: &str) -> Wanted {
    let mut wanted = wanted(name);
    wanted.parameters.remove("nfsExportCIDRs");
    wanted
}

/// Mounts a share with the stock program. Returns the checksum of its data, or the error message.
fn read_by_hand(node: &str, context: &HashMap<String, String>) -> Result<String, String> {
    let (server, path) = (lab().vm("storage0").ipv4(), &context["nfsPath"]);
    let read = format!(
        "mkdir -p /run/stock && timeout 60 mount -t nfs4 -o vers=4.2,retry=0 {server}:{path} /run/stock && \
         {{ sha256sum < /run/stock/data; umount /run/stock; }}"
    );
    let out = lab().vm(node).run(&read).unwrap();
    match out.status {
        0 => Ok(out.stdout.trim().to_owned()),
        _ => Err(out.stderr),
    }
}

/// The local addresses of the server's listeners, IPv4 first.
fn listeners() -> Vec<String> {
    let listed = lab().vm("storage0").ok("ss -Hltn sport = :2049").unwrap();
    let local = |line: &str| line.split_whitespace().nth(3).unwrap().to_owned();
    let mut all: Vec<_> = listed.lines().map(local).collect();
    all.sort();
    all
}

#[test]
fn closed_a_share_refuses_another_machine_and_waits_for_a_new_address_of_its_node() {
    let fleet = fleet_without_server(Some("closed"));
    let (storage, node) = (fleet.vm("storage0"), fleet.vm("node0"));
    let volume = fleet.create(&wanted("pvc-shared"));
    let context = volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    let (server, ipv6) = (storage.ipv4(), storage.ipv6());
    assert_eq!(
        listeners(),
        [format!("{server}:2049"), format!("[{ipv6}]:2049")]
    );
    assert_eq!(read_by_hand("node0", &context), Ok(sum));
    let refused = read_by_hand("node1", &context).unwrap_err();
    assert!(refused.contains("No such file"), "{refused}");

    // The node reconnects from an address that its driver cannot report.
    let writer = volume.start_writer("node0");
    fleet.node0.stop().unwrap();
    let address = "10.77.0.121";
    node.ok(&format!(
        "ip address replace {address}/24 dev lan0 && ip route replace {server} dev lan0 src {address}"
    ))
    .unwrap();
    storage.ok(&format!("echo 0 > {SERVER}/threads")).unwrap();
    let has_entry =
        |mark: &str| format!("grep -q '^{mark}zvolt/{address} 6 ' /proc/net/rpc/nfsd.fh/content");
    A_MINUTE.until_ok(storage, &has_entry("# "));
    storage
        .ok(&format!("sleep 2; ! {}", has_entry("")))
        .unwrap();
    fleet.node0.start().unwrap();
    let written = writer.finish().unwrap();
    storage.ok(&has_entry("")).unwrap();

    let driver = fleet.node0.csi().unwrap();
    driver.unpublish(&volume.id, &volume.target()).unwrap();
    driver.unstage(&volume.id, &volume.staging()).unwrap();
    node.ok(&format!("ip address del {address}/24 dev lan0"))
        .unwrap();
    A_MINUTE.until_ok(storage, &format!("! {}", has_entry("")));
    written.check_in_pool(lab(), &volume.id).unwrap();
    volume.detach("node0").unwrap();
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn closed_shares_are_closed_and_opened_under_a_running_writer() {
    let fleet = fleet_without_server(Some("open"));
    let storage = fleet.vm("storage0");
    let volume = fleet.create(&wanted("pvc-shared"));
    let context = volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    let writer = volume.start_writer("node0");
    assert_eq!(listeners()[0], "0.0.0.0:2049");
    assert_eq!(read_by_hand("node1", &context).as_ref(), Ok(&sum));
    let serves_stranger = format!(
        "grep -h '^[^#].*pvc-shared' /proc/net/rpc/nfsd.{{fh,export}}/content | grep -wF {}",
        fleet.vm("node1").ipv4()
    );
    storage.ok(&serves_stranger).unwrap();

    restart_agent(&fleet, "closed");
    A_MINUTE.until_ok(storage, &format!("! {serves_stranger}"));
    writer.wait_for_progress().unwrap();
    storage.ok(&format!("! {serves_stranger}")).unwrap();

    restart_agent(&fleet, "open");
    assert_eq!(read_by_hand("node1", &context), Ok(sum));
    writer.finish_and_check(lab()).unwrap();
    volume.unmount_and_delete_by(&fleet.storage.csi().unwrap(), "node0");
    fleet.assert_clean();
}

#[test]
fn closed_a_share_without_networks_serves_only_its_node_also_when_the_host_is_opened() {
    let fleet = fleet_without_server(Some("closed"));
    let volume = fleet.create(&without_networks("pvc-shared"));
    let context = volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    let writer = volume.start_writer("node0");
    let assert_refuses_stranger = || {
        let refused = read_by_hand("node1", &context).unwrap_err();
        assert!(refused.contains("No such file"), "{refused}");
    };
    assert_refuses_stranger();

    restart_agent(&fleet, "open");
    writer.wait_for_progress().unwrap();
    assert_refuses_stranger();
    fleet.node0.stop().unwrap();
    // The new agent knows no address, and has to let the node wait.
    restart_agent(&fleet, "open");
    assert_refuses_stranger();
    fleet.node0.start().unwrap();
    writer.finish_and_check(lab()).unwrap();
    assert_eq!(read_by_hand("node0", &context), Ok(sum));

    let controller = fleet.storage.csi().unwrap();
    let refused = controller.create(&without_networks("pvc-late"));
    assert_refused(
        refused,
        Code::InvalidArgument,
        &["nfsExportCIDRs", "is open"],
    );
    let driver = fleet.node0.csi().unwrap();
    driver.unpublish(&volume.id, &volume.target()).unwrap();
    driver.unstage(&volume.id, &volume.staging()).unwrap();
    controller
        .controller_unpublish(&volume.id, "node0")
        .unwrap();
    controller.delete(&volume.id).unwrap();
    fleet.assert_clean();
}

#[test]
fn upgrade_taken_back_serves_a_share_without_networks_to_no_stranger() {
    let mut fleet = fleet_without_server(Some("closed"));
    let volume = fleet.create(&without_networks("pvc-shared"));
    volume.attach_and_mount("node0");
    let sum = volume.write("node0");
    volume.unmount_and_detach("node0");

    let installed = EarlierDriver::install(lab(), "ab42570").unwrap();
    restart_agent(&fleet, "open");
    drop(installed);
    assert!(earlier::runs_on(fleet.vm("storage0")).unwrap());
    let older = fleet.storage.csi().unwrap();
    let context = older
        .controller_publish(&volume.id, "node0", &volume.fs_type)
        .unwrap();
    read_by_hand("node1", &context).unwrap_err();
    older.controller_unpublish(&volume.id, "node0").unwrap();

    fleet.storage.stop().unwrap();
    fleet.start_storage();
    let volume = fleet.create(&without_networks("pvc-shared"));
    volume.attach_and_mount("node0");
    assert_eq!(volume.read("node0"), sum);
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}
