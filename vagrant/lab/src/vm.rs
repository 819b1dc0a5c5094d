//! One machine of a running lab: commands, files, sockets, power and network.

use std::collections::HashMap;
use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use zvolt_support::command::{last_lines, quote};
use zvolt_support::folders::unique_id;
use zvolt_support::threads::lock;

use crate::control::{self, MachineState, Request};
use crate::keeper::{console_log, qemu_log};
use crate::shell::Shell;
use crate::ssh;
use crate::wait::Wait;

/// How many seconds a command may take. No test has one that needs so long.
const COMMAND_TIMEOUT: u64 = 900;
/// The length up to which a command is given to a waiting shell, which reads it byte by byte. A longer one gets its own
/// session.
const SHORT: usize = 4096;
/// The exit status of ssh if there is no connection. A command may have the same.
const NO_CONNECTION: i32 = 255;

/// The outcome of a command.
#[derive(Debug, Clone)]
pub struct Output {
    /// Exit status; after a signal 128 plus its number, as in a shell.
    pub status: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// A command that runs on a machine. If this is dropped, the command runs on.
#[derive(Debug)]
pub struct Running<'a> {
    vm: &'a Vm,
    command: String,
    /// The file on the machine with its process ID.
    pid_file: String,
    ssh: Child,
}

/// A machine of a running lab. Several threads may use it at once.
pub struct Vm {
    run_dir: PathBuf,
    name: String,
    ipv4: String,
    ipv6: String,
    /// Forwarded sockets, by their path on the machine.
    forwards: Mutex<HashMap<String, Forward>>,
    /// Shells that wait for a command.
    shells: Mutex<Vec<Shell>>,
}

/// A forwarded socket.
struct Forward {
    local: PathBuf,
    /// The SSH connection that it belongs to, and ends with.
    connection: String,
}

