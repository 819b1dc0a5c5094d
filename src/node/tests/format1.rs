//! Tests volumes that are still attached through a subsystem whose NQN has the older format 1.

use super::*;
use crate::model::names::NQN_PREFIX;

#[test]
fn a_subsystem_of_format_1_is_still_recognised_and_staged() {
    let own = (format!("{NQN_PREFIX}:pvc-1"), request(ext4()));
    let shared = (
        format!("{NQN_PREFIX}.pooled:storage0:node0:0"),
        pooled::request(ext4()),
    );
    for (nqn, mut request) in [own, shared] {
        let namespace = nvme::Namespace {
            block: "nvme0n1".into(),
            uuid: None,
            nguid: Some(request.target.nguid),
            nsid: 1,
        };
        let owner = Owner::of_namespace(&namespace, &nqn).expect("an owner");
        assert!(
            owner.is_volume("pvc-1") && !owner.is_volume("pvc-2"),
            "{nqn}"
        );
        let observed = stage_state(PathState::Directory, vec![]);
        let current = Nvme::plan(&request, &observed).expect("a plan");
        request.target.nqn = nqn;
        assert_eq!(Nvme::plan(&request, &observed).expect("a plan"), current);
    }
}
