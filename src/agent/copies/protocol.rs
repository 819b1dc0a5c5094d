//! What the owner of a volume asks of an agent that holds a copy of it. The messages are JSON. Every request can be repeated.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use zvolt_kernel::zfs::{Properties, ResumePoint};

use crate::agent::host::copy_record::CopyRecord;
use crate::agent::host::failure::{Class, Failure};
use crate::model::volume::copies::Place;
use crate::model::volume::{NamespaceAdmission, Volume, VolumeSpec, VolumeType, reason};
use crate::model::{names, truncate};

/// The copy that a request is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Subject {
    pub handle: String,
    pub volume_type: VolumeType,
    pub place: Place,
    /// Where the volume is served, and the lineage and the epoch in its record there.
    pub source: Place,
    pub lineage: String,
    pub epoch: u64,
    /// The GUIDs of the snapshots whose objects are in the volume's store. A foreign peer is told when it gives up its copy,
    /// and any host when it sets one aside.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<u64>,
    /// The GUID of the pool in whose trash the deleted volume is. A copy with data of its own then goes to the trash too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_trash_of: Option<u64>,
}

impl Subject {
    /// The copy in `place` of a volume that has this record.
    pub(super) fn new(volume: &Volume, record: &CopyRecord, place: &Place) -> Self {
        Self {
            handle: volume.metadata.name.clone(),
            volume_type: volume.spec.volume_type,
            place: place.clone(),
            source: volume.place(),
            lineage: record.lineage.clone(),
            epoch: record.epoch,
            snapshots: Vec::new(),
            in_trash_of: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    pub subject: Subject,
    pub action: Action,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Action {
    /// Answers with [`Found`].
    Observe,
    /// Discards a partly received snapshot.
    Abort,
    /// Receives the stream that comes with the request.
    Receive(Increment),
    /// Stores what streams do not carry.
    Record(Records),
    /// Destroys the snapshots that are not needed any more. See [`super::plan::unneeded`].
    Prune {
        keep: BTreeSet<u64>,
        as_of: Option<i64>,
    },
    /// Checks that the copy could be served, loads its key, and reserves its space.
    Check(Box<VolumeSpec>),
    /// Answers why a replica could not be served, if that is so.
    Examine(Examination),
    /// Gives the volume's nodes a paused path to the copy. Answers with their admissions.
    AddPaths,
    /// Undoes `AddPaths`, or removes the paths to a copy that the volume has moved away from.
    RemovePaths,
    /// Makes the copy the volume, and resumes the paths. The source has released its own.
    Open {
        spec: Box<VolumeSpec>,
        admissions: Vec<NamespaceAdmission>,
    },
    /// Cuts off the nodes of a former volume, and keeps its data. Answers whether its pool has recorded that.
    StepDown,
    /// Turns a former volume into the replica, or destroys it if it cannot receive increments.
    Follow,
    /// Destroys the copy.
    Discard,
    /// Puts a copy that cannot follow the volume into the trash, so that a new one can take its name.
    SetAside,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Examination {
    pub spec: Box<VolumeSpec>,
    /// `None` after a round that has failed.
    pub image: Option<Image>,
}

/// Whether a node had the raw device of a volume during a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Image {
    Open,
    Closed,
}

/// A snapshot that is being sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Increment {
    /// The part of its name after the `@`.
    pub name: String,
    pub guid: u64,
    pub properties: Properties,
    /// The record of the key that opens the dataset once it has received the stream.
    pub key: Option<String>,
    /// The GUID of the snapshot that the stream is based on. Older agents do not say.
    #[serde(default)]
    pub base: Option<u64>,
    /// The bytes to book for this stream and those that follow it in the round. Older agents do not say.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// Whether the round leaves the copy smaller, so that it may use the margin.
    #[serde(default)]
    pub shrinks: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Records {
    pub properties: Properties,
    /// The properties of the snapshots that lack them, by GUID.
    pub snapshots: BTreeMap<u64, Properties>,
    /// The new `as_of` and `group` of the copy's record.
    pub moment: Option<(i64, String)>,
}

/// The state of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Found {
    /// `None` until the first snapshot has arrived.
    pub record: Option<CopyRecord>,
    /// Oldest first.
    pub snapshots: Vec<FoundSnapshot>,
    pub partial: Option<Partial>,
    pub properties: Properties,
    pub key: Option<String>,
    /// The bytes that it can still allocate, without the margin of its pool.
    pub available: u64,
    /// The same for a round that leaves it smaller.
    #[serde(default)]
    pub available_to_shrink: u64,
    /// Its `logicalreferenced`, and the bytes that an interrupted round has yet to free.
    #[serde(default)]
    pub logical_bytes: u64,
    /// The bytes in the trash of its pool.
    #[serde(default)]
    pub trash_bytes: u64,
    /// Why it takes no raw increment, unless that is based on its newest snapshot.
    #[serde(default)]
    pub raw_obstacle: Option<String>,
    /// Before the first stream: the encryption root whose key a plain volume would inherit.
    #[serde(default)]
    pub inherited_key: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FoundSnapshot {
    pub guid: u64,
    pub purpose: Purpose,
}

/// What a snapshot was taken for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// To be sent, at this moment.
    Round(i64),
    /// For a Snapshot object of this one volume, which follows the volume.
    Object,
    /// For something that stays in its pool.
    Other,
}

/// How much of a snapshot has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Partial {
    pub guid: u64,
    pub from_guid: Option<u64>,
    object: u64,
    offset: u64,
    pub bytes: u64,
}

impl From<ResumePoint> for Partial {
    fn from(
        ResumePoint {
            guid,
            from_guid,
            object,
            offset,
            bytes,
        }: ResumePoint,
    ) -> Self {
        Self {
            guid,
            from_guid,
            object,
            offset,
            bytes,
        }
    }
}

impl From<Partial> for ResumePoint {
    fn from(
        Partial {
            guid,
            from_guid,
            object,
            offset,
            bytes,
        }: Partial,
    ) -> Self {
        Self {
            guid,
            from_guid,
            object,
            offset,
            bytes,
        }
    }
}

/// A [`Failure`] in an answer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Refusal {
    reason: String,
    is_permanent: bool,
    message: String,
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        Self {
            reason: failure.reason.to_owned(),
            is_permanent: failure.class == Class::Permanent,
            message: failure.message,
        }
    }
}

