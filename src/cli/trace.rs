//! `zvolt trace`: the last operations of a running zvolt process, and how long each step took.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use tonic::Request;
use tonic::transport::Channel;
use zvolt_proto::trace::ListOperationsRequest;
use zvolt_proto::trace::trace_client::TraceClient;

use super::driver::{DriverSocket, MAX_ANSWER};
use super::machine::Kubelet;
use super::options::parse_handle;
use super::output::{Output, print, print_json, try_print};
use super::{current_thread_runtime, waterfall};
use crate::ops::{Journal, Operation, Timeline};
use crate::serve::socket::Endpoint;
use crate::serve::trace::from_proto;

/// How long the process may take to answer. With --follow it answers after this time even when no operation has ended,
/// and is asked again.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Options of `zvolt trace`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Show only the operations on this volume
    #[arg(value_name = "VOLUME", value_parser = parse_handle)]
    volume: Option<String>,
    #[command(flatten)]
    socket: DriverSocket,
    #[command(flatten)]
    kubelet: Kubelet,
    /// Show only the newest N operations. 0 shows all that the process has kept
    #[arg(long, value_name = "N", default_value_t = 0)]
    limit: u32,
    /// Keep showing operations as they finish, until the zvolt process exits. JSON output then has one operation per line
    #[arg(long, short)]
    follow: bool,
    /// Instead of connecting to a process, measure how many nanoseconds it takes to record a step on this machine
    #[arg(long, conflicts_with_all = ["volume", "limit", "follow"])]
    overhead: bool,
    /// Output format; times in JSON are nanoseconds
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

pub(super) fn run(options: &Options) -> Result<()> {
    if options.overhead {
        return print(&format!("{}\n", measure_overhead().as_nanos()));
    }
    let endpoint = options.socket.endpoint(&options.kubelet.kubelet_dir);
    let endpoint = endpoint.map_err(anyhow::Error::msg)?;
    current_thread_runtime()?.block_on(async {
        let mut process = Process::connect(&endpoint).await?;
        let operations = process.next_operations(options).await?;
        if options.follow {
            return follow(options, process, operations).await;
        }
        match options.output {
            Output::Json => print_json(&operations),
            Output::Table if operations.is_empty() => print("no operations yet\n"),
            Output::Table => print(&waterfall::render(&operations)),
        }
    })
}

/// Prints `operations`, and then each new operation as it finishes, until the reader closes the pipe.
async fn follow(
    options: &Options,
    mut process: Process,
    mut operations: Vec<Operation>,
) -> Result<()> {
    loop {
        for operation in &operations {
            let text = match options.output {
                Output::Json => serde_json::to_string(operation)? + "\n",
                Output::Table => waterfall::render_operation(operation),
            };
            if !try_print(&text)? {
                return Ok(());
            }
        }
        operations = process.next_operations(options).await?;
    }
}

/// Measures the cost of recording an empty step, including its share of the cost of starting and finishing the operation.
fn measure_overhead() -> Duration {
    const OPERATIONS: u32 = 10_000;
    const STEPS: u32 = 10;
    let journal = Journal::new(64);
    let begin = Instant::now();
    for _ in 0..OPERATIONS {
        let mut timeline = Timeline::start("overhead", "pvc-overhead", Some(&journal));
        for _ in 0..STEPS {
            let _ = timeline.step("nothing", || Ok::<_, !>(()));
        }
        timeline.finish(Ok(()));
    }
    begin.elapsed() / (OPERATIONS * STEPS)
}

/// A connection to the zvolt process whose operations are shown.
struct Process {
    client: TraceClient<Channel>,
    /// How many operations the process had finished when it last answered; `None` before the first answer.
    ended: Option<u64>,
}

impl Process {
    async fn connect(endpoint: &Endpoint) -> Result<Self> {
        let channel = endpoint.connect(TIMEOUT).await;
        let channel = channel.with_context(|| {
            format!("no process answers at {endpoint}: check that zvolt is running, or name its socket by --endpoint")
        })?;
        Ok(Self {
            client: TraceClient::new(channel).max_decoding_message_size(MAX_ANSWER),
            ended: None,
        })
    }

    /// The first call returns the operations that the process keeps. Each further call waits for operations that have
    /// ended since.
    async fn next_operations(&mut self, options: &Options) -> Result<Vec<Operation>> {
        let is_first = self.ended.is_none();
        let mut request = Request::new(ListOperationsRequest {
            volume: options.volume.clone().unwrap_or_default(),
            limit: if is_first { options.limit } else { 0 },
            after: self.ended.unwrap_or_default(),
            wait: !is_first,
        });
        request.set_timeout(TIMEOUT);
        match self.client.list_operations(request).await {
            Ok(answer) => {
                let answer = answer.into_inner();
                self.ended = Some(answer.ended);
                Ok(answer.operations.into_iter().map(from_proto).collect())
            }
            Err(status) => bail!("{}: {}", status.code(), status.message()),
        }
    }
}
