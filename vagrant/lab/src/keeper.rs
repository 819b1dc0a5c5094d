//! The keeper: the process that owns a lab. It is the parent of all emulators and SSH connections, and carries the private
//! network. It ends the lab when it is asked to, or when the program that started the lab ends, which closes the keeper's
//! standard input.

mod foreign;
mod machine;

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{SigSet, Signal};
use serde::{Deserialize, Serialize};
use zvolt_support::command::run as run_command;

use crate::accelerator::Accelerator;
use crate::control::{self, Reply, Request, State};
use crate::hub::Hub;
use crate::image::Image;
use crate::machine::{POOL_GIB, SHELF, Spec};
use foreign::ForeignMachine;
use machine::Machine;

/// How often the keeper looks at its machines.
const INTERVAL: Duration = Duration::from_millis(50);

/// What the keeper needs to know of a new lab.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Plan {
    /// The folder for sockets and logs; it exists.
    pub run_dir: PathBuf,
    /// The folder for disks; it does not exist yet.
    pub disk_dir: PathBuf,
    /// The folder of the image.
    pub image: PathBuf,
    /// What runs the machines.
    pub accelerator: Accelerator,
    /// The machines.
    pub machines: Vec<Spec>,
    /// If Vagrant runs them, the file with their SSH configuration. There is no image then.
    pub ssh_config: Option<PathBuf>,
}

struct Keeper {
    plan: Plan,
    image: Image,
    hub: Hub,
    machines: Vec<Machine>,
    foreign: Vec<ForeignMachine>,
}

enum Event {
    Request(Request, UnixStream),
    /// The program that started the lab has ended.
    StarterEnded,
    /// A signal asks the keeper to end.
    Signal,
}

/// The file with a lab's plan, which names the folders to remove if the keeper was killed.
pub(crate) fn plan_file(run_dir: &Path) -> PathBuf {
    run_dir.join("plan.json")
}

/// The log of a machine's serial console.
pub(crate) fn console_log(run_dir: &Path, name: &str) -> PathBuf {
    run_dir.join(format!("{name}.console"))
}

/// The log with what QEMU says of a machine.
pub(crate) fn qemu_log(run_dir: &Path, name: &str) -> PathBuf {
    run_dir.join(format!("{name}.qemu"))
}

/// Runs a lab until its end.
pub fn run(plan: Plan) -> Result<()> {
    // Ctrl-C in the terminal is for the program that started the lab, not for this one.
    nix::unistd::setsid().context("start a session")?;
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
        signals.add(signal);
    }
    signals.thread_block().context("block signals")?;

    let (sender, events) = mpsc::channel();
    watch_for_end(&sender, signals);
    let image = Image::at(plan.image.clone());
    let _in_use = plan
        .ssh_config
        .is_none()
        .then(|| image.lock())
        .transpose()?;
    fs::DirBuilder::new()
        .mode(0o700)
        .recursive(true)
        .create(&plan.disk_dir)
        .with_context(|| format!("create {}", plan.disk_dir.display()))?;
    // While they are locked, no other lab removes the disks as old ones.
    let disks = File::open(&plan.disk_dir).context("open the folder for disks")?;
    disks.lock_shared().context("lock the folder for disks")?;
    let mut keeper = Keeper {
        image,
        hub: Hub::new(plan.machines.iter().map(|m| m.number)),
        machines: Vec::new(),
        foreign: Vec::new(),
        plan,
    };
    let outcome = keeper.start(&sender).and_then(|()| keeper.serve(&events));
    keeper.end();
    if let Some(stream) = outcome? {
        send(stream, &Reply::State(keeper.state()));
    }
    Ok(())
}

fn watch_for_end(events: &Sender<Event>, signals: SigSet) {
    let sender = events.clone();
    thread::spawn(move || {
        let _ = signals.wait();
        let _ = sender.send(Event::Signal);
    });
    let sender = events.clone();
    thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        let _ = sender.send(Event::StarterEnded);
    });
}

/// Passes requests from the socket on to the keeper.
fn listen(listener: &UnixListener, events: &Sender<Event>) {
    for stream in listener.incoming().flatten() {
        let mut line = String::new();
        if BufReader::new(&stream).read_line(&mut line).is_err() {
            continue;
        }
        match serde_json::from_str(&line) {
            Ok(request) => {
                let _ = events.send(Event::Request(request, stream));
            }
            Err(error) => send(stream, &Reply::Refused(format!("not a request: {error}"))),
        }
    }
}

/// Sends a reply. The program that asked may have ended, which does not matter.
fn send(mut stream: UnixStream, reply: &Reply) {
    if let Ok(mut line) = serde_json::to_string(reply) {
        line.push('\n');
        let _ = stream.write_all(line.as_bytes());
    }
}

