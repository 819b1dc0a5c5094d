//! Lists, single volumes and snapshots, and ValidateVolumeCapabilities.

use super::super::page::{Entries, Page};
use super::answers::validate as validate_request;
use super::*;
use crate::controller::snapshots::Filter;

fn page(max_entries: i32, token: &str, entries: Entries) -> Page {
    Page::new(max_entries, token, entries).unwrap()
}

impl Cluster {
    async fn snapshots(&self, volume: Option<&str>, snapshot: Option<&str>) -> Vec<String> {
        let filter = Filter {
            volume: volume.map(str::to_owned),
            snapshot: snapshot.map(str::to_owned),
        };
        let page = page(0, "", Entries::Snapshots);
        let answer = answers::list_snapshots(&self.controller, filter, page, deadline()).await;
        let entries = answer.unwrap().entries.into_iter();
        entries.map(|e| e.snapshot.unwrap().snapshot_id).collect()
    }
}

#[tokio::test]
async fn volumes_are_listed_in_pages_with_their_published_nodes() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    for name in ["pvc-2", "pvc-3"] {
        cluster
            .create(&request_with(|r| r.name = name.into()))
            .await
            .unwrap();
    }
    cluster.publish("node0").await.unwrap();
    let list = async |max_entries, token: &str| {
        let page = page(max_entries, token, Entries::Volumes);
        answers::list(&cluster.controller, page, deadline())
            .await
            .unwrap()
    };
    let first = list(2, "").await;
    let ids = |answer: &csi::ListVolumesResponse| -> Vec<String> {
        let volumes = answer.entries.iter().map(|e| e.volume.clone().unwrap());
        volumes.map(|v| v.volume_id).collect()
    };
    assert_eq!(ids(&first), ["pvc-1", "pvc-2"]);
    let nodes = |entry: &csi::list_volumes_response::Entry| {
        entry.status.clone().unwrap().published_node_ids
    };
    assert_eq!(nodes(&first.entries[0]), ["node0"]);
    assert_eq!(nodes(&first.entries[1]), [""; 0]);
    cluster.delete("pvc-2").await.unwrap();
    let rest = list(2, &first.next_token).await;
    assert_eq!(
        (ids(&rest), rest.next_token.as_str()),
        (vec!["pvc-3".to_owned()], ""),
        "the last entry of the first page is gone, and no other is skipped"
    );
    let one = answers::get(&cluster.controller, "pvc-1", deadline())
        .await
        .unwrap();
    assert_eq!(one.volume, first.entries[0].volume);
    assert_eq!(one.status.unwrap().published_node_ids, ["node0"]);
    assert_refused(
        answers::get(&cluster.controller, "pvc-2", deadline()).await,
        ErrorKind::NotFound,
        "pvc-2",
    );
}

#[tokio::test]
async fn snapshots_are_listed_by_volume_and_by_id() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster
        .create(&request_with(|r| r.name = "pvc-2".into()))
        .await
        .unwrap();
    cluster.snapshot("b", "pvc-1").await.unwrap();
    cluster.snapshot("a", "pvc-2").await.unwrap();
    cluster.snapshot("c", "pvc-2").await.unwrap();
    assert_eq!(
        cluster.snapshots(None, None).await,
        ["pvc-2@a", "pvc-1@b", "pvc-2@c"]
    );
    assert_eq!(
        cluster.snapshots(Some("pvc-2"), None).await,
        ["pvc-2@a", "pvc-2@c"]
    );
    assert_eq!(cluster.snapshots(None, Some("pvc-1@b")).await, ["pvc-1@b"]);
    let none = [""; 0];
    for (volume, snapshot) in [
        (Some("pvc-9"), None),
        (Some("pvc-2"), Some("pvc-1@b")),
        (None, Some("pvc-2@b")),
        (None, Some("none-exist-id")),
        (None, Some("pvc-1@none")),
    ] {
        assert_eq!(cluster.snapshots(volume, snapshot).await, none);
    }
    let controller = &cluster.controller;
    let first = answers::list_snapshots(
        controller,
        Filter::default(),
        page(2, "", Entries::Snapshots),
        deadline(),
    )
    .await
    .unwrap();
    let next = page(2, &first.next_token, Entries::Snapshots);
    let rest = answers::list_snapshots(controller, Filter::default(), next, deadline())
        .await
        .unwrap();
    assert_eq!((first.entries.len(), rest.entries.len()), (2, 1));
    assert_eq!(rest.next_token, "");
    for id in ["none-exist-id", "pvc-2@b", "pvc-1@none"] {
        assert_refused(
            answers::get_snapshot(controller, id, deadline()).await,
            ErrorKind::NotFound,
            id,
        );
    }
}

