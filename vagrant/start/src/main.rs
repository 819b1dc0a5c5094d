//! What `cargo lab` runs first. The lab's command line takes minutes to compile, and this program only seconds. So it can begin the
//! machines' image, which takes longest, and compile the rest meanwhile.

#![allow(
    clippy::disallowed_methods,
    reason = "it runs the host's tools; the driver's rules are not its own"
)]

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use zvolt_lab_image as image;
use zvolt_support::folders::workspace;
use zvolt_support::{cargo, cleanup, progress};

fn main() -> ExitCode {
    let Err(error) = start();
    cleanup::wait_if_interrupted();
    eprintln!("error: {error:#}");
    ExitCode::FAILURE
}

fn start() -> Result<!> {
    let arguments: Vec<OsString> = env::args_os().skip(1).collect();
    let command_line = || cargo::debug_program("zvolt-lab", &[]);
    // A command with options gets no head start, because a mistake in them would show only after the image is built.
    let program = match arguments.as_slice() {
        [verb] if verb == "demo" => {
            with_head_start(|| cargo::debug_program("zvolt-demo", &["zvolt"]))
        }
        [verb] if verb == "up" => with_head_start(command_line),
        _ => command_line(),
    }?;
    cleanup::wait_if_interrupted();
    let error = Command::new(&program).args(arguments).exec();
    Err(error).with_context(|| format!("start {}", program.display()))
}

/// Compiles a program, and builds the image meanwhile if that will be needed.
fn with_head_start(compile: impl FnOnce() -> Result<PathBuf>) -> Result<PathBuf> {
    let may_use_vagrant = env::var_os("VAGRANT_DOTFILE_PATH").is_some()
        || workspace().join("vagrant/.vagrant").exists();
    if may_use_vagrant || image::is_built()? {
        return compile();
    }
    image::check_host()?;
    cleanup::watch_signals()?;
    eprintln!("This takes {}\n", image::FIRST_RUN);
    image::ensure_beside(|| progress::part("compiling", compile))
}
