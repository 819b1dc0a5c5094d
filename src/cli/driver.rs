//! Asks the driver that runs on this machine for what the kernel cannot report: how long pods waited for their volumes, and the state of
//! the direct-attach channel.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use tonic::transport;
use zvolt_proto::trace::trace_client::TraceClient;
use zvolt_proto::trace::{Channel, GetChannelRequest, ListOperationsRequest};

use super::current_thread_runtime;
use crate::model::DRIVER_NAME;
use crate::node::pod_wait;
use crate::ops::Operation;
use crate::serve::socket::Endpoint;
use crate::serve::trace::from_proto;

/// The socket of a driver that systemd has started.
const USUAL_SOCKET: &str = "/run/zvolt/csi.sock";
/// How long to wait for the driver. This is short, because the commands also work without its answer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The limit in bytes for an answer. tonic's default is 4 MiB; a full journal is a few hundred KiB.
pub(super) const MAX_ANSWER: usize = 64 << 20;

/// Where the driver listens.
#[derive(Debug, Default, Args)]
pub(super) struct DriverSocket {
    /// Socket of the zvolt process. Default: unix:///run/zvolt/csi.sock if it exists, otherwise the socket of the chart's node
    /// driver in kubelet's directory
    #[arg(long, value_name = "SOCKET", env = "ZVOLT_ENDPOINT")]
    endpoint: Option<Endpoint>,
}

impl DriverSocket {
    pub(super) fn endpoint(&self, kubelet_dir: &Path) -> Result<Endpoint, String> {
        if let Some(endpoint) = &self.endpoint {
            return Ok(endpoint.clone());
        }
        let chart_socket = kubelet_dir.join(format!("plugins/{DRIVER_NAME}/csi.sock"));
        match !Path::new(USUAL_SOCKET).exists() && chart_socket.exists() {
            true => chart_socket.to_string_lossy().parse(),
            false => USUAL_SOCKET.parse(),
        }
    }

    /// The node's end of the channel; `None` without direct attach, or if no driver answers.
    pub(super) fn channel(&self, kubelet_dir: &Path) -> Option<Channel> {
        self.ask(kubelet_dir, async |mut client| {
            let answer = client.get_channel(GetChannelRequest {}).await;
            answer.ok()?.into_inner().channel
        })
    }

    /// The driver's records of how long pods waited for their volumes, oldest first.
    pub(super) fn pod_waits(&self, kubelet_dir: &Path) -> Vec<Operation> {
        let answer = self.ask(kubelet_dir, async |mut client| {
            let answer = client
                .list_operations(ListOperationsRequest::default())
                .await;
            Some(answer.ok()?.into_inner().operations)
        });
        let all = answer.into_iter().flatten();
        all.filter(|operation| operation.name == pod_wait::OPERATION)
            .map(from_proto)
            .collect()
    }

    fn ask<T>(
        &self,
        kubelet_dir: &Path,
        call: impl AsyncFnOnce(TraceClient<transport::Channel>) -> Option<T>,
    ) -> Option<T> {
        let endpoint = self.endpoint(kubelet_dir).ok()?;
        let answer = async {
            let client = TraceClient::new(endpoint.connect(TIMEOUT).await.ok()?);
            call(client.max_decoding_message_size(MAX_ANSWER)).await
        };
        let in_time = async { tokio::time::timeout(TIMEOUT, answer).await.ok()? };
        current_thread_runtime().ok()?.block_on(in_time)
    }
}

/// A duration in whole seconds, for a sentence.
pub(super) fn seconds(nanos: u64) -> String {
    format!("{} s", Duration::from_nanos(nanos).as_secs())
}
