//! Tests that every store must pass. The tests of each store call [`all`] with two clients of an empty store.

#![allow(
    clippy::unwrap_used,
    reason = "these are tests, also where another program runs them"
)]

use std::sync::Arc;
use std::time::Duration;

use super::{Change, Error, Objects, Watch};
use crate::model::volume::{FINALIZER, MappedInitiator, Metadata, Volume, VolumeSpec};

/// A Volume as a controller would create it.
pub fn volume(name: &str) -> Volume {
    let spec = serde_json::json!({
        "pool": "tank", "capacity": 1 << 30, "volBlockSize": "16k", "ownerNode": "storage0",
        "volName": name, "volumeID": name,
    });
    Volume {
        metadata: Metadata {
            name: name.into(),
            finalizers: vec![FINALIZER.into()],
            ..Metadata::default()
        },
        spec: serde_json::from_value::<VolumeSpec>(spec).unwrap(),
        status: Default::default(),
    }
}

/// An entry of `mappedInitiators` for the node `node`.
pub fn initiator(node: &str) -> MappedInitiator {
    MappedInitiator {
        node_name: node.into(),
        initiator_id: crate::model::names::host_nqn(node),
        attached_at: super::time::now(),
        read_only: false,
        access_mode: Default::default(),
        direct: None,
    }
}

/// A status that the custom resource definition allows but the model cannot parse, because the UUID lacks hyphens. It simulates a
/// status that another version of zvolt wrote.
pub fn unreadable_status() -> serde_json::Value {
    serde_json::json!({"filesystemUUID": "00000000-000000000000000000000002"})
}

