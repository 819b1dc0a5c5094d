//! Runs this program as a child process, to handle secrets or to make a call that no signal ends. When the child exits, all its memory is
//! discarded, including the copies of a secret that libraries keep.

use std::io::{PipeReader, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Instant;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::mm::{MlockAllFlags, mlockall};

use crate::error::{SysError, errno_of};
use crate::format::{FORK_LOCK, kill_with_parent};

const PROGRAM: &str = "/proc/self/exe";

/// Runs this program with one argument and an empty environment, writes `input` to its stdin, and returns its stdout. The kernel kills the
/// child if this thread exits. Fails with `ETIMEDOUT` at the deadline, provided that `input` fits into the pipe's buffer (64 KiB).
#[expect(
    clippy::disallowed_methods,
    reason = "only a process gives its memory back without a trace, or can hang without its parent; it is never started on the publish path"
)]
pub fn run(argument: &str, input: &[u8], deadline: Instant) -> Result<Vec<u8>, SysError> {
    let failed = |call, e: &std::io::Error| SysError::io(call, Path::new(PROGRAM), e);
    let no_exclusive_open = FORK_LOCK.wait_to_fork();
    let (reader, writer) = std::io::pipe().map_err(|e| failed("pipe2", &e))?;
    let mut command = std::process::Command::new(PROGRAM);
    command
        .arg(argument)
        .env_clear()
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(writer);
    kill_with_parent(&mut command);
    let mut child = command.spawn().map_err(|e| failed("execve", &e))?;
    // `command` holds the write end of the pipe. Close it, or the read below would never see EOF.
    drop(command);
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

fn read_until(mut reader: PipeReader, deadline: Instant) -> Result<Vec<u8>, Errno> {
    let mut output = Vec::new();
    let mut buffer = [0_u8; 4096];
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        let mut descriptors = [PollFd::new(reader.as_fd(), PollFlags::POLLIN)];
        match poll(&mut descriptors, timeout) {
            Ok(0) => return Err(Errno::ETIMEDOUT),
            Ok(_) => {}
            Err(Errno::EINTR) => continue,
            Err(errno) => return Err(errno),
        }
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