impl fmt::Debug for Vm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Vm")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Vm {
    pub(crate) fn new(run_dir: &Path, machine: &MachineState) -> Self {
        Self {
            run_dir: run_dir.to_owned(),
            name: machine.spec.name.clone(),
            ipv4: machine.ipv4.clone(),
            ipv6: machine.ipv6.clone(),
            forwards: Mutex::default(),
            shells: Mutex::default(),
        }
    }

    /// Its host name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its IPv4 address on the private network.
    pub fn ipv4(&self) -> &str {
        &self.ipv4
    }

    /// Its IPv6 address on the private network, without brackets.
    pub fn ipv6(&self) -> &str {
        &self.ipv6
    }

    /// The log of its serial console since the lab was started, over all its boots.
    pub fn console_log_path(&self) -> PathBuf {
        console_log(&self.run_dir, &self.name)
    }

    /// Runs a bash script as root, and waits for its end. A status other than 0 is no error: an error means that the script
    /// could not be started, or that its status is unknown.
    pub fn run(&self, command: &str) -> Result<Output> {
        if command.len() > SHORT {
            let ssh = self.start_session(command, Stdio::null(), Stdio::piped())?;
            return self.finish(ssh, command);
        }
        let begin = Instant::now();
        let mut shell = self.idle_shell()?;
        match shell.run(command, Duration::from_secs(COMMAND_TIMEOUT)) {
            Ok(output) => {
                lock(&self.shells).push(shell);
                Ok(output)
            }
            Err(lost) => Err(self.connection_lost(command, begin, &lost.stderr)),
        }
    }

    fn idle_shell(&self) -> Result<Shell> {
        loop {
            let Some(mut shell) = lock(&self.shells).pop() else {
                let mut ssh = ssh::client(&self.socket());
                ssh.arg(ssh::HOST);
                return Shell::start(ssh);
            };
            // A shell ends when the machine does.
            if shell.is_alive() {
                return Ok(shell);
            }
        }
    }

    /// Runs a bash script as [`Vm::run`] does, and gives its standard output. A status other than 0 is an error.
    pub fn ok(&self, command: &str) -> Result<String> {
        let output = self.run(command)?;
        if output.status != 0 {
            bail!(
                "on {}: {command}\nended with status {}: {}{}",
                self.name,
                output.status,
                output.stdout,
                output.stderr
            );
        }
        Ok(output.stdout)
    }

    /// Starts a bash script as root, and does not wait for its end.
    pub fn spawn(&self, command: &str) -> Result<Running<'_>> {
        let pid_file = format!("/run/zvolt-lab-{}", unique_id());
        // `stop` ends the whole session, with every process that the script has started.
        let text = format!(
            "exec setsid --wait bash -c {}",
            quote(&format!("echo $$ > {pid_file}; {command}"))
        );
        let ssh = self.start_session(&text, Stdio::null(), Stdio::piped())?;
        Ok(Running {
            vm: self,
            command: command.to_owned(),
            pid_file,
            ssh,
        })
    }

    /// Copies a file to the machine, with its mode. A file at `remote` is replaced by a rename, also if it is a program that
    /// runs. The copy survives a power cut.
    pub fn put(&self, local: &Path, remote: &str) -> Result<()> {
        let file = File::open(local).with_context(|| format!("open {}", local.display()))?;
        let mode = file.metadata()?.permissions().mode() & 0o7777;
        let (remote, partial) = (quote(remote), quote(&format!("{remote}.partial")));
        // `sync` comes last, so that the disk has the new name as well as the data.
        let command = format!(
            "cat > {partial} && chmod {mode:o} {partial} && mv -f {partial} {remote} && sync {remote}"
        );
        let ssh = self.start_session(&command, Stdio::from(file), Stdio::piped())?;
        let output = self.finish(ssh, &command)?;
        ensure!(
            output.status == 0,
            "copy {} to {}:{remote}: {}",
            local.display(),
            self.name,
            output.stderr
        );
        Ok(())
    }

    /// Copies a file from the machine.
    pub fn get(&self, remote: &str, local: &Path) -> Result<()> {
        let file = File::create(local).with_context(|| format!("create {}", local.display()))?;
        let command = format!("cat {}", quote(remote));
        let ssh = self.start_session(&command, Stdio::null(), Stdio::from(file))?;
        let output = self.finish(ssh, &command)?;
        ensure!(
            output.status == 0,
            "copy {}:{remote}: {}",
            self.name,
            output.stderr
        );
        Ok(())
    }

    /// Gives a socket on this host that leads to `remote` on the machine: a Unix socket or a `HOST:PORT`, which need not
    /// exist yet. It still works after the program behind `remote` was started again, but not after the machine was.
    pub fn forward(&self, remote: &str) -> Result<PathBuf> {
        let mut forwards = lock(&self.forwards);
        let connection = self.connection()?;
        if let Some(forward) = forwards.get(remote)
            && forward.connection == connection
        {
            return Ok(forward.local.clone());
        }
        let local = self.run_dir.join(format!("{}-{}", self.name, unique_id()));
        self.control_ssh("forward", &["-L", &format!("{}:{remote}", local.display())])
            .with_context(|| format!("forward {remote} of {}", self.name))?;
        let forward = Forward {
            local: local.clone(),
            connection,
        };
        forwards.insert(remote.to_owned(), forward);
        Ok(local)
    }

    /// Removes the socket that [`Vm::forward`] gave.
    pub fn unforward(&self, remote: &str) -> Result<()> {
        let Some(forward) = lock(&self.forwards).remove(remote) else {
            return Ok(());
        };
        let local = forward.local;
        if self.connection().is_ok_and(|now| now == forward.connection) {
            self.control_ssh("cancel", &["-L", &format!("{}:{remote}", local.display())])?;
        }
        let _ = fs::remove_file(local);
        Ok(())
    }

    /// Lets the machine reach a port of this host's loopback at the same port of its own, until it is started again.
    pub fn reverse_forward(&self, port: u16) -> Result<()> {
        let ports = format!("127.0.0.1:{port}:127.0.0.1:{port}");
        self.control_ssh("forward", &["-R", &ports])
            .with_context(|| format!("forward port {port} of {} to this host", self.name))
            .map(drop)
    }

    /// Lets this host reach a port of the machine's loopback at the same port of its own, until the machine is started again.
    pub fn forward_port(&self, port: u16) -> Result<()> {
        let ports = format!("127.0.0.1:{port}:127.0.0.1:{port}");
        self.control_ssh("forward", &["-L", &ports])
            .with_context(|| format!("forward port {port} of this host to {}", self.name))
            .map(drop)
    }

    /// Turns it off, as a power cut does.
    pub fn kill(&self) -> Result<()> {
        self.ask(Request::Kill)
    }

    /// Starts it again after [`Vm::kill`], with the disks as they are. Does not wait for the boot.
    pub fn start(&self) -> Result<()> {
        self.ask(Request::Start)
    }

    /// A power cut and a start. Does not wait for the boot.
    pub fn reboot_hard(&self) -> Result<()> {
        self.kill()?;
        self.start()
    }

    /// Reboots it by its init system, and waits until it has shut down, but not for the boot.
    pub fn reboot(&self) -> Result<()> {
        let connection = self.connection()?;
        // The connection may end before the command's status arrives.
        let _ = self.run("systemctl reboot");
        let is_down = || !self.connection().is_ok_and(|now| now == connection);
        Wait::seconds(120)
            .every_ms(50)
            .try_until(&format!("{} shuts down", self.name), is_down)
            .map_err(anyhow::Error::msg)
    }

    /// Waits until it can run commands, for at most `timeout`.
    pub fn wait_ready(&self, timeout: Duration) -> Result<()> {
        let end = Instant::now() + timeout;
        let mut last_check = Instant::now();
        while !self.socket().exists() || self.connection().is_err() {
            if last_check.elapsed() > Duration::from_secs(1) {
                last_check = Instant::now();
                self.check_power()?;
            }
            ensure!(
                Instant::now() < end,
                "{} was not ready after {} s; the end of its console ({}):\n{}",
                self.name,
                timeout.as_secs(),
                self.console_log_path().display(),
                self.console_tail(30)
            );
            thread::sleep(Duration::from_millis(30));
        }
        Ok(())
    }

    /// Fails if the machine is off.
    pub(crate) fn check_power(&self) -> Result<()> {
        let state = control::ask(&self.run_dir, &Request::State)?;
        let machine = state.machines.iter().find(|m| m.spec.name == self.name);
        let is_on = machine.is_some_and(|m| m.pid.is_some());
        let qemu = || fs::read_to_string(qemu_log(&self.run_dir, &self.name)).unwrap_or_default();
        ensure!(
            is_on,
            "{} is off. QEMU's messages: {}",
            self.name,
            qemu().trim()
        );
        Ok(())
    }

    /// Drops all that it sends and receives on the private network from now on. Its card keeps its carrier, and commands
    /// still reach it.
    pub fn cut_network(&self) -> Result<()> {
        self.ask(Request::Cut)
    }

    /// The opposite of [`Vm::cut_network`].
    pub fn restore_network(&self) -> Result<()> {
        self.ask(Request::Restore)
    }

    /// Stops its CPUs and its clock. Commands wait until [`Vm::resume`].
    pub fn pause(&self) -> Result<()> {
        self.ask(Request::Pause)
    }

    /// The opposite of [`Vm::pause`].
    pub fn resume(&self) -> Result<()> {
        self.ask(Request::Resume)
    }

    /// The kernel log since boot.
    pub fn kernel_log(&self) -> Result<String> {
        self.ok("dmesg")
    }

    /// The last lines of the console.
    pub fn console_tail(&self, lines: usize) -> String {
        let bytes = fs::read(self.console_log_path()).unwrap_or_default();
        last_lines(&String::from_utf8_lossy(&bytes), lines)
    }

    /// The command that runs `words` on the machine, or without words a shell, on the terminal of this process.
    pub fn interactive(&self, words: &[String]) -> Command {
        let mut command = ssh::client(&self.socket());
        if words.is_empty() {
            command.arg("-t");
        }
        command.arg(ssh::HOST).args(words);
        command
    }

    /// The entry of an `ssh_config` file by which ssh and scp reach it under its name, over the connection that exists.
    pub fn ssh_config(&self) -> String {
        format!(
            "Host {}\n  ControlPath {}\n  ControlMaster no\n  ProxyCommand false\n  LogLevel ERROR\n",
            self.name,
            self.socket().display()
        )
    }

    fn ask(&self, request: impl FnOnce(String) -> Request) -> Result<()> {
        control::ask(&self.run_dir, &request(self.name.clone())).map(drop)
    }

    fn socket(&self) -> PathBuf {
        ssh::master_socket(&self.run_dir, &self.name)
    }

    /// Names the SSH connection: another one has another name. Fails if there is none.
    pub(crate) fn connection(&self) -> Result<String> {
        self.control_ssh("check", &[])
            .with_context(|| format!("{} cannot be reached", self.name))
    }

    /// Sends a request to the process that holds the SSH connection, and gives its answer.
    fn control_ssh(&self, request: &str, arguments: &[&str]) -> Result<String> {
        let mut command = ssh::client(&self.socket());
        let output = command
            .args(["-O", request])
            .args(arguments)
            .arg(ssh::HOST)
            .stdin(Stdio::null())
            .output()
            .context("run ssh")?;
        let answer = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        ensure!(output.status.success(), "ssh -O {request}: {answer}");
        Ok(answer)
    }

    /// Starts a command in a new SSH session.
    fn start_session(&self, command: &str, stdin: Stdio, stdout: Stdio) -> Result<Child> {
        let ssh = ssh::client(&self.socket());
        let mut session = Command::new("timeout");
        session.args(["--foreground", "--preserve-status"]);
        session.arg(COMMAND_TIMEOUT.to_string());
        session.arg(ssh.get_program()).args(ssh.get_args());
        session.args([ssh::HOST, command]);
        session.stdin(stdin).stdout(stdout).stderr(Stdio::piped());
        session.spawn().context("start ssh")
    }

    fn finish(&self, ssh: Child, command: &str) -> Result<Output> {
        let begin = Instant::now();
        let output = ssh.wait_with_output()?;
        let status = output.status.code().unwrap_or(NO_CONNECTION);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if status == NO_CONNECTION && self.connection().is_err() {
            return Err(self.connection_lost(command, begin, &stderr));
        }
        Ok(Output {
            status,
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr,
        })
    }

    fn connection_lost(&self, command: &str, begin: Instant, stderr: &str) -> anyhow::Error {
        anyhow!(
            "on {}: {command}\nits status is unknown: connection lost after {:.1} s: {}",
            self.name,
            begin.elapsed().as_secs_f64(),
            stderr.trim()
        )
    }
}

impl Running<'_> {
    /// Waits for its end.
    pub fn wait(self) -> Result<Output> {
        let output = self.vm.finish(self.ssh, &self.command)?;
        self.vm.run(&format!("rm -f {}", self.pid_file))?;
        Ok(output)
    }

    /// Whether it has ended.
    pub fn is_done(&mut self) -> Result<bool> {
        Ok(self.ssh.try_wait()?.is_some())
    }

    /// Sends SIGTERM to it and all that it has started, and waits for its end.
    pub fn stop(self) -> Result<Output> {
        self.vm.ok(&format!(
            "until [ -s {0} ]; do :; done; kill -TERM -- -$(cat {0}) 2>/dev/null; true",
            self.pid_file
        ))?;
        self.wait()
    }
}

impl Wait {
    /// Like [`Self::until`], for a shell command that has to succeed. The loop runs on the machine.
    #[track_caller]
    pub fn until_ok(self, vm: &Vm, condition: &str) {
        if let Err(error) = vm.ok(&self.script(condition)) {
            panic!("not in time: {condition}\n{error:#}");
        }
    }
}
