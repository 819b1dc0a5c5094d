//! Keeps one shell open on a machine and runs all commands in it. On an emulated machine, a new SSH session for each command
//! takes longer than most commands.

use std::io::{Read, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use zvolt_support::folders::unique_id;

use crate::vm::Output;

/// A shell that waits for a command.
#[derive(Debug)]
pub(crate) struct Shell {
    process: Child,
    stdin: ChildStdin,
    stdout: Receiver<Part>,
    stderr: Receiver<Part>,
}

/// A part of an output stream.
#[derive(Debug)]
enum Part {
    /// All output of one command, and what followed its end mark.
    Command(Vec<u8>, String),
    /// The output before the stream ended.
    Rest(Vec<u8>),
}

/// The shell ended, or did not answer in time, so that the command's status is unknown.
#[derive(Debug)]
pub(crate) struct Lost {
    /// What came on standard error.
    pub(crate) stderr: String,
}

impl Shell {
    /// Starts `command` (`ssh …` or `bash -c`), whose last argument becomes a script that reads and runs commands.
    pub(crate) fn start(mut command: Command) -> Result<Self> {
        let mark = format!("end-of-command-{}", unique_id());
        // Each command ends with a NUL byte, and runs in a subshell. Then both streams get the mark.
        command.arg(format!(
            "while IFS= read -r -d '' c; do (eval \"$c\") </dev/null; s=$?; echo {mark} $s; echo {mark} >&2; done"
        ));
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("start a shell")?;
        let streams = (
            process.stdin.take(),
            process.stdout.take(),
            process.stderr.take(),
        );
        let (Some(stdin), Some(stdout), Some(stderr)) = streams else {
            unreachable!("all three are piped");
        };
        Ok(Self {
            process,
            stdin,
            stdout: listen(stdout, &mark),
            stderr: listen(stderr, &mark),
        })
    }

    /// Whether it can run a command.
    pub(crate) fn is_alive(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }

    /// Runs a command, and waits at most `timeout` for its end.
    pub(crate) fn run(&mut self, command: &str, timeout: Duration) -> Result<Output, Lost> {
        let written = self
            .stdin
            .write_all(&[command.as_bytes(), b"\0"].concat())
            .and_then(|()| self.stdin.flush());
        if written.is_err() {
            return Err(self.give_up());
        }
        let Ok(Part::Command(stdout, status)) = self.stdout.recv_timeout(timeout) else {
            return Err(self.give_up());
        };
        let stderr = self.stderr.recv_timeout(timeout);
        let (Ok(Part::Command(stderr, _)), Ok(status)) = (stderr, status.trim().parse()) else {
            return Err(self.give_up());
        };
        Ok(Output {
            status,
            stdout: String::from_utf8_lossy(&stdout).into_owned(),
            stderr: String::from_utf8_lossy(&stderr).into_owned(),
        })
    }

    fn give_up(&mut self) -> Lost {
        self.end();
        // A process that the command has started may keep the stream open, so this does not wait for its end.
        let stderr = match self.stderr.recv_timeout(Duration::from_secs(1)) {
            Ok(Part::Command(text, _) | Part::Rest(text)) => text,
            Err(_) => Vec::new(),
        };
        Lost {
            stderr: String::from_utf8_lossy(&stderr).into_owned(),
        }
    }

    fn end(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        self.end();
    }
}

/// Splits a stream at the marks, on its own thread: a command that writes to both streams must not wait for a reader.
fn listen(stream: impl Read + Send + 'static, mark: &str) -> Receiver<Part> {
    let (sender, parts) = channel();
    let mark = mark.as_bytes().to_vec();
    thread::spawn(move || split(stream, &mark, &sender));
    parts
}

fn split(mut stream: impl Read, mark: &[u8], parts: &Sender<Part>) {
    let (mut text, mut chunk) = (Vec::new(), [0; 1 << 16]);
    loop {
        let count = stream.read(&mut chunk).unwrap_or(0);
        if count == 0 {
            drop(parts.send(Part::Rest(text)));
            return;
        }
        // The mark, or the status after it, may have begun in the chunk before.
        let from = text.len().saturating_sub(mark.len() + 8);
        text.extend_from_slice(&chunk[..count]);
        let found = text[from..].windows(mark.len()).position(|w| w == mark);
        let Some(end) = found.map(|at| from + at) else {
            continue;
        };
        let after_mark = &text[end + mark.len()..];
        if !after_mark.ends_with(b"\n") {
            continue;
        }
        let after_mark = String::from_utf8_lossy(after_mark).into_owned();
        text.truncate(end);
        let part = Part::Command(std::mem::take(&mut text), after_mark);
        if parts.send(part).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn shell() -> Shell {
        let mut bash = Command::new("bash");
        bash.arg("-c");
        Shell::start(bash).unwrap()
    }

    #[test]
    fn each_command_has_its_own_output_status_and_variables() {
        let mut shell = shell();
        for _ in 0..3 {
            let output = shell
                .run("echo out; echo error >&2; cd /; x=1; exit 3", TIMEOUT)
                .unwrap();
            assert_eq!(
                (output.status, &*output.stdout, &*output.stderr),
                (3, "out\n", "error\n")
            );
            let output = shell.run("printf %s \"${x-unset}\"; cat", TIMEOUT).unwrap();
            assert_eq!(
                (output.status, &*output.stdout, &*output.stderr),
                (0, "unset", "")
            );
        }
        let killed = shell.run("kill -KILL $BASHPID", TIMEOUT).unwrap();
        assert_eq!(killed.status, 137);
        assert!(shell.is_alive());
    }

    #[test]
    fn long_and_quoted_text_arrives_whole() {
        let mut shell = shell();
        let long = shell
            .run("seq 200000; seq 200000 >&2; printf '\\n\\nend'", TIMEOUT)
            .unwrap();
        assert_eq!(long.stdout.lines().count(), 200_003);
        assert_eq!(long.stderr.lines().count(), 200_000);
        assert!(long.stdout.ends_with("200000\n\n\nend"));
        let quoted = shell.run("printf %s \"it's $(echo \\\"fine\\\")\nhere\"", TIMEOUT);
        assert_eq!(quoted.unwrap().stdout, "it's \"fine\"\nhere");
    }

    #[test]
    fn a_shell_that_ends_or_does_not_answer_in_time_is_an_error() {
        let mut ended = shell();
        let lost = ended
            .run("echo why >&2; kill -KILL $$", TIMEOUT)
            .unwrap_err();
        assert_eq!(lost.stderr, "why\n");
        assert!(!ended.is_alive() && ended.run("true", TIMEOUT).is_err());
        let late = shell().run("exec sleep 60", Duration::from_millis(100));
        assert!(late.is_err());
    }
}
