//! Finds the datasets of a pool that have volumes below them, or could have. Nothing records them, so we walk through the pool. The walk
//! does not enter zvolt's containers, so it takes no longer when there are many volumes.

use std::collections::VecDeque;

use zvolt_kernel::zfs::{self, Zfs};

use crate::agent::host::access;
use crate::agent::host::aside::trash_parents;
use crate::agent::host::properties::property_name;
use crate::model::names;

/// What a walk through a pool has found.
#[derive(Debug, Default)]
pub struct Bases {
    /// The pool itself, and then each dataset that has a container.
    pub in_use: Vec<String>,
    /// The other filesystems outside the containers, those nearest to the pool's root first.
    pub unused: Vec<String>,
    /// Containers whose names were made for another place. Either they are replicas, or something above them was renamed.
    pub misplaced: Vec<String>,
    /// The datasets whose children could not be listed. The walk goes on, so that one damaged dataset does not hide all volumes.
    pub unreadable: Vec<(String, zfs::Error)>,
    /// How many datasets were seen, including zvols.
    pub seen: usize,
}

impl Bases {
    /// Walks through the pool. Blocks.
    pub fn find(zfs: &Zfs, pool: &str) -> Self {
        let mut found = Self::default();
        let mut queue = VecDeque::from([pool.to_owned()]);
        while let Some(dataset) = queue.pop_front() {
            let children = zfs.children_by_type(&dataset).unwrap_or_else(|error| {
                found.unreadable.push((dataset.clone(), error));
                Default::default()
            });
            found.seen += children.filesystems.len() + children.zvols.len();
            let (container, mut is_in_use) = (names::container(&dataset), dataset == pool);
            for child in children.filesystems {
                if child == container {
                    is_in_use = true;
                } else if names::has_digest(&child) {
                    found.misplaced.push(child);
                } else {
                    queue.push_back(child);
                }
            }
            match is_in_use {
                true => found.in_use.push(dataset),
                false => found.unused.push(dataset),
            }
        }
        found
    }

    /// The datasets of all volumes and copies, including those that are deleted or set aside. Blocks.
    pub fn own_datasets(&self, zfs: &Zfs) -> Result<Vec<String>, zfs::Error> {
        let mut all = Vec::new();
        for parent in self.in_use.iter().flat_map(|base| trash_parents(base)) {
            all.extend(zfs.children(&parent)?);
        }
        Ok(all)
    }

    /// The volumes that were moved to a misplaced container by a rename, each with that container. Replicas are left out: their properties
    /// are received, not local. Blocks.
    pub fn renamed_volumes(&self, zfs: &Zfs) -> Result<Vec<(&str, String)>, zfs::Error> {
        let mut renamed = Vec::new();
        for container in &self.misplaced {
            for parent in zfs.children(container)? {
                for dataset in zfs.children(&parent)? {
                    if zfs
                        .properties(&dataset)?
                        .contains_key(&property_name("handle"))
                    {
                        renamed.push((container.as_str(), dataset));
                    }
                }
            }
        }
        Ok(renamed)
    }
}

/// Whether the container of a pool or a dataset in it may have been received, and none has a record of its own yet. Blocks.
pub(crate) fn is_unadopted(zfs: &Zfs, pool: &str) -> Result<bool, zfs::Error> {
    let is_received = |dataset: &str| {
        let mut keys = zfs.received_properties(dataset)?.into_keys();
        Ok::<_, zfs::Error>(keys.any(|key| key.starts_with(names::PROPERTY_PREFIX)))
    };
    // A container that is just arriving has no properties yet. If it lacks the dataset for keys, that can wait for its first volume.
    let mut has_received =
        !zfs.exists(&access::dataset_of(pool))? || is_received(&names::container(pool))?;
    for name in Bases::find(zfs, pool).own_datasets(zfs)? {
        match zfs.properties(&name) {
            Ok(found) if found.contains_key(&property_name("handle")) => return Ok(false),
            Ok(_) => has_received = has_received || is_received(&name).unwrap_or(false),
            // A dataset that is gone or damaged must not cost the others their keys.
            Err(_) => {}
        }
    }
    Ok(has_received)
}
