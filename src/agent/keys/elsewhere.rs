//! Searches other pools for the users of a key (rule 15).
//!
//! A volume shares its key with its clones, and any of them can move. If it is then retained, no object says that it still needs the key.
//! So every pool of the cluster is searched before a key or a version of it is destroyed. A search misses a pool that is not imported, so
//! a move or failover that may part the users of a key also leaves each pool a note with the GUID of the other.

use serde::{Deserialize, Serialize};

use super::acts::is_own;
use super::keeper::KeyKeeper;
use super::notes;
use super::verdict::{self, KeyReferrers, Verdict};
use crate::agent::host::Host;
use crate::agent::host::aside::Aside;
use crate::agent::host::copy_record::{CopyRecord, is_served};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::failure::Failure;
use crate::model::deletions::Deleted;
use crate::model::forgotten::Forgettable as _;
use crate::model::storage_node::FOREIGN;
use crate::model::{names, pool};
use crate::store::{Objects as _, Store};

/// How the reason for keeping a key begins if the search has failed.
pub(super) const UNSEARCHED: &str =
    "another pool may have a retained volume that needs it, and cannot be searched";

/// What one agent asks another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeySearch {
    /// The `encryptionKeyRef`.
    pub(crate) users_of_key: String,
    /// The GUID of a pool that keeps users of the key. Each pool in which another one is found gets a note of it.
    pub(crate) also_in: Option<u64>,
}

/// A pool that was searched completely.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SearchedPool {
    pub(crate) host: String,
    pub(crate) guid: String,
    pub(crate) users: Vec<FoundUser>,
    /// The GUIDs in its own notes. They lead to the users that are several moves away.
    #[serde(default)]
    pub(crate) noted: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FoundUser {
    pub(crate) dataset: String,
    /// Whether it is a replica, or what a move has left behind. It may be about to be destroyed.
    pub(crate) is_copy: bool,
}

/// The other agents of the cluster.
pub(crate) trait OtherHosts: Send + Sync {
    /// Fails unless all that can have copies of our volumes have answered. Blocks.
    fn search(&self, search: &KeySearch) -> Result<Vec<SearchedPool>, Failure>;
}

