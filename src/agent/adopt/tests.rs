//! Tests that Volumes are rebuilt correctly from the properties of their datasets.

use uuid::Uuid;

use super::*;
use crate::agent::adopt;
use crate::agent::host::properties::KEY;
use crate::agent::volumes::plan::preconditions::is_ours;
use crate::agent::volumes::plan::record;
use crate::model::volume::{DeletionPolicy, FINALIZER, Provisioning, Tuning, VolumeType};
use crate::store::full;

const NAME: &str = "tank/csi/block/pvc-1";

fn pool() -> PoolState {
    PoolState {
        name: "tank".into(),
        guid: 7,
        health: "ONLINE".into(),
    }
}

fn site() -> Site {
    adopt::site("s0", Some("rack1"))
}

/// Rebuilds the Volume of a typical zvol after these changes to its user properties. An empty value removes the property.
fn adopted(changes: &[(&str, &str)]) -> Result<Volume, String> {
    let mut properties: Properties = [
        ("guid", "9"),
        ("volsize", "1073741824"),
        ("volblocksize", "16384"),
        ("compression", "zstd-fast-3"),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
    .into();
    let record = Format::record(FsType::Xfs, Uuid::from_u128(5));
    let ours = [
        ("handle", "pvc-1"),
        ("name", "pvc-1"),
        ("uid", "of-a-cluster-that-is-lost"),
        ("format", &record),
        ("attach", "pooled"),
        ("claim", "shop/db"),
    ];
    for (key, value) in ours.iter().chain(changes) {
        match *value {
            "" => properties.remove(&property_name(key)),
            value => properties.insert(property_name(key), value.to_owned()),
        };
    }
    let own = properties.clone();
    let full = |size: u64, _| Ok(size);
    let dataset = Dataset::from_properties(NAME, &properties, own, full).unwrap();
    let (volume, _) = rebuild_volume(&pool(), &site(), NAME, &dataset, &properties)?;
    assert!(
        is_ours(&volume, &pool(), &dataset),
        "the agent recognises the dataset"
    );
    Ok(volume)
}

#[test]
fn a_volume_is_rebuilt_from_the_properties_of_its_zvol() {
    let volume = adopted(&[]).unwrap();
    assert_eq!(volume.metadata.name, "pvc-1");
    assert_eq!(volume.metadata.finalizers, [FINALIZER]);
    let spec = &volume.spec;
    assert_eq!(
        (spec.pool.as_str(), spec.owner_node.as_str()),
        ("tank", "s0")
    );
    assert_eq!(
        (spec.capacity, spec.vol_block_size.as_str()),
        (1 << 30, "16k")
    );
    assert_eq!(
        (spec.fs_type, spec.attach),
        (FsType::Xfs, AttachMode::Pooled)
    );
    assert_eq!(spec.network_domain.as_deref(), Some("rack1"));
    let claim = spec.claim.as_ref().unwrap();
    assert_eq!(
        (claim.namespace.as_str(), claim.name.as_str()),
        ("shop", "db")
    );
    let tuning = Tuning {
        compression: "zstd-3-fast".into(),
        provisioning: Provisioning::Thin,
        ..Tuning::default()
    };
    assert_eq!(spec.tuning, tuning);
    assert_eq!(volume.status.filesystem_uuid, Some(Uuid::from_u128(5)));
    assert!(volume.status.was_ready && volume.status.mapped_initiators.is_empty());
}

#[test]
fn raw_volumes_and_volumes_of_older_versions_are_adopted() {
    let raw = adopted(&[("format", Format::RAW)]).unwrap();
    assert_eq!(raw.spec.volume_mode, VolumeMode::Block);
    assert_eq!(raw.status.filesystem_uuid, None);
    let old = adopted(&[("attach", ""), ("claim", ""), ("name", "")]).unwrap();
    assert_eq!(old.spec.attach, AttachMode::PerVolume);
    assert_eq!(
        (old.spec.claim, old.spec.vol_name.as_str()),
        (None, "pvc-1")
    );
}

#[test]
fn rule_01_a_zvol_that_is_not_known_to_be_complete_is_not_adopted() {
    for (key, value, reason) in [
        ("format", Format::PENDING, "never finished"),
        ("format", "", "not known"),
        ("format", "ntfs:1", "does not know"),
        ("handle", "", "zvolt has not made it"),
        ("handle", "pvc-2", "rename it back"),
        ("name", "another", "do not fit together"),
        ("attach", "by-pigeon", "does not know"),
        ("authentication", "a-nod", "does not know"),
    ] {
        let refused = adopted(&[(key, value)]).unwrap_err();
        assert!(refused.contains(reason), "{key}={value}: {refused}");
    }
}

/// A volume of this type with every applicable field set, and the properties of its dataset.
fn recorded(volume_type: VolumeType) -> (Volume, Properties) {
    let mut volume = full::volume("pvc-1");
    let spec = &mut volume.spec;
    spec.set_base("tank/k8s");
    spec.backend_path.clear();
    spec.volume_type = volume_type;
    spec.tuning_before = None;
    spec.wants_filesystem = false;
    spec.failovers.clear();
    spec.vol_name = "pvc-1".into();
    (spec.replica, spec.move_to, spec.arrival, spec.resyncs) = (None, None, None, 0);
    spec.owner_node = site().node;
    spec.network_domain = site().network_domain;
    let size = spec.capacity.to_string();
    let mut properties = Properties::from([("guid".into(), "9".into())]);
    let format = match volume_type {
        VolumeType::Block => {
            spec.nfs_export_cidrs.clear();
            spec.nfs_export_access_mode = "rw".into();
            spec.root_directory = Default::default();
            properties.insert("volsize".into(), size);
            properties.insert("volblocksize".into(), "16384".into());
            Format::RAW
        }
        VolumeType::Filesystem => {
            spec.volume_mode = VolumeMode::Filesystem;
            spec.fs_type = FsType::default();
            properties.insert("refquota".into(), size);
            Format::DATASET
        }
    };
    let ours = [
        ("handle", "pvc-1"),
        ("format", format),
        (KEY, "transit/key#wrapped"),
    ];
    properties.extend(ours.map(|(key, value)| (property_name(key), value.to_owned())));
    properties.extend(record::properties(&volume));
    (volume, properties)
}

/// Rebuilds the spec, and returns it with the notes. As on a replica, none of the properties is local.
fn rebuilt(volume: &Volume, properties: &Properties, site: &Site) -> (VolumeSpec, String) {
    let name = volume.dataset();
    let dataset = Dataset::from_properties(&name, properties, Properties::new(), |_, _| Ok(0));
    let (volume, notes) =
        rebuild_volume(&pool(), site, &name, &dataset.unwrap(), properties).unwrap();
    (volume.spec, notes.join("\n"))
}

#[test]
fn every_field_of_the_spec_is_adopted_as_it_was() {
    for volume_type in [VolumeType::Block, VolumeType::Filesystem] {
        for policy in [DeletionPolicy::Retain, DeletionPolicy::Delete] {
            let (mut volume, mut properties) = recorded(volume_type);
            volume.spec.deletion_policy = policy;
            properties.extend(record::properties(&volume));
            let found = rebuilt(&volume, &properties, &site());
            assert_eq!(found, (volume.spec, String::new()));
        }
    }
}

#[test]
fn what_is_not_recorded_is_adopted_in_its_safest_form_with_a_note() {
    let (volume, complete) = recorded(VolumeType::Filesystem);
    let with = |key: &str, value: Option<&str>| {
        let mut properties = complete.clone();
        properties.remove(&property_name(key));
        properties.extend(value.map(|value| (property_name(key), value.to_owned())));
        rebuilt(&volume, &properties, &site())
    };
    let written = &complete[&property_name(record::SPEC)];
    let later_policy = written.replace("Retain", "Archive");
    for text in [None, Some("{"), Some("{}"), Some(later_policy.as_str())] {
        let (spec, notes) = with(record::SPEC, text);
        assert_eq!(spec.deletion_policy, DeletionPolicy::Retain, "{text:?}");
        assert!(notes.contains("Retain"), "{text:?}: {notes}");
    }
    let later_field = written.replacen('{', r#"{"colour":1,"#, 1);
    let (spec, notes) = with(record::SPEC, Some(&later_field));
    assert_eq!(spec, volume.spec);
    assert!(notes.contains("colour"), "{notes}");
    let (spec, notes) = with("nfs-access", None);
    assert_eq!(spec.nfs_export_access_mode, "ro");
    assert!(notes.contains("only read"), "{notes}");
    let (_, notes) = rebuilt(&volume, &complete, &adopt::site("s0", None));
    assert!(notes.contains("--network-domain"), "{notes}");
}
