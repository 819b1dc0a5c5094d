//! The processes of etcd and kube-apiserver.

use std::fs::{self, OpenOptions};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use zvolt_support::command::{killed_with_parent, last_lines};
use zvolt_support::host::free_port;

use super::{
    API_SERVER, Action, ETCD, Request, certificate_file, kubeconfig, kubeconfig_file, nodes_socket,
};

/// How long each server may take until it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// The users. The audit log tells the requests of the tests from those of the store that they test.
const USERS: [&str; 2] = ["tests", "store"];

/// Whether the API server of a kubeconfig file is ready.
type IsReady = Box<dyn Fn(&Path) -> bool + Send>;

pub(super) struct Servers {
    programs: PathBuf,
    data: PathBuf,
    is_ready: IsReady,
    etcd_port: u16,
    peer_port: u16,
    api_port: u16,
    etcd: Option<Child>,
    api_server: Option<Child>,
}

impl Servers {
    /// Prepares the servers' files, and starts nothing yet.
    pub(super) fn new(programs: PathBuf, data: PathBuf, is_ready: IsReady) -> Result<Self> {
        let servers = Self {
            programs,
            data,
            is_ready,
            etcd_port: free_port()?,
            peer_port: free_port()?,
            api_port: free_port()?,
            etcd: None,
            api_server: None,
        };
        servers.write_files()?;
        Ok(servers)
    }

    pub(super) fn data(&self) -> &Path {
        &self.data
    }

    pub(super) fn api_port(&self) -> u16 {
        self.api_port
    }

    fn write_files(&self) -> Result<()> {
        // These tokens open a server on loopback that ends with the tests.
        let token = |user: &str| format!("token-of-{user}");
        let tokens: String = USERS
            .iter()
            .map(|user| format!("{},{user},{user},system:masters\n", token(user)))
            .collect();
        fs::write(self.data.join("tokens.csv"), tokens)?;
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
            let certificate = certificate_file(&self.data);
            let text = kubeconfig(self.api_port, &certificate, &token(user));
            fs::write(kubeconfig_file(&self.data, user), text)?;
        }
        Ok(())
    }

    /// Answers requests until the control plane is dropped, and then ends the servers.
    pub(super) fn serve(mut self, requests: &Receiver<Request>) {
        while let Ok(Request(action, answer)) = requests.recv() {
            let outcome = match action {
                Action::Start => self.start(),
                Action::KillApiServer => self.kill_api_server(),
            };
            let _ = answer.send(outcome);
        }
        for mut server in self.api_server.into_iter().chain(self.etcd) {
            let _ = server.kill();
            let _ = server.wait();
        }
    }

    fn start(&mut self) -> Result<()> {
        if self.etcd.is_none() {
            self.etcd = Some(self.start_etcd()?);
        }
        ensure!(self.api_server.is_none(), "the API server runs already");
        self.api_server = Some(self.start_api_server()?);
        Ok(())
    }

    fn start_etcd(&self) -> Result<Child> {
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
        let mut etcd = self.spawn(command, ETCD)?;
        self.wait_until_ready(&mut etcd, ETCD, || {
            TcpStream::connect(("127.0.0.1", self.etcd_port)).is_ok()
        })?;
        Ok(etcd)
    }

    fn start_api_server(&self) -> Result<Child> {
        let certificates = self.data.join("certs");
        let key = certificates.join("apiserver.key");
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
            ("--cert-dir", certificates),
            ("--token-auth-file", self.data.join("tokens.csv")),
            // The server's own key also signs the tokens of service accounts.
            ("--service-account-key-file", key.clone()),
            ("--service-account-signing-key-file", key),
            (
                "--egress-selector-config-file",
                self.data.join("egress.json"),
            ),
            ("--audit-policy-file", self.data.join("audit.json")),
            ("--audit-log-path", self.data.join("audit.log")),
        ] {
            command.arg(format!("{option}={}", path.display()));
        }
        let mut server = self.spawn(command, API_SERVER)?;
        let config = kubeconfig_file(&self.data, USERS[0]);
        self.wait_until_ready(&mut server, API_SERVER, || (self.is_ready)(&config))?;
        Ok(server)
    }

    /// Waits until a server is ready. Kills it if that takes too long.
    fn wait_until_ready(
        &self,
        server: &mut Child,
        name: &str,
        is_ready: impl Fn() -> bool,
    ) -> Result<()> {
        let end = Instant::now() + READY_TIMEOUT;
        while !is_ready() {
            let status = server.try_wait()?;
            if status.is_none() && Instant::now() < end {
                thread::sleep(Duration::from_millis(50));
                continue;
            }
            let _ = server.kill();
            let reason = match status {
                Some(status) => format!("ended ({status})"),
                None => format!("was not ready after {} s", READY_TIMEOUT.as_secs()),
            };
            let log = fs::read_to_string(self.log(name)).unwrap_or_default();
            bail!("{name} {reason}. Its last lines:\n{}", last_lines(&log, 20));
        }
        Ok(())
    }

    fn log(&self, name: &str) -> PathBuf {
        self.data.join(format!("{name}.log"))
    }

    fn kill_api_server(&mut self) -> Result<()> {
        let server = self.api_server.take();
        let mut server = server.context("the API server does not run")?;
        server.kill()?;
        server.wait()?;
        Ok(())
    }

    fn command(&self, program: &str) -> Command {
        killed_with_parent(self.programs.join(program))
    }

    fn spawn(&self, mut command: Command, name: &str) -> Result<Child> {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log(name))?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("start {name}"))
    }
}
