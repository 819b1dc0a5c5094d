//! Reads the write cache mode of a zvol from its ZFS properties, for the commands that do not use the store.

use serde::Serialize;
use zvolt_kernel::zfs::Zfs;

use crate::agent::CACHE_LOST_AT;
use crate::model::names::PROPERTY_PREFIX;
use crate::model::write_cache::CacheMode;

/// The write cache of a zvol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct WriteCache {
    pub(super) dataset: String,
    pub(super) mode: CacheMode,
    /// When the agent last found that the cache was lost while nodes were using the volume, in RFC 3339 format.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost_at: Option<String>,
}

impl WriteCache {
    /// `None` if ZFS does not answer.
    pub(super) fn of(zfs: &Zfs, dataset: &str) -> Option<Self> {
        let mut properties = zfs.properties(dataset).ok()?;
        Some(Self {
            dataset: dataset.to_owned(),
            mode: CacheMode::of(properties.get("sync").map(String::as_str)),
            lost_at: properties.remove(&format!("{PROPERTY_PREFIX}:{CACHE_LOST_AT}")),
        })
    }

    /// The mode, and what has happened to the cache.
    pub(super) fn describe(&self) -> String {
        let mode = self.mode.describe();
        match &self.lost_at {
            Some(time) => format!("{mode}; its cache was lost shortly before {time}"),
            None => mode.to_owned(),
        }
    }
}
