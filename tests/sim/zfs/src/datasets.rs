//! Creates, renames, promotes and destroys datasets.

use std::mem;

use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs::{CloneSpec, Error, FilesystemSpec, Properties, ZvolSpec};

use crate::errors::{busy, exists, refused};
use crate::keys::{LOCATION, RootKeys};
use crate::{Dataset, Geometry, Key, Pool, is_within, parent_of, split};

fn joined(native: &[(String, String)], user: &[(String, String)]) -> Properties {
    native.iter().chain(user).cloned().collect()
}

impl Pool {
    pub(crate) fn create_zvol(&mut self, spec: &ZvolSpec, key: Option<&Key>) -> Result<(), Error> {
        let geometry = Geometry {
            volsize: spec.volsize,
            volblocksize: spec.volblocksize,
        };
        geometry.check(&spec.dataset)?;
        let new = Dataset {
            geometry: Some(geometry),
            ..self.blank(key)
        };
        self.create(
            &spec.dataset,
            new,
            &joined(&spec.properties, &spec.user_properties),
        )
    }

    pub(crate) fn create_filesystem(
        &mut self,
        spec: &FilesystemSpec,
        key: Option<&Key>,
    ) -> Result<(), Error> {
        let new = self.blank(key);
        self.create(
            &spec.dataset,
            new,
            &joined(&spec.properties, &spec.user_properties),
        )
    }

    pub(crate) fn create_clone(&mut self, spec: &CloneSpec) -> Result<(), Error> {
        let origin = self.snapshot(&spec.origin)?;
        let new = Dataset {
            geometry: origin.geometry,
            data: origin.data.clone(),
            origin: Some(origin.moment),
            root: self.dataset(split(&spec.origin).0)?.root,
            ..Dataset::default()
        };
        self.create(
            &spec.dataset,
            new,
            &joined(&spec.properties, &spec.user_properties),
        )
    }

    fn blank(&mut self, key: Option<&Key>) -> Dataset {
        Dataset {
            keys: key.map(|key| RootKeys {
                wrapping: key.secret.clone(),
                master: self.new_guid(),
                is_loaded: true,
            }),
            local: Properties::from_iter(key.map(|key| (LOCATION.into(), key.location.clone()))),
            ..Dataset::default()
        }
    }

    pub(crate) fn create(
        &mut self,
        name: &str,
        mut new: Dataset,
        properties: &Properties,
    ) -> Result<(), Error> {
        let parent = self.parent_of_new(name)?;
        self.check_room(name, 0)?;
        new.guid = self.new_guid();
        if new.keys.is_some() {
            new.root = Some(new.guid);
        } else if new.origin.is_none() {
            self.check_unlocked(parent)?;
            new.root = self.dataset(parent)?.root;
        }
        self.datasets.insert(name.into(), new);
        self.set_all(name, properties)
            .inspect_err(|_| drop(self.datasets.remove(name)))
    }

    /// Fails unless a dataset can get this name.
    fn parent_of_new<'a>(&self, name: &'a str) -> Result<&'a str, Error> {
        let parent = parent_of(name).unwrap_or(name);
        match self.dataset(parent)?.geometry {
            _ if self.exists(name) => Err(exists(name)),
            Some(_) => Err(refused(name, Errno::UnknownErrno, "its parent is a volume")),
            None => Ok(parent),
        }
    }

    pub(crate) fn destroy(&mut self, name: &str) -> Result<(), Error> {
        let dataset = self.dataset(name)?;
        if let Some(first) = dataset.snapshots.first() {
            return Err(busy(
                name,
                &format!("it has snapshots: {name}@{}", first.component),
            ));
        }
        if dataset.openers > 0 || dataset.is_receiving() {
            return Err(busy(name, "it is open or mounted"));
        }
        if !self.children(name).is_empty() {
            return Err(busy(name, "it has children"));
        }
        self.datasets.remove(name);
        Ok(())
    }

    pub(crate) fn rename(&mut self, from: &str, to: &str) -> Result<(), Error> {
        let dataset = self.dataset(from)?;
        let parent = self.parent_of_new(to)?;
        if is_within(to, from) {
            return Err(refused(
                from,
                Errno::EINVAL,
                "a dataset cannot go below itself",
            ));
        }
        let borrows_key = dataset.root.is_some() && dataset.keys.is_none();
        if borrows_key
            && parent_of(from) != Some(parent)
            && self.dataset(parent)?.root != dataset.root
        {
            return Err(refused(
                from,
                Errno::EACCES,
                "it would leave its encryption root",
            ));
        }
        let renamed = |(name, dataset): (String, Dataset)| match is_within(&name, from) {
            true => (name.replacen(from, to, 1), dataset),
            false => (name, dataset),
        };
        self.datasets = mem::take(&mut self.datasets)
            .into_iter()
            .map(renamed)
            .collect();
        Ok(())
    }

    pub(crate) fn promote(&mut self, name: &str) -> Result<(), Error> {
        let clone = self.dataset(name)?;
        let (source, origin) = self
            .origin_of(clone)
            .ok_or_else(|| refused(name, Errno::EINVAL, "it is not a clone"))?;
        let origin = origin.moment;
        let snapshots = &self.dataset(source)?.snapshots;
        let count = snapshots.partition_point(|it| it.moment.txg <= origin.txg);
        for moving in &snapshots[..count] {
            if moving.senders > 0 {
                return Err(busy(name, "a snapshot of its origin is being sent"));
            }
            if clone
                .snapshots
                .iter()
                .any(|own| own.component == moving.component)
            {
                return Err(exists(&format!("{name}@{}", moving.component)));
            }
        }

        let source = source.to_owned();
        let source = self.dataset_mut(&source)?;
        let snapshots = Vec::from_iter(source.snapshots.drain(..count));
        let (bookmarks, newer) = mem::take(&mut source.bookmarks)
            .into_iter()
            .partition(|(_, moment)| moment.txg <= origin.txg);
        source.bookmarks = newer;
        let older_origin = source.origin.replace(origin);
        let keys = source.keys.take();
        let location = source.local.remove_entry(LOCATION);
        let old_root = Some(source.guid);

        let clone = self.dataset_mut(name)?;
        clone.snapshots.splice(..0, snapshots);
        clone.bookmarks.extend(bookmarks);
        clone.origin = older_origin;
        clone.keys = keys;
        clone.local.extend(location);
        let new_root = Some(clone.guid);
        for dataset in self.datasets.values_mut().filter(|it| it.root == old_root) {
            dataset.root = new_root;
        }
        Ok(())
    }
}
