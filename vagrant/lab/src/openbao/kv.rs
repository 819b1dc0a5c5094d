//! The KV store, version 2, with the limits of the real one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use axum::http::{Method, StatusCode};
use serde_json::{Value, json};

use super::Call;
use super::api::{Answer, missing, refuse};

/// How many versions a secret keeps, unless it or its store has a limit.
const DEFAULT_MAX_VERSIONS: u64 = 10;

/// A store.
#[derive(Debug, Clone, Default)]
pub(super) struct Store {
    pub(super) secrets: BTreeMap<String, Secret>,
    max_versions: u64,
    delete_version_after: Option<Duration>,
    is_cas_required: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Secret {
    versions: BTreeMap<u64, Version>,
    current: u64,
    max_versions: u64,
}

#[derive(Debug, Clone)]
struct Version {
    /// `None` when it was destroyed.
    data: Option<Value>,
    /// From when on it counts as deleted.
    deletion: Option<Instant>,
}

impl Version {
    fn metadata(&self, number: u64) -> Value {
        // The driver looks only at whether there is a time.
        let deletion_time = self.deletion.map_or("", |_| "2030-01-01T00:00:00Z");
        json!({"version": number, "deletion_time": deletion_time, "destroyed": self.data.is_none()})
    }
}

impl Store {
    pub(super) fn call(&mut self, rest: &str, call: &Call) -> Answer {
        let (what, path) = rest.split_once('/').unwrap_or((rest, ""));
        let body = &call.body;
        match (what, &call.method) {
            ("config", &Method::POST) => self.configure(body),
            ("data", &Method::POST) => return self.write(path, body),
            ("data", &Method::GET) => return self.read(path, &call.query),
            ("metadata", &Method::GET) => return self.describe(path),
            ("metadata", &Method::POST) => {
                let secret = self.secrets.entry(path.to_owned()).or_default();
                secret.max_versions = body["max_versions"].as_u64().unwrap_or(secret.max_versions);
            }
            ("metadata", &Method::DELETE) => drop(self.secrets.remove(path)),
            ("destroy", &Method::POST) => self.change(path, body, |version| version.data = None),
            ("delete", &Method::POST) => {
                self.change(path, body, |version| {
                    version.deletion = Some(Instant::now())
                });
            }
            ("undelete", &Method::POST) => {
                let deletion = self.deletion();
                self.change(path, body, |version| version.deletion = deletion);
            }
            _ => return refuse(StatusCode::NOT_FOUND, "unsupported path"),
        }
        Ok(Value::Null)
    }

    fn configure(&mut self, body: &Value) {
        self.max_versions = body["max_versions"].as_u64().unwrap_or(self.max_versions);
        let is_required = body["cas_required"].as_bool();
        self.is_cas_required = is_required.unwrap_or(self.is_cas_required);
        if let Some(seconds) = body["delete_version_after"].as_u64() {
            self.delete_version_after = (seconds > 0).then(|| Duration::from_secs(seconds));
        }
    }

    fn deletion(&self) -> Option<Instant> {
        Some(Instant::now() + self.delete_version_after?)
    }

    fn write(&mut self, path: &str, body: &Value) -> Answer {
        let current = self.secrets.get(path).map_or(0, |secret| secret.current);
        let is_accepted = match body["options"]["cas"].as_u64() {
            Some(expected) => expected == current,
            None => !self.is_cas_required,
        };
        if !is_accepted {
            return refuse(StatusCode::BAD_REQUEST, "check-and-set has failed");
        }
        let version = Version {
            data: Some(body["data"].clone()),
            deletion: self.deletion(),
        };
        let written = version.metadata(current + 1);
        let secret = self.secrets.entry(path.to_owned()).or_default();
        secret.current += 1;
        secret.versions.insert(secret.current, version);
        let kept = match secret.max_versions.max(self.max_versions) {
            0 => DEFAULT_MAX_VERSIONS,
            limit => limit,
        };
        // Versions that were destroyed count too.
        secret
            .versions
            .retain(|number, _| number + kept > current + 1);
        Ok(json!({"data": written}))
    }

    fn read(&self, path: &str, query: &str) -> Answer {
        let Some(secret) = self.secrets.get(path) else {
            return missing();
        };
        let asked = query.strip_prefix("version=").and_then(|v| v.parse().ok());
        let number = asked.unwrap_or(secret.current);
        let Some(version) = secret.versions.get(&number) else {
            return missing();
        };
        let is_deleted = version.deletion.is_some_and(|at| at <= Instant::now());
        let data = version.data.as_ref().filter(|_| !is_deleted);
        let answer = json!({"data": {"data": data, "metadata": version.metadata(number)}});
        match data {
            Some(_) => Ok(answer),
            None => Err((StatusCode::NOT_FOUND, answer)),
        }
    }

    fn describe(&self, path: &str) -> Answer {
        let Some(secret) = self.secrets.get(path) else {
            return missing();
        };
        let versions = secret.versions.iter();
        let versions = versions.map(|(n, version)| (n.to_string(), version.metadata(*n)));
        Ok(json!({"data": {
            "versions": Value::Object(versions.collect()),
            "current_version": secret.current,
            "max_versions": secret.max_versions,
        }}))
    }

    fn change(&mut self, path: &str, body: &Value, change: impl Fn(&mut Version)) {
        let numbers = body["versions"].as_array().into_iter().flatten();
        for number in numbers.filter_map(Value::as_u64) {
            let secret = self.secrets.get_mut(path);
            if let Some(version) = secret.and_then(|secret| secret.versions.get_mut(&number)) {
                change(version);
            }
        }
    }
}
