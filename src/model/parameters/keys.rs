//! Decides what a key means, however it is spelled.

use super::foreign;
use super::limits::removes_limit;
use super::table::*;
use crate::model::volume::VolumeType;

/// What a key and its value mean to zvolt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Meaning<'a> {
    /// They set a parameter of the [`TABLE`].
    Sets {
        /// The parameter's main name.
        key: &'static str,
        /// Its value, not validated yet.
        value: &'a str,
        /// The only type of volume for which the key may be set.
        only_for: Option<VolumeType>,
    },
    /// They ask for what zvolt does anyway, or they are meant for Kubernetes.
    NoEffect,
    /// zvolt cannot do what they ask for. The text says what to do instead.
    Refused(String),
    /// The key is not known.
    Unknown,
}

/// Looks up a key of zvolt or of another driver, in any letter case. Blanks around the key and the value do not count.
pub fn meaning<'a>(key: &str, value: &'a str) -> Meaning<'a> {
    let (key, value) = (key.trim(), value.trim());
    if is_secret_key(key) {
        return Meaning::NoEffect;
    }
    let Some(known) = TABLE.iter().find(|k| k.key.eq_ignore_ascii_case(key)) else {
        return foreign::meaning(key, value);
    };
    let key = match known.key {
        K8S_FS_TYPE => FS_TYPE,
        BLOCK_SIZE_ALIAS => BLOCK_SIZE,
        key => key,
    };
    Meaning::Sets {
        key,
        value,
        only_for: only_for(key).filter(|_| !removes_limit(key, value)),
    }
}

/// The only type of volume that a parameter of the [`TABLE`] may be set for.
pub(super) fn only_for(key: &str) -> Option<VolumeType> {
    match key {
        NETWORKS | ACCESS | ROOT_SQUASH | UID | GID | MODE => Some(VolumeType::Filesystem),
        READ_IOPS | WRITE_IOPS | READ_BANDWIDTH | WRITE_BANDWIDTH => Some(VolumeType::Block),
        _ => None,
    }
}

/// Whether a key of a StorageClass tells Kubernetes the name or the namespace of a Secret. external-provisioner removes these keys
/// before CreateVolume, but not before GetCapacity.
pub fn is_secret_key(key: &str) -> bool {
    const CALLS: [&str; 8] = [
        "",
        "provisioner-",
        "controller-publish-",
        "controller-expand-",
        "controller-modify-",
        "node-stage-",
        "node-publish-",
        "node-expand-",
    ];
    let rest = key.strip_prefix("csi.storage.k8s.io/").unwrap_or_default();
    let call = rest.strip_suffix("secret-name");
    call.or(rest.strip_suffix("secret-namespace"))
        .is_some_and(|call| CALLS.contains(&call))
}

/// The candidate that `word` is probably a misspelling of. Letter case and punctuation do not count.
pub fn closest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let letters = |text: &str| -> String {
        let letters = text.chars().filter(|c| c.is_alphanumeric()).take(64);
        letters.map(|c| c.to_ascii_lowercase()).collect()
    };
    let word = letters(word);
    let limit = (word.len() / 3).min(3);
    let distances = candidates.into_iter().map(|candidate| {
        let distance = strsim::osa_distance(&word, &letters(candidate));
        (distance, candidate)
    });
    let close = distances.filter(|(distance, _)| *distance <= limit);
    close.min().map(|(_, candidate)| candidate)
}