impl Keeper {
    /// Starts the machines, and listens for requests.
    fn start(&mut self, events: &Sender<Event>) -> Result<()> {
        let run_dir = self.plan.run_dir.clone();
        fs::write(plan_file(&run_dir), serde_json::to_vec(&self.plan)?)?;
        for spec in &self.plan.machines {
            if let Some(config) = &self.plan.ssh_config {
                self.foreign
                    .push(ForeignMachine::new(spec.clone(), config, &run_dir)?);
                continue;
            }
            self.create_disks(spec)?;
            self.machines.push(Machine::new(spec.clone(), &run_dir)?);
        }
        for machine in &mut self.machines {
            machine.start(&self.plan, &self.image, &self.hub)?;
        }
        let listener =
            UnixListener::bind(control::socket(&run_dir)).context("listen for requests")?;
        let events = events.clone();
        thread::spawn(move || listen(&listener, &events));
        Ok(())
    }

    fn create_disks(&self, spec: &Spec) -> Result<()> {
        let root = self.plan.disk_dir.join(format!("{}.qcow2", spec.name));
        let mut qemu_img = self.image.emulator().qemu_img();
        qemu_img.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]);
        run_command(qemu_img.arg(self.image.disk()).arg(root))?;
        if spec.pool {
            let tank = self.plan.disk_dir.join(format!("{}-tank.raw", spec.name));
            File::create(&tank)?.set_len(POOL_GIB << 30)?;
        }
        if spec.shelf {
            File::create(self.plan.disk_dir.join(SHELF))?.set_len(POOL_GIB << 30)?;
        }
        Ok(())
    }

    /// Serves requests until the lab is to end. Gives the connection that waits for the end, if a request asked for it.
    fn serve(&mut self, events: &Receiver<Event>) -> Result<Option<UnixStream>> {
        let mut outlives_starter = false;
        loop {
            match events.recv_timeout(INTERVAL) {
                Ok(Event::Request(Request::Down, stream)) => return Ok(Some(stream)),
                Ok(Event::Request(request, stream)) => {
                    outlives_starter |= matches!(request, Request::Keep);
                    let reply = match self.answer(&request) {
                        Ok(()) => Reply::State(self.state()),
                        Err(error) => Reply::Refused(format!("{error:#}")),
                    };
                    send(stream, &reply);
                }
                Ok(Event::StarterEnded) if outlives_starter => {}
                Ok(Event::StarterEnded | Event::Signal) | Err(RecvTimeoutError::Disconnected) => {
                    return Ok(None);
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            for machine in &mut self.machines {
                machine.check(&self.image)?;
            }
            self.foreign
                .iter_mut()
                .try_for_each(ForeignMachine::check)?;
        }
    }

    fn answer(&mut self, request: &Request) -> Result<()> {
        let name = match request {
            Request::State | Request::Keep | Request::Down => return Ok(()),
            Request::Start(name)
            | Request::Kill(name)
            | Request::Cut(name)
            | Request::Restore(name)
            | Request::Pause(name)
            | Request::Resume(name) => name,
        };
        ensure!(self.foreign.is_empty(), "only Vagrant controls {name}");
        let mut machines = self.machines.iter_mut();
        let machine = machines
            .find(|m| m.spec.name == *name)
            .with_context(|| format!("there is no machine {name:?} in this lab"))?;
        match request {
            Request::Start(_) => machine.start(&self.plan, &self.image, &self.hub)?,
            Request::Kill(_) => machine.power_off()?,
            Request::Cut(_) => self.hub.cut(machine.spec.number),
            Request::Restore(_) => self.hub.restore(machine.spec.number),
            Request::Pause(_) => machine.signal(Signal::SIGSTOP)?,
            Request::Resume(_) => machine.signal(Signal::SIGCONT)?,
            Request::State | Request::Keep | Request::Down => {}
        }
        Ok(())
    }

    fn state(&self) -> State {
        let foreign = self.foreign.iter().map(ForeignMachine::state);
        State {
            run_dir: self.plan.run_dir.clone(),
            image: self.plan.image.clone(),
            accelerator: self.plan.accelerator.clone(),
            machines: self
                .machines
                .iter()
                .map(Machine::state)
                .chain(foreign)
                .collect(),
        }
    }

    fn end(&mut self) {
        for machine in &mut self.machines {
            if let Err(error) = machine.power_off() {
                eprintln!("{error:#}");
            }
        }
        for dir in [&self.plan.disk_dir, &self.plan.run_dir] {
            if let Err(error) = fs::remove_dir_all(dir) {
                eprintln!("remove {}: {error}", dir.display());
            }
        }
    }
}
