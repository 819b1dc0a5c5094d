//! Tests that a Volume's spec is recorded on its dataset.

use super::*;
use crate::agent::volumes::plan::record::{self, Record};
use crate::agent::volumes::plan::{changes, create, plan as plan_as_observed};
use crate::agent::volumes::status;

/// The pool, and a dataset with these properties.
fn with_properties(own: impl IntoIterator<Item = (String, String)>) -> ObservedVolume {
    let dataset = Dataset {
        own: own.into_iter().collect(),
        ..dataset()
    };
    seen(None, Some(storage(Some(dataset))))
}

/// The user properties that the next plan sets.
fn recorded(volume: &Volume, seen: &ObservedVolume) -> Properties {
    let Plan::Run(_, steps) = plan_as_observed(volume, seen, &site()).unwrap() else {
        return Properties::new();
    };
    let sets = steps.into_iter().filter_map(|step| match step {
        VolumeStep::Act(VolumeAct::Dataset(DatasetAct::Set {
            property, value, ..
        })) => Some((property, value)),
        _ => None,
    });
    sets.filter(|(name, _)| name.contains(':')).collect()
}

fn policy(properties: &Properties) -> Option<DeletionPolicy> {
    Record::read(properties).map(|record| record.unwrap().deletion_policy)
}

/// A Ready volume whose policy has just become `Retain`, and its dataset as it was before.
fn newly_retained() -> (Volume, ObservedVolume) {
    let mut volume = ready(&[], &[]);
    let before = with_properties(record::properties(&volume));
    volume.spec.deletion_policy = DeletionPolicy::Retain;
    volume.metadata.generation += 1;
    (volume, before)
}

#[test]
fn a_new_dataset_has_the_record_from_its_creation() {
    let mut volume = new_volume();
    volume.spec.deletion_policy = DeletionPolicy::Retain;
    let properties = create::user_properties(&volume, Format::RAW.into());
    let properties = properties.into_iter().collect();
    assert_eq!(policy(&properties), Some(DeletionPolicy::Retain));
}

#[test]
fn a_change_of_the_spec_is_recorded_once() {
    let (volume, before) = newly_retained();
    let written = recorded(&volume, &before);
    assert_eq!(written.len(), 1, "{written:?}");
    assert_eq!(policy(&written), Some(DeletionPolicy::Retain));
    let after = with_properties(record::properties(&volume));
    assert_eq!(recorded(&volume, &after), Properties::new());
}

#[test]
fn a_dataset_without_a_record_gets_one_but_not_during_a_publish() {
    let mut volume = ready(&[], &[]);
    let found = changes::steps(&volume, &dataset()).unwrap();
    assert!(found.starts_with(&record::steps(&volume, &dataset())) && !found.is_empty());

    volume.status.mapped_initiators = vec![initiator("node0")];
    let export = admitting(exported(&[]), &["node0"]);
    let now = seen(Some(export), Some(storage(Some(dataset()))));
    let publish = plan_as_observed(&volume, &now, &site()).unwrap();
    assert!(!steps(&publish).contains(&"zfs.set"), "{publish:?}");
    volume.status = written(&volume, &now);
    let after = seen(Some(exported(&["node0"])), None);
    assert_eq!(
        plan_as_observed(&volume, &after, &site()),
        Ok(Plan::Nothing)
    );
}

#[test]
fn the_dataset_of_an_adopted_volume_gets_its_new_uid() {
    let (mut volume, before) = newly_retained();
    volume.metadata.uid = "uid-2".into();
    assert_eq!(recorded(&volume, &before)[&property_name("uid")], "uid-2");
}

#[test]
fn a_policy_that_changes_just_before_the_deletion_is_recorded() {
    let (volume, before) = newly_retained();
    let mut volume = deleting(volume);
    let next = |volume: &Volume, seen| plan_as_observed(volume, &seen, &site()).unwrap();
    assert_eq!(next(&volume, seen(None, None)), Plan::ObserveStorage);
    let written = recorded(&volume, &before);
    assert_eq!(policy(&written), Some(DeletionPolicy::Retain));
    let finished = Plan::Finish(Vec::new());
    let after = with_properties(record::properties(&volume));
    assert_eq!(next(&volume, after), finished);
    let without_pool = seen(None, Some(Storage::default()));
    assert_eq!(next(&volume, without_pool), finished);
    volume.status = status::failed(&volume, &Failure::kernel("read-only pool"), NOW);
    assert_eq!(next(&volume, before), finished);
}
