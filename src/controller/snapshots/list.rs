//! ListSnapshots and GetSnapshot.

use std::time::Instant;

use super::plan::{Member, members, snapshot_not_found};
use crate::controller::context::Controller;
use crate::controller::wait::within;
use crate::model::error::Error;
use crate::model::snapshot::parse_id;
use crate::store::{Objects, Store};

/// Restricts a list to one volume, one snapshot, or both.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    pub volume: Option<String>,
    pub snapshot: Option<String>,
}

impl<S: Store> Controller<S> {
    /// Lists the snapshots that have been taken. Pending ones are left out (CSI, ListSnapshots).
    pub async fn list_snapshots(
        &self,
        filter: Filter,
        deadline: Instant,
    ) -> Result<Vec<Member>, Error> {
        let snapshots = match &filter.snapshot {
            None => {
                within(deadline, self.store.snapshots().list())
                    .await?
                    .objects
            }
            Some(id) => match parse_id(id) {
                Some((_, object)) => {
                    let found = within(deadline, self.store.snapshots().get(object)).await?;
                    found.into_iter().collect()
                }
                None => Vec::new(),
            },
        };
        let taken = snapshots.iter().filter(|s| !s.status.members.is_empty());
        let mut members: Vec<_> = taken.flat_map(members).collect();
        let matches =
            |filter: &Option<String>, id: &String| filter.as_ref().is_none_or(|f| f == id);
        members.retain(|member| {
            matches(&filter.snapshot, &member.id) && matches(&filter.volume, &member.volume)
        });
        Ok(members)
    }

    /// Returns one snapshot, even if it is still pending.
    pub async fn get_snapshot(&self, id: &str, deadline: Instant) -> Result<Member, Error> {
        let (volume, object) = parse_id(id).ok_or_else(|| snapshot_not_found(id))?;
        let found = within(deadline, self.store.snapshots().get(object)).await?;
        let snapshot = found.ok_or_else(|| snapshot_not_found(id))?;
        let (source, taken) = snapshot
            .member(volume)
            .ok_or_else(|| snapshot_not_found(id))?;
        Ok(Member::new(&snapshot, source, taken))
    }
}
