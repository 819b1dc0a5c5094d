//! Other programs' snapshots of a replica.
//!
//! One that is newer than the base makes ZFS refuse a raw increment. One that is taken during an increment, raw or not, makes ZFS refuse
//! its end. Neither changes the copy's data, so the copy has not diverged. A first stream is safe, since its dataset cannot be snapshotted.

use zvolt_kernel::zfs::{Destroy, Snapshot, SnapshotAndClones};

use super::Held;
use crate::agent::copies::Copies;
use crate::agent::copies::protocol::Increment;
use crate::agent::host::copies::{CopyHost, ZfsCalls as _};
use crate::agent::host::failure::Failure;
use crate::agent::host::foreign_snapshots::{command_to_allow, may_destroy};
use crate::agent::host::snapshots::{Owner, SnapshotAct, owner};
use crate::model::names;
use crate::model::volume::reason;
use crate::store::Store;

fn is_foreign(snapshot: &Snapshot) -> bool {
    owner(snapshot) == Owner::Foreign
}

/// Whether a hold or a clone keeps zvolt from destroying a snapshot, whatever its pool allows.
pub(super) fn is_pinned(snapshot: &SnapshotAndClones) -> bool {
    snapshot.holds > 0 || !snapshot.clones.is_empty()
}

/// What a person can do so that zvolt gets a foreign snapshot out of the way.
pub(super) fn remedy(snapshot: &SnapshotAndClones) -> String {
    let name = &snapshot.name;
    match snapshot.clones.first() {
        _ if snapshot.holds > 0 => format!("have its holds released, which zfs holds {name} lists"),
        Some(clone) => format!("destroy its clone {clone}"),
        None => {
            let allow = command_to_allow(names::split_snapshot(name).0);
            format!("let zvolt destroy such snapshots with {allow}")
        }
    }
}

fn in_the_way(snapshot: &SnapshotAndClones, effect: &str) -> Failure {
    let message = format!(
        "another program has taken the snapshot {}, {effect}: exclude this dataset in that program, or {}",
        snapshot.name,
        remedy(snapshot)
    );
    Failure::transient(reason::COPY_SNAPSHOTTED, message)
}

/// Fails if an unfinished increment can no longer end. ZFS receives it into a clone of what was the newest snapshot then.
pub(super) fn check_not_overtaken(snapshots: &[SnapshotAndClones]) -> Result<(), Failure> {
    let is_origin = |s: &SnapshotAndClones| s.clones.iter().any(|name| name.ends_with("/%recv"));
    match snapshots.split_last() {
        Some((newest, older)) if older.iter().any(is_origin) => Err(in_the_way(
            newest,
            "so the increment that was under way starts over, and ends only if it fits between two such snapshots",
        )),
        _ => Ok(()),
    }
}

/// Fails if a copy that gets raw streams ends with a foreign snapshot.
pub(super) fn check_takes_raw(copy: &Held, snapshots: &[SnapshotAndClones]) -> Result<(), Failure> {
    let is_raw = copy.dataset.encryption_root.as_ref() == Some(&copy.name);
    match snapshots.last() {
        Some(newest) if is_raw && is_foreign(newest) => Err(in_the_way(
            newest,
            "and an encrypted copy receives nothing until all snapshots since its last update are destroyed",
        )),
        _ => Ok(()),
    }
}

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Why a copy takes no raw increment, even after [`Self::clear_way`].
    pub(super) fn raw_obstacle(
        &self,
        copy: &Held,
        snapshots: &[SnapshotAndClones],
    ) -> Result<Option<String>, Failure> {
        let mut outcome = check_takes_raw(copy, snapshots);
        if outcome.is_err() && may_destroy(self.host(), &copy.name)? {
            let last_to_stay = snapshots
                .iter()
                .rposition(|s| !is_foreign(s) || is_pinned(s));
            outcome = last_to_stay.map_or(Ok(()), |at| check_takes_raw(copy, &snapshots[..=at]));
        }
        Ok(outcome.err().map(|failure| failure.message))
    }

    /// Destroys the foreign snapshots after the base of a replica's next increment, if its pool allows that. Those from a time when the
    /// copy was served are older, and stay (rule 15). Returns the snapshots that are left.
    pub(super) fn clear_way(
        &self,
        name: &str,
        increment: &Increment,
    ) -> Result<Vec<SnapshotAndClones>, Failure> {
        let host = self.host();
        let snapshots = host.snapshots(name)?;
        let base = increment.base;
        // The stream's own snapshot may have just arrived, and has no properties yet.
        let own = snapshots
            .iter()
            .rposition(|s| Some(s.guid) == base || s.guid == increment.guid || !is_foreign(s));
        let Some((own, newer)) = own.and_then(|at| snapshots[at..].split_first()) else {
            return Ok(snapshots);
        };
        // A volume's last snapshot before it moves is that of a round. Without that evidence, the newer ones must have no data.
        let is_round = Some(own.guid) == base && owner(own) == Owner::Copy;
        let are_equal =
            |newer: &str, older: &str| matches!(self.zfs().written_since(newer, older), Ok(0));
        if newer.is_empty()
            || !may_destroy(host, name)?
            || !(is_round || are_equal(name, &own.name))
        {
            return Ok(snapshots);
        }
        // ZFS does not count the writes of the open transaction group.
        let equals_copy = |snapshot: &str| {
            are_equal(name, snapshot)
                && self.zfs().sync_pool(names::pool_of(name)).is_ok()
                && are_equal(name, snapshot)
        };
        // Somebody may have written to the copy by hand. A snapshot between two such writes has data that is nowhere else.
        let is_dispensable = |s: &&SnapshotAndClones| {
            !is_pinned(s) && (are_equal(&s.name, &own.name) || equals_copy(&s.name))
        };
        for snapshot in newer.iter().filter(is_dispensable) {
            let destroyed = host.act_on_snapshots(&SnapshotAct::Destroy {
                snapshot: snapshot.name.clone(),
                when: Destroy::Now,
            });
            match destroyed {
                Ok(()) => tracing::info!(
                    snapshot.name,
                    "this foreign snapshot of a copy was destroyed"
                ),
                Err(error) => {
                    tracing::warn!(%error, snapshot.name, "this foreign snapshot of a copy stays")
                }
            }
        }
        host.snapshots(name)
    }
}
