//! The processes of etcd and kube-apiserver.

use std::fs::{self, OpenOptions};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use zvolt_support::command::last_lines;

use super::settings::{Settings, USERS};
use super::{API_SERVER, Action, ETCD, Request, kubeconfig_file};

/// How long each server may take until it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(180);

/// Whether the API server of a kubeconfig file is ready.
type IsReady = Box<dyn Fn(&Path) -> bool + Send>;

pub(super) struct Servers {
    settings: Settings,
    is_ready: IsReady,
    etcd: Option<Child>,
    api_server: Option<Child>,
}

impl Servers {
    /// Starts nothing yet.
    pub(super) fn new(settings: Settings, is_ready: IsReady) -> Self {
        Self {
            settings,
            is_ready,
            etcd: None,
            api_server: None,
        }
    }

    /// Answers requests until the control plane is dropped, and then ends the servers.
    pub(super) fn serve(mut self, requests: &Receiver<Request>) {
        while let Ok(Request(action, answer)) = requests.recv() {
            let outcome = match action {
                Action::Start => self.start(),
                Action::KillApiServer => self.kill_api_server(),
                Action::BackUp => self.copy_data("etcd", "etcd.backup"),
                Action::Restore => self.copy_data("etcd.backup", "etcd"),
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
        let mut etcd = self.spawn(self.settings.etcd(), ETCD)?;
        self.wait_until_ready(&mut etcd, ETCD, || {
            TcpStream::connect(("127.0.0.1", self.settings.etcd_port)).is_ok()
        })?;
        Ok(etcd)
    }

    fn start_api_server(&self) -> Result<Child> {
        let mut server = self.spawn(self.settings.api_server(), API_SERVER)?;
        let config = kubeconfig_file(&self.settings.data, USERS[0]);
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
        self.settings.data.join(format!("{name}.log"))
    }

    fn kill_api_server(&mut self) -> Result<()> {
        let server = self.api_server.take();
        let mut server = server.context("the API server does not run")?;
        server.kill()?;
        server.wait()?;
        Ok(())
    }

    /// Replaces one folder of the data with a copy of another, while no server runs.
    fn copy_data(&mut self, from: &str, to: &str) -> Result<()> {
        self.kill_api_server()?;
        let mut etcd = self.etcd.take().context("etcd does not run")?;
        etcd.kill()?;
        etcd.wait()?;
        let [from, to] = [from, to].map(|name| self.settings.data.join(name));
        if to.exists() {
            fs::remove_dir_all(&to)?;
        }
        let copied = Command::new("cp").arg("-a").args([from, to]).status()?;
        ensure!(copied.success(), "the data of etcd could not be copied");
        // No real restore is faster. Without this pause, a client on a busy machine may not notice that the server was away.
        thread::sleep(Duration::from_secs(3));
        self.start()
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
