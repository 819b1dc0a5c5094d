//! A storage host gets another address while its volumes are mounted.

use zvolt_lab::BOOT;
use zvolt_lab::earlier::{EarlierDriver, runs_on};
use zvolt_lab::fleet::Member;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::wait::{Wait, accept};

use crate::fleet::{Fleet, TestVolume, lab};

const NEW_ADDRESS: &str = "10.77.0.99";

/// After a failure, gives the next test a host with its usual addresses, and node0 a ticket for them.
struct RestoreAddresses;

impl Drop for RestoreAddresses {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let storage = Member::storage(lab());
            let host = storage.vm();
            let _ = host.reboot_hard().and_then(|()| host.wait_ready(BOOT));
            let _ = storage
                .start()
                .and_then(|()| storage.grant(lab().vm("node0")));
        }
    }
}

fn change_address(old: &str, new: &str) {
    let change = format!("ip address del {old}/24 dev lan0 && ip address add {new}/24 dev lan0");
    lab().vm("storage0").ok(&change).unwrap();
}

fn wait_until_connected_only_to(addresses: &[&str]) {
    let list = "grep -hoP '^traddr=\\K[^,]+' /sys/class/nvme/nvme*/address | sort -u";
    let wanted = addresses.join("\n");
    Wait::seconds(180).every_ms(2000).until(&wanted, || {
        let found = lab().vm("node0").ok(list).unwrap();
        accept(found, |found| found.trim() == wanted)
    });
}

#[test]
fn rule_17_outage_nodes_follow_a_host_to_its_new_address() {
    let fleet = Fleet::fresh();
    let _restore = RestoreAddresses;
    let host = fleet.vm("storage0");
    let node = fleet.vm("node0");
    let wanted = [
        Wanted::named("pvc-pooled").parameter("attach", "pooled"),
        Wanted::named("pvc-alone").per_volume(),
    ];
    let volumes = wanted.map(|wanted| fleet.create(&wanted));
    let writers = volumes.each_ref().map(|volume| {
        volume.attach_and_mount("node0");
        volume.start_writer("node0")
    });

    fleet.storage.stop().unwrap();
    change_address(host.ipv4(), NEW_ADDRESS);
    // The node could also take the host's second portal.
    let ipv6 = |verb| {
        host.ok(&format!(
            "ip address {verb} {}/64 dev lan0 nodad",
            host.ipv6()
        ))
        .unwrap()
    };
    ipv6("del");
    // This request is larger than the target takes, and waits for the new path.
    let large = format!(
        "dd if=/dev/zero of={}/large bs=16M count=1 oflag=direct",
        volumes[0].target()
    );
    let large = node.spawn(&large).unwrap();
    let moved = Member::storage(lab()).with_address(NEW_ADDRESS);
    moved.start().unwrap();
    // In a cluster, the controller tells the nodes.
    moved.grant(node).unwrap();
    wait_until_connected_only_to(&[NEW_ADDRESS]);
    assert_eq!(large.wait().unwrap().status, 0);
    for writer in &writers {
        writer.wait_for_progress().unwrap();
    }

    eprintln!("the host boots with its first address");
    host.reboot_hard().unwrap();
    host.wait_ready(BOOT).unwrap();
    ipv6("del");
    fleet.storage.start().unwrap();
    fleet.storage.grant(node).unwrap();
    wait_until_connected_only_to(&[host.ipv4()]);
    ipv6("add");
    for (volume, writer) in volumes.iter().zip(writers) {
        writer.wait_for_progress().unwrap();
        let written = writer.finish().unwrap();
        written.check_in_pool(lab(), &volume.id).unwrap();
    }

    let kept = volumes.map(|volume| (volume.id, volume.fs_type));
    let fleet = Fleet {
        controller: fleet.storage.csi().unwrap(),
        ..fleet
    };
    for (id, fs_type) in kept {
        let volume = TestVolume {
            fleet: &fleet,
            id,
            fs_type,
        };
        volume.unmount_and_detach("node0");
        volume.delete();
    }
    fleet.assert_clean();
}

#[test]
fn outage_a_multipath_volume_gets_a_new_path_for_a_changed_address() {
    let storage = || Member::storage(lab()).with_multipath();
    let fleet = Fleet::fresh().with_storage(storage());
    let _restore = RestoreAddresses;
    let host = fleet.vm("storage0");
    let volume = fleet.create(&Wanted::named("pvc-paths"));
    volume.attach_and_mount("node0");
    let writer = volume.start_writer("node0");
    wait_until_connected_only_to(&[host.ipv4(), host.ipv6()]);
    for (old, new) in [(host.ipv4(), NEW_ADDRESS), (NEW_ADDRESS, host.ipv4())] {
        fleet.storage.stop().unwrap();
        change_address(old, new);
        storage().with_address(new).start().unwrap();
        fleet.storage.grant(fleet.vm("node0")).unwrap();
        wait_until_connected_only_to(&[new, host.ipv6()]);
        writer.wait_for_progress().unwrap();
    }
    writer
        .finish()
        .unwrap()
        .check_in_pool(lab(), &volume.id)
        .unwrap();
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}

#[test]
fn upgrade_an_older_agent_ignores_the_request_for_other_controller_ids() {
    let fleet = Fleet::fresh();
    let _restore = RestoreAddresses;
    let host = fleet.vm("storage0");
    let node = fleet.vm("node0");
    let volume = fleet.create(&Wanted::named("pvc-older"));
    volume.attach_and_mount("node0");
    let writer = volume.start_writer("node0");
    let count = |text| {
        node.ok("journalctl -o cat -u zvolt")
            .unwrap()
            .matches(text)
            .count()
    };
    let attempts = count("new address is tried again");

    fleet.storage.stop().unwrap();
    change_address(host.ipv4(), NEW_ADDRESS);
    let old = EarlierDriver::install(lab(), "ab42570").unwrap();
    // By then the target has freed the ID of the lost controller.
    host.ok("sleep 15").unwrap();
    let moved = Member::storage(lab()).with_address(NEW_ADDRESS);
    moved.start().unwrap();
    assert!(runs_on(host).unwrap());
    let sessions = count("connected to the agent");
    moved.grant(node).unwrap();
    Wait::seconds(120)
        .every_ms(3000)
        .until("three requests", || {
            count("new address is tried again") >= attempts + 3
        });
    assert!(
        count("connected to the agent") <= sessions + 1,
        "a request has ended the session"
    );

    moved.stop().unwrap();
    drop(old);
    change_address(NEW_ADDRESS, host.ipv4());
    fleet.storage.start().unwrap();
    fleet.storage.grant(node).unwrap();
    writer.wait_for_progress().unwrap();
    writer
        .finish()
        .unwrap()
        .check_in_pool(lab(), &volume.id)
        .unwrap();
    volume.unmount_and_detach("node0");
    volume.delete();
    fleet.assert_clean();
}
