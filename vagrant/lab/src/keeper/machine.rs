//! One machine of the keeper: its emulator and its SSH connection.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use zvolt_support::host::free_port;

use super::{Plan, console_log, qemu_log};
use crate::control::MachineState;
use crate::hub::Hub;
use crate::image::Image;
use crate::machine::Spec;
use crate::ssh;

/// What a machine writes to its console when it is ready.
const READY: &[u8] = b"zvolt-lab-ready";
/// When a machine has not written that for so long, the keeper tries to connect anyway.
const CONNECT_AFTER: Duration = Duration::from_secs(60);

pub(super) struct Machine {
    pub(super) spec: Spec,
    ssh_port: u16,
    ssh_socket: PathBuf,
    emulator: Option<Child>,
    connection: Option<Child>,
    /// When to connect: at once after [`READY`].
    connect_at: Instant,
    console: PathBuf,
    /// How many bytes of the console have been read.
    console_read: u64,
    /// The last of these bytes, which may be the beginning of [`READY`].
    console_end: Vec<u8>,
}

impl Machine {
    /// A machine that is off.
    pub(super) fn new(spec: Spec, run_dir: &Path) -> Result<Self> {
        Ok(Self {
            ssh_port: free_port()?,
            ssh_socket: ssh::master_socket(run_dir, &spec.name),
            emulator: None,
            connection: None,
            connect_at: Instant::now(),
            console: console_log(run_dir, &spec.name),
            console_read: 0,
            console_end: Vec::new(),
            spec,
        })
    }

    pub(super) fn state(&self) -> MachineState {
        MachineState {
            ipv4: self.spec.ipv4(),
            ipv6: self.spec.ipv6(),
            spec: self.spec.clone(),
            ssh_port: self.ssh_port,
            pid: self.emulator.as_ref().map(Child::id),
        }
    }

    /// Starts the emulator. Does not wait for the boot.
    pub(super) fn start(&mut self, plan: &Plan, image: &Image, hub: &Hub) -> Result<()> {
        let name = &self.spec.name;
        ensure!(self.emulator.is_none(), "{name} is on already");
        let lan = hub
            .connect(self.spec.number)
            .context("connect to the private network")?;
        fcntl(&lan, FcntlArg::F_SETFD(FdFlag::empty()))
            .context("let QEMU inherit the socket of the private network")?;
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(qemu_log(&plan.run_dir, name))?;
        let arguments = self.spec.qemu_arguments(
            &plan.accelerator,
            image,
            &plan.disk_dir,
            &self.console,
            lan.as_raw_fd(),
            self.ssh_port,
        );
        self.wait_for_ready();
        let emulator = image
            .emulator()
            .qemu()
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("start QEMU")?;
        self.emulator = Some(emulator);
        Ok(())
    }

    /// Turns the machine off, as a power cut does.
    pub(super) fn power_off(&mut self) -> Result<()> {
        if let Some(mut emulator) = self.emulator.take() {
            emulator.kill()?;
            emulator.wait()?;
        }
        self.disconnect();
        Ok(())
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        let name = &self.spec.name;
        let emulator = self.emulator.as_ref();
        let emulator = emulator.with_context(|| format!("{name} is off"))?;
        kill(Pid::from_raw(i32::try_from(emulator.id())?), signal)
            .with_context(|| format!("send {signal} to {name}"))
    }

    /// Notices when the emulator or the connection has ended, and connects when the machine has become ready.
    pub(super) fn check(&mut self, image: &Image) -> Result<()> {
        let Some(emulator) = &mut self.emulator else {
            return Ok(());
        };
        if emulator.try_wait()?.is_some() {
            self.emulator = None;
        } else {
            self.read_console();
        }
        if let Some(connection) = &mut self.connection
            && (self.emulator.is_none() || connection.try_wait()?.is_some())
        {
            self.disconnect();
            self.wait_for_ready();
        }
        let is_due = self.connect_at <= Instant::now();
        if self.emulator.is_some() && self.connection.is_none() && is_due {
            self.connect_at = Instant::now() + CONNECT_AFTER;
            let mut ssh = ssh::master(image, &self.ssh_socket, self.ssh_port);
            self.connection = Some(ssh.spawn().context("start ssh")?);
        }
        Ok(())
    }

    /// Ends the connection, and removes its socket, because ssh would not replace it.
    fn disconnect(&mut self) {
        if let Some(mut connection) = self.connection.take() {
            let _ = connection.kill();
            let _ = connection.wait();
        }
        let _ = fs::remove_file(&self.ssh_socket);
    }

    /// Ignores what the console has said so far: only the next boot's [`READY`] counts.
    fn wait_for_ready(&mut self) {
        self.console_read = fs::metadata(&self.console).map_or(0, |m| m.len());
        self.console_end.clear();
        self.connect_at = Instant::now() + CONNECT_AFTER;
    }

    fn read_console(&mut self) {
        let Ok(mut file) = File::open(&self.console) else {
            return;
        };
        if file.seek(SeekFrom::Start(self.console_read)).is_err() {
            return;
        }
        let text = &mut self.console_end;
        let before = text.len();
        if file.read_to_end(text).is_err() {
            return;
        }
        self.console_read += (text.len() - before) as u64;
        if text.windows(READY.len()).any(|window| window == READY) {
            text.clear();
            self.connect_at = Instant::now();
        }
        let kept = text.len().min(READY.len() - 1);
        text.drain(..text.len() - kept);
    }
}
