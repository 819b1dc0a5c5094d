//! Tests of the plan of a move, and of what the command says about it.

use super::moves;
use super::wait::Stage;
use crate::controller::moves::plan::destination;
use crate::controller::requests::Destination;
use crate::controller::requests::fixtures::{observed, place, replicated, volume};
use crate::model::volume::copies::{ArrivalKind, CopyState};

#[test]
fn a_volume_move_prefers_the_replica_and_is_not_repeated() {
    let mut seen = observed(vec![replicated("a", "g", 0), replicated("b", "g", 0)]);
    let (mut a, wanted) = (
        seen.volumes[0].clone(),
        Destination {
            to: Some("tank".into()),
            host: None,
        },
    );
    assert_eq!(destination(&seen, &volume("c"), &wanted).unwrap(), place(2));
    assert_eq!(destination(&seen, &a, &wanted).unwrap(), place(1));
    assert!(moves::warnings(&seen, &a, &place(1))[0].contains("splits its group"));
    assert_eq!(moves::judge(&seen, Some(&a), &place(1)).0, Stage::Failed);
    a.relocate(&place(1), ArrivalKind::Move).has_snapshots = true;
    assert_eq!(moves::judge(&seen, Some(&a), &place(1)).0, Stage::Running);
    a.status.arrival.number = 1;
    assert_eq!(moves::judge(&seen, Some(&a), &place(1)).0, Stage::Done);
    assert_eq!(destination(&seen, &a, &wanted).unwrap(), place(1));

    seen.volumes[1].status.copies[0].state = CopyState::Diverged;
    seen.setting.suffix = " --namespace n".into();
    seen.setting.down.insert("storage2".into());
    let refusal = destination(&seen, &seen.volumes[1], &wanted)
        .unwrap_err()
        .to_string();
    assert!(
        refusal.contains("resync b --namespace n") && refusal.contains("storage2 is down"),
        "{refusal}"
    );
}

#[test]
fn a_move_to_the_replica_warns_if_an_encrypted_volume_has_a_clone() {
    let mut seen = observed(vec![replicated("a", "", 0), replicated("b", "", 0)]);
    seen.volumes[1].spec.source_volume_id = Some("a".into());
    assert!(moves::warnings(&seen, &seen.volumes[0], &place(1)).is_empty());
    for volume in &mut seen.volumes {
        volume.spec.encryption_key_ref = Some("file/key".into());
    }
    assert!(moves::warnings(&seen, &seen.volumes[0], &place(1))[0].contains("sent anew"));
}
