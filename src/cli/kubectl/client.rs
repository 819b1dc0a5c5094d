//! Runs kubectl, with a time limit.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Read, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};
use std::{fs, iter, panic, thread};

use clap::Args;
use jiff::SignedDuration;

/// How many copies of kubectl run at a time.
const PARALLEL: usize = 12;
/// How long a person may take to log in.
const LOGIN_TIME: Duration = Duration::from_secs(300);
/// The longest time limit. It also stands for 0, which means no limit to kubectl's users.
const LONGEST: Duration = Duration::from_secs(24 * 60 * 60);
/// Where kubectl finds its namespace if it runs in a pod, without a kubeconfig.
const POD_NAMESPACE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/namespace";

/// The options with which kubectl finds the cluster. There is no `--token`, because a token must not be on a command line (rule 11).
#[derive(Debug, Args)]
pub(super) struct Kubectl {
    /// kubeconfig to use. Default: the files in KUBECONFIG, or ~/.kube/config
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig to use
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Cluster of the kubeconfig to use
    #[arg(long, global = true, value_name = "NAME")]
    cluster: Option<String>,
    /// User of the kubeconfig to use
    #[arg(long, global = true, value_name = "NAME")]
    user: Option<String>,
    /// User or service account to impersonate
    #[arg(long = "as", global = true, value_name = "USER")]
    as_user: Option<String>,
    /// Group to impersonate; can be given several times
    #[arg(long, global = true, value_name = "GROUP")]
    as_group: Vec<String>,
    /// How long to wait for each list, log or command in a pod, such as 20s or 2m
    #[arg(long, global = true, value_name = "TIME", default_value = "60s", value_parser = parse_timeout)]
    pub(super) request_timeout: Duration,
}

/// Why kubectl gave no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("cannot run kubectl, which has to be in PATH: {0}")]
    NotStarted(io::Error),
    #[error("no answer within {0:?}; --request-timeout sets this limit")]
    TimedOut(Duration),
    /// The message of kubectl.
    #[error("{0}")]
    Refused(String),
}

/// What a command has printed.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Finished {
    pub(super) status: i32,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

impl Kubectl {
    /// Makes the first request. A login plugin may ask questions now, so kubectl writes to the terminal itself. Plugins keep their tokens
    /// for the later requests.
    pub(super) fn log_in(&self) -> Result<Finished, Failure> {
        let limit = match io::stdin().is_terminal() {
            true => self.request_timeout.max(LOGIN_TIME),
            false => self.request_timeout,
        };
        self.run(&["api-versions"], Stdio::inherit(), limit)
    }

    /// Runs kubectl, which has to succeed, and returns its output.
    pub(super) fn output(&self, arguments: &[&str]) -> Result<String, Failure> {
        let finished = self.run(arguments, Stdio::piped(), self.request_timeout)?;
        match finished.status {
            0 => Ok(finished.stdout),
            _ => Err(refusal(&finished)),
        }
    }

    /// Runs kubectl, which has to succeed, with this text as its input.
    pub(super) fn feed(&self, arguments: &[&str], input: String) -> Result<(), Failure> {
        let (reader, mut writer) = io::pipe().map_err(Failure::NotStarted)?;
        // If kubectl does not read it all, its exit status says so.
        thread::spawn(move || writer.write_all(input.as_bytes()));
        let mut command = self.command(arguments, Stdio::piped());
        command.stdin(reader);
        let finished = run_within(command, self.request_timeout)?;
        match finished.status {
            0 => Ok(()),
            _ => Err(refusal(&finished)),
        }
    }

    /// Runs `kubectl exec` with these arguments. It is no failure if the command in the pod has run and has failed.
    pub(super) fn exec(&self, arguments: &[&str]) -> Result<Finished, Failure> {
        let arguments = [&["exec"], arguments].concat();
        result_in_pod(self.run(&arguments, Stdio::piped(), self.request_timeout)?)
    }

    /// The namespace that kubectl uses without `--namespace`.
    pub(super) fn default_namespace(&self) -> String {
        let field = "--output=jsonpath={.contexts[0].context.namespace}";
        let found = self.output(&["config", "view", "--minify", field]);
        let found = found.or_else(|_| fs::read_to_string(POD_NAMESPACE));
        match found.unwrap_or_default().trim() {
            "" => "default".to_owned(),
            namespace => namespace.to_owned(),
        }
    }

    /// The options to pass on. `--request-timeout` is not among them: it does not end a command in a pod, and kubectl in a pod would no
    /// longer use the pod's account.
    pub(super) fn options(&self) -> Vec<OsString> {
        let kubeconfig = self.kubeconfig.iter().map(|file| {
            let mut option = OsString::from("--kubeconfig=");
            option.push(file);
            option
        });
        let named = [
            ("context", self.context.as_slice()),
            ("cluster", self.cluster.as_slice()),
            ("user", self.user.as_slice()),
            ("as", self.as_user.as_slice()),
            ("as-group", self.as_group.as_slice()),
        ];
        let named = named.into_iter().flat_map(|(name, values)| {
            let option = move |value| OsString::from(format!("--{name}={value}"));
            values.iter().map(option)
        });
        kubeconfig.chain(named).collect()
    }