impl Refusal {
    pub(super) fn into_failure(self, peer: &str) -> Failure {
        let known = [
            reason::BASE_MISSING,
            reason::COPY_SNAPSHOTTED,
            reason::NO_SPACE,
            reason::DIVERGED,
            reason::POOL_NOT_FOUND,
            reason::DATASET_FOREIGN,
            reason::NOT_SERVED,
        ];
        let reason = known
            .into_iter()
            .find(|known| *known == self.reason)
            .unwrap_or(reason::PEER);
        let message = format!("{peer} says: {}", truncate(&self.message, 1024));
        match self.is_permanent {
            true => Failure::permanent(reason, message),
            false => Failure::transient(reason, message),
        }
    }
}

/// What every release answers to a request that it does not know.
pub(super) const INVALID_REQUEST: &str = "the request is invalid";

impl Request {
    /// Parses a request, and checks the names that become part of a dataset's name (rule 12).
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, Failure> {
        let invalid = |why: String| {
            Failure::transient(
                reason::PEER,
                format!("{INVALID_REQUEST} ({why}): run one version of zvolt on both hosts"),
            )
        };
        let request: Self = serde_json::from_slice(bytes)
            .map_err(|error| invalid(truncate(&error.to_string(), 200)))?;
        let Subject {
            handle,
            place,
            source,
            lineage,
            ..
        } = &request.subject;
        let is_snapshot = match &request.action {
            Action::Receive(increment) => increment
                .name
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_.:".contains(&b)),
            _ => true,
        };
        let are_bases = names::is_base(&place.base) && names::is_base(&source.base);
        match is_snapshot && are_bases && names::is_handle(handle) && names::is_label_value(lineage)
        {
            true => Ok(request),
            false => Err(invalid("a name is malformed".into())),
        }
    }
}

/// Parses a text as a request, as an answer and as a record ([`crate::fuzz`]).
#[cfg(debug_assertions)]
pub(crate) fn fuzz(text: &str) {
    if let Ok(Request { subject, .. }) = Request::parse(text.as_bytes()) {
        let dataset = subject
            .volume_type
            .dataset(&subject.place.base, &subject.handle);
        assert_eq!(names::base_of(&dataset), subject.place.base);
    }
    if let Ok(Ok(found)) = serde_json::from_str::<Result<Found, Refusal>>(text) {
        let unneeded = super::plan::unneeded(&found.snapshots, &BTreeSet::new(), Some(i64::MAX));
        assert!(unneeded.len() < found.snapshots.len().max(1));
    }
    let _ = serde_json::from_str::<crate::agent::keys::elsewhere::KeySearch>(text);
    if let Ok(searched) = serde_json::from_str::<Vec<_>>(text) {
        crate::agent::keys::verdict::from_other_pools(&searched, &[], &Default::default());
    }
    super::failovers::inquiry::fuzz(text);
    let _ = serde_json::from_str::<(u64, Properties)>(text);
    let record = CopyRecord::parse(text);
    assert_eq!(CopyRecord::parse(&record.to_text()), record);
    let _ = crate::agent::host::copy_record::parse_snapshot(text);
}
