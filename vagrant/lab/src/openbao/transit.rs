//! The transit engine, with the checks of the real one.

use std::collections::{BTreeMap, HashMap};

use axum::http::{Method, StatusCode};
use serde_json::{Value, json};

use super::Call;
use super::api::{Answer, missing, random, refuse};

/// An engine.
#[derive(Debug, Clone, Default)]
pub(super) struct Transit {
    pub(super) keys: BTreeMap<String, Key>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Key {
    latest: u64,
    min_decryption: u64,
    min_encryption: u64,
    min_available: u64,
    is_deletion_allowed: bool,
    /// What each ciphertext stands for: the version of the key, and the plaintext.
    data_keys: HashMap<String, (u64, String)>,
}

fn reject(text: impl Into<String>) -> Answer {
    refuse(StatusCode::BAD_REQUEST, text)
}

impl Transit {
    pub(super) fn call(&mut self, rest: &str, call: &Call) -> Answer {
        let parts: Vec<&str> = rest.split('/').collect();
        let (what, name) = match parts.as_slice() {
            ["keys", name] => ("keys", *name),
            ["keys", name, what] => (*what, *name),
            ["datakey", "plaintext", name] => ("datakey", *name),
            ["decrypt", name] => ("decrypt", *name),
            _ => return refuse(StatusCode::NOT_FOUND, "unsupported path"),
        };
        if (what, &call.method) == ("keys", &Method::POST) {
            self.keys.entry(name.to_owned()).or_insert_with(|| Key {
                latest: 1,
                min_decryption: 1,
                ..Key::default()
            });
            return Ok(Value::Null);
        }
        let Some(key) = self.keys.get_mut(name) else {
            return match (what, &call.method) {
                (_, &Method::GET) => missing(),
                ("config", _) => reject(format!("no existing key named {name} could be found")),
                _ => reject("encryption key not found"),
            };
        };
        match what {
            "keys" if call.method == Method::GET => {
                let (latest, least) = (key.latest, key.min_decryption);
                return Ok(
                    json!({"data": {"latest_version": latest, "min_decryption_version": least}}),
                );
            }
            "keys" if !key.is_deletion_allowed => {
                return reject("deletion is not allowed for this key");
            }
            "keys" => drop(self.keys.remove(name)),
            "rotate" => key.latest += 1,
            "config" => return key.configure(&call.body),
            "trim" => return key.trim(&call.body),
            "datakey" => return Ok(key.new_data_key()),
            _ => return key.decrypt(&call.body),
        }
        Ok(Value::Null)
    }
}

impl Key {
    fn configure(&mut self, body: &Value) -> Answer {
        let number = |field: &str, now: u64| body[field].as_u64().unwrap_or(now);
        let decryption = number("min_decryption_version", self.min_decryption);
        let encryption = number("min_encryption_version", self.min_encryption);
        if decryption.max(encryption) > self.latest
            || decryption < self.min_available
            || (1..decryption).contains(&encryption)
        {
            return reject("the minimum versions do not fit those of the key");
        }
        (self.min_decryption, self.min_encryption) = (decryption, encryption);
        let allowed = body["deletion_allowed"].as_bool();
        self.is_deletion_allowed = allowed.unwrap_or(self.is_deletion_allowed);
        Ok(Value::Null)
    }

    fn trim(&mut self, body: &Value) -> Answer {
        let least = body["min_available_version"].as_u64().unwrap_or(0);
        let allowed = self.min_available.max(1)..=self.min_decryption.min(self.min_encryption);
        if !allowed.contains(&least) {
            return reject("min_available_version does not fit the other minimum versions");
        }
        self.min_available = least;
        self.data_keys.retain(|_, (version, _)| *version >= least);
        Ok(Value::Null)
    }

    fn new_data_key(&mut self) -> Value {
        let (ciphertext, plaintext) = (format!("vault:v{}:{}", self.latest, random()), random());
        let entry = (self.latest, plaintext.clone());
        self.data_keys.insert(ciphertext.clone(), entry);
        json!({"data": {"ciphertext": ciphertext, "plaintext": plaintext}})
    }

    fn decrypt(&self, body: &Value) -> Answer {
        match self
            .data_keys
            .get(body["ciphertext"].as_str().unwrap_or_default())
        {
            Some((version, _)) if *version < self.min_decryption => {
                reject("ciphertext or signature version is disallowed by policy (too old)")
            }
            Some((_, plaintext)) => Ok(json!({"data": {"plaintext": plaintext}})),
            None => reject("cipher: message authentication failed"),
        }
    }
}
