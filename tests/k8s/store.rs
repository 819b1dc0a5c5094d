//! The store in the Kubernetes API: the conformance tests of every store, and what only this one does.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use zvolt::model::object::Object;
use zvolt::model::snapshot::Snapshot;
use zvolt::model::storage_node::StorageNode;
use zvolt::model::volume::Volume;
use zvolt::store::conformance::{self, initiator, volume};
use zvolt::store::kube::KubeStore;
use zvolt::store::{Change, Error, ObjectList, Objects, Store, Watch, full};
use zvolt_lab::wait::{Wait, accept};

use crate::plane::{GROUP, namespace, open, plane};

/// Makes the volumes of a store an [`Objects`] by themselves, as the conformance tests need them.
struct Volumes(KubeStore);

impl Objects<Volume> for Volumes {
    async fn create(&self, object: Volume) -> Result<Volume, Error> {
        self.0.volumes().create(object).await
    }

    async fn get(&self, name: &str) -> Result<Option<Volume>, Error> {
        self.0.volumes().get(name).await
    }

    async fn list(&self) -> Result<ObjectList<Volume>, Error> {
        self.0.volumes().list().await
    }

    async fn update_spec(&self, object: Volume) -> Result<Volume, Error> {
        self.0.volumes().update_spec(object).await
    }

    async fn update_status(&self, object: Volume) -> Result<Volume, Error> {
        self.0.volumes().update_status(object).await
    }

    async fn annotate(&self, object: Volume) -> Result<Volume, Error> {
        self.0.volumes().annotate(object).await
    }

    async fn delete(&self, object: &Volume) -> Result<(), Error> {
        self.0.volumes().delete(object).await
    }

