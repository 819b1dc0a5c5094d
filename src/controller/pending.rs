//! What a controller remembers about the volumes that it is creating.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::model::placement::Claim;

/// Space in pools that is promised to volumes which are not in the store yet.
#[derive(Debug, Default)]
pub struct Reservations {
    /// Held while one volume is placed. It is never held during a wait for an agent or for a disk flush.
    pub(super) placing: tokio::sync::Mutex<()>,
    pub(super) claims: ReservedClaims,
}

/// By volume handle.
pub(super) type ReservedClaims = Arc<Mutex<BTreeMap<String, Claim>>>;
