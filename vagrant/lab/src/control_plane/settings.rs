//! The files and the command lines of etcd and kube-apiserver.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use zvolt_support::command::killed_with_parent;
use zvolt_support::host::free_port;

use super::{API_SERVER, ETCD, certificate_file, kubeconfig, kubeconfig_file, nodes_socket};

/// The users. The audit log tells the requests of the tests from those of the store that they test.
pub(super) const USERS: [&str; 2] = ["tests", "store"];

pub(crate) struct Settings {
    programs: PathBuf,
    pub(crate) data: PathBuf,
    pub(super) etcd_port: u16,
    peer_port: u16,
    pub(crate) api_port: u16,
}

/// These tokens open a server on loopback that ends with the tests, or with the lab.
pub(crate) fn token_of(user: &str) -> String {
    format!("token-of-{user}")
}

impl Settings {
    /// Chooses free ports, and writes the servers' files into `data`.
    pub(crate) fn write(programs: PathBuf, data: PathBuf) -> Result<Self> {
        let settings = Self {
            programs,
            data,
            etcd_port: free_port()?,
            peer_port: free_port()?,
            api_port: free_port()?,
        };
        settings.write_files()?;
        Ok(settings)
    }

    /// The API server reads its users only when it starts.
    pub(crate) fn add_user(&self, user: &str, group: &str) -> Result<()> {
        let file = self.data.join("tokens.csv");
        let mut file = File::options().create(true).append(true).open(file)?;
        Ok(writeln!(file, "{},{user},{user},{group}", token_of(user))?)
    }

    /// The API server's own key, which also signs the tokens of service accounts.
    pub(crate) fn key(&self) -> PathBuf {
        self.data.join("certs/apiserver.key")
    }

    fn write_files(&self) -> Result<()> {
        let policy = serde_json::json!({
            "apiVersion": "audit.k8s.io/v1", "kind": "Policy",
            "omitStages": ["RequestReceived"], "rules": [{"level": "Metadata"}],
        });
        fs::write(self.data.join("audit.json"), policy.to_string())?;
        let egress = serde_json::json!({
            "apiVersion": "apiserver.k8s.io/v1beta1", "kind": "EgressSelectorConfiguration",
            "egressSelections": [{"name": "cluster", "connection": {
                "proxyProtocol": "HTTPConnect",
                "transport": {"uds": {"udsName": nodes_socket(&self.data)}},
            }}],
        });
        fs::write(self.data.join("egress.json"), egress.to_string())?;
        for user in USERS {
            self.add_user(user, "system:masters")?;
            let certificate = certificate_file(&self.data);
            let text = kubeconfig(self.api_port, &certificate, &token_of(user));
            fs::write(kubeconfig_file(&self.data, user), text)?;
        }
        Ok(())
    }

    pub(crate) fn etcd(&self) -> Command {
        let client = format!("http://127.0.0.1:{}", self.etcd_port);
        let peer = format!("http://127.0.0.1:{}", self.peer_port);
        let mut command = self.command(ETCD);
        command.arg("--data-dir").arg(self.data.join("etcd"));
        command.args(["--listen-client-urls", &client]);
        command.args(["--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer]);
        command.args(["--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &format!("default={peer}")]);
        // Its data ends with the tests.
        command.arg("--unsafe-no-fsync");
        command
    }

    pub(crate) fn api_server(&self) -> Command {
        let mut command = self.command(API_SERVER);
        command
            .arg(format!(
                "--etcd-servers=http://127.0.0.1:{}",
                self.etcd_port
            ))
            .args(["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1"])
            .arg(format!("--secure-port={}", self.api_port))
            .arg("--authorization-mode=RBAC")
            // In MB. At 100, the default, the server would start a new audit log, and the tests count the requests in this one.
            .arg("--audit-log-maxsize=100000")
            // kubeadm sets this, too.
            .arg("--allow-privileged=true")
            .arg("--service-account-issuer=https://kubernetes.default.svc")
            .arg("--service-cluster-ip-range=10.0.0.0/24");
        for (option, path) in [
            ("--cert-dir", self.data.join("certs")),
            ("--token-auth-file", self.data.join("tokens.csv")),
            ("--service-account-key-file", self.key()),
            ("--service-account-signing-key-file", self.key()),
            (
                "--egress-selector-config-file",
                self.data.join("egress.json"),
            ),
            ("--audit-policy-file", self.data.join("audit.json")),
            ("--audit-log-path", self.data.join("audit.log")),
        ] {
            command.arg(format!("{option}={}", path.display()));
        }
        command
    }

    fn command(&self, program: &str) -> Command {
        killed_with_parent(self.programs.join(program))
    }
}
