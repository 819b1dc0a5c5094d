//! `PR_SET_PDEATHSIG` (prctl(2)) for a program that is about to start.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::{Pid, getppid};

/// Makes the kernel kill the program when the thread that started it exits, which includes the exit of this process. So that thread must
/// wait for the program.
pub(crate) fn kill_with_parent(command: &mut Command) {
    let parent = Pid::this();
    let prepare = move || -> io::Result<()> {
        set_pdeathsig(Signal::SIGKILL)?;
        // If the parent died before the call above, no signal will come. So do not start.
        if getppid() != parent {
            return Err(Errno::ESRCH.into());
        }
        Ok(())
    };
    // SAFETY: between fork and exec, the closure only makes system calls. It takes no lock and
    // allocates nothing, as `pre_exec` demands for a process with several threads.
    unsafe { command.pre_exec(prepare) };
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::thread;

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test is about a program")]
    fn rule_01_a_program_does_not_outlive_the_thread_that_started_it() {
        let start = || {
            let mut command = Command::new("sleep");
            kill_with_parent(command.arg("60"));
            command.spawn().unwrap()
        };
        let mut child = thread::spawn(start).join().unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(Signal::SIGKILL as i32));
    }
}
