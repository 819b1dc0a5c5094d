//! The lab behind `cargo lab`: virtual machines with real kernels, for the demo, the tests and people.
//!
//! A separate process, the *keeper*, owns each lab: its emulators, its private network and its SSH connections
//! ([`keeper`]). Other programs send it requests over a socket in the lab's run folder ([`control`]). [`Lab::attach`] finds
//! the running lab; [`Started`] is a lab that ends with the program that started it.

#![allow(
    clippy::disallowed_methods,
    reason = "the lab runs the host's tools and waits for machines; the driver's rules are not its own"
)]

mod accelerator;
pub mod certificate;
pub mod chart;
pub mod conda;
pub mod container;
pub mod control;
pub mod control_plane;
pub mod demo;
pub mod durability;
pub mod earlier;
pub mod fleet;
pub mod folders;
pub mod forecast;
mod golang;
mod hub;
pub mod install;
pub mod keeper;
pub mod kubernetes;
pub mod logs;
pub mod machine;
pub mod openbao;
pub mod orchestrator;
pub mod postgres;
pub mod programs;
pub mod registry;
mod shell;
pub mod snapshots;
mod ssh;
pub mod stall;
pub mod started;
pub mod test_programs;
pub mod vagrant;
mod vm;
pub mod wait;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
pub use zvolt_lab_image as image;
pub use zvolt_support::command::quote;
pub use zvolt_support::host::free_port;

use crate::control::{Request, State};
pub use crate::machine::machines;
pub use crate::started::{Started, remove_stale};
pub use crate::vm::{Output, Running, Vm};
use crate::wait::Wait;

/// How long a machine may take to boot. An emulated one needs long on a busy host.
pub const BOOT: Duration = Duration::from_secs(600);

/// A running lab.
#[derive(Debug)]
pub struct Lab {
    state: State,
    vms: Vec<Vm>,
}

impl Lab {
    /// The running lab of this user: at `ZVOLT_LAB_RUN`, else at the usual place.
    pub fn attach() -> Result<Self> {
        Self::attach_to(&folders::run_dir())
    }

    /// The running lab with this run folder.
    pub(crate) fn attach_to(run_dir: &Path) -> Result<Self> {
        let state = control::ask(run_dir, &Request::State)?;
        let vms = state.machines.iter().map(|m| Vm::new(run_dir, m)).collect();
        Ok(Self { state, vms })
    }

    /// A machine by its name.
    ///
    /// # Panics
    ///
    /// When there is none of that name; [`Lab::find`] gives a `None` instead.
    pub fn vm(&self, name: &str) -> &Vm {
        self.find(name)
            .unwrap_or_else(|| panic!("there is no machine {name:?} in the lab"))
    }

    /// A machine by its name.
    pub fn find(&self, name: &str) -> Option<&Vm> {
        self.vms.iter().find(|vm| vm.name() == name)
    }

    /// All machines.
    pub fn vms(&self) -> &[Vm] {
        &self.vms
    }

    /// The run folder, with sockets and logs.
    pub fn run_dir(&self) -> &Path {
        &self.state.run_dir
    }

    /// The lab's state when this was created.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Ends the lab and removes every trace of it.
    pub fn down(self) -> Result<()> {
        control::ask(self.run_dir(), &Request::Down)?;
        Wait::seconds(10)
            .every_ms(20)
            .repeat(|| self.run_dir().exists(), |exists| *exists);
        Ok(())
    }
}
