//! Asks a filesystem that looks fine in the mount table whether it is dead. An aborted ext4 and a stale NFS root do look fine there.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use zvolt_kernel::mount;

use super::chain::{Link, Verdict, stop_pods};
use crate::model::healing::Cause;
use crate::node::survey::{State, Volume};
use crate::ops::bounded::bounded;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Adds the broken link of a dead filesystem, unless the chain is broken before it.
pub(super) fn add_dead_filesystem(chain: &mut Vec<Link>, volume: &Volume) {
    let at = chain
        .iter()
        .take_while(|link| link.link != "filesystem")
        .count();
    if chain[..at]
        .iter()
        .all(|link| link.verdict != Verdict::Broken)
        && let Some(link) = ask(volume)
    {
        chain.insert(at, link);
    }
}

fn ask(volume: &Volume) -> Option<Link> {
    let mut places = volume.places.iter();
    let place = places.find(|place| {
        place.state == State::Mounted && matches!(&*place.fs_type, "ext4" | "nfs4")
    })?;
    let parent = mount::open_base(place.path.parent()?).ok()?;
    let name = place.path.file_name()?.to_owned();
    let cause = match volume.server {
        Some(_) => Cause::StaleRoot,
        None => Cause::FilesystemShutDown,
    };
    let disk = volume.device.as_ref().map(|device| device.name.clone());
    let answer = bounded(
        "mount-probe",
        Instant::now() + ANSWER_TIMEOUT,
        move || match (cause, disk) {
            (Cause::StaleRoot, _) => mount::is_stale_at(parent.as_fd(), &name),
            (_, Some(disk)) => {
                mount::has_ext4_shut_down_at("/sys".as_ref(), &disk, parent.as_fd(), &name)
            }
            (_, None) => Ok(false),
        },
    );
    matches!(answer, Ok(Some(Ok(true)))).then(|| {
        let found = format!(
            "the mount is dead: {}. Its pods get errors until they are replaced, by healing or by you",
            cause.describe()
        );
        let next = stop_pods(volume.volume.as_deref().unwrap_or("VOLUME"), &volume.places);
        Link::broken("filesystem", cause.name(), found, next)
    })
}
