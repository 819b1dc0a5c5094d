//! Stores data keys in OpenBao's KV store, version 2.
//!
//! The store erases versions on its own: the oldest ones beyond `max_versions` (10 by default), and every version after
//! `delete_version_after`. We protect the live key in three ways. We raise a secret's `max_versions` before writing its second version. We
//! reuse a version that an earlier attempt has written, instead of adding another. And we never use a version that would expire.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use zvolt_kernel::zfs::WrappingKey;

use super::{Client, decode};
use crate::agent::host::key_record::version_in;
use crate::agent::host::real::keys::job::Problem;
use crate::agent::host::real::keys::key_file::random_key;
use crate::agent::host::real::keys::source::{KeySource, refused};

/// The `max_versions` that we set on a secret. The larger of this and the store's own setting applies.
const MAX_VERSIONS: u64 = 1_000_000;

/// A KV secret. Its field `key` contains the data key, and the key record contains its version.
pub(crate) struct Secret<'a> {
    pub(crate) client: &'a Client,
    pub(crate) path: String,
}

impl Secret<'_> {
    fn path(&self, of: &str) -> String {
        format!("{}/{of}/{}", self.client.kv, self.path)
    }

    /// `Null` for a secret that does not exist.
    fn metadata(&self) -> Result<Value, Problem> {
        let answer = self.client.requests.get(&self.path("metadata"))?;
        Ok(answer["data"].clone())
    }

    /// Returns a data key in a version newer than `live`, which is 0 for a new volume.
    fn next_key(&self, live: u64) -> Result<(WrappingKey, String), Problem> {
        let metadata = self.metadata()?;
        let current = metadata["current_version"].as_u64().unwrap_or(0);
        let newest = &metadata["versions"][current.to_string()];
        if current > live && newest["destroyed"] == false {
            return self.reuse_version(current, newest);
        }
        if current > 0 {
            self.raise_limit(&metadata)?;
        }
        let (key, path) = (random_key()?, self.path("data"));
        // With check-and-set, the store refuses the write if it has a newer version than the one that we read.
        let secret = json!({
            "options": {"cas": current},
            "data": {"key": BASE64_STANDARD.encode(key.bytes())},
        });
        let answer = self.client.requests.post(&path, &secret);
        let written = &answer.map_err(Problem::after_write)?["data"];
        self.check_no_expiry(written)?;
        match written["version"].as_u64() {
            Some(version) => Ok((key, version.to_string())),
            None => Err(refused(format!(
                "{path} gives no version: is it a KV store of version 2?"
            ))),
        }
    }

    /// Returns the data key of a version that an earlier attempt has written.
    fn reuse_version(&self, version: u64, about: &Value) -> Result<(WrappingKey, String), Problem> {
        let requests = &self.client.requests;
        if expires(about) {
            // Undeleting resets the deletion time according to the store's current settings.
            requests.post(&self.path("undelete"), &json!({"versions": [version]}))?;
        }
        let path = format!("{}?version={version}", self.path("data"));
        let found = &requests.get(&path)?["data"];
        self.check_no_expiry(&found["metadata"])?;
        let key = decode(&found["data"]["key"], &path).map_err(Problem::after_write)?;
        Ok((key, version.to_string()))
    }

    fn raise_limit(&self, metadata: &Value) -> Result<(), Problem> {
        if metadata["max_versions"].as_u64() >= Some(MAX_VERSIONS) {
            return Ok(());
        }
        let mut limit = json!({"max_versions": MAX_VERSIONS});
        // An OpenBao store can be configured to require `metadata_cas`. Vault has no such field.
        if let Some(version) = metadata["current_metadata_version"].as_u64() {
            limit["metadata_cas"] = version.into();
        }
        let written = self.client.requests.post(&self.path("metadata"), &limit);
        written.map(drop).map_err(Problem::after_write)
    }

    fn check_no_expiry(&self, version: &Value) -> Result<(), Problem> {
        match expires(version) {
            false => Ok(()),
            true => Err(refused(format!(
                "OpenBao would delete the key at {} after some time, and the volume with it: set delete_version_after of {}/config \
                 to 0s, or use another KV store",
                self.path("data"),
                self.client.kv
            ))),
        }
    }
}

/// Whether the version with this metadata was deleted, or will be.
fn expires(version: &Value) -> bool {
    let time = version["deletion_time"].as_str();
    time.is_some_and(|time| !time.is_empty())
}

impl KeySource for Secret<'_> {
    fn generate(&self) -> Result<(WrappingKey, String), Problem> {
        self.next_key(0)
    }

    fn find(&self, wrapped: &str) -> Result<WrappingKey, Problem> {
        let path = format!("{}?version={wrapped}", self.path("data"));
        let found = &self.client.requests.get(&path)?["data"];
        let about = &found["metadata"];
        if found["data"].is_null() && expires(about) && about["destroyed"] == false {
            return Err(refused(format!(
                "the key at {path} is marked as deleted: set delete_version_after of the store to 0s, then bao kv undelete \
                 -mount={} -versions={wrapped} {}",
                self.client.kv, self.path
            )));
        }
        decode(&found["data"]["key"], &path)
    }

    fn rotate(&self, live: &str) -> Result<(WrappingKey, String), Problem> {
        self.next_key(version_in(live).unwrap_or(u64::MAX))
    }

    fn retire(&self, newest: u64, kept: &BTreeSet<u64>) -> Result<(), Problem> {
        let metadata = self.metadata()?;
        let versions = metadata["versions"].as_object().into_iter().flatten();
        let old: Vec<u64> = versions
            .filter(|(_, about)| about["destroyed"] != true)
            .filter_map(|(version, _)| version.parse().ok())
            .filter(|version| *version < newest && !kept.contains(version))
            .collect();
        if old.is_empty() {
            return Ok(());
        }
        let (requests, versions) = (&self.client.requests, json!({"versions": old}));
        requests.post(&self.path("destroy"), &versions).map(drop)
    }

    fn shred(&self) -> Result<(), Problem> {
        let requests = &self.client.requests;
        requests.delete(&self.path("metadata")).map(drop)
    }
}
