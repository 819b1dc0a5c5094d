use std::fs;
use std::time::Duration;

use serde_json::Value;

use super::*;
use crate::store::conformance::{self, initiator, volume};

fn open(path: &Path) -> DirObjects<Volume> {
    DirObjects::open(path).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_store_passes_the_conformance_tests() {
    let dir = tempfile::tempdir().unwrap();
    let client = || Arc::new(open(dir.path()));
    let spoil = async |name| spoil(dir.path(), name);
    conformance::all(client(), client(), spoil).await;
}

/// Writes a status as another version of zvolt might.
fn spoil(dir: &Path, name: &str) {
    let file = dir.join(format!("volumes/{name}.json"));
    let mut object: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    object["status"] = conformance::unreadable_status();
    let new = dir.join("volumes/new");
    fs::write(&new, object.to_string()).unwrap();
    fs::rename(new, file).unwrap();
}

#[tokio::test]
async fn opening_removes_the_leftovers_of_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let made = store.create(volume("kept")).await.unwrap();
    drop(store);
    let volumes = dir.path().join("volumes");
    fs::write(volumes.join(".kept.tmp"), "{").unwrap();
    fs::write(volumes.join(".gone.prev"), "{}").unwrap();
    fs::write(volumes.join("notes.txt"), "mine").unwrap();
    let store = open(dir.path());
    assert_eq!(store.list().await.unwrap().objects, [made]);
    let mut left: Vec<_> = fs::read_dir(&volumes)
        .unwrap()
        .map(|e| e.unwrap().file_name())
        .collect();
    left.sort();
    assert_eq!(left, ["kept.json", "notes.txt"], "foreign files stay");
}

#[tokio::test]
async fn an_object_that_lost_its_data_in_a_power_cut_is_restored_as_last_synced() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let made = store.create(volume("cut")).await.unwrap();
    drop(store);
    let volumes = dir.path().join("volumes");
    fs::hard_link(volumes.join("cut.json"), volumes.join(".cut.prev")).unwrap();
    fs::write(volumes.join("new"), "").unwrap();
    fs::rename(volumes.join("new"), volumes.join("cut.json")).unwrap();
    let store = open(dir.path());
    assert_eq!(store.get("cut").await.unwrap(), Some(made));
    assert!(!volumes.join(".cut.prev").exists());
}

#[tokio::test]
async fn an_object_that_another_version_wrote_is_not_replaced_by_its_previous_state() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.create(volume("newer")).await.unwrap();
    drop(store);
    let volumes = dir.path().join("volumes");
    fs::hard_link(volumes.join("newer.json"), volumes.join(".newer.prev")).unwrap();
    spoil(dir.path(), "newer");
    let store = open(dir.path());
    assert_eq!(store.list().await.unwrap().unreadable, ["newer"]);
}

#[tokio::test]
async fn rule_04_an_object_that_cannot_be_opened_is_not_replaced_by_its_previous_state() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.create(volume("v")).await.unwrap();
    drop(store);
    let volumes = dir.path().join("volumes");
    let (newest, previous) = (volumes.join("v.json"), volumes.join(".v.prev"));
    fs::rename(&newest, &previous).unwrap();
    // open(2) fails with ELOOP. It could also be EIO or EMFILE.
    std::os::unix::fs::symlink("v.json", &newest).unwrap();
    let error = DirObjects::<Volume>::open(dir.path()).unwrap_err();
    assert!(matches!(error, Error::Io { call: "open", .. }), "{error}");
    assert!(previous.exists());
}

#[tokio::test]
async fn rule_04_no_previous_version_that_maps_a_removed_node_can_be_restored() {
    let dir = tempfile::tempdir().unwrap();
    let (files, to_sync) = Files::open(dir.path()).unwrap();
    let mut mapped = volume("fenced");
    mapped.status.mapped_initiators = vec![initiator("node0")];
    let held = files.lock("fenced").unwrap();
    files.write(&mapped, Durable::Now, &held).unwrap();
    let mut ready = mapped.clone();
    ready.status.observed_generation += 1;
    assert_eq!(durability(&mapped, &ready), Durable::Soon);
    files.write(&ready, Durable::Soon, &held).unwrap();
    let previous = dir.path().join("volumes/.fenced.prev");
    assert!(previous.exists(), "until the thread has synced");
    let mut unmapped = ready.clone();
    unmapped.status.mapped_initiators.clear();
    assert_eq!(durability(&ready, &unmapped), Durable::Now);
    files.write(&unmapped, Durable::Now, &held).unwrap();
    assert!(!previous.exists());
    drop(held);
    assert_eq!(to_sync.try_iter().collect::<Vec<_>>(), ["fenced"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_returns_before_it_is_synced_is_synced_soon_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut made = store.create(volume("v")).await.unwrap();
    made.status.was_ready = true;
    store.update_status(made).await.unwrap();
    // This link exists until the newest version is on the disk.
    let previous = dir.path().join("volumes/.v.prev");
    let synced = async {
        while previous.exists() {
            tokio::task::yield_now().await;
        }
    };
    let in_time = tokio::time::timeout(Duration::from_secs(5), synced).await;
    in_time.expect("the thread syncs by itself");
}

#[tokio::test]
async fn closing_the_store_syncs_everything() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for n in 0..50 {
        let mut made = store.create(volume(&format!("v{n}"))).await.unwrap();
        made.status.was_ready = true;
        store.update_status(made).await.unwrap();
    }
    drop(store);
    let left = fs::read_dir(dir.path().join("volumes")).unwrap();
    let left = left.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let unsynced: Vec<_> = left.filter(|name| name.ends_with(".prev")).collect();
    assert_eq!(unsynced, [""; 0]);
}

#[test]
fn syncing_an_object_removes_its_previous_version() {
    let dir = tempfile::tempdir().unwrap();
    let (files, _to_sync) = Files::open(dir.path()).unwrap();
    let held = files.lock("v").unwrap();
    files.write(&volume("v"), Durable::Now, &held).unwrap();
    files.write(&volume("v"), Durable::Soon, &held).unwrap();
    drop(held);
    files.sync("v").unwrap();
    assert!(!dir.path().join("volumes/.v.prev").exists());
    files.sync("vanished").unwrap();
}

#[tokio::test]
async fn the_error_for_a_damaged_file_names_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.create(volume("good")).await.unwrap();
    let bad = dir.path().join("volumes/bad.json");
    fs::write(&bad, "{\"metadata\":").unwrap();
    let text = store.get("bad").await.unwrap_err().to_string();
    assert!(
        text.starts_with("volume bad cannot be read") && text.contains("volumes/bad.json"),
        "{text}"
    );
    fs::copy(dir.path().join("volumes/good.json"), &bad).unwrap();
    assert!(
        store
            .get("bad")
            .await
            .unwrap_err()
            .to_string()
            .contains("metadata.name"),
        "a copied file is not an object"
    );
}

#[tokio::test]
async fn the_watch_ends_with_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut watch = store.watch(None);
    drop(store);
    let end = tokio::time::timeout(Duration::from_secs(10), watch.next())
        .await
        .expect("in time");
    assert!(end.is_none());
}