    /// The same options for Helm; `None` if it lacks one of them.
    pub(super) fn helm_options(&self) -> Option<Vec<OsString>> {
        let mut options = Vec::new();
        if let Some(file) = &self.kubeconfig {
            options.extend(["--kubeconfig".into(), file.into()]);
        }
        for (name, values) in [
            ("context", self.context.as_slice()),
            ("as-user", self.as_user.as_slice()),
            ("as-group", self.as_group.as_slice()),
        ] {
            options.extend(
                values
                    .iter()
                    .map(|value| OsString::from(format!("--kube-{name}={value}"))),
            );
        }
        (self.cluster.is_none() && self.user.is_none()).then_some(options)
    }

    fn run(&self, arguments: &[&str], stderr: Stdio, limit: Duration) -> Result<Finished, Failure> {
        run_within(self.command(arguments, stderr), limit)
    }

    fn command(&self, arguments: &[&str], stderr: Stdio) -> Command {
        // A plugin can count on kubectl. It brings every kind of login and proxy that the user's cluster needs. And commands in pods
        // would otherwise need a WebSocket client in this program, which is also in the image of every node.
        #[expect(clippy::disallowed_methods, reason = "the plugin runs kubectl")]
        let mut command = Command::new("kubectl");
        command.args(self.options()).args(arguments).stderr(stderr);
        command
    }
}

/// Runs a command, and kills it if it has not closed its output in time.
pub(super) fn run_within(mut command: Command, limit: Duration) -> Result<Finished, Failure> {
    let deadline = Instant::now() + limit;
    let child = command.stdout(Stdio::piped()).spawn();
    let mut child = child.map_err(Failure::NotStarted)?;
    let pipes = [read_all(child.stdout.take()), read_all(child.stderr.take())];
    let texts = pipes.map(|pipe| pipe.recv_timeout(deadline.duration_since(Instant::now())));
    let [Ok(stdout), Ok(stderr)] = texts else {
        // Both calls fail only if the process has ended already.
        let _ = child.kill();
        let _ = child.wait();
        return Err(Failure::TimedOut(limit));
    };
    let status = child.wait().map_err(Failure::NotStarted)?;
    Ok(Finished {
        status: status.code().unwrap_or(-1),
        stdout,
        stderr,
    })
}

/// Reads a pipe in a thread that nobody waits for, since a child of kubectl may keep the pipe open.
fn read_all(pipe: Option<impl Read + Send + 'static>) -> Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            // After an error, the exit status tells whether the output is complete.
            let _ = pipe.read_to_end(&mut bytes);
        }
        // The receiver is gone if the time is up.
        let _ = sender.send(String::from_utf8_lossy(&bytes).into_owned());
    });
    receiver
}

/// Tells a command that has failed in its pod from a failure of kubectl itself. Both can have the exit status 1.
pub(super) fn result_in_pod(mut finished: Finished) -> Result<Finished, Failure> {
    let last_line = format!("command terminated with exit code {}", finished.status);
    match finished.stderr.trim_end().strip_suffix(&last_line) {
        Some(own) => finished.stderr = own.to_owned(),
        None if finished.status != 0 => return Err(refusal(&finished)),
        None => {}
    }
    Ok(finished)
}

/// The error message of kubectl in one line, without the lines of its log, such as `E1226 21:04:05.000 …`.
fn refusal(finished: &Finished) -> Failure {
    let is_logged = |line: &str| matches!(line.as_bytes(), [b'E' | b'W' | b'I', b'0'..=b'9', ..]);
    let lines = finished.stderr.lines().filter(|line| !is_logged(line));
    let words: Vec<_> = lines.flat_map(str::split_whitespace).collect();
    let message = words.join(" ");
    Failure::Refused(match message.as_str() {
        "" => format!("kubectl has failed with status {}", finished.status),
        _ if message.contains("(Forbidden)") => {
            format!("a right is missing (docs/troubleshooting.md lists them): {message}")
        }
        _ => message.trim_start_matches("error: ").to_owned(),
    })
}

/// Parses a time as kubectl does: with a unit, or as a number of seconds.
pub(super) fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let with_unit = || Duration::try_from(text.parse::<SignedDuration>().ok()?).ok();
    let seconds = text.parse().ok().map(Duration::from_secs);
    match seconds.or_else(with_unit) {
        Some(Duration::ZERO) => Ok(LONGEST),
        Some(time) => Ok(time.min(LONGEST)),
        None => Err("expected a time such as 20s or 2m"),
    }
}

/// Does the work for several items at a time, so that a machine that does not answer holds up no other. The results are in the order of
/// the items.
pub(super) fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let take = || {
        let index = next.fetch_add(1, Ordering::Relaxed);
        items.get(index).map(|item| (index, work(item)))
    };
    let mut results: Vec<(usize, R)> = thread::scope(|scope| {
        let start = |_| scope.spawn(|| iter::from_fn(&take).collect::<Vec<_>>());
        let workers: Vec<_> = (0..PARALLEL.min(items.len())).map(start).collect();
        let joined = workers.into_iter().map(|worker| worker.join());
        joined
            .flat_map(|results| results.unwrap_or_else(|cause| panic::resume_unwind(cause)))
            .collect()
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
