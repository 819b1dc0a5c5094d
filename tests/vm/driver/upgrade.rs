//! Upgrading under I/O from a version with format 1 (commit b7760f0 is the last one).
//!
//! In format 1, a volume has the same NQN and UUID for every node and every admission. The tests make such a state: they
//! write the export by hand, and remove the fields from the object that format 1 does not have.

use std::collections::HashMap;

use serde_json::{Value, json};
use uuid::Uuid;
use zvolt::model::names::host_nqn;
use zvolt::model::subsystem::Subsystem;
use zvolt_lab::fleet::STORE;
use zvolt_lab::orchestrator::Wanted;
use zvolt_lab::quote;

use crate::fleet::{Fleet, TestVolume, lab};
use crate::has_linux;

const NODE: &str = "node0";

/// Removes all exports from the target.
const REMOVE_ALL: &str = "cd /sys/kernel/config/nvmet && rm -f ports/*/subsystems/* subsystems/*/allowed_hosts/* && \
     for n in subsystems/*/namespaces/*; do echo 0 > $n/enable; done; rmdir subsystems/*/namespaces/* subsystems/*";

/// Exports the volume to [`NODE`] by this subsystem, in the kernel and in the store, as format 1 does. Changes the publish context
/// to that of format 1.
fn export_as_format_1(
    volume: &TestVolume<'_>,
    subsystem: &Subsystem<'_>,
    context: &mut HashMap<String, String>,
) {
    let (id, vm) = (&volume.id, volume.fleet.vm("storage0"));
    let file = format!("{STORE}/volumes/{id}.json");
    let mut object: Value = serde_json::from_str(&vm.ok(&format!("cat {file}")).unwrap()).unwrap();
    let (nqn, host) = (subsystem.nqn(), host_nqn(NODE));
    let status = &mut object["status"];
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let (uuid, guid) = (text(&status["deviceUUID"]), text(&status["deviceGUID"]));
    status["targetNQN"] = json!(nqn);
    let placements = json!([{"initiatorID": host, "targetNQN": nqn, "nsid": 1}]);
    match subsystem.has_many_volumes() {
        true => status["placements"] = placements,
        false => drop(status.as_object_mut().unwrap().remove("placements")),
    }
    let serial = match subsystem.has_many_volumes() {
        true => subsystem.serial(Default::default()),
        false => uuid.replace('-', "")[..20].to_owned(),
    };
    let nguid = Uuid::parse_str(&guid).unwrap();
    vm.ok(&format!(
        "echo {} > {file}; cd /sys/kernel/config/nvmet && mkdir -p hosts/{host} subsystems/{nqn}/namespaces/1 && \
         cd subsystems/{nqn} && echo {serial} > attr_serial && echo zvolt > attr_model && cd namespaces/1 && \
         echo -n $(readlink -f /dev/zvol/tank/csi/block/{id}) > device_path && echo {uuid} > device_uuid && \
         echo {nguid} > device_nguid && echo 1 > enable && cd ../.. && ln -s ../../hosts/{host} allowed_hosts/ && \
         for port in ../../ports/[12]; do ln -s $PWD $port/subsystems/; done",
        quote(&object.to_string())
    ))
    .unwrap();
    context.extend([
        ("nqn".to_owned(), nqn),
        ("namespaceUUID".to_owned(), uuid),
        ("nguid".to_owned(), guid),
    ]);
}

#[test]
fn upgrade_of_a_pooled_volume_and_one_with_a_subsystem_of_its_own_under_io() {
    let (own, pooled) = ("pvc-format1-own", "pvc-format1-pooled");
    let subsystems = [
        Subsystem::Format1Volume { handle: own },
        Subsystem::Format1Pooled {
            owner: "storage0",
            node: NODE,
            number: 0,
        },
    ];
    let fleet = Fleet::fresh();
    let volumes = [(own, "per-volume"), (pooled, "pooled")]
        .map(|(id, attach)| fleet.create(&Wanted::named(id).parameter("attach", attach)));
    let mut contexts = volumes
        .each_ref()
        .map(|volume| volume.attach(NODE).unwrap());
    fleet.storage.stop().unwrap();
    fleet.storage.vm().ok(REMOVE_ALL).unwrap();
    for ((volume, subsystem), context) in volumes.iter().zip(&subsystems).zip(&mut contexts) {
        export_as_format_1(volume, subsystem, context);
        volume.stage(NODE, context).unwrap();
        volume.publish(NODE, context, false).unwrap();
    }
    let writers = volumes.each_ref().map(|volume| volume.start_writer(NODE));
    let wait_for_progress = || {
        for writer in &writers {
            writer.wait_for_progress().unwrap();
        }
    };

    fleet.storage.start().unwrap();
    wait_for_progress();
    fleet.node0.kill().unwrap();
    fleet.node0.start().unwrap();
    for (volume, context) in volumes.iter().zip(&contexts) {
        // The publish context that external-attacher has passed to kubelet must stay valid.
        let again = volume.attach(NODE).unwrap();
        for key in ["nqn", "namespaceUUID"] {
            assert_eq!(again[key], context[key], "{key} of {}", volume.id);
        }
        volume.stage(NODE, context).unwrap();
        volume.publish(NODE, context, false).unwrap();
    }
    wait_for_progress();
    for writer in writers {
        writer.finish_and_check(lab()).unwrap();
    }
    for (volume, context) in volumes.iter().zip(&contexts) {
        let sum = volume.write(NODE);
        volume.unmount_and_detach(NODE);
        let next = volume.attach_and_mount(NODE);
        assert_ne!(
            next["namespaceUUID"], context["namespaceUUID"],
            "a new admission of {} must have a new identity",
            volume.id
        );
        assert_eq!(volume.read(NODE), sum, "{}", volume.id);
        volume.unmount_and_detach(NODE);
        volume.delete();
    }
    // The pooled subsystem of format 1 is empty after that, and is removed when the agent starts.
    fleet.storage.kill().unwrap();
    fleet.storage.start().unwrap();
    let node = fleet.vm(NODE);
    // Older ones try to reconnect until somebody deletes the controller.
    if !has_linux(node, [6, 12]) {
        node.ok("for file in /sys/class/nvme/*/delete_controller; do echo 1 > $file; done")
            .unwrap();
    }
    node.ok("timeout 60 sh -c 'until [ -z \"$(ls /sys/class/nvme)\" ]; do :; done'")
        .expect("the node is refused and disconnects");
    fleet.assert_clean();
}
