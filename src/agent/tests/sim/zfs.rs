//! Simulates ZFS snapshots, clones and promotions.

use zvolt_kernel::zfs::{self, CloneSpec, Destroy, Properties, SnapshotAndClones};

use super::{Content, SimHost, World, Zvol, full};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::agent::host::snapshots::{SnapshotAct, Snapshots};
use crate::model::names;
use crate::model::object::Metadata;
use crate::model::snapshot::{
    FINALIZER, MemberSpec, Snapshot, SnapshotKind, SnapshotSpec, SnapshotStatus,
};
use crate::model::volume::{Volume, VolumeMode, reason};
use crate::ops::Step as _;

/// A snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Snap {
    /// The part of its name after the `@`.
    pub(crate) component: String,
    pub(crate) guid: u64,
    pub(crate) properties: Properties,
    pub(crate) content: Content,
    pub(crate) written: u64,
    pub(crate) volsize: String,
    pub(crate) is_deferred: bool,
    pub(crate) holds: u64,
}

fn busy(message: String) -> Failure {
    Failure::transient(reason::BUSY, message)
}

fn gone(name: &str) -> Failure {
    Failure::kernel(format!("{name} does not exist"))
}

impl World {
    fn take_snapshots(
        &mut self,
        paths: &[String],
        properties: &[(String, String)],
    ) -> Result<(), Failure> {
        for path in paths {
            let (dataset, component) = names::split_snapshot(path);
            let zvol = self.zvols.get(dataset).ok_or_else(|| gone(dataset))?;
            if zvol.snapshots.iter().any(|s| s.component == component) {
                return Err(Failure::kernel(format!("{path} exists already")));
            }
        }
        for path in paths {
            self.guids += 1;
            let guid = self.guids;
            let (dataset, component) = names::split_snapshot(path);
            let zvol = self.zvols.get_mut(dataset).unwrap();
            zvol.snapshots.push(Snap {
                component: component.into(),
                guid,
                properties: properties.iter().cloned().collect(),
                content: zvol.content,
                written: zvol.written,
                volsize: zvol.properties["volsize"].clone(),
                is_deferred: false,
                holds: 0,
            });
        }
        Ok(())
    }

    /// The dataset that has the snapshot with this GUID, and its index there.
    pub(crate) fn find_snapshot(&self, guid: u64) -> Option<(&String, usize)> {
        self.zvols.iter().find_map(|(name, zvol)| {
            let at = zvol.snapshots.iter().position(|s| s.guid == guid)?;
            Some((name, at))
        })
    }

    pub(crate) fn path_of(&self, guid: u64) -> Option<String> {
        let (dataset, at) = self.find_snapshot(guid)?;
        let component = &self.zvols[dataset].snapshots[at].component;
        Some(format!("{dataset}@{component}"))
    }

    fn snapshot_at(&self, path: &str) -> Option<&Snap> {
        let (dataset, component) = names::split_snapshot(path);
        let mut snapshots = self.zvols.get(dataset)?.snapshots.iter();
        snapshots.find(|s| s.component == component)
    }

