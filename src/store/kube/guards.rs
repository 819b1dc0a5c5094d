//! Keeps the [guards](crate::model::guards) of the storage hosts. They are made from a PodTemplate of the chart, and go with it.

use std::collections::BTreeSet;
use std::time::Duration;

use http::Method;
use serde_json::{Value, json};
use tokio::sync::watch::Sender;
use tokio::time::{Instant, sleep_until};

use super::KubeStore;
use super::api::{self, Detail, JSON, metadata_of, name_of};
use super::objects::Parsed;
use crate::model::event;
use crate::model::forgotten::Forgettable as _;
use crate::model::guards::{Guard, State, Step, plan};
use crate::model::snapshot::Snapshot;
use crate::model::volume::Volume;
use crate::store::{Error, Mirrored, Store as _, time};

/// The pause after a write. A kubelet that shuts down rejects each new pod at once.
const PAUSE: Duration = Duration::from_secs(2);
/// The pause after a failed write.
const RETRY: Duration = Duration::from_secs(15);
/// The status codes with which the API server only asks for another try.
const OVERLOADED: [u16; 2] = [429, 503];
/// The annotation with the version of a guard's template.
const VERSION: &str = "zfs.csi.randomvariable.co.uk/template";

#[derive(Default)]
struct Mirrors {
    template: Sender<Mirrored<Value>>,
    guards: Sender<Mirrored<Guard>>,
    /// The UIDs of all Nodes. A host beside the cluster has none.
    nodes: Sender<Mirrored<String>>,
    cordoned: Sender<Mirrored<String>>,
    /// The hosts on which each object has data.
    volumes: Sender<Mirrored<Vec<String>>>,
    snapshots: Sender<Mirrored<Vec<String>>>,
}

/// What follows from the mirrors.
#[derive(Default)]
struct Due {
    template: Value,
    steps: Vec<Step>,
    /// The names and UIDs of the cordoned Nodes with data.
    cordoned: BTreeSet<(String, String)>,
}

impl Mirrors {
    /// `None` until all lists were read, and without a template.
    fn due(&self) -> Option<Due> {
        let template = self.template.borrow().as_ref()?.values().next()?.clone();
        let volumes = self.volumes.borrow();
        let snapshots = self.snapshots.borrow();
        let nodes = self.nodes.borrow();
        let nodes = nodes.as_ref()?;
        let hosts = volumes
            .as_ref()?
            .values()
            .chain(snapshots.as_ref()?.values())
            .flatten();
        let hosts = BTreeSet::from_iter(
            hosts
                .map(String::as_str)
                .filter(|host| nodes.contains_key(*host)),
        );
        let cordoned = self.cordoned.borrow().clone()?.into_iter();
        Some(Due {
            steps: plan(
                &hosts,
                self.guards.borrow().as_ref()?,
                &version_of(&template),
            ),
            cordoned: cordoned
                .filter(|(node, _)| hosts.contains(node.as_str()))
                .collect(),
            template,
        })
    }

    /// The UID of a Node, unless it has a guard. An outdated one protects it too.
    fn uid_if_unguarded(&self, node: &str) -> Option<String> {
        let protects = |guard: &Guard| guard.node == node && guard.state == State::Active;
        if self.guards.borrow().as_ref()?.values().any(protects) {
            return None;
        }
        self.nodes.borrow().as_ref()?.get(node).cloned()
    }

    /// Ends with the first change after this call.
    fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut template = self.template.subscribe();
        let mut guards = self.guards.subscribe();
        let mut nodes = self.nodes.subscribe();
        let mut cordoned = self.cordoned.subscribe();
        let mut volumes = self.volumes.subscribe();
        let mut snapshots = self.snapshots.subscribe();
        async move {
            tokio::select! {
                _ = template.changed() => {}
                _ = guards.changed() => {}
                _ = nodes.changed() => {}
                _ = cordoned.changed() => {}
                _ = volumes.changed() => {}
                _ = snapshots.changed() => {}
            }
        }
    }
}

impl KubeStore {
    /// Keeps a pod of this PodTemplate on each storage host with data, for as long as the future runs.
    pub async fn guard_hosts(&self, template: &str) {
        let namespace = &self.namespace;
        let core = format!("/api/v1/namespaces/{namespace}");
        let template = format!("{core}/podtemplates?fieldSelector=metadata.name%3D{template}&");
        let guards = format!(
            "{core}/pods?labelSelector=app.kubernetes.io/name%3Dzvolt,app.kubernetes.io/component%3Dguard&"
        );
        let cordoned = "/api/v1/nodes?fieldSelector=spec.unschedulable%3Dtrue&";
        let uid_of = |node: &Value| metadata_of(node, "uid").to_owned();
        let all = Mirrors::default();
        tokio::join!(
            self.mirror(&template, Detail::Whole, Value::clone, &all.template),
            self.mirror(&guards, Detail::Whole, guard_of, &all.guards),
            self.mirror_node_uids(&all.nodes),
            self.mirror(cordoned, Detail::Metadata, uid_of, &all.cordoned),
            self.volumes.mirror(hosts_of_volume, &all.volumes),
            self.snapshots.mirror(hosts_of_snapshot, &all.snapshots),
            self.keep_guards(&all),
        );
    }

