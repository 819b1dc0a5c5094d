//! Bad input over the real sockets. The error has the right code and names the field, and nothing is left behind.

use std::collections::HashMap;

use tonic::Code;
use zvolt_lab::fleet::KUBELET;
use zvolt_lab::orchestrator::{Wanted, create_request};
use zvolt_proto::csi::CapacityRange;
use zvolt_proto::csi::volume_capability::access_mode::Mode;
use zvolt_proto::csi::volume_capability::{AccessType, BlockVolume};

use crate::fleet::{Fleet, assert_refused};

/// Identifiers that no call may take.
fn hostile_ids() -> Vec<String> {
    vec![
        String::new(),
        "a/b".into(),
        "..".into(),
        "../../etc".into(),
        "a\0b".into(),
        "a\u{1b}b".into(),
        "x".repeat(129),
    ]
}

#[test]
fn hostile_calls_are_refused_and_leave_nothing() {
    let fleet = Fleet::fresh();
    assert_hostile_identifiers_are_refused(&fleet);
    assert_unknown_volumes_are_not_found_or_already_gone(&fleet);
    assert_hostile_creations_are_refused(&fleet);
    fleet.assert_clean();
}

fn assert_hostile_identifiers_are_refused(fleet: &Fleet) {
    let (controller, node) = (&fleet.controller, &fleet.nodes["node0"]);
    let staging = format!("{KUBELET}/plugins/x");
    let target = format!("{KUBELET}/pods/x");
    let context = HashMap::new();
    for id in hostile_ids() {
        let outcomes = [
            controller.delete(&id),
            controller
                .controller_publish(&id, "node0", "ext4")
                .map(drop),
            controller.controller_unpublish(&id, "node0"),
            node.stage(&id, &context, &staging, "ext4"),
            node.unstage(&id, &staging),
            node.publish(&id, &context, &staging, &target, "ext4", false),
            node.unpublish(&id, &target),
        ];
        for outcome in outcomes {
            assert_refused(outcome, Code::InvalidArgument, &["volume_id"]);
        }
    }
    for id in ["a\0b", "a\nb", &"x".repeat(257)] {
        assert_refused(
            controller.controller_publish("pvc-x", id, "ext4"),
            Code::InvalidArgument,
            &["node_id"],
        );
    }
}

fn assert_unknown_volumes_are_not_found_or_already_gone(fleet: &Fleet) {
    let (controller, node) = (&fleet.controller, &fleet.nodes["node0"]);
    controller.delete("pvc-unknown").expect("nothing to delete");
    controller
        .controller_unpublish("pvc-unknown", "node0")
        .expect("nothing to unpublish");
    assert_refused(
        controller.controller_publish("pvc-unknown", "node0", "ext4"),
        Code::NotFound,
        &["pvc-unknown"],
    );
    node.unstage("pvc-unknown", &format!("{KUBELET}/plugins/none"))
        .expect("nothing to unstage");
    node.unpublish("pvc-unknown", &format!("{KUBELET}/pods/none/x"))
        .expect("nothing to unpublish");
}

fn assert_hostile_creations_are_refused(fleet: &Fleet) {
    let wanted = || Wanted::named("pvc-bad");
    let refused = [
        (
            wanted().parameter("colour", "blue"),
            Code::InvalidArgument,
            "colour",
        ),
        (
            wanted().parameter("pool", ""),
            Code::InvalidArgument,
            "pool",
        ),
        (
            wanted().parameter("pool", "a//b"),
            Code::InvalidArgument,
            "pool",
        ),
        (
            wanted().parameter("pool", "../x"),
            Code::InvalidArgument,
            "pool",
        ),
        (
            wanted().parameter("volBlockSize", "3k"),
            Code::InvalidArgument,
            "volBlockSize",
        ),
        (
            wanted().parameter("compression", "best"),
            Code::InvalidArgument,
            "compression",
        ),
        (
            wanted().parameter("type", "tape"),
            Code::InvalidArgument,
            "type",
        ),
        (
            wanted()
                .parameter("type", "filesystem")
                .parameter("nfsExportCIDRs", "lan"),
            Code::InvalidArgument,
            "nfsExportCIDRs",
        ),
        (wanted().fs("btrfs"), Code::InvalidArgument, "btrfs"),
        (wanted().size(-1), Code::InvalidArgument, "required_bytes"),
        (wanted().size(i64::MAX), Code::OutOfRange, "required_bytes"),
        (wanted().size(1 << 45), Code::ResourceExhausted, "tank"),
        (Wanted::named(""), Code::InvalidArgument, "name"),
        (
            Wanted::named(&"x".repeat(129)),
            Code::InvalidArgument,
            "name",
        ),
        (Wanted::named("a\0b"), Code::InvalidArgument, "name"),
        (Wanted::named("a\u{1b}b"), Code::InvalidArgument, "name"),
    ];
    for (wanted, code, word) in refused {
        assert_refused(fleet.controller.create(&wanted), code, &[word]);
    }
    assert_refused(
        fleet.controller.create(&wanted().parameter("pool", "nope")),
        Code::InvalidArgument,
        &["nope", "storage0"],
    );
    // The first range has no multiple of the block size, and the second is too small for the filesystem.
    for (required_bytes, limit_bytes, word) in [
        ((1 << 30) + 1, (1 << 30) + 2, "limit_bytes"),
        (4096, 8192, "ext4"),
    ] {
        let mut limited = create_request(&wanted());
        limited.capacity_range = Some(CapacityRange {
            required_bytes,
            limit_bytes,
        });
        let refused = fleet.controller.create_raw(limited);
        assert_refused(refused, Code::OutOfRange, &[word]);
    }
    let mut none = create_request(&wanted());
    none.volume_capabilities.clear();
    assert_refused(
        fleet.controller.create_raw(none),
        Code::InvalidArgument,
        &["volume_capabilities"],
    );
    let mut both = create_request(&wanted());
    let mut block = both.volume_capabilities[0].clone();
    block.access_type = Some(AccessType::Block(BlockVolume {}));
    both.volume_capabilities.push(block);
    assert_refused(
        fleet.controller.create_raw(both),
        Code::InvalidArgument,
        &["mount and block"],
    );
    let mut many = create_request(&wanted());
    many.volume_capabilities[0]
        .access_mode
        .as_mut()
        .unwrap()
        .mode = Mode::MultiNodeMultiWriter.into();
    assert_refused(
        fleet.controller.create_raw(many),
        Code::InvalidArgument,
        &["MULTI_NODE_MULTI_WRITER"],
    );
}
