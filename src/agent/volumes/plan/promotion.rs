//! Plans how an imported dataset becomes that of an ordinary volume. See [`crate::model::promotion`].

use zvolt_kernel::zfs::PoolState;

use super::{bad_property, changes, create};
use crate::agent::host::aside::{ASIDE, PURGE};
use crate::agent::host::copy_record::COPY;
use crate::agent::host::dataset::{Dataset, Format};
use crate::agent::host::failure::Failure;
use crate::agent::host::properties::{ARRIVAL, property_name};
use crate::agent::host::zfs::DatasetAct;
use crate::model::names;
use crate::model::promotion::PromotedFrom;
use crate::model::volume::{Volume, VolumeMode, VolumeType, reason};

/// Room for the parent datasets that a first volume needs, in bytes.
const MARGIN: u64 = 16 << 20;

type Parents<'a> = [(&'a str, Dataset)];

/// Whether the Volume was made for this very dataset. Until it is Ready, its mark is the `deviceUUID` of the imported volume.
pub(crate) fn is_meant(volume: &Volume, pool: &PoolState, found: &Dataset) -> bool {
    let identity = volume.identity(pool.guid, found.guid);
    volume.promoted_from().is_some()
        && volume.metadata.annotations.had_data == Some(identity.namespace_uuid.to_string())
}

/// Checks that the dataset can get its new name. `old` and `new` are the datasets above its two names, nearest first.
pub(crate) fn check(
    name: &str,
    found: &Dataset,
    old: &Parents<'_>,
    new: &Parents<'_>,
) -> Result<(), Failure> {
    // Its deletion could take a key that another volume needs (rule 15).
    if let Some(key) = found.key_reference() {
        return Err(bad_property(format!(
            "{name} has zvolt's key {key}: rename it back, and run zvolt adopt"
        )));
    }
    let mut inherits_from = [found]
        .into_iter()
        .chain(old.iter().map(|(_, parent)| parent));
    if inherits_from
        .find_map(|it| it.own.get("readonly"))
        .is_some_and(|value| value == "on")
    {
        return Err(bad_property(format!(
            "{name} is read-only: zfs set readonly=off {name}"
        )));
    }
    let root = found.encryption_root.as_deref();
    if let Some((parent, dataset)) = new.first()
        && root != Some(name)
        && root != dataset.encryption_root.as_deref()
    {
        return Err(bad_property(match root {
            Some(root) => {
                format!("{name} has the key of {root}, and must stay below it: add --to {root}")
            }
            None => format!(
                "{name} is not encrypted, but {parent} is: choose another dataset with --to"
            ),
        }));
    }
    check_room(name, found, old, new)
}

/// A new parent is charged for the dataset. So is the pool once more, if an old parent keeps its reservation.
fn check_room(
    name: &str,
    found: &Dataset,
    old: &Parents<'_>,
    new: &Parents<'_>,
) -> Result<(), Failure> {
    let size = found.space.used.max(found.space.reservation);
    let mut left = old
        .iter()
        .filter(|(parent, _)| new.iter().all(|(other, _)| other != parent));
    let stays_reserved = left.any(|(_, parent)| parent.space.reservation > 0);
    let needed = MARGIN + if stays_reserved { size } else { 0 };
    for (parent, Dataset { space, .. }) in new {
        let quota = space.quota.filter(|_| !names::is_within(name, parent));
        let over_quota = quota.map_or(0, |quota| {
            (space.used + size + MARGIN).saturating_sub(quota)
        });
        let missing = over_quota.max(needed.saturating_sub(space.available));
        if missing > 0 {
            let message = format!(
                "{parent} has no room for {name}: free {missing} bytes, or choose another dataset with --to"
            );
            return Err(Failure::permanent(reason::NO_SPACE, message));
        }
    }
    Ok(())
}

/// The acts that look for other users of the dataset, and for data that a node would grow the filesystem over.
pub(crate) fn checks_on_host(volume: &Volume, name: &str) -> Vec<DatasetAct> {
    let dataset = name.to_owned();
    let mut acts = vec![DatasetAct::CheckImportable {
        dataset: dataset.clone(),
    }];
    acts.push(match (volume.spec.volume_type, volume.spec.volume_mode) {
        (VolumeType::Filesystem, _) => DatasetAct::CheckUnmounted { dataset },
        (_, VolumeMode::Filesystem) => DatasetAct::CheckEnd { dataset },
        (_, VolumeMode::Block) => DatasetAct::CheckNotUsedByHand { dataset },
    });
    acts
}

/// The acts that give the dataset its new name.
pub(crate) fn rename(volume: &Volume, name: &str, found: &Dataset) -> Vec<DatasetAct> {
    // A dataset that zvolt once made must not pass for a copy, or for something in the trash.
    let stale = [COPY, ARRIVAL, PURGE, ASIDE]
        .into_iter()
        .filter(|key| found.property(key).is_some());
    // After the rename, a reboot must not mount it.
    let no_mount = (!volume.is_zvol()).then(|| ("mountpoint".to_owned(), "none"));
    let set = |(property, value): (String, &str)| DatasetAct::Set {
        dataset: name.to_owned(),
        guid: found.guid,
        property,
        value: value.to_owned(),
    };
    let rename = DatasetAct::Rename {
        from: name.to_owned(),
        to: volume.dataset(),
    };
    stale
        .map(|key| (property_name(key), ""))
        .chain(no_mount)
        .map(set)
        .chain([rename])
        .collect()
}

/// The acts that give the renamed dataset what a new one is created with. The volume's tuning follows like any change of its spec.
pub(crate) fn properties(volume: &Volume, from: &PromotedFrom, found: &Dataset) -> Vec<DatasetAct> {
    let set = |property: &str, value: &str| changes::set(volume, found, property, value);
    let own = |property: &str| found.own.get(property).map(String::as_str);
    let mut acts = Vec::new();
    let format = match (volume.spec.volume_type, from.filesystem) {
        (VolumeType::Filesystem, _) => Format::DATASET.to_owned(),
        (VolumeType::Block, Some(uuid)) => Format::record(volume.spec.fs_type, uuid),
        (VolumeType::Block, None) => Format::RAW.to_owned(),
    };
    if volume.is_zvol() {
        acts.extend((own("volmode") != Some("dev")).then(|| set("volmode", "dev")));
    } else {
        // The files may have ACLs by a setting that the dataset no longer inherits.
        acts.extend(own("acltype").is_none().then(|| set("acltype", "posix")));
        // Under a `quota`, snapshots would take space from the pod.
        let space = &found.space;
        if let Some(size) = space.quota.and(found.size()) {
            let size = size.max(space.referenced).max(space.refreservation);
            acts.extend([set("refquota", &size.to_string()), set("quota", "none")]);
        }
    }
    for (property, value) in create::user_properties(volume, format) {
        acts.extend((own(&property) != Some(&value)).then(|| set(&property, &value)));
    }
    acts
}
