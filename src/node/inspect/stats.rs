//! NodeGetVolumeStats: reports how full a volume is. Changes nothing, and never waits past the deadline.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::Instant;

use zvolt_kernel::block;
use zvolt_kernel::mount::{self, Usage};

use crate::node::error::not_found_at;
use crate::node::observe::PathState;
use crate::node::paths::MountPoint;
use crate::node::{Error, Node};
use crate::ops::bounded::bounded;

/// How full a volume is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stats {
    /// The usage of its filesystem.
    Filesystem(Usage),
    /// The size in bytes of a raw block volume; its usage is unknown.
    Device(u64),
}

impl Node {
    /// Reports the usage of the volume at `path`, which is its staging or target path. `staging_path` is needed to recognize the staging
    /// path of a raw block volume, where nothing is mounted.
    ///
    /// `NotFound` when the volume is not there. `Unavailable` when its device does not answer: the numbers would be stale and
    /// reading them could block for ever, so the caller should try again later.
    pub fn stats(
        &self,
        volume: &str,
        path: &Path,
        staging_path: Option<&Path>,
        deadline: Instant,
    ) -> Result<Stats, Error> {
        let mount_point = self.paths.resolve_existing(volume, path)?;
        let is_staging = staging_path.is_none_or(|staging| staging == path);
        let observed = self.observer().find_at(volume, &mount_point, is_staging)?;
        let Some(found) = observed.volume else {
            return Err(match observed.path_state.is_gone() {
                true => unavailable(volume, "its device is gone"),
                false => not_found_at(volume, path),
            });
        };
        if !found.is_live() {
            return Err(unavailable(volume, "none of its controllers is live"));
        }
        match observed.path_state {
            PathState::Mount(_) => self
                .usage(volume, mount_point, deadline)
                .map(Stats::Filesystem),
            _ => match block::extent(&self.config.roots.sys, &found.block)? {
                Some(extent) => Ok(Stats::Device(extent.bytes)),
                None => Err(unavailable(volume, "its device is gone")),
            },
        }
    }

    /// Calls `statfs` on a separate thread. If the target dies after we checked its controllers, the call hangs and we abandon the thread.
    /// The lock ensures that at most one such thread exists per volume.
    fn usage(
        &self,
        volume: &str,
        mount_point: MountPoint,
        deadline: Instant,
    ) -> Result<Usage, Error> {
        let Some(lock) = self.usage_queries.take(volume) else {
            return Err(unavailable(
                volume,
                "an earlier query of its filesystem has not returned yet",
            ));
        };
        let answer = bounded("usage", deadline, move || {
            let _lock = lock;
            mount::open_at(mount_point.parent.as_fd(), &mount_point.name).and_then(mount::usage_of)
        })?;
        match answer {
            Some(usage) => Ok(usage?),
            None => Err(unavailable(volume, "its filesystem does not answer")),
        }
    }
}

fn unavailable(volume: &str, why: &str) -> Error {
    Error::unavailable(format!(
        "volume {volume}: {why}; is its storage host up and reachable? NodeGetVolumeHealth has more"
    ))
}
