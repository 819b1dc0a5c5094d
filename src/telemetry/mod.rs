//! Logs, metrics and spans. Logs go to standard error as text or JSON, filtered by `RUST_LOG` (default: `info`).

pub mod metrics;
pub mod spans;

use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, Ordering};

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::model::names;

/// Whether the log is JSON, which only programs read.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// The format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Plain text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Starts logging. Does nothing when a logger is already installed.
pub fn start_logging(format: Format) {
    IS_JSON.store(format == Format::Json, Ordering::Relaxed);
    let filter = EnvFilter::builder()
        .with_default_directive(LevelFilter::INFO.into())
        .from_env_lossy();
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    let _ = match format {
        Format::Text => log.try_init(),
        Format::Json => log.json().flatten_event(true).try_init(),
    };
}

/// The `trace_id` field for log lines about a volume. It has the same value in the logs and spans of controller, agent and node. Returns
/// `None` for text logs, because people search those by the volume handle.
pub fn trace_id(volume: &str) -> Option<String> {
    let is_wanted = !volume.is_empty() && IS_JSON.load(Ordering::Relaxed);
    is_wanted.then(|| names::trace_id(volume).simple().to_string())
}
