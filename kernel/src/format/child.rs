//! Runs `mkfs.xfs` and `e2fsck` as child processes, because no library can replace them.
//!
//! They run without a shell, without our environment, and with an absolute device path as the last
//! argument. The kernel kills them when the agent exits. Otherwise, a program that has not opened its
//! device yet could write to it later, while a node uses the volume. Both programs open the device with
//! `O_EXCL`. So if a killed run is still exiting, the next run fails with "busy" and cannot write at
//! the same time.

mod ffi;

use std::fs::File;
use std::io::{PipeReader, Read};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use nix::errno::Errno;

use super::Error;
use super::fork_lock::FORK_LOCK;
use crate::error::SysError;

pub(crate) use ffi::kill_with_parent;

/// How much of the output of a program is kept. The usage text of `mkfs.xfs` has 1,400 bytes.
const OUTPUT_MAX_BYTES: usize = 4096;

/// A program, and the paths at which distributions install it. The first that exists is used.
#[derive(Debug, Clone, Copy)]
pub(super) struct Program {
    pub(super) name: &'static str,
    pub(super) package: &'static str,
    pub(super) paths: [&'static str; 2],
}

/// The exit status of a program, and the tail of its output joined into one line.
#[derive(Debug)]
pub(super) struct ProgramOutput {
    pub(super) status: ExitStatus,
    pub(super) text: String,
}

/// A configuration file without a name, and the variable in which a program expects its path.
#[derive(Debug)]
pub(super) struct Configuration {
    pub(super) variable: &'static str,
    pub(super) file: File,
}

impl Program {
    /// Runs the program on `device` and waits for it to exit.
    pub(super) fn run(self, arguments: &[String], device: &Path) -> Result<ProgramOutput, Error> {
        run(self.name, &self.path()?, arguments, Some(device), None)
    }

    /// Like [`Self::run`], with a configuration file, which the program gets as its standard input.
    pub(super) fn run_with(
        self,
        configuration: Configuration,
        arguments: &[String],
        device: &Path,
    ) -> Result<ProgramOutput, Error> {
        run(
            self.name,
            &self.path()?,
            arguments,
            Some(device),
            Some(configuration),
        )
    }

    /// The usage text, which the program prints when it runs without arguments.
    pub(super) fn usage(self) -> Result<String, Error> {
        run(self.name, &self.path()?, &[], None, None).map(|output| output.text)
    }

    fn path(self) -> Result<PathBuf, Error> {
        first_existing(self.paths.iter().map(Path::new)).ok_or(Error::Missing {
            what: self.name,
            package: self.package,
        })
    }
}

fn first_existing<'a>(mut candidates: impl Iterator<Item = &'a Path>) -> Option<PathBuf> {
    candidates.find(|path| path.is_file()).map(Path::to_owned)
}

#[expect(
    clippy::disallowed_methods,
    reason = "no library does this; the agent runs it off the publish path"
)]
fn run(
    name: &'static str,
    program: &Path,
    arguments: &[String],
    device: Option<&Path>,
    configuration: Option<Configuration>,
) -> Result<ProgramOutput, Error> {
    if let Some(device) = device
        && !device.is_absolute()
    {
        let error = SysError::new(name, device.display(), Errno::EINVAL);
        return Err(error.with_detail("the device path must be absolute").into());
    }
    let failed = |call, e: std::io::Error| SysError::io(call, program, &e);
    let no_exclusive_open = FORK_LOCK.wait_to_fork();
    let (reader, writer) = std::io::pipe().map_err(|e| failed("pipe2", e))?;
    let stderr = writer.try_clone().map_err(|e| failed("dup", e))?;
    let mut command = std::process::Command::new(program);
    command
        .env_clear()
        .current_dir("/")
        .args(arguments)
        .args(device)
        .stdin(Stdio::null())
        .stdout(writer)
        .stderr(stderr);
    if let Some(Configuration { variable, file }) = configuration {
        command.env(variable, "/proc/self/fd/0").stdin(file);
    }
    kill_with_parent(&mut command);
    let mut child = command.spawn().map_err(|e| failed("execve", e))?;
    // `command` holds the write ends of the pipe. Close them, or the read below would never see EOF.
    drop(command);
    drop(no_exclusive_open);
    let text = read_tail(reader);
    let status = child.wait().map_err(|e| failed("waitpid", e))?;
    Ok(ProgramOutput { status, text })
}

/// Reads the output to its end, so that the program never blocks on a full pipe, and returns the
/// last part of it on one line.
fn read_tail(mut reader: PipeReader) -> String {
    let mut kept = Vec::new();
    let mut buffer = [0_u8; 1024];
    while let Ok(read @ 1..) = reader.read(&mut buffer) {
        kept.extend_from_slice(&buffer[..read]);
        let excess = kept.len().saturating_sub(OUTPUT_MAX_BYTES);
        kept.drain(..excess);
    }
    let text = String::from_utf8_lossy(&kept);
    text.lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect::<Vec<_>>()
        .join("; ")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Serialises the tests. A child that another test has just forked may still have our script open for writing, and then executing the
    /// script fails with `ETXTBSY`.
    static ONE_AT_A_TIME: std::sync::Mutex<()> = std::sync::Mutex::new(());

    fn script(dir: &Path, body: &str) -> PathBuf {
        let path = dir.join("program");
        fs::write(&path, format!("#!/bin/sh\n{body}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    #[test]
    fn the_program_gets_its_arguments_and_no_environment() {
        let _guard = ONE_AT_A_TIME.lock();
        let dir = tempfile::tempdir().unwrap();
        let program = script(dir.path(), "echo \"$@\"; echo \"home=$HOME\"; pwd");
        let arguments = ["-q".to_owned(), "a b".to_owned()];
        let output = run(
            "program",
            &program,
            &arguments,
            Some(Path::new("/dev/zd0")),
            None,
        )
        .unwrap();
        assert!(output.status.success());
        assert_eq!(output.text, "-q a b /dev/zd0; home=; /");
    }

    #[test]
    fn a_failure_has_the_exit_status_and_the_end_of_the_output() {
        let _guard = ONE_AT_A_TIME.lock();
        let dir = tempfile::tempdir().unwrap();
        let program = script(
            dir.path(),
            "i=0; while [ $i -lt 20000 ]; do echo line >&2; i=$((i+1)); done; echo 'cannot open' >&2; exit 3",
        );
        let output = run("program", &program, &[], Some(Path::new("/dev/zd0")), None).unwrap();
        assert_eq!(output.status.code(), Some(3));
        assert!(
            output.text.ends_with("line; cannot open"),
            "{}",
            output.text
        );
        assert!(output.text.len() < 2 * OUTPUT_MAX_BYTES);
    }

    #[test]
    fn a_relative_device_path_is_refused() {
        let error = run("x", Path::new("/no/such"), &[], Some(Path::new("-d")), None).unwrap_err();
        assert!(
            matches!(&error, Error::Sys(e) if e.errno == Errno::EINVAL),
            "{error}"
        );
    }

    #[test]
    fn the_first_path_that_exists_is_used() {
        let _guard = ONE_AT_A_TIME.lock();
        let dir = tempfile::tempdir().unwrap();
        let there = script(dir.path(), "");
        let missing = dir.path().join("missing");
        assert_eq!(
            first_existing([missing.as_path(), &there].into_iter()),
            Some(there.clone())
        );
        assert_eq!(first_existing([missing.as_path()].into_iter()), None);
    }
}
