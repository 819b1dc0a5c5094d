//! What the channel gives to whom. The test's own client has the token of the DaemonSet's pod on storage0, where no driver runs.

use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status, Streaming};
use zvolt::channel::ticket::Claim;
use zvolt::channel::{NODE_ID_KEY, ServerKey, connect};
use zvolt_proto::access::FollowHosts;
use zvolt_proto::access::tickets_client::TicketsClient;
use zvolt_proto::channel::admissions_client::AdmissionsClient;
use zvolt_proto::channel::notice::State;
use zvolt_proto::channel::{Notice, Released};

use super::writer::start_writer;
use super::{
    A_WHILE, assert_stage_waits, assert_stays_with, new_claim, run, scenarios, wait_until_active,
    wait_until_ending,
};
use crate::claims::admissions::wait_until_fenced;
use crate::claims::fixture::Cluster;
use crate::claims::kubelet::{Pod, pod_object};
use crate::fixture::drivers::{channel_audience, channel_entries, pod_on, write_channel_files};
use crate::fixture::kubernetes::{NODES, create_node, delete_pod, in_release, token_of};
use crate::fixture::objects::{Objects, USERS};

/// The node for which the client speaks.
const OWN: &str = "storage0";
/// How long a notice may take that is due.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn a_node_gets_nothing_of_another_nodes_over_the_channel() {
    run(scenarios![
        a_node_learns_and_releases_only_its_own_admissions,
        only_the_token_of_a_nodes_own_pod_is_accepted,
        a_node_refuses_a_server_with_another_key,
        a_node_whose_token_is_rejected_gets_its_volume_with_the_spare_one,
    ]);
}

#[test]
fn closed_a_token_gets_tickets_only_for_the_node_object_that_it_was_made_for() {
    const NODE: &str = "spare";
    let cluster = Cluster::fresh(1);
    let objects = &cluster.objects;
    create_node(objects, NODE);
    let (pod, node) = (pod_on(objects, "node", NODE), format!("{NODES}/{NODE}"));
    let new_token = || token_of(objects, &pod, &[channel_audience(&pod).unwrap()]);
    let issuer = channel_entries(objects)[1].parse().unwrap();
    let address = (Ipv4Addr::LOCALHOST, cluster.replicas[0].channel_port()).into();
    let follow = |token: &str| {
        let mut request = Request::new(FollowHosts::default());
        let metadata = request.metadata_mut();
        metadata.insert_bin(NODE_ID_KEY, MetadataValue::from_bytes(NODE.as_bytes()));
        metadata.insert("authorization", format!("Bearer {token}").parse().unwrap());
        let answer = objects.run(async |_| {
            let connection = connect(address, &issuer).await.unwrap();
            TicketsClient::new(connection).follow(request).await
        });
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| status.code())
    };
    let old = new_token();
    let mut lists = follow(&old).unwrap();
    objects.delete_and_wait(&node);
    create_node(objects, NODE);
    let ended = async { while lists.message().await.unwrap().is_some() {} };
    objects
        .run(async |_| tokio::time::timeout(TIMEOUT, ended).await)
        .expect("the call ends with its Node");
    assert_eq!(follow(&old).err(), Some(Code::PermissionDenied));
    let deleted = &pod_on(objects, "node", NODE)["metadata"]["deletionTimestamp"];
    assert!(
        deleted.is_string(),
        "the pod with the old token is replaced"
    );

    let mut lists = follow(&new_token()).unwrap();
    let list = objects
        .run(async |_| lists.message().await)
        .unwrap()
        .unwrap();
    let (host, node) = (&list.hosts[0], objects.get(&node));
    let claim = Claim {
        node: NODE,
        member: node["metadata"]["uid"].as_str().unwrap(),
        host: &host.key.parse().unwrap(),
    };
    assert!(claim.is_proved_by(&host.ticket.as_ref().unwrap().value, &issuer));
}

/// A call of the channel.
struct Client {
    objects: Objects,
    releases: mpsc::UnboundedSender<Released>,
    notices: Streaming<Notice>,
}

