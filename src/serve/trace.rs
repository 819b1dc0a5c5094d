//! The Trace service, which returns the timelines of finished operations, and takes requests to trim. Also converts timelines to and from the wire format.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::timeout_at;
use tonic::{Request, Response, Status};
use zvolt_proto::trace as proto;

use crate::csi::calls::{Calls, Work};
use crate::csi::check;
use crate::node::link::admissions::Admissions;
use crate::node::trim::Outcome;
use crate::node::{Error, Node};
use crate::ops::timeline::StepRecord;
use crate::ops::{Journal, Operation};

#[derive(Debug)]
pub(super) struct TraceService {
    pub(super) journal: Journal,
    pub(super) calls: Calls,
    pub(super) node: Option<Arc<Node>>,
    /// Only on a node with direct attach.
    pub(super) admissions: Option<Arc<Admissions>>,
    /// Turns true when the server stops.
    pub(super) stop: watch::Receiver<bool>,
}

fn list(
    journal: &Journal,
    request: &proto::ListOperationsRequest,
) -> proto::ListOperationsResponse {
    let (mut operations, ended) = journal.since(request.after);
    operations.retain(|o| request.volume.is_empty() || o.volume == request.volume);
    if let limit @ 1.. = usize::try_from(request.limit).unwrap_or(usize::MAX) {
        operations.drain(..operations.len().saturating_sub(limit));
    }
    proto::ListOperationsResponse {
        operations: operations.into_iter().map(to_proto).collect(),
        ended,
    }
}

#[tonic::async_trait]
impl proto::trace_server::Trace for TraceService {
    async fn list_operations(
        &self,
        request: Request<proto::ListOperationsRequest>,
    ) -> Result<Response<proto::ListOperationsResponse>, Status> {
        self.calls
            .serve(request, |message| {
                if !message.volume.is_empty() {
                    check::volume_id(&message.volume)?;
                }
                if !message.wait {
                    return Ok(Work::Done(list(&self.journal, &message)));
                }
                let (journal, mut stop) = (self.journal.clone(), self.stop.clone());
                Ok(Work::read_only(move |deadline| async move {
                    // A client that waits for new operations must not delay a stop.
                    let new_operation_or_stop = async {
                        tokio::select! {
                            () = journal.wait_for_more_than(message.after) => {}
                            _ = stop.wait_for(|stop| *stop) => {}
                        }
                    };
                    let _ = timeout_at(deadline.into(), new_operation_or_stop).await;
                    Ok(list(&journal, &message))
                }))
            })
            .await
    }

    async fn get_channel(
        &self,
        request: Request<proto::GetChannelRequest>,
    ) -> Result<Response<proto::GetChannelResponse>, Status> {
        let channel = self.admissions.as_ref().map(|all| all.report());
        let answer = proto::GetChannelResponse { channel };
        self.calls.serve(request, |_| Ok(Work::Done(answer))).await
    }

    async fn trim(
        &self,
        request: Request<proto::TrimRequest>,
    ) -> Result<Response<proto::TrimResponse>, Status> {
        let start = |message: proto::TrimRequest| {
            let node = self.node.clone().ok_or_else(|| {
                Error::failed_precondition("only the driver of a node trims: run this where the volume is mounted, or use kubectl zvolt trim")
            })?;
            let mut stop = self.stop.clone();
            Ok(Work::read_only(move |deadline| async move {
                tokio::select! {
                    all = node.trim(message.volumes, deadline) => {
                        Ok(proto::TrimResponse { volumes: all.into_iter().map(encode_trim).collect() })
                    }
                    _ = stop.wait_for(|stop| *stop) => Err(Error::unavailable("the driver is stopping: try again")),
                }
            }))
        };
        self.calls.serve(request, start).await
    }
}

fn encode_trim((volume, outcome): (String, Outcome)) -> proto::VolumeTrim {
    use proto::volume_trim::Outcome as Sent;
    let outcome = Some(match outcome {
        Outcome::Trimmed(free) => Sent::FreeBytes(free),
        Outcome::Running(done) => Sent::PercentDone(done),
        Outcome::Exempt(why) => Sent::Exempt(why.into()),
        Outcome::Skipped(why) => Sent::Skipped(why),
    });
    proto::VolumeTrim { volume, outcome }
}

fn to_proto(operation: Operation) -> proto::Operation {
    proto::Operation {
        name: operation.name.into_owned(),
        volume: operation.volume,
        started_unix_nanos: operation.started,
        total_nanos: operation.total,
        error: operation.error.unwrap_or_default(),
        pod: operation.pod.unwrap_or_default(),
        since: operation.since.unwrap_or_default(),
        steps: operation
            .steps
            .into_iter()
            .map(|step| proto::Step {
                name: step.name.into_owned(),
                offset_nanos: step.offset,
                duration_nanos: step.duration,
                error: step.error.unwrap_or_default(),
            })
            .collect(),
    }
}

/// Converts an operation that a client has received.
pub fn from_proto(operation: proto::Operation) -> Operation {
    let present = |text: String| Some(text).filter(|text| !text.is_empty());
    Operation {
        name: operation.name.into(),
        volume: operation.volume,
        started: operation.started_unix_nanos,
        total: operation.total_nanos,
        error: present(operation.error),
        pod: present(operation.pod),
        since: present(operation.since),
        steps: operation
            .steps
            .into_iter()
            .map(|step| StepRecord {
                name: step.name.into(),
                offset: step.offset_nanos,
                duration: step.duration_nanos,
                error: present(step.error),
            })
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::Timeline;

    #[test]
    fn an_operation_survives_the_conversion_to_the_wire_and_back() {
        let mut timeline = Timeline::start("Test", "pvc-1", None);
        let _ = timeline.step("fine", || Ok::<_, String>(()));
        let _ = timeline.step("not", || Err::<(), _>("no"));
        let operation = Operation {
            pod: Some("shop/db-0".into()),
            since: Some("binding".into()),
            ..timeline.end(Err("no".into()))
        };
        assert_eq!(from_proto(to_proto(operation.clone())), operation);
    }
}
