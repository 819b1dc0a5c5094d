//! OpenBao's transit engine as a key source. It generates data keys, and encrypts them for storage with the dataset.

use std::collections::BTreeSet;

use serde_json::json;
use zvolt_kernel::zfs::WrappingKey;

use super::{Client, decode, text};
use crate::agent::host::key_record::version_in;
use crate::agent::host::real::keys::job::{Problem, ProblemKind};
use crate::agent::host::real::keys::source::KeySource;

/// A key of the transit engine. The wrapped data key is its `ciphertext`.
pub(crate) struct TransitKey<'a> {
    pub(crate) client: &'a Client,
    pub(crate) name: String,
    /// Whether the key was made for one volume, and is deleted with it.
    pub(crate) is_per_volume: bool,
}

impl TransitKey<'_> {
    fn path(&self, of: &str) -> String {
        format!("{}/{of}/{}", self.client.transit, self.name)
    }

    fn new_data_key(&self) -> Result<(WrappingKey, String), Problem> {
        let path = self.path("datakey/plaintext");
        let answer = self.client.requests.post(&path, &json!({"bits": 256}))?;
        let wrapped = text(&answer["data"]["ciphertext"], &path)?;
        Ok((decode(&answer["data"]["plaintext"], &path)?, wrapped))
    }
}

impl KeySource for TransitKey<'_> {
    fn generate(&self) -> Result<(WrappingKey, String), Problem> {
        if !self.is_per_volume {
            return self.new_data_key();
        }
        // Create the key. This changes nothing if it already exists.
        let kind = json!({"type": "aes256-gcm96"});
        self.client.requests.post(&self.path("keys"), &kind)?;
        self.new_data_key().map_err(Problem::after_write)
    }

    fn find(&self, wrapped: &str) -> Result<WrappingKey, Problem> {
        let path = self.path("decrypt");
        let answer = self
            .client
            .requests
            .post(&path, &json!({"ciphertext": wrapped}))?;
        decode(&answer["data"]["plaintext"], &path)
    }

    fn rotate(&self, live: &str) -> Result<(WrappingKey, String), Problem> {
        if !self.is_per_volume {
            return self.new_data_key();
        }
        let path = format!("{}/rotate", self.path("keys"));
        self.client.requests.post(&path, &json!({}))?;
        let (key, wrapped) = self.new_data_key().map_err(Problem::after_write)?;
        // Insist on a newer version. If both data keys were encrypted with the same version, the old one could not be retired.
        if version_in(&wrapped) <= version_in(live) {
            let message = format!("OpenBao still uses the old version after {path}");
            return Err(Problem::new(ProblemKind::NotYet, message));
        }
        Ok((key, wrapped))
    }

    /// The engine can only discard all versions below a minimum, so keeping one version also keeps all later ones.
    fn retire(&self, newest: u64, kept: &BTreeSet<u64>) -> Result<(), Problem> {
        if !self.is_per_volume {
            return Ok(());
        }
        let (requests, keys) = (&self.client.requests, self.path("keys"));
        let found = requests.get(&keys)?;
        let gone_below = found["data"]["min_decryption_version"].as_u64();
        let least = kept.first().map_or(newest, |kept| newest.min(*kept));
        let least = least.max(gone_below.unwrap_or(0)).min(newest);
        let config = json!({"min_decryption_version": least, "min_encryption_version": least});
        requests.post(&format!("{keys}/config"), &config)?;
        let trim = json!({"min_available_version": least});
        requests.post(&format!("{keys}/trim"), &trim).map(drop)
    }

    fn shred(&self) -> Result<(), Problem> {
        if !self.is_per_volume {
            return Ok(());
        }
        let (requests, keys) = (&self.client.requests, self.path("keys"));
        // Use a write to find out whether the key is gone, because a standby server may answer a read from stale data.
        match requests.post(
            &format!("{keys}/config"),
            &json!({"deletion_allowed": true}),
        ) {
            Ok(_) => requests.delete(&keys).map(drop),
            Err(problem) if problem.message.contains("no existing key named") => Ok(()),
            Err(problem) => Err(problem),
        }
    }
}
