//! Tests of the plans for imported zvols.

use super::*;
use crate::agent::volumes::plan::changes;
use crate::model::volume::Provenance;

fn imported(mapped: &[&str], published: &[&str]) -> Volume {
    let mut volume = ready(mapped, published);
    volume.spec.provenance = Provenance::Imported;
    volume.spec.deletion_policy = DeletionPolicy::Retain;
    volume.spec.backend_path = "tank/old".into();
    volume
}

#[test]
fn an_import_grows_only_on_request_and_after_its_end_is_checked() {
    let planned = |volume: &Volume| {
        let steps = changes::steps(volume, &dataset()).unwrap();
        steps.iter().map(|step| step.name()).collect::<Vec<_>>()
    };
    let mut volume = imported(&[], &[]);
    volume.spec.capacity *= 2;
    assert_eq!(
        planned(&volume),
        [""; 0],
        "an imported zvol that is smaller than its spec is not resized"
    );
    volume.metadata.generation += 1;
    assert_eq!(planned(&volume), ["import.check-end", "zfs.set", "zfs.set"]);
    volume.spec.volume_mode = VolumeMode::Block;
    assert_eq!(planned(&volume), ["zfs.set"]);
}