    fn watch(&self, name: Option<&str>) -> Watch<Volume> {
        self.0.volumes().watch(name)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conforms() {
    let api = namespace("conforms").await;
    let one = Arc::new(Volumes(open("conforms").await));
    let other = Arc::new(Volumes(open("conforms").await));
    let write_unreadable_status = async |name| {
        let target = format!("{GROUP}/namespaces/conforms/volumes/{name}/status");
        let status = json!({"status": conformance::unreadable_status()});
        api.send("PATCH", &target, &status).await;
    };
    conformance::all(one, other, write_unreadable_status).await;
}

async fn keeps_every_field<T: Object>(objects: &impl Objects<T>, full: T) {
    let name = full.metadata().name.clone();
    let mut made = objects.create(full.clone()).await.unwrap();
    made.take_status(&full);
    let written = objects.update_status(made).await.unwrap();
    let read = objects.get(&name).await.unwrap().unwrap();
    assert_eq!(read, written);
    let mut wanted = full;
    *wanted.metadata_mut() = read.metadata().clone();
    assert_eq!(read, wanted, "a field of {} was lost", T::KIND);
    let again = objects.update_spec(read.clone()).await.unwrap();
    assert_eq!(again, read, "writing the same spec must change nothing");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_field_is_pruned() {
    namespace("full").await;
    let store = open("full").await;
    keeps_every_field::<Volume>(store.volumes(), full::volume("v")).await;
    keeps_every_field::<Snapshot>(store.snapshots(), full::snapshot("s")).await;
    keeps_every_field::<StorageNode>(store.storage_nodes(), full::storage_node("n")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_version_is_a_conflict_and_leaves_the_newer_state() {
    namespace("conflict").await;
    let store = open("conflict").await;
    let volumes = store.volumes();
    let made = volumes.create(volume("v")).await.unwrap();
    let mut mapped = made.clone();
    mapped.status.mapped_initiators.push(initiator("node0"));
    let newer = volumes.update_status(mapped).await.unwrap();
    let mut stale = made;
    stale.status.was_ready = true;
    stale.spec.capacity *= 2;
    let is_conflict = |outcome| matches!(outcome, Err(Error::Conflict("volume", n)) if n == "v");
    assert!(is_conflict(volumes.update_status(stale.clone()).await));
    assert!(is_conflict(volumes.update_spec(stale).await));
    assert_eq!(volumes.get("v").await.unwrap(), Some(newer));
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_and_annotations_of_others_are_kept() {
    let api = namespace("others").await;
    let store = open("others").await;
    let made = store.volumes().create(volume("v")).await.unwrap();
    let target = format!("{GROUP}/namespaces/others/volumes/v");
    let labels = json!({"metadata": {"labels": {"rack": "7"}, "annotations": {"note": "mine"}}});
    api.send("PATCH", &target, &labels).await;
    let mut newest = store.volumes().get("v").await.unwrap().unwrap();
    assert_eq!(newest.metadata.generation, made.metadata.generation);
    newest.spec.capacity *= 2;
    let mut grown = store.volumes().update_spec(newest).await.unwrap();
    grown.status.was_ready = true;
    store.volumes().update_status(grown).await.unwrap();
    let read = api.get(&target).await;
    assert_eq!(read["metadata"]["labels"]["rack"], "7");
    assert_eq!(read["metadata"]["annotations"]["note"], "mine");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_names_the_request_and_the_reason() {
    namespace("errors").await;
    let store = open("errors").await;
    let made = store.volumes().create(volume("v")).await.unwrap();
    let mut moved = made;
    moved.spec.pool = "other".into();
    let error = store
        .volumes()
        .update_spec(moved)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with(&format!(
            "PATCH {GROUP}/namespaces/errors/volumes/v: 422 Invalid:"
        )),
        "{error}"
    );
    assert!(error.contains("spec.pool is immutable"), "{error}");

    let nowhere = open("nowhere").await;
    let error = nowhere.volumes().create(volume("v")).await.unwrap_err();
    assert!(
        matches!(&error, Error::Refused { code: 404, .. }),
        "{error:?}"
    );
    assert!(error.to_string().contains("nowhere"), "{error}");
    assert!(matches!(
        KubeStore::open("../x", None).await,
        Err(Error::BadName(_))
    ));
    let missing = std::path::Path::new("/nonexistent/kubeconfig");
    let error = KubeStore::open("errors", Some(missing))
        .await
        .err()
        .unwrap();
    assert!(
        error.to_string().contains("/nonexistent/kubeconfig"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_end_with_the_store() {
    namespace("ends").await;
    let store = open("ends").await;
    store.volumes().create(volume("v")).await.unwrap();
    let mut watch = store.volumes().watch(None);
    assert!(matches!(watch.next().await, Some(Change::Stored(_))));
    drop(store);
    let end = tokio::time::timeout(Duration::from_secs(10), watch.next()).await;
    assert!(end.expect("in time").is_none());
}

/// The next change, as the volume's name and its host.
async fn next_of(watch: &mut Watch<Volume>) -> String {
    let change = tokio::time::timeout(Duration::from_secs(30), watch.next());
    match change.await.unwrap().unwrap() {
        Change::Stored(v) => format!("{} {}", v.metadata.name, v.spec.owner_node),
        Change::Removed(name) => format!("{name} gone"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_04_a_host_hears_of_the_volumes_that_come_and_go_and_of_no_other_change() {
    let selects_fields = namespace("hosts").await.selects_fields().await;
    let store = open("hosts").await;
    let volumes = store.volumes();
    let on = |host: &str, mut volume: Volume| {
        volume.spec.owner_node = host.into();
        volume
    };
    let moving = volumes.create(on("there", volume("moving"))).await.unwrap();
    let mut watch = volumes.watch_of_host("here");
    assert_eq!(next_of(&mut watch).await, "moving there");
    volumes.create(on("there", volume("other"))).await.unwrap();
    if !selects_fields {
        assert_eq!(next_of(&mut watch).await, "other there");
    }
    let moving = volumes.update_spec(on("here", moving)).await.unwrap();
    assert_eq!(next_of(&mut watch).await, "moving here");
    let mut moving = volumes.update_spec(on("there", moving)).await.unwrap();
    let departure = if selects_fields {
        "moving gone"
    } else {
        "moving there"
    };
    assert_eq!(next_of(&mut watch).await, departure);

    moving.status.pool_guid = Some("7".into());
    let moving = volumes.update_status(moving).await.unwrap();
    let of_pool = async |host| volumes.list_of_pool(host, "tank", 7).await.unwrap().objects;
    assert_eq!(of_pool("here").await.len(), 2, "one has no GUID");
    let mut other = volumes.get("other").await.unwrap().unwrap();
    other.status.pool_guid = Some("8".into());
    volumes.update_status(other).await.unwrap();
    assert_eq!(of_pool("there").await.len(), 2, "one is found by its spec");
    let listed = of_pool("here").await;
    assert!(listed.contains(&moving), "{listed:?}");
    assert_eq!(listed.len(), if selects_fields { 1 } else { 2 });
}

/// The definition of StorageNodes has no selectable fields, like all definitions of earlier releases.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_cannot_select_sends_everything() {
    namespace("unselected").await;
    let store = open("unselected").await;
    let hosts = store.storage_nodes();
    let mut watch = hosts.watch_of_host("here");
    for name in ["listed", "watched"] {
        hosts.create(full::storage_node(name)).await.unwrap();
        let change = tokio::time::timeout(Duration::from_secs(30), watch.next()).await;
        assert!(matches!(change, Ok(Some(Change::Stored(host))) if host.metadata.name == name));
    }
    let listed = hosts.list_of_pool("here", "tank", 7).await.unwrap();
    assert_eq!(listed.objects.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_of_one_volume_requests_no_other() {
    namespace("one").await;
    let store = open("one").await;
    let mut watch = store.volumes().watch(Some("v"));
    store.volumes().create(volume("w")).await.unwrap();
    store.volumes().create(volume("v")).await.unwrap();
    assert!(matches!(watch.next().await, Some(Change::Stored(v)) if v.metadata.name == "v"));
    // The volume may have come with the list, before the watch was requested.
    let look = || async {
        let requests = plane().audited("store").unwrap();
        let watches = requests
            .iter()
            .map(|event| event["requestURI"].as_str().unwrap().to_owned())
            .filter(|uri| uri.contains("/one/volumes?") && uri.contains("watch=true"));
        accept(Vec::from_iter(watches), |watches| !watches.is_empty())
    };
    let watches = Wait::seconds(10)
        .every_ms(20)
        .until_async("the server has the watch", look)
        .await;
    assert!(
        watches
            .iter()
            .all(|uri| uri.contains("fieldSelector=metadata.name%3Dv")),
        "{watches:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_store_sends_no_requests() {
    const IDLE: Duration = Duration::from_secs(20);
    namespace("quiet").await;
    let store = open("quiet").await;
    let mut made = store.volumes().create(volume("v")).await.unwrap();
    let mut watches = [
        store.volumes().watch(None),
        store.volumes().watch(Some("v")),
    ];
    made.status.was_ready = true;
    let ready = store.volumes().update_status(made).await.unwrap();
    for watch in &mut watches {
        while !matches!(watch.next().await, Some(Change::Stored(v)) if *v == ready) {}
    }
    let count_requests = |what: &str| {
        let mut events = plane().audited("store").unwrap();
        events.retain(|event| {
            let uri = event["requestURI"].as_str().unwrap();
            uri.contains("/namespaces/quiet/") && uri.contains(what)
        });
        // Kubernetes 1.30 logs several events at the start of one watch.
        let requests = events.iter().map(|event| event["auditID"].as_str());
        requests.collect::<BTreeSet<_>>().len()
    };
    // The changes may have come from a list whose watch has not reached the server yet.
    let look = || async { accept(count_requests("watch=true"), |n| *n >= watches.len()) };
    Wait::seconds(10)
        .every_ms(20)
        .until_async("the server has both watches", look)
        .await;
    let before = count_requests("");
    assert_eq!(before, 6, "a create, an update, two lists and two watches");
    tokio::time::sleep(IDLE).await;
    assert_eq!(count_requests(""), before);
    for watch in &mut watches {
        let more = tokio::time::timeout(Duration::from_millis(10), watch.next()).await;
        assert!(more.is_err(), "{more:?}");
    }
}
