//! `zvolt trim`: has the driver of this node trim its volumes now.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::Args;
use serde::{Deserialize, Serialize};
use tonic::{Code, Request};
use zvolt_proto::trace::trace_client::TraceClient;
use zvolt_proto::trace::volume_trim::Outcome;
use zvolt_proto::trace::{TrimRequest, VolumeTrim};

use super::bench::io::parse_duration;
use super::driver::DriverSocket;
use super::kubectl::round_size;
use super::machine::Kubelet;
use super::options::parse_handle;
use super::output::{Output, print, print_json, table};
use super::{Exit, current_thread_runtime};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of `zvolt trim`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Handles of volumes. Default: all that are mounted on this node
    #[arg(value_name = "VOLUME", value_parser = parse_handle)]
    volumes: Vec<String>,
    /// How long to wait. A trim that takes longer goes on
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    kubelet: Kubelet,
    #[command(flatten)]
    driver: DriverSocket,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    Trimmed,
    Running,
    Exempt,
    Skipped,
}

/// What has come of the trim of one volume.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) volume: String,
    pub(super) state: State,
    pub(super) message: String,
}

impl Report {
    fn of(trim: VolumeTrim) -> Self {
        let (state, message) = match trim.outcome {
            Some(Outcome::FreeBytes(free)) => (
                State::Trimmed,
                format!("its filesystem has {} free", round_size(free)),
            ),
            Some(Outcome::PercentDone(done)) => {
                (State::Running, format!("{done}% are done, and it goes on"))
            }
            Some(Outcome::Exempt(why)) => (State::Exempt, why),
            Some(Outcome::Skipped(why)) => (State::Skipped, why),
            None => (
                State::Skipped,
                "the driver is newer than this command".into(),
            ),
        };
        Self {
            volume: trim.volume,
            state,
            message,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.state, State::Trimmed | State::Exempt)
    }

    pub(super) fn cells(&self) -> [String; 3] {
        [
            self.volume.clone(),
            format!("{:?}", self.state).to_lowercase(),
            self.message.clone(),
        ]
    }
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    let reports = current_thread_runtime()?.block_on(ask(options))?;
    match options.output {
        Output::Json => print_json(&reports)?,
        Output::Table if reports.is_empty() => print("no volume is mounted here as ext4 or XFS\n")?,
        Output::Table => print(&table(
            ["VOLUME", "STATE", "MESSAGE"],
            reports.iter().map(Report::cells),
        ))?,
    }
    Ok(Exit::success_if(reports.iter().all(Report::is_done)))
}

async fn ask(options: &Options) -> Result<Vec<Report>> {
    let endpoint = options
        .driver
        .endpoint(&options.kubelet.kubelet_dir)
        .map_err(anyhow::Error::msg)?;
    let connection = endpoint
        .connect(options.wait + CONNECT_TIMEOUT)
        .await
        .with_context(|| {
            format!(
                "no driver answers at {}: run this as root on a node, or give --endpoint",
                endpoint.path().display()
            )
        })?;
    let mut request = Request::new(TrimRequest {
        volumes: options.volumes.clone(),
    });
    request.set_timeout(options.wait);
    let answer = TraceClient::new(connection)
        .trim(request)
        .await
        .map_err(|status| match status.code() {
            Code::Unimplemented => anyhow!("the running driver is too old to trim: upgrade it"),
            _ => anyhow!("{}", status.message()),
        })?;
    Ok(answer
        .into_inner()
        .volumes
        .into_iter()
        .map(Report::of)
        .collect())
}