impl<S: Store, H: Host> KeyKeeper<'_, S, H> {
    /// The deletions that this host may have missed, read from the store.
    pub(crate) fn recorded_deletions(&self) -> Result<Vec<Deleted>, Failure> {
        let name = names::handle_of(self.node);
        let own = self
            .runtime
            .block_on(self.store.storage_nodes().get(&name))
            .map_err(Failure::kernel)?;
        Ok(own.map(|own| own.metadata.deletions()).unwrap_or_default())
    }

    /// Whether the controller has recorded that the volume of which this is a copy was deleted with its data.
    pub(crate) fn is_recorded_as_deleted(&self, copy: &Dataset) -> Result<bool, Failure> {
        let Some(record) = CopyRecord::of(copy) else {
            return Ok(false);
        };
        let uid = copy.uid.clone().unwrap_or(record.lineage);
        Ok(self.recorded_deletions()?.contains(&Deleted::Volume(uid)))
    }

    /// Searches the pools of this host, apart from `except`.
    pub(crate) fn search_here(
        &self,
        search: &KeySearch,
        except: Option<&str>,
    ) -> Result<Vec<SearchedPool>, Failure> {
        let reference = &search.users_of_key;
        if !is_own(reference) {
            return Err(Failure::kernel("that is not the key of a volume"));
        }
        let mut pools = self.host.pools()?;
        pools.retain(|pool| Some(pool.name.as_str()) != except);
        let mut searched = Vec::new();
        for pool in pools {
            // A pool of another cluster is not usable, but it can be read.
            if !pool.is_usable() && pool.health != FOREIGN {
                return Err(Failure::kernel(format!(
                    "pool {} is {}",
                    pool.name, pool.health
                )));
            }
            let mut users = Vec::new();
            for user in self.host.key_users(&pool.name, reference)? {
                // A host that has missed a failover still takes its copy for the volume.
                let is_copy = match self.host.dataset(&user.dataset)? {
                    Some(served) if is_served(&served) => self.is_recorded_as_deleted(&served)?,
                    other => other
                        .as_ref()
                        .and_then(Aside::of)
                        .is_none_or(|record| record.cause.is_copy()),
                };
                users.push(FoundUser {
                    is_copy,
                    dataset: user.dataset,
                });
            }
            if let Some(guid) = search.also_in.filter(|_| !users.is_empty()) {
                self.note_other_pool(&pool.name, reference, &guid.to_string())?;
            }
            // To the asking agent, of whatever version, a hold looks like a copy that is about to go.
            if self.is_held(&pool.name, reference)? {
                users.push(FoundUser {
                    dataset: "the backup of a deleted volume".to_owned(),
                    is_copy: true,
                });
            }
            searched.push(SearchedPool {
                host: self.node.to_owned(),
                noted: self.noted_pools(&pool.name, reference)?,
                guid: pool.guid,
                users,
            });
        }
        Ok(searched)
    }

    /// Before a volume leaves `pool`: if its key may have other users, both pools note that. `ask` searches the destination's host.
    pub(crate) fn note_parting(
        &self,
        pool: &str,
        reference: &str,
        ask: impl FnOnce(&KeySearch) -> Result<Vec<SearchedPool>, Failure>,
    ) -> Result<(), Failure> {
        if !is_own(reference)
            || (self.host.key_users(pool, reference)?.len() < 2
                && !self.is_held(pool, reference)?
                && self.noted_pools(pool, reference)?.is_empty())
        {
            return Ok(());
        }
        self.note_in_both(pool, reference, ask)
    }

    /// Has `pool`, and each pool in which `ask` finds a user of the key, note the other.
    pub(crate) fn note_in_both(
        &self,
        pool: &str,
        reference: &str,
        ask: impl FnOnce(&KeySearch) -> Result<Vec<SearchedPool>, Failure>,
    ) -> Result<(), Failure> {
        let search = KeySearch {
            users_of_key: reference.to_owned(),
            also_in: Some(self.pool_guid(pool)?),
        };
        for other in ask(&search)?.iter().filter(|other| !other.users.is_empty()) {
            self.note_other_pool(pool, reference, &other.guid)?;
        }
        Ok(())
    }

    /// Notes in `pool` that the pool with this GUID may have users of the key.
    pub(crate) fn note_other_pool(
        &self,
        pool: &str,
        reference: &str,
        guid: &str,
    ) -> Result<(), Failure> {
        let name = notes::other_pool_prefix(reference) + guid;
        self.host.write_key_note(pool, &name, Some(reference))
    }

    /// The GUIDs of the pools that, by the notes of `pool`, may have users of the key.
    fn noted_pools(&self, pool: &str, reference: &str) -> Result<Vec<String>, Failure> {
        let prefix = notes::other_pool_prefix(reference);
        let names = self.host.key_notes(pool)?.into_keys();
        Ok(names
            .filter_map(|name| Some(name.strip_prefix(&prefix)?.to_owned()))
            .collect())
    }

    pub(super) fn forget_other_pools(&self, pool: &str, reference: &str) -> Result<(), Failure> {
        for guid in self.noted_pools(pool, reference)? {
            let name = notes::other_pool_prefix(reference) + &guid;
            self.host.write_key_note(pool, &name, None)?;
        }
        Ok(())
    }

    /// The verdict on a key, as far as the pools other than `pool` are concerned.
    pub(super) fn judge_elsewhere(
        &self,
        pool: &str,
        reference: &str,
        referrers: &KeyReferrers,
    ) -> Result<Verdict, Failure> {
        let search = KeySearch {
            users_of_key: reference.to_owned(),
            also_in: None,
        };
        let searched = self
            .search_here(&search, Some(pool))
            .and_then(|mut searched| {
                if let Some(others) = self.other_hosts {
                    let others = others
                        .upgrade()
                        .ok_or_else(|| Failure::kernel("the agent is stopping"))?;
                    searched.extend(others.search(&search)?);
                }
                Ok(searched)
            });
        let own = self.pool_guid(pool)?.to_string();
        let mut noted = self.noted_pools(pool, reference)?;
        for other in searched.iter().flatten() {
            noted.extend_from_slice(&other.noted);
        }
        noted.retain(|guid| *guid != own);
        for guid in &noted {
            let name = pool::name_of(guid);
            if searched.iter().flatten().all(|other| other.guid != *guid)
                && let Ok(Some(other)) = self.runtime.block_on(self.store.pools().get(&name))
                && other.is_forgotten()
            {
                return Ok(Verdict::Keep(format!(
                    "the forgotten pool with GUID {guid} has had a volume with it"
                )));
            }
        }
        Ok(match searched {
            Ok(searched) => verdict::from_other_pools(&searched, &noted, referrers),
            Err(error) => Verdict::Later(format!("{UNSEARCHED}: {error}")),
        })
    }
}
