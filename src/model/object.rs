//! The parts that all stored objects share. They follow the conventions of the Kubernetes API, in both the Kubernetes store and the
//! directory store.

use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::marks::{Annotations, Labels};
use super::volume::is_default;

/// An object in a store: `spec` is the desired state, `status` the observed state.
pub trait Object:
    Debug + Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{
    /// The kind in lower case, for messages: `volume`.
    const KIND: &'static str;
    /// The plural in lower case, as in API paths: `volumes`.
    const PLURAL: &'static str;

    /// Name, versions and deletion time.
    fn metadata(&self) -> &Metadata;
    /// Mutable access to the metadata.
    fn metadata_mut(&mut self) -> &mut Metadata;
    /// Replaces the spec with that of `other`, and returns whether the two differed.
    fn take_spec(&mut self, other: &Self) -> bool;
    /// Replaces the status with that of `other`.
    fn take_status(&mut self, other: &Self);
    /// Resets the status to its default.
    fn reset_status(&mut self);
    /// Whether the change from `self` to `next` must survive a power cut as soon as the write has returned.
    fn must_be_durable(&self, _next: &Self) -> bool {
        false
    }

    /// Whether deletion has been requested.
    fn is_deleting(&self) -> bool {
        self.metadata().deletion_timestamp.is_some()
    }
}

/// Generates the methods of [`Object`] that are the same for every struct with `metadata`, `spec` and `status`.
macro_rules! object_parts {
    () => {
        fn metadata(&self) -> &$crate::model::object::Metadata {
            &self.metadata
        }

        fn metadata_mut(&mut self) -> &mut $crate::model::object::Metadata {
            &mut self.metadata
        }

        fn take_spec(&mut self, other: &Self) -> bool {
            let differs = self.spec != other.spec;
            self.spec = other.spec.clone();
            differs
        }

        fn take_status(&mut self, other: &Self) {
            self.status = other.status.clone();
        }

        fn reset_status(&mut self) {
            self.status = Default::default();
        }
    };
}
pub(super) use object_parts;

/// The part of the ObjectMeta of Kubernetes that both stores keep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Metadata {
    /// The object's name, a DNS label.
    pub name: String,
    /// Set by the store at creation. An object that reuses the name gets another one.
    pub uid: String,
    /// Opaque; changes with every write.
    pub resource_version: String,
    /// Incremented by every change of `spec`.
    pub generation: i64,
    /// RFC 3339, UTC.
    pub creation_timestamp: String,
    /// When deletion was requested, RFC 3339, UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deletion_timestamp: Option<String>,
    /// The object is removed only when this list is empty.
    pub finalizers: Vec<String>,
    /// The annotations that zvolt knows.
    #[serde(skip_serializing_if = "is_default")]
    pub annotations: Annotations,
    /// The labels that zvolt knows.
    #[serde(skip_serializing_if = "is_default")]
    pub labels: Labels,
}

impl Metadata {
    /// The uid and the resource version: together they identify one state of one object.
    pub fn version(&self) -> (String, String) {
        (self.uid.clone(), self.resource_version.clone())
    }
}

/// A condition, as defined by Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    /// The type, such as `Ready`.
    #[serde(rename = "type")]
    #[cfg_attr(test, schemars(length(max = 316)))]
    pub kind: String,
    /// Whether the condition holds.
    #[cfg_attr(test, schemars(extend("enum" = ["True", "False", "Unknown"])))]
    pub status: String,
    /// The reason for programs: one word in CamelCase.
    #[cfg_attr(test, schemars(length(min = 1, max = 1024)))]
    #[cfg_attr(test, schemars(pattern("^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$")))]
    pub reason: String,
    /// The reason for people.
    #[cfg_attr(test, schemars(length(max = 32768)))]
    pub message: String,
    /// When the status last changed.
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub last_transition_time: String,
    /// The generation of the object that the condition describes; 0 if it was not recorded.
    #[serde(default)]
    #[cfg_attr(test, schemars(range(min = 0)))]
    pub observed_generation: i64,
}

/// The new value of a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict<'a> {
    /// The type, such as `Ready`.
    pub kind: &'a str,
    /// `True`, `False` or `Unknown`.
    pub status: &'a str,
    /// Machine-readable, in CamelCase.
    pub reason: &'a str,
    /// Human-readable.
    pub message: &'a str,
}

/// Adds or replaces a condition. Its transition time changes only when its status does.
pub fn set_condition(
    conditions: &mut Vec<Condition>,
    verdict: Verdict<'_>,
    generation: i64,
    now: &str,
) {
    let old = conditions.iter_mut().find(|c| c.kind == verdict.kind);
    let since = match &old {
        Some(old) if old.status == verdict.status => old.last_transition_time.clone(),
        _ => now.to_owned(),
    };
    let new = Condition {
        kind: verdict.kind.to_owned(),
        status: verdict.status.to_owned(),
        reason: verdict.reason.to_owned(),
        message: verdict.message.to_owned(),
        last_transition_time: since,
        observed_generation: generation,
    };
    match old {
        Some(old) => *old = new,
        None => conditions.push(new),
    }
}
