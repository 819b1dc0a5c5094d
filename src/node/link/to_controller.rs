//! How a node connects to the controller's channel.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::{Instant, sleep_until};
use tonic::Request;
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use uuid::Uuid;

use crate::channel::{self, NODE_ID_KEY, SPARE_TOKEN_KEY};
use crate::ops::backoff::Backoff;

/// How long a server may take to accept the node.
pub(super) const WELCOME_TIMEOUT: Duration = Duration::from_secs(30);
/// The time between two attempts to connect. A random jitter of up to the same length is added. It stays short, because pods wait for it
/// when the server is back.
const ATTEMPT_PERIOD: Backoff = Backoff::new(Duration::from_millis(750), Duration::from_secs(3));
/// That time doubles only after so many attempts, by which a restart of the server is usually over.
const ATTEMPTS_PER_PERIOD: u32 = 24;
/// An attempt that has taken this long has reached a server.
const REACHED: Duration = Duration::from_secs(5);

/// Connects as the files `address`, `key` and `token` in `folder` say. Returns the address, the connection, and a request with `message`
/// that proves who this node is.
pub(super) async fn connect<T>(
    folder: &Path,
    node_id: &str,
    message: T,
) -> Result<(SocketAddr, channel::Connection, Request<T>)> {
    let address = read(folder, "address").await?.parse();
    let address = address.context("the file `address` has no ADDR:PORT")?;
    let key = read(folder, "key").await?.parse();
    let key = key.context("the file `key` has no public key")?;
    let token = read_token(folder, "token").await?;
    // Older charts provide none.
    let spare = read_token(folder, "spare-token").await.ok();

    let connection = channel::connect(address, &key).await;
    let connection = connection.with_context(|| format!("connect to {address}"))?;
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    metadata.insert("authorization", token);
    if let Some(spare) = spare {
        metadata.insert(SPARE_TOKEN_KEY, spare);
    }
    metadata.insert_bin(NODE_ID_KEY, MetadataValue::from_bytes(node_id.as_bytes()));
    Ok((address, connection, request))
}

/// Spaces the attempts to connect to one server.
#[derive(Default)]
pub(super) struct Attempts {
    failures: u32,
}

impl Attempts {
    /// Waits until the next attempt is due, after one that began at this time.
    pub(super) async fn pause_after(&mut self, began: Instant) {
        let jitter = f64::from(random_byte()) / 255.0;
        sleep_until(began + self.period_after(began.elapsed()).mul_f64(1.0 + jitter)).await;
    }

    fn period_after(&mut self, took: Duration) -> Duration {
        self.failures = match took < REACHED {
            true => self.failures.saturating_add(1),
            false => 0,
        };
        ATTEMPT_PERIOD.pause_after(self.failures / ATTEMPTS_PER_PERIOD)
    }
}

fn random_byte() -> u8 {
    #[cfg(test)]
    if tokio::sim::is_running() {
        return tokio::sim::random(0..256) as u8;
    }
    Uuid::new_v4().as_bytes()[0]
}

async fn read_token(folder: &Path, name: &str) -> Result<AsciiMetadataValue> {
    let header = format!("Bearer {}", read(folder, name).await?);
    let mut token = AsciiMetadataValue::try_from(header)
        .with_context(|| format!("the file `{name}` has no token"))?;
    token.set_sensitive(true);
    Ok(token)
}

async fn read(folder: &Path, name: &str) -> Result<String> {
    let path = folder.join(name);
    let text = tokio::fs::read_to_string(&path).await.with_context(|| {
        format!(
            "read {}, which kubelet provides once the controller has started",
            path.display()
        )
    })?;
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_slow_down_in_a_long_outage_and_not_in_the_next_short_one() {
        let mut attempts = Attempts::default();
        let periods = [(); 100].map(|()| attempts.period_after(Duration::ZERO).as_millis());
        assert_eq!([periods[20], periods[30], periods[99]], [750, 1500, 3000]);
        attempts.period_after(REACHED);
        assert_eq!(attempts.period_after(Duration::ZERO).as_millis(), 750);
    }
}
