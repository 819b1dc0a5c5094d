//! Commands on this host: as root, killed with this program, or with their output in a log.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::{cleanup, progress};

/// Makes setpriv start a program that the kernel kills when the thread that started it ends.
const KILLED_WITH_PARENT: [&str; 3] = ["--pdeathsig", "KILL", "--"];
/// How many lines of a failed command's output are shown.
const LINES_SHOWN: usize = 30;
/// A long command shows its present line at least so often.
const HEARTBEAT: Duration = Duration::from_secs(30);

/// Whether this process is root.
pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// A command that runs as root: as it is, or by `sudo -n`, which never asks for a password.
pub fn root_command(program: &str) -> Command {
    if is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("sudo");
    command.args(["-n", "--", program]);
    command
}

/// Fails with what to do if this program cannot run commands as root.
pub fn check_root() -> Result<()> {
    run(&mut root_command("true"))
        .map(drop)
        .context("run this as root, or let sudo work without a password")
}

/// A command that the kernel kills when the thread that started it ends.
pub fn killed_with_parent(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(KILLED_WITH_PARENT).arg(program);
    command
}

/// A root command in new mount and PID namespaces, so that its mounts and processes end with it.
pub fn isolated_root_command(program: &str) -> Command {
    let mut command = root_command("setpriv");
    command.args(KILLED_WITH_PARENT);
    // Tests may run beside it, and some have a deadline.
    command.args(["nice", "-n", "10"]);
    command.args(["unshare", "--mount", "--pid", "--fork"]);
    command.args(["--kill-child", "--mount-proc", program]);
    command
}

/// Runs a command and gives its standard output. If it fails, the error has all that it printed.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("run {}", text_of(command)))?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(
        output.status.success(),
        "{} failed ({}):\n{stdout}{}",
        text_of(command),
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(stdout)
}

fn text_of(command: &Command) -> String {
    let words = [command.get_program()]
        .into_iter()
        .chain(command.get_args());
    let words: Vec<_> = words.map(OsStr::to_string_lossy).collect();
    words.join(" ")
}

/// Runs a long command with all of its output in a log file. Its milestones (`I: …`) are shown, and every half minute
/// its present line.
pub fn run_logged(mut command: Command, log: &Path, name: &str) -> Result<()> {
    let mut file = File::create(log).with_context(|| format!("create {}", log.display()))?;
    let (reader, writer) = std::io::pipe()?;
    command
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer);
    let mut child = command.spawn().with_context(|| format!("start {name}"))?;
    // It holds the writing ends of the pipe, which would never end.
    drop(command);
    let killer = kill_at_end(child.id());
    let begin = Instant::now();
    let mut last_shown = begin;
    let mut lines = Vec::new();
    for line in BufReader::new(reader).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).trim_end().to_owned();
        writeln!(file, "{line}")?;
        let shown = match line.strip_prefix("I: ") {
            Some(milestone) => Some(milestone.to_owned()),
            None if last_shown.elapsed() > HEARTBEAT => {
                let time = progress::duration(begin.elapsed());
                Some(format!("… {time} so far: {line}"))
            }
            None => None,
        };
        if let Some(shown) = shown {
            progress::note(shown);
            last_shown = Instant::now();
        }
        lines.push(line);
    }
    let status = child.wait()?;
    killer.disarm();
    cleanup::wait_if_interrupted();
    if !status.success() {
        let last = &lines[lines.len().saturating_sub(LINES_SHOWN)..];
        bail!(
            "{name} failed ({status}). Its last lines:\n{}",
            last.join("\n")
        );
    }
    Ok(())
}

/// Kills a root command if this program is interrupted.
fn kill_at_end(pid: u32) -> cleanup::Guard {
    cleanup::at_end(move || {
        let _ = root_command("kill")
            .args(["-KILL", &pid.to_string()])
            .stderr(Stdio::null())
            .status();
        // The kernel needs a moment to kill what the command itself has started.
        std::thread::sleep(Duration::from_millis(500));
    })
}

/// Quotes text so that a shell takes it as one word.
pub fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// The last lines of a text.
pub fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_command_is_named_with_its_status_and_output() {
        let mut fine = Command::new("echo");
        assert_eq!(run(fine.arg("word")).unwrap(), "word\n");
        let mut failing = Command::new("sh");
        let error = run(failing.args(["-c", "echo out; echo why >&2; exit 3"])).unwrap_err();
        let text = error.to_string();
        for part in ["sh -c", "exit status: 3", "out\n", "why\n"] {
            assert!(text.contains(part), "{text}");
        }
        let absent = run(&mut Command::new("/no/such/program")).unwrap_err();
        assert!(absent.to_string().contains("/no/such/program"));
    }

    #[test]
    fn a_quoted_word_is_one_word_to_a_shell() {
        for word in ["plain", "with space", "it's", "$(reboot)", "a\nb", ""] {
            let output = Command::new("sh")
                .args(["-c", &format!("printf %s {}", quote(word))])
                .output()
                .unwrap();
            assert_eq!(output.stdout, word.as_bytes());
        }
    }

    #[test]
    fn the_last_lines_are_all_when_there_are_few() {
        assert_eq!(last_lines("a\nb\nc\n", 2), "b\nc");
        assert_eq!(last_lines("a\n", 2), "a");
        assert_eq!(last_lines("", 2), "");
    }
}