    async fn keep_guards(&self, mirrors: &Mirrors) {
        let mut reported = BTreeSet::new();
        loop {
            let changed = mirrors.changed();
            let due = mirrors.due().unwrap_or_default();
            for (node, uid) in due.cordoned.difference(&reported) {
                self.publish_event(event::host_cordoned(node, uid, &self.namespace));
            }
            reported = due.cordoned;
            if due.steps.is_empty() {
                changed.await;
                continue;
            }
            let mut pause = PAUSE;
            for step in &due.steps {
                match self.write_guard(step, &due.template).await {
                    // Another controller was faster.
                    Ok(())
                    | Err(Error::Refused {
                        code: 404 | 409, ..
                    }) => {}
                    Err(error) => {
                        tracing::warn!(%error, ?step, "the guard of a storage host was not written: this is tried again");
                        pause = RETRY;
                        if let Step::Create { node, .. } = step
                            && let Error::Refused { code, message, .. } = &error
                            && !OVERLOADED.contains(code)
                            && let Some(uid) = mirrors.uid_if_unguarded(node)
                        {
                            self.publish_event(event::host_unguarded(node, &uid, message));
                        }
                    }
                }
            }
            sleep_until(Instant::now() + pause).await;
        }
    }

    async fn write_guard(&self, step: &Step, template: &Value) -> Result<(), Error> {
        let pods = format!("/api/v1/namespaces/{}/pods", self.namespace);
        match step {
            Step::Create { name, node } => {
                self.create_at(&pods, &pod_of(template, name, node)).await
            }
            Step::Delete { name, uid } => {
                let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": uid}});
                api::send::<Value>(
                    &self.client,
                    Method::DELETE,
                    &format!("{pods}/{name}"),
                    Some((JSON, &options)),
                )
                .await
                .map(drop)
            }
        }
    }
}

fn version_of(template: &Value) -> String {
    format!(
        "{}/{}",
        metadata_of(template, "uid"),
        template["metadata"]["generation"]
    )
}

fn pod_of(template: &Value, name: &str, node: &str) -> Value {
    let mut pod = template["template"].clone();
    pod["apiVersion"] = "v1".into();
    pod["kind"] = "Pod".into();
    pod["metadata"]["name"] = name.into();
    pod["metadata"]["annotations"][VERSION] = version_of(template).into();
    // Without a controlling owner, `kubectl drain` would ask for --force.
    pod["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "v1", "kind": "PodTemplate", "name": name_of(template), "uid": metadata_of(template, "uid"), "controller": true,
    }]);
    // This passes the scheduler by, so a cordoned node gets its guard back.
    pod["spec"]["nodeName"] = node.into();
    pod
}

fn guard_of(pod: &Value) -> Guard {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Guard {
        uid: metadata_of(pod, "uid").to_owned(),
        node: text(&pod["spec"]["nodeName"]),
        version: text(&pod["metadata"]["annotations"][VERSION]),
        state: match pod["status"]["phase"].as_str() {
            _ if !metadata_of(pod, "deletionTimestamp").is_empty() => State::Terminating,
            Some("Succeeded" | "Failed") => State::Ended,
            _ => State::Active,
        },
    }
}

/// A volume has no data while it is being created. A guard that started then would only slow down the first volume of its host.
fn hosts_of_volume(volume: &Parsed<Volume>) -> Vec<String> {
    let volume = match volume {
        Ok(volume) => volume,
        Err(json) => return hosts_of_unreadable(json),
    };
    let metadata = &volume.metadata;
    if !volume.status.was_ready && time::is_as_requested(metadata) && !metadata.had_data() {
        return Vec::new();
    }
    let owner = (!volume.is_forgotten()).then_some(&volume.spec.owner_node);
    let copies = volume.status.copies.iter().map(|copy| &copy.place.node);
    copies.chain(owner).cloned().collect()
}

fn hosts_of_snapshot(snapshot: &Parsed<Snapshot>) -> Vec<String> {
    match snapshot {
        Ok(snapshot) if snapshot.is_forgotten() => Vec::new(),
        Ok(snapshot) => vec![snapshot.spec.owner_node.clone()],
        Err(json) => hosts_of_unreadable(json),
    }
}

fn hosts_of_unreadable(object: &Value) -> Vec<String> {
    let copies = object["status"]["copies"].as_array().into_iter().flatten();
    let hosts = copies
        .map(|copy| &copy["node"])
        .chain([&object["spec"]["ownerNode"]]);
    hosts.filter_map(Value::as_str).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::copies::CopyStatus;
    use crate::store::conformance::volume;

    #[test]
    fn a_volume_counts_unless_it_is_known_to_be_new() {
        let counts = |change: fn(&mut Volume)| {
            let mut volume = volume("v");
            volume.metadata.creation_timestamp = "2026-01-01T00:00:01Z".into();
            volume.metadata.annotations.requested_at = Some("2026-01-01T00:00:00Z".into());
            change(&mut volume);
            !hosts_of_volume(&Ok(volume.into())).is_empty()
        };
        assert!(!counts(|_| ()));
        assert!(counts(|ready| ready.status.was_ready = true));
        assert!(counts(|adopted| adopted
            .metadata
            .annotations
            .requested_at = None));
        assert!(counts(
            |marked| marked.metadata.annotations.had_data = Some("7".into())
        ));
        assert!(counts(
            |restored| restored.metadata.creation_timestamp = "2026-01-02T00:00:00Z".into()
        ));
    }

    #[test]
    fn a_forgotten_volume_has_data_only_where_its_copies_are() {
        let mut volume = volume("v");
        volume.spec.owner_node = "a".into();
        let mut copy = CopyStatus::default();
        copy.place.node = "b".into();
        volume.status.copies.push(copy);
        assert_eq!(hosts_of_volume(&Ok(volume.clone().into())), ["b", "a"]);
        assert_eq!(hosts_of_volume(&Err(json!(volume).into())), ["b", "a"]);
        volume.metadata.annotations.forgotten = Some(volume.forgotten_mark());
        assert_eq!(hosts_of_volume(&Ok(volume.into())), ["b"]);
    }
}
