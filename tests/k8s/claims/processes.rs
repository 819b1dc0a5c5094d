//! Programs of the cluster that run as processes of this machine. Dropping the handle kills the process.

use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;

use zvolt_lab::orchestrator::Csi;
use zvolt_lab::wait::Wait;

/// The lines of a log that are shown when a test fails.
const LOG_LINES: usize = 40;

/// The path that `cargo lab test k8s` passes in this variable.
pub(crate) fn path_from_env(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    let path = path.unwrap_or_else(|| {
        panic!("{variable} is not set: run these tests by `cargo lab test k8s`")
    });
    PathBuf::from(path)
}

/// A port of this machine's loopback on which nothing listens.
pub(super) fn free_port() -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    listener.local_addr().unwrap().port()
}

/// A running program.
pub(crate) struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

/// A command without capabilities, whose process is killed when this thread ends.
pub(crate) fn unprivileged(program: &Path) -> Command {
    run_unprivileged(Command::new("setpriv"), program)
}

/// The same with a host name of its own, by which leader election distinguishes replicas.
pub(crate) fn unprivileged_on_host(name: &str, program: &Path) -> Command {
    let mut command = Command::new("unshare");
    if !is_root() {
        command.args(["--user", "--map-root-user"]);
    }
    command.args(["--uts", "--", "sh", "-c"]);
    command.arg("echo \"$0\" > /proc/sys/kernel/hostname && exec \"$@\"");
    command.args([name, "setpriv"]);
    run_unprivileged(command, program)
}

/// Completes a command that ends with `setpriv`.
fn run_unprivileged(mut command: Command, program: &Path) -> Command {
    command.args(["--pdeathsig", "KILL", "--no-new-privs"]);
    if is_root() {
        command.args(["--bounding-set=-all", "--inh-caps=-all"]);
    }
    command.arg("--").arg(program);
    command
}

fn is_root() -> bool {
    std::fs::metadata("/proc/self").is_ok_and(|this| this.uid() == 0)
}

impl Process {
    /// Starts the command, with its output at the end of a log in `folder`.
    pub(crate) fn start(name: &str, mut command: Command, folder: &Path) -> Self {
        let log = folder.join(format!("{name}.log"));
        let output = File::options().create(true).append(true).open(&log);
        let output = output.unwrap();
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output);
        Self {
            name: name.into(),
            child: command.spawn().unwrap(),
            log,
        }
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process, and waits for its end.
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    pub(crate) fn assert_runs(&mut self) {
        let ended = self.child.try_wait().unwrap();
        assert!(ended.is_none(), "{} has ended: {ended:?}", self.name);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let end = &lines[lines.len().saturating_sub(LOG_LINES)..];
            eprintln!("the end of the log of {}:\n{}", self.name, end.join("\n"));
        }
    }
}

/// Connects to a controller that has just been started, once it serves.
pub(crate) fn connect(socket: &Path, controller: &mut Process) -> Csi {
    Wait::seconds(30)
        .every_ms(20)
        .until("the controller serves", || {
            Csi::connect(socket).inspect_err(|_| controller.assert_runs())
        })
}
