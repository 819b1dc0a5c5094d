//! API calls for the channel between the controller and the nodes. They store the controllers' key, tell nodes where to connect, and
//! verify the nodes' tokens.

use std::net::{IpAddr, SocketAddr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::Method;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::KubeStore;
use super::api::{JSON, MERGE_PATCH, metadata_of, read, send, write};
use crate::model::DRIVER_NAME;
use crate::model::workload::PodRef;
use crate::store::{Error, TokenNode};

/// The name of the channel's Service, Secret and ConfigMap.
pub(super) const NAME: &str = "zvolt-channel";
/// The service account of the node plugin.
const NODE_ACCOUNT: &str = "zvolt-node";
/// The field of a TokenReview with the node to which the token's pod is bound.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// The field with the UID that this Node had when the token was made.
const NODE_UID: &str = "authentication.kubernetes.io/node-uid";
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";
const POD_UID: &str = "authentication.kubernetes.io/pod-uid";

impl KubeStore {
    /// The private key that all controllers share. If the Secret has no key yet, `offer` is stored in it. This is the only key that
    /// zvolt writes to the API. It is an exception to rule 11. The key also signs the nodes' tickets.
    pub async fn channel_key(&self, offer: &[u8]) -> Result<Zeroizing<Vec<u8>>, Error> {
        let path = self.channel_object("secrets");
        loop {
            let secret = read(&self.client, &path).await?;
            let stored = secret["data"]["key"].as_str().unwrap_or_default();
            if let Some(key) = BASE64.decode(stored).ok().filter(|key| !key.is_empty()) {
                return Ok(Zeroizing::new(key));
            }
            let change = json!({
                "metadata": {"resourceVersion": metadata_of(&secret, "resourceVersion")},
                "data": {"key": BASE64.encode(offer)},
            });
            match write(&self.client, Method::PATCH, &path, (MERGE_PATCH, &change)).await {
                // Another controller was faster.
                Err(Error::Refused { code: 409, .. }) => {}
                written => return written.map(|()| Zeroizing::new(offer.to_vec())),
            }
        }
    }

    /// Writes the Service's IP address and the public key to the ConfigMap, which kubelet mounts on the nodes as files. We publish the
    /// address and not a name, so that nodes do not need DNS.
    pub async fn publish_channel(&self, public_key: &str) -> Result<(), Error> {
        let path = self.channel_object("services");
        let address = address_of(&read(&self.client, &path).await?).ok_or(Error::Failed {
            verb: Method::GET.to_string(),
            path,
            problem: "the Service has no cluster IP, or no port".into(),
        })?;
        let path = self.channel_object("configmaps");
        let data = json!({"address": address.to_string(), "key": public_key});
        if read(&self.client, &path).await?["data"] == data {
            return Ok(());
        }
        let change = json!({"data": data});
        write(&self.client, Method::PATCH, &path, (MERGE_PATCH, &change)).await
    }

    /// Verifies the token of a node plugin, and returns its node. The inner error says why the token was rejected.
    pub async fn node_of_token(&self, token: &str) -> Result<Result<TokenNode, String>, Error> {
        let review = json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
            "spec": {"token": token, "audiences": [audience()]},
        });
        let path = "/apis/authentication.k8s.io/v1/tokenreviews";
        let answer: Value = send(&self.client, Method::POST, path, Some((JSON, &review))).await?;
        Ok(node_in_review(&answer["status"], &self.namespace))
    }

    /// Reads the UID of a Node; `None` if it is gone.
    pub async fn node_uid(&self, name: &str) -> Result<Option<String>, Error> {
        match read(&self.client, &format!("/api/v1/nodes/{name}")).await {
            Err(Error::Refused { code: 404, .. }) => Ok(None),
            node => Ok(Some(metadata_of(&node?, "uid").to_owned())),
        }
    }

    fn channel_object(&self, plural: &str) -> String {
        format!("/api/v1/namespaces/{}/{plural}/{NAME}", self.namespace)
    }
}

/// The audience of the nodes' tokens. A token for this audience gives no access to the API server itself.
fn audience() -> String {
    format!("{DRIVER_NAME}/channel")
}

fn address_of(service: &Value) -> Option<SocketAddr> {
    let address: IpAddr = service["spec"]["clusterIP"].as_str()?.parse().ok()?;
    let port = service["spec"]["ports"][0]["port"].as_u64()?;
    Some(SocketAddr::new(address, port.try_into().ok()?))
}

fn node_in_review(status: &Value, namespace: &str) -> Result<TokenNode, String> {
    let (user, audience) = (&status["user"], audience());
    let mut audiences = status["audiences"].as_array().into_iter().flatten();
    if status["error"]
        .as_str()
        .is_some_and(|error| error.contains("expired"))
    {
        return Err(
            "the token has expired: kubelet renews it by the node's clock, so check that clock"
                .into(),
        );
    }
    if status["authenticated"] != true || !audiences.any(|one| *one == audience) {
        return Err(format!(
            "the token is not valid, or not made for the audience {audience}"
        ));
    }
    if user["username"] != format!("system:serviceaccount:{namespace}:{NODE_ACCOUNT}") {
        return Err(format!(
            "the token is not one of service account {NODE_ACCOUNT} in namespace {namespace}"
        ));
    }
    let extra = |field: &str| user["extra"][field][0].as_str().map(str::to_owned);
    Ok(TokenNode {
        name: extra(NODE_NAME).ok_or("the token is not bound to a pod on a node")?,
        uid: extra(NODE_UID).unwrap_or_default(),
        pod: extra(POD_NAME)
            .zip(extra(POD_UID))
            .map(|(name, uid)| PodRef {
                namespace: namespace.to_owned(),
                name,
                uid,
            }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_needs_the_node_service_account_and_the_channel_audience() {
        let status = json!({
            "authenticated": true, "audiences": [audience()],
            "user": {"username": "system:serviceaccount:zvolt:zvolt-node", "extra": {NODE_NAME: ["a"], NODE_UID: ["1"]}},
        });
        let node = node_in_review(&status, "zvolt").unwrap();
        assert_eq!([node.name, node.uid], ["a", "1"]);
        assert!(node_in_review(&status, "other").is_err());
        let expired = json!({"error": "[invalid bearer token, service account token has expired]"});
        assert!(
            node_in_review(&expired, "zvolt")
                .unwrap_err()
                .contains("clock")
        );
        for (field, value) in [
            ("/authenticated", json!(false)),
            ("/audiences", json!(["https://kubernetes.default.svc"])),
            (
                "/user/username",
                json!("system:serviceaccount:zvolt:default"),
            ),
            ("/user/extra", json!({})),
        ] {
            let mut other = status.clone();
            *other.pointer_mut(field).unwrap() = value;
            assert!(node_in_review(&other, "zvolt").is_err(), "{other}");
        }
    }
}
