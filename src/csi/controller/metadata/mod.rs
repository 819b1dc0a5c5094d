//! The SnapshotMetadata service: streams the allocated or changed blocks of a snapshot, which it gets from the agent page by page.
//!
//! A stream changes nothing and can last for hours, so it has neither the lock nor the deadline of other calls.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};
use zvolt_proto::csi;

use super::answers::to_i64;
use crate::controller::changed_blocks::pages::{Pages, Queues, Snapshots};
use crate::controller::changed_blocks::route::AgentRoute;
use crate::csi::check;
use crate::model::error::Error;
use crate::model::quote;
use crate::store::Store;

/// The most ranges in one message.
const RANGES_MAX: usize = 4096;

/// What the task of a call passes to its stream. `None` says that the list is complete.
type Item = Option<Result<csi::GetMetadataDeltaResponse, Error>>;

pub struct MetadataService<S> {
    pub store: Arc<S>,
    pub route: AgentRoute,
    pub queues: Arc<Queues>,
    pub stop: watch::Receiver<bool>,
}

/// A request of either kind, which is not checked yet.
struct Wanted {
    base: Option<String>,
    target: String,
    offset: i64,
    max_results: i32,
}

#[tonic::async_trait]
impl<S: Store> csi::snapshot_metadata_server::SnapshotMetadata for MetadataService<S> {
    async fn get_metadata_allocated(
        &self,
        request: Request<csi::GetMetadataAllocatedRequest>,
    ) -> Result<Response<BoxStream<csi::GetMetadataAllocatedResponse>>, Status> {
        let request = request.into_inner();
        let wanted = Wanted {
            base: None,
            target: request.snapshot_id,
            offset: request.starting_offset,
            max_results: request.max_results,
        };
        Ok(Response::new(self.stream(wanted, |message| {
            csi::GetMetadataAllocatedResponse {
                block_metadata_type: message.block_metadata_type,
                volume_capacity_bytes: message.volume_capacity_bytes,
                block_metadata: message.block_metadata,
            }
        })))
    }

    async fn get_metadata_delta(
        &self,
        request: Request<csi::GetMetadataDeltaRequest>,
    ) -> Result<Response<BoxStream<csi::GetMetadataDeltaResponse>>, Status> {
        let request = request.into_inner();
        let wanted = Wanted {
            base: Some(request.base_snapshot_id),
            target: request.target_snapshot_id,
            offset: request.starting_offset,
            max_results: request.max_results,
        };
        Ok(Response::new(self.stream(wanted, |message| message)))
    }
}

impl<S: Store> MetadataService<S> {
    fn stream<T: 'static>(
        &self,
        wanted: Wanted,
        convert: fn(csi::GetMetadataDeltaResponse) -> T,
    ) -> BoxStream<T> {
        let (sender, items) = mpsc::channel::<Item>(2);
        let pages = Pages::new(self.store.clone(), self.route.clone(), self.queues.clone());
        let mut stop = self.stop.clone();
        tokio::spawn(async move {
            let stopping = async {
                let _ = stop.wait_for(|stop| *stop).await;
            };
            let outcome = tokio::select! {
                outcome = send_all(pages, &wanted, &sender) => outcome,
                () = sender.closed() => return,
                () = stopping => Err(Error::unavailable("the controller is stopping: call again from the end of the last range")),
            };
            let (snapshot, base) = (quote(&wanted.target), wanted.base.as_deref().map(quote));
            match &outcome {
                Ok(()) => tracing::info!(snapshot, base, "the blocks of a snapshot were listed"),
                Err(error) => {
                    tracing::warn!(snapshot, base, code = ?error.kind, %error, "the blocks of a snapshot were not listed")
                }
            }
            drop(sender.send(outcome.err().map(Err)).await);
        });
        // A backup tool takes a stream that just ends for the complete list. So if the task dies, the stream must end with an error.
        let broken: Item = Some(Err(Error::internal(
            "the list of blocks broke off: see the log of the controller",
        )));
        let items = ReceiverStream::new(items).chain(tokio_stream::once(broken));
        Box::pin(items.map_while(move |item| Some(item?.map(convert).map_err(Status::from))))
    }
}

impl Wanted {
    /// Checks the request. Returns its offset, and the most ranges that a message may have.
    fn check(&self) -> Result<(u64, usize), Error> {
        match &self.base {
            Some(base) => {
                check::string("base_snapshot_id", base)?;
                check::string("target_snapshot_id", &self.target)?;
            }
            None => check::string("snapshot_id", &self.target)?,
        }
        let limit = match usize::try_from(self.max_results) {
            Ok(0) => RANGES_MAX,
            Ok(limit) => limit.min(RANGES_MAX),
            Err(_) => {
                return Err(Error::invalid(
                    "max_results is negative: use 0 to let the driver choose",
                ));
            }
        };
        let offset = u64::try_from(self.offset).map_err(|_| {
            Error::out_of_range("starting_offset is negative: use 0 to list all blocks")
        })?;
        Ok((offset, limit))
    }
}

async fn send_all<S: Store>(
    mut pages: Pages<S>,
    wanted: &Wanted,
    sender: &mpsc::Sender<Item>,
) -> Result<(), Error> {
    let (mut offset, limit) = wanted.check()?;
    let snapshots = Snapshots {
        base: wanted.base.clone(),
        target: wanted.target.clone(),
    };
    let mut has_sent = false;
    loop {
        let (size, page) = pages.at(&snapshots, offset).await?;
        let capacity = to_i64(&wanted.target, size)?;
        for extents in page.extents.chunks(limit) {
            send(sender, capacity, extents).await?;
            has_sent = true;
        }
        offset = page.next;
        if offset == size {
            // Even an empty list has a message, because the caller needs the capacity.
            if !has_sent {
                send(sender, capacity, &[]).await?;
            }
            return Ok(());
        }
    }
}

/// Sends one message. The extents lie within the capacity, so they fit into its type.
async fn send(
    sender: &mpsc::Sender<Item>,
    capacity: i64,
    extents: &[(u64, u64)],
) -> Result<(), Error> {
    let message = csi::GetMetadataDeltaResponse {
        block_metadata_type: csi::BlockMetadataType::VariableLength.into(),
        volume_capacity_bytes: capacity,
        block_metadata: extents
            .iter()
            .map(|&(start, end)| csi::BlockMetadata {
                byte_offset: start.cast_signed(),
                size_bytes: (end - start).cast_signed(),
            })
            .collect(),
    };
    let sent = sender.send(Some(Ok(message))).await;
    sent.map_err(|_| Error::aborted("the caller has gone"))
}
