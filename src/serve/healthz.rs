//! The HTTP endpoints for kubelet's probes. GET /healthz calls Probe on the driver's own socket, as an orchestrator would. An agent also
//! answers GET /readyz.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;
use zvolt_proto::csi::ProbeRequest;
use zvolt_proto::csi::identity_client::IdentityClient;

use super::socket::Endpoint;
use crate::model::readiness::Readiness;

/// Shorter than the probe's timeout in the chart (5 s), so that the prober gets the reason and not a timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses to listen on. The first one that can be bound is used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address(Vec<SocketAddr>);

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<_> = self.0.iter().map(SocketAddr::to_string).collect();
        f.write_str(&all.join(" and "))
    }
}

impl FromStr for Address {
    type Err = &'static str;

    /// Parses `10.0.0.1:9808`, `[fd00::1]:9808`, or `:9808` for every address of the machine.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let addresses: Vec<SocketAddr> = match text.strip_prefix(':').map(str::parse) {
            // The IPv6 socket serves both families. The IPv4 one is for a machine without IPv6.
            Some(Ok(port)) => vec![
                (Ipv6Addr::UNSPECIFIED, port).into(),
                (Ipv4Addr::UNSPECIFIED, port).into(),
            ],
            Some(Err(_)) => Vec::new(),
            None => text.parse().into_iter().collect(),
        };
        match addresses.first() {
            Some(address) if address.port() != 0 => Ok(Self(addresses)),
            _ => Err(
                "give an address and a port: 127.0.0.1:9809, [::1]:9809, or :9809 for every address",
            ),
        }
    }
}

impl Address {
    /// Binds the listening socket. Fails with the error from bind(2).
    pub async fn listen(&self) -> io::Result<TcpListener> {
        TcpListener::bind(&self.0[..]).await
    }
}

/// Serves `/healthz`: 200 if the driver at `csi` answers Probe, and otherwise 503 with the reason. Runs until it is dropped.
pub async fn serve(listener: TcpListener, csi: Endpoint) -> io::Result<()> {
    axum::serve(listener, liveness(csi)).await
}

/// Like [`serve`], and also serves `/readyz`: 200 once the agent is ready, and until then 503 with the reason.
pub async fn serve_for_agent(
    listener: TcpListener,
    csi: Endpoint,
    readiness: watch::Receiver<Readiness>,
) -> io::Result<()> {
    let answer = get(move || {
        std::future::ready(match &*readiness.borrow() {
            Readiness::Ready => (StatusCode::OK, "ok\n".to_owned()),
            Readiness::Waiting(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        })
    });
    axum::serve(listener, liveness(csi).route("/readyz", answer)).await
}

fn liveness(csi: Endpoint) -> Router {
    Router::new().route("/healthz", get(move || answer(csi.clone())))
}

async fn answer(csi: Endpoint) -> (StatusCode, String) {
    let timed_out = |_| Err(format!("no answer within {PROBE_TIMEOUT:?}"));
    let answer = timeout(PROBE_TIMEOUT, probe(&csi)).await;
    match answer.unwrap_or_else(timed_out) {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => {
            tracing::warn!(%csi, reason, "not healthy");
            (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("{csi}: {reason}\n"),
            )
        }
    }
}

async fn probe(csi: &Endpoint) -> Result<(), String> {
    let channel = csi.connect(PROBE_TIMEOUT).await;
    let channel = channel.map_err(|error| format!("nobody listens: {error}"))?;
    let answer = IdentityClient::new(channel).probe(ProbeRequest {}).await;
    match answer.map(|answer| answer.into_inner().ready) {
        Ok(None | Some(true)) => Ok(()),
        Ok(Some(false)) => Err("not ready".to_owned()),
        Err(status) => Err(format!("Probe: {}: {}", status.code(), status.message())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_single_one_or_all_of_the_machine() {
        let addresses = |text: &str| text.parse::<Address>().map(|Address(all)| all);
        for one in ["127.0.0.1:9809", "[fd00::1]:9809"] {
            assert_eq!(addresses(one).unwrap(), [one.parse().unwrap()]);
        }
        let every = ["[::]:9808", "0.0.0.0:9808"].map(|one| one.parse().unwrap());
        assert_eq!(addresses(":9808").unwrap(), every);
        for bad in [
            "",
            ":",
            "9808",
            ":0",
            "127.0.0.1",
            "127.0.0.1:0",
            "localhost:1",
            ":70000",
            ":+1x",
        ] {
            assert!(addresses(bad).is_err(), "{bad:?}");
        }
    }
}
