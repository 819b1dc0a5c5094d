//! CSI calls for snapshots, group snapshots, and volumes that are created from a snapshot or another volume.

use tonic::{Response, Status, Streaming};
use zvolt_proto::csi;
use zvolt_proto::csi::group_controller_client::GroupControllerClient;
use zvolt_proto::csi::snapshot_metadata_client::SnapshotMetadataClient;
use zvolt_proto::csi::volume_content_source::{SnapshotSource, Type, VolumeSource};

use crate::orchestrator::{Csi, Wanted, create_request};

/// The source of a new volume.
#[derive(Debug, Clone, Copy)]
pub enum ContentSource<'a> {
    /// The snapshot with this ID.
    Snapshot(&'a str),
    /// The volume with this ID.
    Volume(&'a str),
}

impl ContentSource<'_> {
    /// The source as a part of a request.
    pub fn to_csi(self) -> csi::VolumeContentSource {
        csi::VolumeContentSource {
            r#type: Some(match self {
                Self::Snapshot(id) => Type::Snapshot(SnapshotSource {
                    snapshot_id: id.into(),
                }),
                Self::Volume(id) => Type::Volume(VolumeSource {
                    volume_id: id.into(),
                }),
            }),
        }
    }
}

impl Csi {
    /// CreateVolume from a source; gives the volume.
    pub fn create_from(
        &self,
        wanted: &Wanted,
        source: ContentSource<'_>,
    ) -> Result<csi::Volume, Status> {
        self.create_raw(csi::CreateVolumeRequest {
            volume_content_source: Some(source.to_csi()),
            ..create_request(wanted)
        })
    }

    /// CreateSnapshot; gives the snapshot.
    pub fn create_snapshot(&self, name: &str, volume_id: &str) -> Result<csi::Snapshot, Status> {
        let request = csi::CreateSnapshotRequest {
            name: name.into(),
            source_volume_id: volume_id.into(),
            ..csi::CreateSnapshotRequest::default()
        };
        let reply = self.call(self.controller().create_snapshot(self.request(request)))?;
        reply
            .snapshot
            .ok_or_else(|| Status::internal("the reply has no snapshot"))
    }

    /// DeleteSnapshot.
    pub fn delete_snapshot(&self, snapshot_id: &str) -> Result<(), Status> {
        let request = csi::DeleteSnapshotRequest {
            snapshot_id: snapshot_id.into(),
            ..csi::DeleteSnapshotRequest::default()
        };
        self.call(self.controller().delete_snapshot(self.request(request)))
            .map(drop)
    }

    /// All snapshots, by ListSnapshots with at most `page` on each page.
    pub fn snapshots(&self, page: i32) -> Result<Vec<csi::Snapshot>, Status> {
        let mut all = Vec::new();
        let mut token = String::new();
        loop {
            let request = csi::ListSnapshotsRequest {
                max_entries: page,
                starting_token: token,
                ..csi::ListSnapshotsRequest::default()
            };
            let reply = self.call(self.controller().list_snapshots(self.request(request)))?;
            all.extend(reply.entries.into_iter().filter_map(|e| e.snapshot));
            if reply.next_token.is_empty() {
                return Ok(all);
            }
            token = reply.next_token;
        }
    }

    /// GetMetadataDelta, or GetMetadataAllocated without a base; gives the capacity, and the start and the end of each range. Panics
    /// if the answer breaks a rule of CSI.
    pub fn changed_blocks(
        &self,
        base: Option<&str>,
        target: &str,
        offset: i64,
        max: i32,
    ) -> Result<(u64, Vec<(u64, u64)>), Status> {
        let mut client = SnapshotMetadataClient::new(self.channel());
        let messages = match base {
            Some(base) => {
                let request = csi::GetMetadataDeltaRequest {
                    base_snapshot_id: base.into(),
                    target_snapshot_id: target.into(),
                    starting_offset: offset,
                    max_results: max,
                    ..Default::default()
                };
                let stream = self.call(client.get_metadata_delta(self.request(request)))?;
                self.call(read_all(stream, |m| {
                    (
                        m.block_metadata_type(),
                        m.volume_capacity_bytes,
                        m.block_metadata,
                    )
                }))?
            }
            None => {
                let request = csi::GetMetadataAllocatedRequest {
                    snapshot_id: target.into(),
                    starting_offset: offset,
                    max_results: max,
                    ..Default::default()
                };
                let stream = self.call(client.get_metadata_allocated(self.request(request)))?;
                self.call(read_all(stream, |m| {
                    (
                        m.block_metadata_type(),
                        m.volume_capacity_bytes,
                        m.block_metadata,
                    )
                }))?
            }
        };
        assert!(!messages.is_empty(), "no message has told the capacity");
        let (capacity, mut reached, mut all) = (messages[0].1, 0, Vec::new());
        for (kind, size, ranges) in messages {
            assert_eq!(
                (kind, size),
                (csi::BlockMetadataType::VariableLength, capacity)
            );
            assert!(max == 0 || ranges.len() <= max as usize, "{ranges:?}");
            for range in ranges {
                let (start, end) = (range.byte_offset, range.byte_offset + range.size_bytes);
                assert!(
                    reached <= start && start.max(offset) < end && end <= capacity,
                    "{range:?} after {reached}, in {offset}..{capacity}"
                );
                reached = end;
                all.push((start.unsigned_abs(), end.unsigned_abs()));
            }
        }
        Ok((capacity.unsigned_abs(), all))
    }

    /// CreateVolumeGroupSnapshot; gives the group.
    pub fn create_group(
        &self,
        name: &str,
        volume_ids: &[&str],
    ) -> Result<csi::VolumeGroupSnapshot, Status> {
        let request = csi::CreateVolumeGroupSnapshotRequest {
            name: name.into(),
            source_volume_ids: volume_ids.iter().map(|id| (*id).to_owned()).collect(),
            ..csi::CreateVolumeGroupSnapshotRequest::default()
        };
        let mut client = GroupControllerClient::new(self.channel());
        let reply = self.call(client.create_volume_group_snapshot(self.request(request)))?;
        reply
            .group_snapshot
            .ok_or_else(|| Status::internal("the reply has no group"))
    }

    /// DeleteVolumeGroupSnapshot.
    pub fn delete_group(&self, group: &csi::VolumeGroupSnapshot) -> Result<(), Status> {
        let members = group.snapshots.iter();
        let request = csi::DeleteVolumeGroupSnapshotRequest {
            group_snapshot_id: group.group_snapshot_id.clone(),
            snapshot_ids: members.map(|s| s.snapshot_id.clone()).collect(),
            ..csi::DeleteVolumeGroupSnapshotRequest::default()
        };
        let mut client = GroupControllerClient::new(self.channel());
        self.call(client.delete_volume_group_snapshot(self.request(request)))
            .map(drop)
    }
}

/// Reads a stream to its end, and keeps a part of each message.
async fn read_all<M, T>(
    mut stream: Streaming<M>,
    part: impl Fn(M) -> T,
) -> Result<Response<Vec<T>>, Status> {
    let mut all = Vec::new();
    while let Some(message) = stream.message().await? {
        all.push(part(message));
    }
    Ok(Response::new(all))
}
