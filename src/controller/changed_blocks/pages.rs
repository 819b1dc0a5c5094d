//! Gets the pages of one call. The snapshots are looked up again for each page, because they can move to another storage host.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep_until;

use super::super::wait::within;
use super::route::{AgentRoute, Connection, STORE_TIMEOUT};
use crate::model::changed_blocks::{Base, Page, QUERIES_PER_POOL, Query, Refusal, SnapshotRef};
use crate::model::error::{Error, ErrorKind};
use crate::model::object::Object as _;
use crate::model::snapshot::{Snapshot, parse_id};
use crate::model::{names, quote};
use crate::ops::Locked as _;
use crate::ops::backoff::Backoff;
use crate::store::{Objects, Store};

/// The pause before a page is asked for again. It doubles up to [`LONGEST_PAUSE`], because each attempt reads from the store.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// How long a snapshot or its pool may be busy. The wait behind other calls does not count, and has no limit.
const BUSY_LIMIT: Duration = Duration::from_secs(300);
/// How long the agent or the store may be out of reach, as they are during a restart.
const OUTAGE_LIMIT: Duration = Duration::from_secs(15);

/// The IDs of the snapshot whose blocks are listed, and of the one that it is compared with.
pub struct Snapshots {
    pub base: Option<String>,
    pub target: String,
}

/// The calls that want a page, by the GUID of their pool. A semaphore serves them in the order of their arrival.
#[derive(Default)]
pub struct Queues(Mutex<HashMap<String, Arc<Semaphore>>>);

impl Queues {
    pub fn of(&self, pool_guid: &str) -> Arc<Semaphore> {
        let mut queues = self.0.locked();
        queues
            .entry(pool_guid.to_owned())
            .or_insert_with(|| Arc::new(Semaphore::new(QUERIES_PER_POOL)))
            .clone()
    }
}

pub struct Pages<S> {
    queues: Arc<Queues>,
    store: Arc<S>,
    connection: Connection,
    /// The latest query. All queries of a call must be about the same ZFS snapshots.
    previous: Option<Query>,
}

/// A snapshot that has been taken.
struct Found {
    object: Snapshot,
    zfs: SnapshotRef,
    size: u64,
}

impl<S: Store> Pages<S> {
    pub fn new(store: Arc<S>, route: AgentRoute, queues: Arc<Queues>) -> Self {
        Self {
            queues,
            store,
            connection: Connection::new(route),
            previous: None,
        }
    }

    /// Returns the size of the volume, and the page that begins at `offset`.
    pub async fn at(&mut self, wanted: &Snapshots, offset: u64) -> Result<(u64, Page), Error> {
        // The turn ends with the page, so a slow client holds up no other.
        let mut turn = None;
        let (mut begin, mut outage) = (Instant::now(), None::<Instant>);
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        loop {
            match self.attempt(wanted, offset, &mut turn).await {
                Ok((size, Ok(page))) => return Ok((size, page)),
                Ok((_, Err(Refusal::Queued))) => {
                    (begin, outage) = (Instant::now(), None);
                    continue;
                }
                Ok((_, Err(Refusal::Busy(_)))) if begin.elapsed() < BUSY_LIMIT => outage = None,
                Ok((_, Err(refusal))) => return Err(refusal.into()),
                Err(error) => {
                    let lasted = outage.get_or_insert_with(Instant::now).elapsed();
                    if error.kind != ErrorKind::Unavailable || lasted >= OUTAGE_LIMIT {
                        return Err(error);
                    }
                }
            }
            sleep_until((Instant::now() + backoff.next_pause()).into()).await;
        }
    }

    async fn attempt(
        &mut self,
        wanted: &Snapshots,
        offset: u64,
        turn: &mut Option<OwnedSemaphorePermit>,
    ) -> Result<(u64, Result<Page, Refusal>), Error> {
        let (owner, query) = self.query(wanted, offset).await?;
        let size = query.size;
        if offset == size || wanted.base.as_ref() == Some(&wanted.target) {
            return Ok((
                size,
                Ok(Page {
                    extents: Vec::new(),
                    next: size,
                }),
            ));
        }
        if turn.is_none() {
            let queue = self.queues.of(&query.pool_guid);
            *turn = queue.clone().try_acquire_owned().ok();
            if turn.is_none() {
                // The wait can be long. So the call keeps no threads, and looks up its snapshots again afterwards.
                self.connection.close();
                *turn = queue.acquire_owned().await.ok();
                return Ok((size, Err(Refusal::Queued)));
            }
        }
        let answer = self.connection.ask(&*self.store, &owner, &query).await?;
        if answer.as_ref().is_ok_and(|page| !page.follows(&query)) {
            return Err(Error::internal(format!(
                "the agent of {owner} has sent ranges that are out of order or out of bounds"
            )));
        }
        Ok((size, answer))
    }