#[tokio::test]
async fn a_pending_snapshot_is_found_by_id_but_not_listed() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster.create_default().await;
    cluster.set_agent(Agent::Silent);
    let timed_out = cluster.snapshot_by("s", "pvc-1", short_deadline()).await;
    assert_refused(timed_out, ErrorKind::DeadlineExceeded, "snapshot s");
    assert_eq!(cluster.snapshots(None, None).await, [""; 0]);
    let pending = answers::get_snapshot(&cluster.controller, "pvc-1@s", deadline()).await;
    let pending = pending.unwrap().snapshot.unwrap();
    assert!(!pending.ready_to_use && pending.creation_time.is_some());
    assert_eq!(pending.size_bytes, 0);
}

fn validate(
    volume: &Volume,
    change: impl Fn(&mut csi::ValidateVolumeCapabilitiesRequest),
) -> Result<(), String> {
    let mut request = csi::ValidateVolumeCapabilitiesRequest {
        volume_id: "pvc-1".into(),
        volume_capabilities: vec![mount(Mode::SingleNodeWriter)],
        ..Default::default()
    };
    change(&mut request);
    let answer = validate_request(&request, volume);
    match answer.confirmed {
        Some(confirmed) => {
            assert_eq!(confirmed.volume_capabilities, request.volume_capabilities);
            Ok(())
        }
        None => Err(answer.message),
    }
}

#[tokio::test]
async fn validation_confirms_matching_requests_and_explains_mismatches() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster
        .create(&request_with_parameter("compression", "lz4"))
        .await
        .unwrap();
    let volume = cluster.volume().await.unwrap();
    for mode in [
        Mode::SingleNodeWriter,
        Mode::SingleNodeReaderOnly,
        Mode::SingleNodeSingleWriter,
        Mode::SingleNodeMultiWriter,
        Mode::MultiNodeReaderOnly,
    ] {
        let fine = validate(&volume, |r| r.volume_capabilities = vec![mount(mode)]);
        assert_eq!(fine, Ok(()), "{mode:?}");
    }
    let parameter = |key: &str, value: &str| {
        let given = [("pool", "tank"), (key, value)];
        let given = given.map(|(key, value)| (key.to_owned(), value.to_owned()));
        validate(&volume, |r| r.parameters = given.clone().into())
    };
    let mutable = |key: &str, value: &str| {
        let given = [(key.to_owned(), value.to_owned())];
        validate(&volume, |r| r.mutable_parameters = given.clone().into())
    };
    for fine in [
        parameter("compression", "lz4"),
        parameter("fsType", "ext4"),
        parameter("pool", "other,tank"),
        mutable("compression", "lz4"),
        mutable("refreservation", "none"),
    ] {
        assert_eq!(fine, Ok(()));
    }
    for (wrong, word) in [
        (parameter("compression", "zstd"), "lz4"),
        (parameter("sync", "always"), "properties"),
        (parameter("fsType", "xfs"), "ext4"),
        (parameter("pool", "other"), "tank"),
        (parameter("volBlockSize", "8k"), "16k"),
        (parameter("reclaimPolicy", "Retain"), "Delete"),
        (parameter("colour", "blue"), "colour"),
        (mutable("sync", "always"), "properties"),
        (
            validate(&volume, |r| {
                r.volume_capabilities = vec![block(Mode::SingleNodeWriter)];
            }),
            "filesystem",
        ),
        (
            validate(&volume, |r| {
                r.volume_capabilities = vec![mount(Mode::MultiNodeMultiWriter)];
            }),
            "raw block",
        ),
    ] {
        let message = wrong.unwrap_err();
        assert!(message.contains(word), "{word} is missing from {message}");
    }
}