impl Client {
    fn call(cluster: &Cluster, token: Option<&str>, node_id: &str) -> Result<Self, Status> {
        let [_, key] = channel_entries(&cluster.objects);
        let address = (Ipv4Addr::LOCALHOST, cluster.replicas[0].channel_port()).into();
        let (releases, outgoing) = mpsc::unbounded_channel();
        let mut request = Request::new(UnboundedReceiverStream::new(outgoing));
        let metadata = request.metadata_mut();
        metadata.insert_bin(NODE_ID_KEY, MetadataValue::from_bytes(node_id.as_bytes()));
        if let Some(token) = token {
            metadata.insert("authorization", format!("Bearer {token}").parse().unwrap());
        }
        let answer = cluster.objects.run(async |_| {
            let connection = connect(address, &key.parse().unwrap()).await.unwrap();
            AdmissionsClient::new(connection).follow(request).await
        });
        Ok(Self {
            objects: cluster.objects.clone(),
            releases,
            notices: answer?.into_inner(),
        })
    }

    /// The next notice, if one comes in this time.
    fn next(&mut self, time: Duration) -> Option<Notice> {
        let notices = &mut self.notices;
        let next = self
            .objects
            .run(async |_| tokio::time::timeout(time, notices.message()).await);
        Some(next.ok()?.unwrap().expect("the call goes on"))
    }

    /// Reads notices up to one whose state is not Waiting. All must be about this volume.
    fn next_decision(&mut self, handle: &str) -> Option<State> {
        loop {
            let notice = self.next(TIMEOUT).expect("a notice comes");
            assert_eq!(notice.volume, handle, "{notice:?}");
            if !matches!(notice.state, Some(State::Waiting(_))) {
                return notice.state;
            }
        }
    }

    fn release(&self, handle: &str, id: &str) {
        let [volume, id] = [handle, id].map(str::to_owned);
        self.releases
            .send(Released {
                volume,
                id,
                ..Released::default()
            })
            .unwrap();
    }
}

/// The audience of the nodes' tokens, and the token that the driver on [`OWN`] would have.
fn own_token(objects: &Objects) -> (String, String) {
    let pod = pod_on(objects, "node", OWN);
    let audience = channel_audience(&pod).unwrap();
    (audience.into(), token_of(objects, &pod, &[audience]))
}

fn a_node_learns_and_releases_only_its_own_admissions(cluster: &mut Cluster) {
    let objects = &cluster.objects;
    let volumes = ["active", "ending", "unused", "own"].map(|name| new_claim(cluster, name));
    let [active, ending] = ["active", "ending"].map(|claim| Pod::run(cluster, claim, "node0"));
    let writer = start_writer(&ending);
    let mut client = Client::call(cluster, Some(&own_token(objects).1), OWN).unwrap();
    ending.remove_object();
    let ids = (wait_until_active(&active), wait_until_ending(&ending));
    assert_eq!(client.next(A_WHILE), None, "it has no pod");

    // A pod that waits for another node's volume does not get that node's publish context either.
    let waiting = Pod::placed(cluster, "waiting", "ending", OWN);
    let mut notices = vec![client.next(TIMEOUT).expect("a notice comes")];
    client.release(&active.volume.handle, &ids.0);
    client.release(&ending.volume.handle, &ids.1);
    notices.extend(std::iter::from_fn(|| client.next(A_WHILE)));
    for notice in notices {
        assert_eq!(notice.volume, ending.volume.handle);
        assert!(
            matches!(notice.state, Some(State::Waiting(_))),
            "{notice:?}"
        );
    }
    assert_eq!(
        (wait_until_active(&active), wait_until_ending(&ending)),
        ids
    );
    writer.finish().unwrap();
    waiting.remove_object();
    assert_eq!(client.next_decision(&ending.volume.handle), None);

    let own = Pod::placed(cluster, "own", "own", OWN);
    let handle = &own.volume.handle;
    let Some(State::Admitted(admitted)) = client.next_decision(handle) else {
        panic!("the node is not admitted to its own volume");
    };
    // Its word counts only for an admission that is ending, and is not kept for later.
    client.release(handle, &admitted.id);
    assert_stays_with(objects, &own.volume, &[OWN], A_WHILE);
    own.remove_object();
    let Some(State::Ending(end)) = client.next_decision(handle) else {
        panic!("the admission does not end");
    };
    client.release(handle, &ids.1);
    assert_stays_with(objects, &own.volume, &[OWN], A_WHILE);
    client.release(handle, &end.id);
    wait_until_fenced(objects, handle, OWN);

    ending.unmount();
    active.stop();
    for volume in &volumes {
        objects.delete_claim(volume);
    }
}