/// Runs all tests. The second client simulates another process. `make_unreadable` gives a volume the [`unreadable_status`].
pub async fn all<S: Objects<Volume>>(
    one: Arc<S>,
    other: Arc<S>,
    make_unreadable: impl AsyncFnOnce(&'static str),
) {
    creates_once(&*one, &*other).await;
    refuses_bad_names(&*one).await;
    writes_spec_and_status_separately(&*one, &*other).await;
    refuses_an_old_version(&*one, &*other).await;
    deletes_with_the_last_finalizer(&*one, &*other).await;
    annotations_outlive_other_writes(&*one).await;
    a_name_used_again_is_another_object(&*one, &*other).await;
    watches_in_order(&*one, &*other).await;
    a_watch_before_a_list_misses_nothing(one.clone(), &*other).await;
    many_writers_lose_no_update(one.clone(), other.clone()).await;
    an_unreadable_object_does_not_hide_others(&*one, &*other, make_unreadable).await;
}

async fn creates_once<S: Objects<Volume>>(one: &S, other: &S) {
    let made = one.create(volume("once")).await.unwrap();
    assert!(!made.metadata.uid.is_empty() && !made.metadata.resource_version.is_empty());
    assert_eq!(made.metadata.generation, 1);
    assert!(
        matches!(other.create(volume("once")).await, Err(Error::Exists(_, name)) if name == "once")
    );
    assert_eq!(other.get("once").await.unwrap().as_ref(), Some(&made));
    assert_eq!(other.list().await.unwrap().objects, [made]);
    assert_eq!(other.get("none").await.unwrap(), None);
}

async fn annotations_outlive_other_writes<S: Objects<Volume>>(one: &S) {
    let mut new = volume("annotated");
    new.metadata.annotations.requested_at = Some("now".into());
    let mut wanted = one.create(new.clone()).await.unwrap();
    assert_eq!(wanted.metadata.annotations, new.metadata.annotations);
    wanted.metadata.annotations.had_data = Some("yes".into());
    let mut written = one.annotate(wanted.clone()).await.unwrap();
    assert_eq!(written.metadata.generation, 1);
    assert!(matches!(
        one.annotate(wanted).await,
        Err(Error::Conflict(..))
    ));
    written.status.was_ready = true;
    let mut written = one.update_status(written).await.unwrap();
    written.metadata.finalizers.clear();
    let written = one.update_spec(written).await.unwrap();
    assert!(written.metadata.had_data());
    one.delete(&written).await.unwrap();
}

async fn refuses_bad_names<S: Objects<Volume>>(one: &S) {
    for name in [
        "",
        "..",
        "a/b",
        "../once",
        "a\0",
        "once\n",
        ".once",
        "Once",
        &"a".repeat(64),
    ] {
        assert!(
            matches!(one.create(volume(name)).await, Err(Error::BadName(_))),
            "{name:?}"
        );
        assert!(
            matches!(one.get(name).await, Err(Error::BadName(_))),
            "{name:?}"
        );
        assert!(
            matches!(one.delete(&volume(name)).await, Err(Error::BadName(_))),
            "{name:?}"
        );
        assert!(
            matches!(one.update_spec(volume(name)).await, Err(Error::BadName(_))),
            "{name:?}"
        );
        assert!(
            matches!(
                one.update_status(volume(name)).await,
                Err(Error::BadName(_))
            ),
            "{name:?}"
        );
    }
}

async fn writes_spec_and_status_separately<S: Objects<Volume>>(one: &S, other: &S) {
    let mut made = one.create(volume("apart")).await.unwrap();
    made.spec.capacity *= 2;
    made.status.was_ready = true;
    let grown = one.update_spec(made.clone()).await.unwrap();
    assert_eq!(
        (grown.metadata.generation, grown.status.was_ready),
        (2, false)
    );
    let mut wanted = grown.clone();
    wanted.spec.capacity = 1;
    wanted.status.was_ready = true;
    let ready = other.update_status(wanted).await.unwrap();
    assert_eq!(
        (ready.spec.capacity, ready.status.was_ready),
        (made.spec.capacity, true)
    );
    assert_eq!(ready.metadata.generation, 2);
    let again = other.update_status(ready.clone()).await.unwrap();
    assert_eq!(
        again.metadata.resource_version, ready.metadata.resource_version,
        "nothing changed, nothing written"
    );
}

async fn refuses_an_old_version<S: Objects<Volume>>(one: &S, other: &S) {
    let made = one.create(volume("old")).await.unwrap();
    let mut newer = made.clone();
    newer.status.mapped_initiators.push(initiator("node0"));
    other.update_status(newer).await.unwrap();
    let mut stale = made;
    stale.status.was_ready = true;
    assert!(matches!(
        one.update_status(stale.clone()).await,
        Err(Error::Conflict(..))
    ));
    assert!(matches!(
        one.update_spec(stale.clone()).await,
        Err(Error::Conflict(..))
    ));
    let deleted = one.delete(&stale).await;
    assert!(matches!(deleted, Err(Error::Conflict(..))), "{deleted:?}");
    assert!(!newest(other, "old").await.is_deleting());
    assert!(matches!(
        one.update_status(volume("none")).await,
        Err(Error::NotFound(..))
    ));
    assert!(matches!(
        one.delete(&volume("none")).await,
        Err(Error::NotFound(..))
    ));
}

async fn newest<S: Objects<Volume>>(store: &S, name: &str) -> Volume {
    store.get(name).await.unwrap().expect("it is there")
}

async fn deletes_with_the_last_finalizer<S: Objects<Volume>>(one: &S, other: &S) {
    let made = one.create(volume("final")).await.unwrap();
    one.delete(&made).await.unwrap();
    let mut marked = other
        .get("final")
        .await
        .unwrap()
        .expect("its finalizer keeps it");
    assert!(marked.is_deleting());
    other.delete(&marked).await.expect("asking twice is fine");
    assert_eq!(
        other.get("final").await.unwrap().as_ref(),
        Some(&marked),
        "the second time changes nothing"
    );
    marked.metadata.finalizers.clear();
    other.update_spec(marked).await.unwrap();
    assert_eq!(one.get("final").await.unwrap(), None);
    let mut free = volume("final");
    free.metadata.finalizers.clear();
    let made = one.create(free).await.unwrap();
    one.delete(&made).await.unwrap();
    assert_eq!(other.get("final").await.unwrap(), None);
}

async fn a_name_used_again_is_another_object<S: Objects<Volume>>(one: &S, other: &S) {
    let mut free = volume("again");
    free.metadata.finalizers.clear();
    let first = one.create(free.clone()).await.unwrap();
    one.delete(&first).await.unwrap();
    let second = other.create(free).await.unwrap();
    assert_ne!(first.metadata.uid, second.metadata.uid);
    let mut stale = first;
    assert!(matches!(one.delete(&stale).await, Err(Error::Conflict(..))));
    stale.status.was_ready = true;
    assert!(matches!(
        one.update_status(stale).await,
        Err(Error::Conflict(..))
    ));
    assert_eq!(newest(other, "again").await, second);
}

async fn next(watch: &mut Watch<Volume>) -> Change<Volume> {
    tokio::time::timeout(Duration::from_secs(10), watch.next())
        .await
        .expect("a change within 10 s")
        .expect("the store is there")
}

async fn watches_in_order<S: Objects<Volume>>(one: &S, other: &S) {
    let (mut own, mut foreign) = (one.watch(Some("seen")), other.watch(Some("seen")));
    let mut elsewhere = one.watch(Some("elsewhere"));
    let mut made = one.create(volume("seen")).await.unwrap();
    for watch in [&mut own, &mut foreign] {
        assert!(matches!(next(watch).await, Change::Stored(v) if *v == made));
    }
    made.status.was_ready = true;
    let mut ready = other.update_status(made).await.unwrap();
    for watch in [&mut own, &mut foreign] {
        assert!(matches!(next(watch).await, Change::Stored(v) if *v == ready));
    }
    one.delete(&ready).await.unwrap();
    for watch in [&mut own, &mut foreign] {
        let Change::Stored(v) = next(watch).await else {
            panic!("it is there until its finalizer is gone")
        };
        assert!(v.is_deleting());
        ready = (*v).clone();
    }
    ready.metadata.finalizers.clear();
    one.update_spec(ready).await.unwrap();
    for watch in [&mut own, &mut foreign] {
        assert!(matches!(next(watch).await, Change::Removed(name) if name == "seen"));
    }
    one.create(volume("elsewhere")).await.unwrap();
    assert!(
        matches!(next(&mut elsewhere).await, Change::Stored(v) if v.metadata.name == "elsewhere"),
        "and no other"
    );
}

async fn a_watch_before_a_list_misses_nothing<S: Objects<Volume>>(one: Arc<S>, other: &S) {
    const MANY: usize = 40;
    let maker = tokio::spawn(async move {
        for n in 0..MANY {
            one.create(volume(&format!("burst-{n}"))).await.unwrap();
        }
    });
    let mut watch = other.watch(None);
    let mut seen: std::collections::BTreeSet<String> = other
        .list()
        .await
        .unwrap()
        .objects
        .into_iter()
        .map(|v| v.metadata.name)
        .collect();
    while seen
        .iter()
        .filter(|name| name.starts_with("burst-"))
        .count()
        < MANY
    {
        if let Change::Stored(v) = next(&mut watch).await {
            seen.insert(v.metadata.name.clone());
        }
    }
    maker.await.unwrap();
}

async fn many_writers_lose_no_update<S: Objects<Volume>>(one: Arc<S>, other: Arc<S>) {
    const WRITERS: usize = 8;
    const EACH: usize = 8;
    one.create(volume("shared")).await.unwrap();
    let mut watch = one.watch(Some("shared"));
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let store = if writer % 2 == 0 {
            one.clone()
        } else {
            other.clone()
        };
        writers.spawn(async move {
            for n in 0..EACH {
                loop {
                    let mut volume = store.get("shared").await.unwrap().unwrap();
                    volume
                        .status
                        .published_initiators
                        .push(format!("{writer}.{n}"));
                    match store.update_status(volume).await {
                        Ok(_) => break,
                        Err(Error::Conflict(..)) => {}
                        Err(error) => panic!("{error}"),
                    }
                }
            }
        });
    }
    writers.join_all().await;
    let shared = other.get("shared").await.unwrap().unwrap();
    let mut all = shared.status.published_initiators.clone();
    all.sort();
    all.dedup();
    assert_eq!(all.len(), WRITERS * EACH);
    // The first event may be that of the creation, if the store reads it after the watch was started.
    let mut last = None;
    while last != Some(WRITERS * EACH) {
        let Change::Stored(v) = next(&mut watch).await else {
            panic!("nobody deletes it")
        };
        let length = v.status.published_initiators.len();
        assert!(
            last.is_none_or(|last| length > last),
            "newer states come later: {length} after {last:?}"
        );
        last = Some(length);
    }
}

