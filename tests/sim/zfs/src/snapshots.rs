//! Snapshots, with their holds and bookmarks.

use std::collections::BTreeSet;

use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs::{self, Bookmark, Destroy, Error, Properties, SnapshotAndClones};

use crate::errors::{busy, exists, no_space, not_found, refused};
use crate::{BLOCK, Dataset, Moment, Pool, Snapshot, born_after, bytes_after, split};

impl Dataset {
    pub(crate) fn add_snapshot(
        &mut self,
        component: &str,
        moment: Moment,
        creation: i64,
        local: Properties,
    ) {
        self.snapshots.push(Snapshot {
            component: component.into(),
            moment,
            creation,
            geometry: self.geometry,
            data: self.data.clone(),
            local,
            holds: BTreeSet::new(),
            is_deferred: false,
            senders: 0,
        });
    }
}

impl Pool {
    /// The name of a snapshot's dataset, and its position there.
    fn locate<'a>(&self, name: &'a str) -> Result<(&'a str, usize), Error> {
        let (dataset, component) = split(name);
        let position = self
            .datasets
            .get(dataset)
            .and_then(|it| it.snapshots.iter().position(|it| it.component == component));
        Ok((dataset, position.ok_or_else(|| not_found(name))?))
    }

    pub(crate) fn snapshot(&self, name: &str) -> Result<&Snapshot, Error> {
        let (dataset, position) = self.locate(name)?;
        Ok(&self.dataset(dataset)?.snapshots[position])
    }

    pub(crate) fn snapshot_mut(&mut self, name: &str) -> Result<&mut Snapshot, Error> {
        let (dataset, position) = self.locate(name)?;
        Ok(&mut self.dataset_mut(dataset)?.snapshots[position])
    }

    /// The origin of a clone, and the name of the dataset that has it.
    pub(crate) fn origin_of(&self, clone: &Dataset) -> Option<(&str, &Snapshot)> {
        let origin = clone.origin?;
        self.datasets.iter().find_map(|(name, it)| {
            Some((&**name, it.snapshots.iter().find(|it| it.moment == origin)?))
        })
    }

    /// An increment is received into a hidden clone, which counts too.
    fn clones_of(&self, moment: Moment) -> Vec<String> {
        let clone = |(name, it): (&String, &Dataset)| match &it.partial {
            _ if it.origin == Some(moment) => Some(name.clone()),
            Some(partial) if partial.origin == Some(moment) => Some(format!("{name}/%recv")),
            _ => None,
        };
        self.datasets.iter().filter_map(clone).collect()
    }

    /// One snapshot.
    pub fn snapshot_info(&self, name: &str) -> Result<zfs::Snapshot, Error> {
        let (dataset, position) = self.locate(name)?;
        Ok(describe(dataset, self.dataset(dataset)?, position))
    }

    /// The snapshots of a dataset, oldest first.
    pub fn snapshots(&self, name: &str) -> Result<Vec<SnapshotAndClones>, Error> {
        let dataset = self.dataset(name)?;
        let all = dataset.snapshots.iter().enumerate();
        Ok(all
            .map(|(at, it)| SnapshotAndClones {
                snapshot: describe(name, dataset, at),
                clones: self.clones_of(it.moment),
            })
            .collect())
    }

    pub(crate) fn take_snapshots(
        &mut self,
        names: &[String],
        properties: &[(String, String)],
    ) -> Result<(), Error> {
        let mut needed = 0;
        for name in names {
            let dataset = self.dataset(split(name).0)?;
            if self.snapshot(name).is_ok() {
                return Err(exists(name));
            }
            if dataset.is_incomplete() {
                return Err(busy(
                    split(name).0,
                    "it is being received, or a receive did not end",
                ));
            }
            needed += dataset.cost_of_snapshot();
            self.check_room(name, needed)?;
        }
        let txg = self.next_birth();
        let creation = self.now.as_secs().cast_signed();
        for (dataset, component) in names.iter().map(|name| split(name)) {
            let moment = Moment {
                guid: self.new_guid(),
                txg,
            };
            self.dataset_mut(dataset)?.add_snapshot(
                component,
                moment,
                creation,
                properties.iter().cloned().collect(),
            );
        }
        Ok(())
    }

    fn is_needed(&self, snapshot: &Snapshot) -> bool {
        snapshot.senders > 0
            || !snapshot.holds.is_empty()
            || !self.clones_of(snapshot.moment).is_empty()
    }

    /// Only marks the snapshot, because every change ends with [`Self::destroy_deferred`].
    pub(crate) fn destroy_snapshot(&mut self, name: &str, when: Destroy) -> Result<(), Error> {
        let snapshot = self.snapshot(name)?;
        if snapshot.senders > 0 {
            return Err(busy(name, "it is being sent"));
        }
        if when == Destroy::Now && self.is_needed(snapshot) {
            return Err(busy(name, "it has clones or holds"));
        }
        self.snapshot_mut(name)?.is_deferred = true;
        Ok(())
    }

    pub(crate) fn destroy_deferred(&mut self) {
        let all = self.datasets.values().flat_map(|it| &it.snapshots);
        let due = Vec::from_iter(
            all.filter(|it| it.is_deferred && !self.is_needed(it))
                .map(|it| it.moment),
        );
        for dataset in self.datasets.values_mut() {
            dataset.snapshots.retain(|it| !due.contains(&it.moment));
        }
    }

    pub(crate) fn release(&mut self, name: &str, tag: &str) -> Result<(), Error> {
        let Ok(snapshot) = self.snapshot_mut(name) else {
            return Ok(());
        };
        if snapshot.is_deferred && snapshot.senders > 0 && snapshot.holds.iter().eq([tag]) {
            return Err(busy(name, "it is being sent"));
        }
        snapshot.holds.remove(tag);
        Ok(())
    }

    pub(crate) fn roll_back(&mut self, snapshot: &str) -> Result<(), Error> {
        let (name, position) = self.locate(snapshot)?;
        let dataset = self.dataset_mut(name)?;
        let target = &dataset.snapshots[position];
        if position + 1 < dataset.snapshots.len()
            || dataset
                .bookmarks
                .values()
                .any(|it| it.txg > target.moment.txg)
        {
            return Err(refused(
                snapshot,
                Errno::EEXIST,
                "it is not the newest snapshot, or there is a newer bookmark",
            ));
        }
        if dataset.openers > 0 {
            return Err(busy(name, "it is open or mounted"));
        }
        if (1..bytes_after(&target.data, 0)).contains(&dataset.number("refquota")) {
            return Err(no_space(name, "EDQUOT"));
        }
        dataset.data.clone_from(&target.data);
        dataset.geometry = target.geometry;
        dataset.unreplayed.clear();
        Ok(())
    }

    pub(crate) fn bookmark(&mut self, snapshot: &str, bookmark: &str) -> Result<(), Error> {
        let moment = self.snapshot(snapshot)?.moment;
        let (dataset, component) = split(bookmark);
        match self.dataset(dataset)?.bookmarks.get(component) {
            Some(found) if found.guid == moment.guid => return Ok(()),
            Some(_) => return Err(exists(bookmark)),
            None => self.check_room(snapshot, 0)?,
        }
        self.dataset_mut(dataset)?
            .bookmarks
            .insert(component.into(), moment);
        Ok(())
    }

    /// The bookmarks of a dataset, oldest first.
    pub fn bookmarks(&self, name: &str) -> Result<Vec<Bookmark>, Error> {
        let all = self.dataset(name)?.bookmarks.iter();
        let mut all = Vec::from_iter(all.map(|(component, it)| Bookmark {
            name: format!("{name}#{component}"),
            guid: it.guid,
            createtxg: it.txg,
        }));
        all.sort_by_key(|it| it.createtxg);
        Ok(all)
    }
}

fn describe(name: &str, dataset: &Dataset, position: usize) -> zfs::Snapshot {
    let snapshot = &dataset.snapshots[position];
    let next = dataset
        .snapshots
        .get(position + 1)
        .map_or(dataset.on_disk(), |it| &it.data);
    let new = born_after(
        &snapshot.data,
        dataset.before(position).map_or(0, |it| it.txg),
    );
    zfs::Snapshot {
        name: format!("{name}@{}", snapshot.component),
        guid: snapshot.moment.guid,
        createtxg: snapshot.moment.txg,
        creation: snapshot.creation,
        used: new
            .filter(|(at, _)| next.get(at) != snapshot.data.get(at))
            .count() as u64
            * BLOCK,
        referenced: bytes_after(&snapshot.data, 0),
        logical: bytes_after(&snapshot.data, 0),
        volsize: snapshot.geometry.map(|it| it.volsize),
        holds: snapshot.holds.len() as u64,
        is_deferred: snapshot.is_deferred,
        user_properties: snapshot.local.clone(),
    }
}
