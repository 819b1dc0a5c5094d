//! The channel's Secret and ConfigMap, the nodes' tokens, and the files that kubelet makes of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use tokio::sim;

use super::super::network::SERVICE;
use super::ApiServer;
use super::table::Table;
use crate::store::TokenNode;

const NAME: &str = "zvolt-channel";

#[derive(Default)]
pub(super) struct Channel {
    pub(super) secret: OnceLock<Vec<u8>>,
    /// Has the public key under [`NAME`].
    pub(super) config_maps: Table<String>,
    tokens: Mutex<BTreeMap<String, TokenNode>>,
}

fn folder_of(node: &str) -> PathBuf {
    Path::new("/channel").join(node)
}

impl ApiServer {
    /// The folder has `token` once the Node exists, and `address` and `key` once a controller has also published them.
    pub(crate) fn channel_folder(&self, node: &str) -> PathBuf {
        folder_of(node)
    }
}

impl Channel {
    pub(super) fn issue_token(&self, node: TokenNode) {
        let token = super::new_uid();
        sim::write_file(folder_of(&node.name).join("token"), token.clone());
        self.mount_on(&node.name);
        self.tokens.lock().unwrap().insert(token, node);
    }

    pub(super) fn review(&self, token: &str) -> Result<TokenNode, String> {
        let node = self.tokens.lock().unwrap().get(token).cloned();
        node.ok_or_else(|| "the token is not valid".to_owned())
    }

    pub(super) fn publish(&self, public_key: &str) {
        if self
            .config_maps
            .get(NAME)
            .is_none_or(|key| *key != public_key)
        {
            self.config_maps.set(NAME, Some(public_key.to_owned()));
            for node in self.tokens.lock().unwrap().values() {
                self.mount_on(&node.name);
            }
        }
    }

    fn mount_on(&self, node: &str) {
        if let Some(key) = self.config_maps.get(NAME) {
            sim::write_file(folder_of(node).join("address"), SERVICE.to_string());
            sim::write_file(folder_of(node).join("key"), key.to_string());
        }
    }
}