fn only_the_token_of_a_nodes_own_pod_is_accepted(cluster: &mut Cluster) {
    let objects = &cluster.objects;
    let (audience, valid) = own_token(objects);
    let request_token = |accounts: &str, bound_to: Value| {
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
            "spec": {"audiences": [audience], "boundObjectRef": bound_to},
        });
        let answer = objects.create(&format!("{accounts}/zvolt-node/token"), &request);
        answer["status"]["token"].as_str().unwrap().to_owned()
    };
    // Any user can make an account of this name in a namespace of their own, and run a pod with it.
    let accounts = format!("{USERS}/serviceaccounts");
    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "zvolt-node"}});
    objects.create(&accounts, &account);
    let mut pod = pod_object("namesake", "none", None);
    pod["spec"]["nodeName"] = OWN.into();
    pod["spec"]["serviceAccountName"] = "zvolt-node".into();
    objects.create(&format!("{USERS}/pods"), &pod);
    let namesake = request_token(
        &accounts,
        json!({"apiVersion": "v1", "kind": "Pod", "name": "namesake"}),
    );

    let of_agent = token_of(objects, &pod_on(objects, "agent", OWN), &[&audience]);
    let for_the_api = token_of(objects, &pod_on(objects, "node", OWN), &[]);
    let without_pod = request_token(&in_release("/api/v1", "serviceaccounts"), Value::Null);
    let refusal = |token, node_id| {
        Client::call(cluster, token, node_id)
            .err()
            .map(|e| e.code())
    };
    for (what, token) in [
        ("none", None),
        ("no token at all", Some("a.b.c")),
        ("of another account", Some(&of_agent)),
        ("of another namespace", Some(&namesake)),
        ("for another audience", Some(&for_the_api)),
        ("of no node", Some(&without_pod)),
    ] {
        assert_eq!(refusal(token, OWN), Some(Code::Unauthenticated), "{what}");
    }
    assert_eq!(refusal(Some(&valid), "node0"), Some(Code::PermissionDenied));
    assert_eq!(refusal(Some(&valid), OWN), None);
    delete_pod(objects, "namesake");
    objects.delete(&format!("{accounts}/zvolt-node"));
}

fn a_node_refuses_a_server_with_another_key(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "keyed");
    let driver = &cluster.drivers["node1"];
    let other = ServerKey::generate().unwrap().public().to_string();
    write_channel_files(driver.vm(), &[("key", other)]);
    driver.stop().unwrap();
    driver.start().unwrap();
    let pod = Pod::placed(cluster, "keyed", "keyed", "node1");
    assert_stage_waits(&pod);
    assert_stays_with(&cluster.objects, &volume, &[], A_WHILE);
    let log = driver.log().unwrap();
    assert!(log.contains("another key"), "{log}");

    // As kubelet does when the ConfigMap changes. The driver runs on.
    let [_, key] = channel_entries(&cluster.objects);
    write_channel_files(driver.vm(), &[("key", key)]);
    pod.mount();
    pod.stop();
    cluster.objects.delete_claim(&volume);
}

fn a_node_whose_token_is_rejected_gets_its_volume_with_the_spare_one(cluster: &mut Cluster) {
    let volume = new_claim(cluster, "spare");
    let objects = &cluster.objects;
    let driver = &cluster.drivers["node1"];
    let own = pod_on(objects, "node", "node1");
    // No token expires in less than ten minutes, so this one is for another audience.
    let rejected = token_of(objects, &own, &["other"]);
    write_channel_files(
        driver.vm(),
        &[("token", rejected.clone()), ("spare-token", rejected)],
    );
    driver.stop().unwrap();
    driver.start().unwrap();
    let pod = Pod::placed(cluster, "spare", "spare", "node1");
    assert_stage_waits(&pod);

    let valid = token_of(objects, &own, &[channel_audience(&own).unwrap()]);
    write_channel_files(driver.vm(), &[("spare-token", valid)]);
    pod.mount();
    pod.stop();
    objects.delete_claim(&volume);
}
