//! Checks that the agent from the package can work in its cluster. An agent in a pod gets its credentials from kubelet, and needs no
//! such check.

use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::timeout;
use zvolt_kernel::preflight::Finding;

use super::machine::Machine;
use crate::cli::current_thread_runtime;
use crate::cli::options::host_name;
use crate::store::kube::{KubeStore, token_expiry};

/// The settings of `zvolt-agent.service`, below `/etc`.
const SETTINGS: &str = "zvolt/agent.env";
/// How long we wait for the API server.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How the agent's service reaches its cluster.
#[derive(Debug, PartialEq, Eq)]
struct Settings {
    namespace: String,
    kubeconfig: PathBuf,
    node_id: String,
}

impl Settings {
    /// Finds the settings in the text of an `EnvironmentFile`; `None` if the service is not set up.
    fn find(text: &str) -> Option<Self> {
        // The last assignment counts, and its value may be in quotes (systemd.exec(5)).
        let value = |name: &str| {
            let mut assignments = text.lines().filter_map(|line| line.split_once('='));
            let (_, value) = assignments.rfind(|(key, _)| key.trim() == name)?;
            Some(value.trim().trim_matches(['"', '\'']).to_owned())
        };
        Some(Self {
            namespace: value("ZVOLT_NAMESPACE")?,
            kubeconfig: value("ZVOLT_KUBECONFIG")?.into(),
            node_id: value("ZVOLT_NODE_ID").unwrap_or_else(host_name),
        })
    }
}

/// The fuzz target for the agent's settings: whatever the lines before it are, the last assignment counts.
#[cfg(debug_assertions)]
pub(crate) fn fuzz_settings(text: &str) {
    crate::serve::options::copies::fuzz(text);
    crate::cli::bench::io::fuzz(text);
    drop(Settings::find(text));
    let text = format!("{text}\n\nZVOLT_NAMESPACE=last\nZVOLT_KUBECONFIG=/file\n");
    assert!(Settings::find(&text).is_some_and(|found| found.namespace == "last"));
}

pub(super) fn findings(machine: &Machine) -> Vec<Finding> {
    let text = std::fs::read_to_string(machine.etc.join(SETTINGS)).unwrap_or_default();
    let Some(settings) = Settings::find(&text) else {
        return Vec::new();
    };
    let Ok(runtime) = current_thread_runtime() else {
        return Vec::new();
    };
    let file = &settings.kubeconfig;
    let expiry = runtime.block_on(token_expiry(file));
    let mut findings = Vec::from_iter(expiry.map(|at| expiring_token(file, at)));
    findings.extend(runtime.block_on(refused_access(&settings)));
    findings
}

fn expiring_token(kubeconfig: &Path, expiry: Timestamp) -> Finding {
    Finding::warning(
        "api.token",
        format!(
            "the token in {} is valid only until {expiry}",
            kubeconfig.display()
        ),
        "after that, the agent can neither create nor attach volumes, and fences no node",
        "add this host to the chart's agent.externalHosts, and use the token of its Secret",
    )
}

/// Tries to renew the agent's Lease in a dry run. That needs a valid token, the agent's rights, and the right name for this host.
async fn refused_access(settings: &Settings) -> Option<Finding> {
    let Settings {
        namespace,
        kubeconfig,
        node_id,
    } = settings;
    let attempt = async {
        let store = KubeStore::open(namespace, Some(kubeconfig)).await?;
        store.check_lease(node_id).await
    };
    let problem = match timeout(TIMEOUT, attempt).await {
        Ok(outcome) => outcome.err()?.to_string(),
        Err(_) => format!("no answer within {} s", TIMEOUT.as_secs()),
    };
    Some(Finding::fault(
        "api.access",
        format!("the agent of host {node_id} cannot write to the API server: {problem}"),
        "no volume of this host is created, attached or fenced, and after a boot none is exported",
        format!(
            "check the server and the token in {}\n\
             check that ZVOLT_NODE_ID in /etc/{SETTINGS} is the name in the chart's agent.externalHosts",
            kubeconfig.display()
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_as_systemd_reads_them() {
        let shipped = include_str!("../../../deploy/packages/settings/agent.env");
        assert_eq!(Settings::find(shipped), None);
        let added = "ZVOLT_NAMESPACE=old\n ZVOLT_NAMESPACE = zvolt \r\nZVOLT_KUBECONFIG=\"/etc/a #b\"\nZVOLT_NODE_ID='nas1'\n";
        let expected = Settings {
            namespace: "zvolt".into(),
            kubeconfig: "/etc/a #b".into(),
            node_id: "nas1".into(),
        };
        assert_eq!(Settings::find(&format!("{shipped}{added}")), Some(expected));
    }

    #[tokio::test]
    async fn a_missing_kubeconfig_is_a_fault_that_names_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let settings = Settings {
            namespace: "zvolt".into(),
            kubeconfig: folder.path().join("none.kubeconfig"),
            node_id: "nas1".into(),
        };
        let finding = refused_access(&settings).await.unwrap();
        assert_eq!(finding.check, "api.access");
        assert!(finding.problem.contains("none.kubeconfig"), "{finding:?}");
    }
}
