//! Marks the Volumes and Snapshots that have data. [`crate::model::marks`] says what for.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use crate::model::marks::YES;
use crate::model::object::Object;
use crate::model::snapshot::Snapshot;
use crate::model::volume::Volume;
use crate::store::{self, Change, Objects, Store};

/// The pause before a failed request to the store is tried again.
const RETRY: Duration = Duration::from_secs(5);
/// How long the objects from before an upgrade stay without a mark. Until the rollout has ended, an older replica may delete them, and
/// could not say that it means their data too.
const ROLLOUT: Duration = Duration::from_secs(600);

/// The mark that an object should have; `None` if it is to stay as it is.
type Mark<T> = fn(&T) -> Option<&str>;

/// Keeps the marks of all objects current, until the store is closed.
pub async fn mark_data<S: Store>(store: Arc<S>) {
    tokio::join!(
        follow(store.volumes(), of_volume, ROLLOUT),
        follow(store.snapshots(), of_snapshot, ROLLOUT)
    );
}

fn of_volume(volume: &Volume) -> Option<&str> {
    let identity = volume.status.device_guid.as_deref();
    identity.filter(|_| volume.status.was_ready && !volume.is_imported())
}

fn of_snapshot(snapshot: &Snapshot) -> Option<&str> {
    snapshot.status.was_ready.then_some(YES)
}

/// What happens to the objects from before an upgrade that have data when they are listed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unmarked {
    Wait,
    GetTheirMark,
}

async fn follow<T: Object>(objects: &impl Objects<T>, mark: Mark<T>, rollout: Duration) {
    let run = |unmarked| async move {
        while let Err(error) = list_and_watch(objects, mark, unmarked).await {
            tracing::warn!(kind = T::KIND, %error, "not all objects with data are marked: this is tried again");
            sleep_until(Instant::now() + RETRY).await;
        }
    };
    if timeout(rollout, run(Unmarked::Wait)).await.is_err() {
        run(Unmarked::GetTheirMark).await;
    }
}

async fn list_and_watch<T: Object>(
    objects: &impl Objects<T>,
    mark: Mark<T>,
    unmarked: Unmarked,
) -> Result<(), store::Error> {
    let mut changes = objects.watch(None);
    let mut waiting = HashSet::new();
    // An object that cannot be written must not leave the others without their marks.
    let mut outcome = Ok(());
    for object in objects.cached().await? {
        let metadata = object.metadata();
        // Only a controller that knows the marks writes this annotation.
        let is_from_before = metadata.annotations.requested_at.is_none() && !metadata.had_data();
        if unmarked == Unmarked::Wait && mark(&object).is_some() && is_from_before {
            waiting.insert(metadata.uid.clone());
        } else {
            outcome = outcome.and(write(objects, &*object, mark).await);
        }
    }
    outcome?;
    while let Some(change) = changes.next().await {
        if let Change::Stored(object) = change
            && !waiting.contains(&object.metadata().uid)
        {
            write(objects, &*object, mark).await?;
        }
    }
    Ok(())
}

async fn write<T: Object>(
    objects: &impl Objects<T>,
    object: &T,
    mark: Mark<T>,
) -> Result<(), store::Error> {
    let wanted = mark(object).filter(|_| !object.is_deleting());
    if wanted.is_none() || wanted == object.metadata().annotations.had_data.as_deref() {
        return Ok(());
    }
    let mut marked = object.clone();
    marked.metadata_mut().annotations.had_data = wanted.map(str::to_owned);
    match objects.annotate(marked).await {
        // The watch brings the newer state.
        Err(store::Error::Conflict(..) | store::Error::NotFound(..)) => Ok(()),
        written => written.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::wait::{delete_and_wait, wait_until};
    use crate::store::conformance::volume;
    use crate::store::dir::DirStore;

    #[tokio::test]
    async fn rule_15_a_volume_that_became_ready_while_no_controller_ran_is_guarded_and_then_marked()
    {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(DirStore::open(folder.path()).unwrap());
        let mut wanted = volume("new");
        wanted.metadata.annotations.requested_at = Some(store::time::now());
        let mut ready = store.volumes().create(wanted).await.unwrap();
        ready.status.was_ready = true;
        ready.status.device_guid = Some("0a".repeat(16));
        let ready = store.volumes().update_status(ready).await.unwrap();
        assert!(ready.keeps_data());

        let mut watch = store.volumes().watch(Some("new"));
        tokio::spawn(mark_data(store.clone()));
        let deadline = (Instant::now() + ROLLOUT / 10).into_std();
        let marked = |v: Option<&Volume>| v.filter(|v| v.metadata.had_data()).map(|_| Ok(()));
        wait_until(&mut watch, None, deadline, "has no mark", marked)
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn rule_15_an_existing_volume_is_guarded_until_the_controller_deletes_it() {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(DirStore::open(folder.path()).unwrap());
        let volumes = store.volumes();
        let deadline = (Instant::now() + Duration::from_secs(60)).into_std();
        volumes.create(volume("new")).await.unwrap();
        let mut ready = volumes.create(volume("old")).await.unwrap();
        ready.status.was_ready = true;
        ready.status.device_guid = Some("0a".repeat(16));
        let ready = volumes.update_status(ready).await.unwrap();

        let mut watch = volumes.watch(Some("old"));
        let rollout = Duration::from_millis(500);
        let begun = Instant::now();
        let followed = store.clone();
        tokio::spawn(async move { follow(followed.volumes(), of_volume, rollout).await });
        let guarded = |v: Option<&Volume>| v.filter(|v| v.keeps_data()).cloned().map(Ok);
        let marked = wait_until(&mut watch, None, deadline, "", guarded)
            .await
            .unwrap();
        assert!(begun.elapsed() >= rollout);
        assert_eq!(
            marked.metadata.annotations.had_data,
            ready.status.device_guid
        );
        assert!(!volumes.get("new").await.unwrap().unwrap().is_restored());

        // The deletion starts from a state that had no mark yet.
        let mut own_watch = volumes.watch(Some("old"));
        let deleting = |v: Option<&Volume>| v.filter(|v| v.is_deleting()).cloned().map(Ok);
        tokio::select! {
            ended = delete_and_wait(volumes, &mut own_watch, ready, |_| Ok(()), deadline) => panic!("{ended:?}"),
            deleted = wait_until(&mut watch, None, deadline, "", deleting) => assert!(!deleted.unwrap().keeps_data()),
        }
    }
}