    pub(crate) fn clones_of(&self, guid: u64) -> Vec<String> {
        let clones = self.zvols.iter().filter(|(_, z)| z.origin == Some(guid));
        clones.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn make_clone(&mut self, spec: &CloneSpec) -> Result<(), Failure> {
        let origin = self
            .snapshot_at(&spec.origin)
            .ok_or_else(|| gone(&spec.origin))?;
        let (guid, content, written) = (origin.guid, origin.content, origin.written);
        let origin_size: u64 = origin.volsize.parse().unwrap();
        assert!(
            !self.zvols.contains_key(&spec.dataset),
            "the dataset already exists"
        );
        let pairs: Vec<_> = [&spec.properties, &spec.user_properties]
            .into_iter()
            .flatten()
            .map(|(key, value)| (key.as_str(), value.clone()))
            .collect();
        self.zvol(&spec.dataset, &pairs, content);
        let zvol = self.zvols.get_mut(&spec.dataset).unwrap();
        let volsize: u64 = zvol.properties["volsize"].parse().unwrap();
        assert!(volsize >= origin_size, "rule 9: a clone never shrinks");
        (zvol.origin, zvol.written) = (Some(guid), written);
        Ok(())
    }

    /// Moves the origin and all older snapshots to the clone. Their old dataset becomes a clone of it.
    pub(crate) fn promote(&mut self, clone: &str) -> Result<(), Failure> {
        let promoted = self.zvols.get(clone).ok_or_else(|| gone(clone))?;
        let guid = promoted
            .origin
            .ok_or_else(|| Failure::kernel(format!("{clone} is no clone")))?;
        let (from, at) = self
            .find_snapshot(guid)
            .expect("the origin snapshot exists");
        let from = from.clone();
        let moving = &self.zvols[&from].snapshots[..=at];
        let has_name_conflict = |s: &Snap| {
            let mut all = self.zvols[clone].snapshots.iter();
            all.any(|o| o.component == s.component)
        };
        if let Some(conflict) = moving.iter().find(|s| has_name_conflict(s)) {
            return Err(busy(format!("{clone}@{} exists", conflict.component)));
        }
        let source = self.zvols.get_mut(&from).unwrap();
        let rest = source.snapshots.split_off(at + 1);
        let mut moved = std::mem::replace(&mut source.snapshots, rest);
        let origin_of_source = source.origin.replace(guid);
        let promoted = self.zvols.get_mut(clone).unwrap();
        promoted.origin = origin_of_source;
        moved.append(&mut promoted.snapshots);
        promoted.snapshots = moved;
        Ok(())
    }

    fn destroy_snapshot(&mut self, path: &str, when: Destroy) -> Result<(), Failure> {
        let Some(snap) = self.snapshot_at(path) else {
            return Ok(());
        };
        let (guid, is_held) = (snap.guid, snap.holds > 0);
        let (dataset, component) = names::split_snapshot(path);
        let is_used = is_held || !self.clones_of(guid).is_empty();
        let snapshots = &mut self.zvols.get_mut(dataset).unwrap().snapshots;
        match (is_used, when) {
            (false, _) => snapshots.retain(|s| s.component != component),
            (true, Destroy::Now) => return Err(busy(format!("{path} is used"))),
            (true, Destroy::Deferred) => {
                let in_use = snapshots.iter_mut().find(|s| s.component == component);
                in_use.unwrap().is_deferred = true;
            }
        }
        Ok(())
    }

    /// Destroys a zvol, never recursively. If this was the last clone of a snapshot that is marked for deferred destruction, destroys
    /// that snapshot too.
    pub(super) fn destroy(&mut self, dataset: &str) -> Result<(), Failure> {
        let Some(zvol) = self.zvols.get(dataset) else {
            return Ok(());
        };
        if zvol.busy || !zvol.snapshots.is_empty() {
            return Err(busy(format!("{dataset} is busy: it has snapshots")));
        }
        let origin = self.zvols.remove(dataset).unwrap().origin;
        if let Some(guid) = origin
            && self.clones_of(guid).is_empty()
            && let Some((dataset, at)) = self.find_snapshot(guid)
        {
            let dataset = dataset.clone();
            let snapshots = &mut self.zvols.get_mut(&dataset).unwrap().snapshots;
            if snapshots[at].is_deferred && snapshots[at].holds == 0 {
                snapshots.remove(at);
            }
        }
        Ok(())
    }

    pub(super) fn rollback(&mut self, path: &str) -> Result<(), Failure> {
        let (dataset, component) = names::split_snapshot(path);
        let zvol = self.zvols.get_mut(dataset).ok_or_else(|| gone(dataset))?;
        if zvol.busy {
            return Err(busy(format!("{dataset} is open")));
        }
        match zvol.snapshots.last() {
            Some(newest) if newest.component == component => {
                (zvol.content, zvol.written) = (newest.content, newest.written);
                let volsize = newest.volsize.clone();
                zvol.properties.insert("volsize".into(), volsize);
                Ok(())
            }
            _ => Err(Failure::kernel(format!("{path} is not the newest"))),
        }
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> Result<(), Failure> {
        if self.zvols.contains_key(to) {
            return Err(Failure::kernel(format!("{to} exists already")));
        }
        let zvol = self.zvols.remove(from).ok_or_else(|| gone(from))?;
        self.zvols.insert(to.to_owned(), zvol);
        Ok(())
    }

    pub(super) fn describe_dataset(&self, name: &str, zvol: &Zvol) -> Result<Dataset, Failure> {
        let mut properties = zvol.properties.clone();
        if let Some(guid) = zvol.origin {
            let origin = self.path_of(guid).expect("the origin snapshot exists");
            properties.insert("origin".into(), origin);
        }
        if self.locked.contains(name) {
            properties.insert("keystatus".into(), "unavailable".into());
            properties.insert("encryptionroot".into(), name.into());
        }
        Dataset::from_properties(name, &properties, zvol.properties.clone(), |size, _| {
            Ok(full(size))
        })
    }

    pub(super) fn describe_filesystem(&self, name: &str) -> Result<Dataset, Failure> {
        let mut properties = Properties::from([("guid".into(), "1".into())]);
        properties.insert("available".into(), (100_u64 << 30).to_string());
        if self.locked.contains(name) {
            properties.insert("keystatus".into(), "unavailable".into());
            properties.insert("encryptionroot".into(), name.into());
        }
        Dataset::from_properties(name, &properties, Properties::new(), |_, _| Ok(0))
    }

    fn describe(&self, dataset: &str, snap: &Snap) -> zfs::Snapshot {
        zfs::Snapshot {
            name: format!("{dataset}@{}", snap.component),
            guid: snap.guid,
            createtxg: snap.guid,
            creation: 1_700_000_000,
            volsize: snap.volsize.parse().ok(),
            holds: snap.holds,
            is_deferred: snap.is_deferred,
            user_properties: snap.properties.clone(),
            ..zfs::Snapshot::default()
        }
    }
}

impl Snapshots for SimHost {
    fn snapshots(&self, dataset: &str) -> Result<Vec<SnapshotAndClones>, Failure> {
        let world = self.world.lock().unwrap();
        let zvol = world.zvols.get(dataset);
        let snapshots = zvol.iter().flat_map(|z| &z.snapshots);
        let describe = |s: &Snap| SnapshotAndClones {
            snapshot: world.describe(dataset, s),
            clones: world.clones_of(s.guid),
        };
        Ok(snapshots.map(describe).collect())
    }

    fn snapshot(&self, path: &str) -> Result<Option<zfs::Snapshot>, Failure> {
        let world = self.world.lock().unwrap();
        let (dataset, _) = names::split_snapshot(path);
        Ok(world.snapshot_at(path).map(|s| world.describe(dataset, s)))
    }

    fn snapshots_named(&self, base: &str, component: &str) -> Result<Vec<zfs::Snapshot>, Failure> {
        *self.snapshot_searches.lock().unwrap() += 1;
        let world = self.world.lock().unwrap();
        let mut found = Vec::new();
        for (name, zvol) in world
            .zvols
            .iter()
            .filter(|(name, _)| names::base_of(name) == base)
        {
            let called = zvol.snapshots.iter().filter(|s| s.component == component);
            found.extend(called.map(|s| world.describe(name, s)));
        }
        Ok(found)
    }

    fn act_on_snapshots(&self, act: &SnapshotAct) -> Result<(), Failure> {
        self.record(act.name().into())?;
        let mut world = self.world.lock().unwrap();
        match act {
            SnapshotAct::Take { names, properties } => world.take_snapshots(names, properties),
            SnapshotAct::Record {
                snapshot,
                property,
                value,
            } => {
                let (dataset, component) = names::split_snapshot(snapshot);
                let zvol = world.zvols.get_mut(dataset).into_iter();
                let mut snapshots = zvol.flat_map(|zvol| &mut zvol.snapshots);
                let found = snapshots.find(|s| s.component == component);
                let found = found.ok_or_else(|| gone(snapshot))?;
                found.properties.insert(property.clone(), value.clone());
                Ok(())
            }
            SnapshotAct::Bookmark { .. } => Ok(()),
            SnapshotAct::Destroy { snapshot, when } => world.destroy_snapshot(snapshot, *when),
        }
    }
}

/// A new Snapshot object, as the controller creates it.
pub(crate) fn snapshot(name: &str, volumes: &[&Volume]) -> Snapshot {
    let members = volumes
        .iter()
        .map(|volume| MemberSpec {
            volume_id: volume.metadata.name.clone(),
            volume_uid: volume.metadata.uid.clone(),
            dataset_path: names::zvol(volume.spec.base(), &volume.metadata.name),
            volume_mode: VolumeMode::Filesystem,
            fs_type: volume.spec.fs_type,
            filesystem_uuid: volume.status.filesystem_uuid,
            vol_block_size: volume.spec.vol_block_size.clone(),
            encryption_key_ref: volume.spec.encryption_key_ref.clone(),
            nfs_root_user: volume.spec.nfs_root_user,
        })
        .collect::<Vec<_>>();
    Snapshot {
        metadata: Metadata {
            name: name.into(),
            finalizers: vec![FINALIZER.into()],
            ..Metadata::default()
        },
        spec: SnapshotSpec {
            has_moved: false,
            snap_name: name.into(),
            kind: match members.len() {
                1 => SnapshotKind::Single,
                _ => SnapshotKind::Group,
            },
            owner_node: "storage0".into(),
            pool: "tank".into(),
            pool_guid: "77".into(),
            members,
        },
        status: SnapshotStatus::default(),
    }
}