    /// Returns the storage host that has the snapshots now, and what to ask it.
    async fn query(&mut self, wanted: &Snapshots, offset: u64) -> Result<(String, Query), Error> {
        let found = self.find(&wanted.target).await?;
        let found = found.filter(|found| !found.object.is_deleting());
        let Found { object, zfs, size } = found.ok_or_else(|| not_found(&wanted.target))?;
        if offset > size {
            return Err(Error::out_of_range(format!(
                "starting_offset is {offset}, but the snapshot has only {size} bytes"
            )));
        }
        let base = match &wanted.base {
            Some(id) => Some(self.base(id, &wanted.target, &object).await?),
            None => None,
        };
        let query = Query {
            pool: object.spec.pool,
            pool_guid: object.spec.pool_guid,
            target: zfs,
            base,
            size,
            offset,
        };
        let previous = self.previous.replace(query.clone());
        if previous.is_some_and(|previous| guids_in(&previous) != guids_in(&query)) {
            return Err(Error::not_found(
                "a snapshot was replaced by another of the same name during the call",
            ));
        }
        Ok((object.spec.owner_node, query))
    }

    async fn base(&self, id: &str, target_id: &str, target: &Snapshot) -> Result<Base, Error> {
        if split(id)?.0 != split(target_id)?.0 {
            return Err(Error::invalid(format!(
                "snapshots {id} and {target_id} are of different volumes: name an earlier snapshot of the same volume as the base"
            )));
        }
        let (live, is_elsewhere) = match self.find(id).await? {
            Some(found) => (
                Some(found.zfs),
                found.object.spec.pool_guid != target.spec.pool_guid,
            ),
            // If the base is deleted during the call, its GUID still identifies the bookmark that it leaves.
            None => match &self.previous {
                Some(previous) => (
                    live_base(previous).cloned(),
                    previous.pool_guid != target.spec.pool_guid,
                ),
                None => (None, false),
            },
        };
        if is_elsewhere {
            return Err(Error::not_found(format!(
                "snapshot {id} is not in the pool that has {target_id}: take a full backup"
            )));
        }
        Ok(Base {
            id: id.to_owned(),
            live,
        })
    }

    /// Looks up a snapshot of a block volume. Returns `None` if it has no object.
    async fn find(&self, id: &str) -> Result<Option<Found>, Error> {
        let (volume, name) = split(id)?;
        let deadline = Instant::now() + STORE_TIMEOUT;
        let Some(object) = within(deadline, self.store.snapshots().get(name)).await? else {
            return Ok(None);
        };
        let Some((source, taken)) = object.member(volume) else {
            return Ok(None);
        };
        if names::is_filesystem(&source.dataset_path) {
            return Err(Error::invalid(format!(
                "snapshot {id} is of a filesystem volume, which has no blocks to list: back up its files instead"
            )));
        }
        let taken = taken.ok_or_else(|| {
            Error::failed_precondition(format!(
                "snapshot {id} has not been taken: wait until it is ready to use"
            ))
        })?;
        let guid = taken.guid.parse().map_err(|_| {
            Error::internal(format!("the status of snapshot {id} has no valid GUID"))
        })?;
        let (path, size) = (taken.likely_path(source), taken.size);
        Ok(Some(Found {
            object,
            zfs: SnapshotRef { path, guid },
            size,
        }))
    }
}

fn live_base(query: &Query) -> Option<&SnapshotRef> {
    query.base.as_ref()?.live.as_ref()
}

fn guids_in(query: &Query) -> (u64, Option<u64>) {
    (query.target.guid, live_base(query).map(|base| base.guid))
}

/// Splits the ID of a snapshot into its volume and its object.
fn split(id: &str) -> Result<(&str, &str), Error> {
    let form =
        "an ID has the form VOLUME@SNAPSHOT, as in the snapshotHandle of a VolumeSnapshotContent";
    parse_id(id).ok_or_else(|| Error::not_found(format!("{}: {form}", not_found(id))))
}

fn not_found(id: &str) -> Error {
    Error::not_found(format!("snapshot {} does not exist", quote(id)))
}