async fn an_unreadable_object_does_not_hide_others<S: Objects<Volume>>(
    one: &S,
    other: &S,
    make_unreadable: impl AsyncFnOnce(&'static str),
) {
    one.create(volume("odd")).await.unwrap();
    let mut good = one.create(volume("good")).await.unwrap();
    make_unreadable("odd").await;
    let listed = other.list().await.unwrap();
    assert_eq!(listed.unreadable, ["odd"], "the list names it");
    assert!(listed.objects.contains(&good));
    assert!(listed.objects.iter().all(|v| v.metadata.name != "odd"));

    let error = other.get("odd").await.unwrap_err();
    assert!(
        matches!(&error, Error::Unreadable { name, .. } if name == "odd"),
        "{error:?}"
    );
    assert!(!error.is_transient(), "asking again does not help");
    let again = other.create(volume("odd")).await;
    assert!(matches!(again, Err(Error::Exists(..))), "{again:?}");

    let mut watch = other.watch(None);
    good.status.was_ready = true;
    let ready = one.update_status(good).await.unwrap();
    loop {
        match next(&mut watch).await {
            Change::Stored(v) if *v == ready => break,
            Change::Stored(v) => assert_ne!(v.metadata.name, "odd"),
            Change::Removed(name) => panic!("{name} is there"),
        }
    }
}
