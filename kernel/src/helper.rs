//! Runs this program as a child process, to handle secrets or to make a call that no signal ends. When the child exits, all its memory is
//! discarded, including the copies of a secret that libraries keep.

use std::io::{BufRead, BufReader, PipeReader, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::mm::{MlockAllFlags, mlockall};

use crate::error::{SysError, errno_of};
use crate::format::{FORK_LOCK, kill_with_parent};

const PROGRAM: &str = "/proc/self/exe";
/// How long the start of a [`Helper`] may delay others.
const START_LIMIT: Duration = Duration::from_secs(2);

/// Held while a [`Helper`] starts.
static STARTING: Mutex<()> = Mutex::new(());

fn failed(call: &'static str, error: &std::io::Error) -> SysError {
    SysError::io(call, Path::new(PROGRAM), error)
}

/// Returns the child, and its stdout. The caller holds the fork lock.
#[expect(
    clippy::disallowed_methods,
    reason = "only a process gives its memory back without a trace, or can hang without its parent; it is never started on the publish path"
)]
fn spawn(argument: &str, stderr: Stdio) -> Result<(Child, PipeReader), SysError> {
    let (reader, writer) = std::io::pipe().map_err(|e| failed("pipe2", &e))?;
    let mut command = Command::new(PROGRAM);
    command
        .arg(argument)
        .env_clear()
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(writer)
        .stderr(stderr);
    kill_with_parent(&mut command);
    Ok((command.spawn().map_err(|e| failed("execve", &e))?, reader))
}

/// A child that answers each line with a line, even an empty one. It ends when this is dropped, or its thread exits.
#[derive(Debug)]
pub struct Helper {
    child: Child,
    answers: BufReader<PipeReader>,
}

impl Helper {
    /// Runs this program with one argument and an empty environment.
    pub fn start(argument: &str) -> Result<Self, SysError> {
        // In this order, because a thread that delays forks may wait for `STARTING`.
        let no_exclusive_open = FORK_LOCK.wait_to_fork();
        let starting = STARTING.lock();
        // A child that hangs must not keep the log of this process open.
        let (child, reader) = spawn(argument, Stdio::null())?;
        drop(no_exclusive_open);
        let mut helper = Self {
            child,
            answers: BufReader::new(reader),
        };
        helper.ask("", START_LIMIT, || drop(starting))?;
        Ok(helper)
    }

    /// Sends a line, and waits for the answer without a limit. Calls `on_delay` once that has taken longer than `patience`.
    pub fn ask(
        &mut self,
        line: &str,
        patience: Duration,
        on_delay: impl FnOnce(),
    ) -> Result<String, SysError> {
        if let Some(stdin) = &mut self.child.stdin {
            stdin
                .write_all(format!("{line}\n").as_bytes())
                .map_err(|e| failed("write", &e))?;
        }
        if wait_for_output(self.answers.get_ref(), Instant::now() + patience).is_err() {
            on_delay();
        }
        let mut answer = String::new();
        match self
            .answers
            .read_line(&mut answer)
            .map_err(|e| failed("read", &e))?
        {
            0 => Err(SysError::new("read", PROGRAM, Errno::ECHILD)
                .with_detail("the helper has ended without an answer")),
            _ => Ok(answer),
        }
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        // An error means that it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits for a [`Helper`] that is starting. Until it runs, it has a copy of each descriptor, and so keeps mounts and devices busy that this
/// process has closed since the fork.
pub(crate) fn wait_for_start() {
    drop(STARTING.lock());
}

/// Runs this program with one argument and an empty environment, writes `input` to its stdin, and returns its stdout. The kernel kills the
/// child if this thread exits. Fails with `ETIMEDOUT` at the deadline, provided that `input` fits into the pipe's buffer (64 KiB).
pub fn run(argument: &str, input: &[u8], deadline: Instant) -> Result<Vec<u8>, SysError> {
    let no_exclusive_open = FORK_LOCK.wait_to_fork();
    let (mut child, reader) = spawn(argument, Stdio::inherit())?;
    drop(no_exclusive_open);
    let written = child.stdin.take().map(|mut stdin| stdin.write_all(input));
    let output = match read_until(reader, deadline) {
        Ok(output) => output,
        Err(errno) => {
            kill_and_reap_in_background(child);
            return Err(SysError::new("read", PROGRAM, errno)
                .with_detail(format!("{argument} has not ended in time")));
        }
    };
    let status = child.wait().map_err(|e| failed("waitpid", &e))?;
    if !status.success() {
        let error = SysError::new("execve", PROGRAM, Errno::ECHILD);
        return Err(error.with_detail(format!("{argument} has ended with {status}")));
    }
    written.transpose().map_err(|e| failed("write", &e))?;
    Ok(output)
}

fn wait_for_output(reader: &PipeReader, deadline: Instant) -> Result<(), Errno> {
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        match poll(
            &mut [PollFd::new(reader.as_fd(), PollFlags::POLLIN)],
            timeout,
        ) {
            Ok(0) => return Err(Errno::ETIMEDOUT),
            Err(Errno::EINTR) => {}
            outcome => return outcome.map(drop),
        }
    }
}

fn read_until(mut reader: PipeReader, deadline: Instant) -> Result<Vec<u8>, Errno> {
    let mut output = Vec::new();
    let mut buffer = [0_u8; 4096];
    loop {
        wait_for_output(&reader, deadline)?;
        match reader.read(&mut buffer) {
            Ok(0) => return Ok(output),
            Ok(read) => output.extend_from_slice(&buffer[..read]),
            Err(error) => return Err(errno_of(&error)),
        }
    }
}

/// Kills the child, and reaps it on another thread, because it may be stuck in the kernel.
fn kill_and_reap_in_background(mut child: Child) {
    // An error means that it has already exited.
    let _ = child.kill();
    std::thread::spawn(move || child.wait());
}

/// Keeps this process's memory out of swap and core dumps, and stops other processes of the same user from reading it. Needs
/// `CAP_IPC_LOCK`, or a high `RLIMIT_MEMLOCK`.
pub fn protect_memory() -> Result<(), SysError> {
    let subject = "memory";
    nix::sys::prctl::set_dumpable(false)
        .map_err(|errno| SysError::new("prctl(PR_SET_DUMPABLE)", subject, errno))?;
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    mlockall(flags).map_err(|errno| {
        SysError::os("mlockall", subject, errno)
            .with_detail("a key could get into the swap: grant CAP_IPC_LOCK")
    })
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_helper_that_waits_to_fork_delays_no_unmount() {
        let exclusive_open = FORK_LOCK.delay_forks();
        let starter = thread::spawn(|| drop(Helper::start("--help")));
        thread::park_timeout(Duration::from_millis(200));
        let began = Instant::now();
        wait_for_start();
        let waited = began.elapsed();
        drop(exclusive_open);
        starter.join().unwrap();
        assert!(waited < START_LIMIT, "{waited:?}");
    }
}
