//! Renews and reads the Leases by which agents show that they are running.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime};

use http::Method;
use serde_json::{Value, json};

use super::KubeStore;
use super::api::{JSON, MERGE_PATCH, WRITE, name_of, read, send};
use crate::model::names;
use crate::store::agents::LEASE_DURATION;
use crate::store::connections::{self, Findings, Renewal};
use crate::store::{Error, time};

fn lease_name(node: &str) -> String {
    format!("zvolt-agent-{}", names::handle_of(node))
}

impl KubeStore {
    /// Renews the Lease of an agent once, and creates it if there is none.
    pub async fn renew_lease(&self, node: &str) -> Result<(), Error> {
        self.renew_with(node, None, WRITE).await.map(drop)
    }

    /// Checks that the API server would accept a renewal of an agent's Lease. Changes nothing.
    pub async fn check_lease(&self, node: &str) -> Result<(), Error> {
        let query = format!("{WRITE}&dryRun=All");
        self.renew_with(node, None, &query).await.map(drop)
    }

    /// Deletes the Lease of an agent, if it has one.
    pub async fn delete_lease(&self, node: &str) -> Result<(), Error> {
        let target = format!("{}/{}", self.leases_path(), lease_name(node));
        match send::<Value>(&self.client, Method::DELETE, &target, None).await {
            Err(Error::Refused { code: 404, .. }) => Ok(()),
            deleted => deleted.map(drop),
        }
    }

    /// Renews or creates the Lease, and returns its new state. A renewal includes the report of `findings`.
    pub(super) async fn renew_with(
        &self,
        node: &str,
        findings: Option<Findings>,
        query: &str,
    ) -> Result<Value, Error> {
        let (leases, name) = (self.leases_path(), lease_name(node));
        let renew_time = time::micros(SystemTime::now());
        let annotations = connections::annotations(findings.as_ref(), &renew_time, Instant::now());
        let spec = json!({
            "holderIdentity": node,
            "leaseDurationSeconds": LEASE_DURATION.as_secs(),
            "renewTime": renew_time,
        });
        let target = format!("{leases}/{name}?{query}");
        let change = json!({"metadata": {"annotations": annotations}, "spec": spec});
        match send(
            &self.client,
            Method::PATCH,
            &target,
            Some((MERGE_PATCH, &change)),
        )
        .await
        {
            Err(Error::Refused { code: 404, .. }) => {
                let lease = json!({
                    "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name}, "spec": spec,
                });
                let target = format!("{leases}?{query}");
                send(&self.client, Method::POST, &target, Some((JSON, &lease))).await
            }
            renewed => renewed,
        }
    }

    /// The time of each agent's last renewal, by the agent's own clock. The keys are node IDs.
    pub async fn renewals(&self) -> Result<BTreeMap<String, String>, Error> {
        let listed = read(&self.client, &self.leases_path()).await?;
        let leases = listed["items"].as_array().into_iter().flatten();
        Ok(leases.filter_map(renewal_in).collect())
    }

    /// Like `renewals`, but includes each agent's connection report.
    pub async fn connection_reports(&self) -> Result<BTreeMap<String, Renewal>, Error> {
        let listed = read(&self.client, &self.leases_path()).await?;
        let leases = listed["items"].as_array().into_iter().flatten();
        let reports = leases.filter_map(|lease| {
            let (host, time) = renewal_in(lease)?;
            let silences = connections::silences_in(lease);
            Some((host, Renewal { time, silences }))
        });
        Ok(reports.collect())
    }

    fn leases_path(&self) -> String {
        let namespace = &self.namespace;
        format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases")
    }
}

/// The node ID and the last renewal in the Lease of an agent; `None` for other Leases, such as those of the sidecars.
fn renewal_in(lease: &Value) -> Option<(String, String)> {
    let node = lease["spec"]["holderIdentity"].as_str()?;
    let renewal = lease["spec"]["renewTime"].as_str()?;
    (name_of(lease) == lease_name(node)).then(|| (node.to_owned(), renewal.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agents_lease_is_named_after_its_holder() {
        let lease = |name: &str| json!({"metadata": {"name": name}, "spec": {"holderIdentity": "a", "renewTime": "t"}});
        assert_eq!(
            renewal_in(&lease("zvolt-agent-a")),
            Some(("a".into(), "t".into()))
        );
        assert_eq!(renewal_in(&lease("zvolt-agent-b")), None);
        assert_eq!(renewal_in(&lease("external-attacher-leader")), None);
        assert_eq!(renewal_in(&json!({})), None);
    }
}
