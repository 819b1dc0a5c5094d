//! Reads what the commands plan with, from the store and from the pools of this machine.

use std::cmp::Reverse;
use std::path::Path;

use anyhow::Result;

use crate::agent::adopt::{self, FoundCopy, Role};
use crate::cli::store_options::{OpenStore, StoreOptions, with_store};
use crate::controller::requests::{Observed, Setting, is_stored};
use crate::model::names;
use crate::model::volume::VolumeStatus;
use crate::model::volume::copies::{CopyState, CopyStatus, Place, format_moment};

/// The setting of a command that has not asked yet which agents are down.
pub(super) fn setting_of(store: &OpenStore, options: &StoreOptions) -> Setting {
    Setting {
        is_standalone: store.cluster().is_none(),
        suffix: options.suffix(),
        ..Setting::default()
    }
}

pub(super) async fn observe(store: &OpenStore, setting: &Setting) -> Result<Observed> {
    Ok(with_store!(store, Observed::read(&**store, setting).await?))
}

/// Adds the volumes that the store does not know, but of which this machine has copies. Each looks as it would in the store of its own
/// host, except that it has no uid.
pub(super) fn with_copies(mut seen: Observed, copies: &[FoundCopy]) -> Observed {
    let mut copies = Vec::from_iter(copies);
    copies.sort_by_key(|found| Reverse((found.record.epoch, found.record.as_of)));
    for found in copies {
        let (record, handle) = (&found.record, found.handle().to_owned());
        let hosts = seen.hosts.iter().filter(|host| {
            host.status
                .pools
                .iter()
                .any(|pool| pool.guid == found.pool_guid)
        });
        let Some(host) = hosts.max_by_key(|host| &host.status.observed_at) else {
            continue;
        };
        let known = seen
            .volumes
            .iter()
            .position(|volume| volume.metadata.name == handle);
        if known.is_some_and(|at| is_stored(&seen.volumes[at])) || seen.unreadable.contains(&handle)
        {
            continue;
        }
        let mut copy = CopyStatus {
            place: Place {
                node: host.spec.node_name.clone(),
                base: names::base_of(&found.backing.dataset).to_owned(),
            },
            state: match record.role {
                Role::Replica => CopyState::Following,
                Role::Released => CopyState::MovedAway,
                Role::Diverged | Role::Served => CopyState::Diverged,
            },
            as_of: record
                .as_of
                .filter(|_| record.role == Role::Replica)
                .map(format_moment),
            group: record.group.clone(),
            ..CopyStatus::default()
        };
        match (&found.backing.volume, &record.source, known) {
            (Ok(_), Some(_), Some(at)) => seen.volumes[at].status.copies.push(copy),
            (Ok(rebuilt), Some(source), None) => {
                let mut volume = rebuilt.clone();
                volume.spec.owner_node.clone_from(&source.node);
                volume.spec.set_base(&source.base);
                volume
                    .spec
                    .network_domain
                    .clone_from(&host.status.network_domain);
                volume.spec.replica = Some(copy.place.clone());
                volume.status = VolumeStatus {
                    copies: vec![copy],
                    ..VolumeStatus::default()
                };
                volume.status.arrival.number = record.epoch;
                seen.volumes.push(volume);
            }
            (rebuilt, ..) => {
                copy.message = rebuilt
                    .as_ref()
                    .err()
                    .cloned()
                    .unwrap_or_else(|| "it does not record where the volume is".into());
                seen.incomplete.push((handle, copy));
            }
        }
    }
    seen
}

/// The copies in the pools of this machine. It need not be a storage host. Blocks.
pub(super) fn local_copies() -> Vec<FoundCopy> {
    if !Path::new("/dev/zfs").exists() {
        return Vec::new();
    }
    let (copies, failures) = adopt::find_copies();
    for failure in failures {
        eprintln!("zvolt: not all pools of this machine were searched for copies: {failure}");
    }
    copies
}
