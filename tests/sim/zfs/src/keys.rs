//! Encryption roots and their keys.

use zvolt_kernel::error::Errno;
use zvolt_kernel::zfs::{Error, KeyUser};

use crate::errors::{busy, refused};
use crate::{Dataset, Pool};

pub(crate) const LOCATION: &str = "keylocation";

/// A wrapping key.
#[derive(Debug, Clone)]
pub struct Key {
    /// Stands for its bytes.
    pub secret: String,
    /// `keylocation`.
    pub location: String,
}

#[derive(Debug, Clone)]
pub(crate) struct RootKeys {
    pub(crate) wrapping: String,
    /// Stands for the key of the data, which never changes.
    pub(crate) master: u64,
    pub(crate) is_loaded: bool,
}

impl Pool {
    pub(crate) fn root_of(&self, dataset: &Dataset) -> Option<(&str, &RootKeys)> {
        let (name, root) = self.with_guid(dataset.root?)?;
        Some((name, root.keys.as_ref()?))
    }

    /// The secret that opens a dataset; `None` if it is not encrypted, or its first stream is incomplete.
    pub fn secret_of(&self, name: &str) -> Option<&str> {
        let dataset = self.datasets.get(name).filter(|it| !it.is_incomplete())?;
        Some(&self.root_of(dataset)?.1.wrapping)
    }

    /// All datasets that have `text` in their `keylocation` or in this user property.
    pub fn key_users(&self, property: &str, text: &str) -> Vec<KeyUser> {
        let all = self.datasets().map(|name| KeyUser {
            dataset: name.clone(),
            location: self.local(name, LOCATION).unwrap_or("none").into(),
            value: self.effective(name, property).map(str::to_owned),
            is_local: self.local(name, property).is_some(),
        });
        all.filter(|it| {
            it.location.contains(text)
                || it.value.as_ref().is_some_and(|value| value.contains(text))
        })
        .collect()
    }

    pub(crate) fn check_unlocked(&self, name: &str) -> Result<(), Error> {
        match self.root_of(self.dataset(name)?) {
            Some((_, keys)) if !keys.is_loaded => {
                Err(refused(name, Errno::EACCES, "its key is not loaded"))
            }
            _ => Ok(()),
        }
    }

    fn keys_mut(&mut self, root: &str) -> Result<&mut RootKeys, Error> {
        self.dataset_mut(root)?
            .keys
            .as_mut()
            .ok_or_else(|| refused(root, Errno::EINVAL, "it is not an encryption root"))
    }

    pub(crate) fn load_key(&mut self, root: &str, key: &Key) -> Result<(), Error> {
        let keys = self.keys_mut(root)?;
        if keys.wrapping != key.secret {
            return Err(Error::WrongKey { name: root.into() });
        }
        keys.is_loaded = true;
        self.replay_zvols();
        Ok(())
    }

    pub(crate) fn unload_key(&mut self, root: &str) -> Result<(), Error> {
        let guid = self.dataset(root)?.guid;
        if self
            .datasets
            .values()
            .any(|it| it.root == Some(guid) && it.openers > 0)
        {
            return Err(busy(root, "a dataset with its key is open or mounted"));
        }
        if let Ok(keys) = self.keys_mut(root) {
            keys.is_loaded = false;
        }
        Ok(())
    }

    pub(crate) fn change_key(&mut self, root: &str, key: &Key) -> Result<(), Error> {
        self.check_unlocked(root)?;
        self.keys_mut(root)?.wrapping.clone_from(&key.secret);
        self.dataset_mut(root)?
            .local
            .insert(LOCATION.into(), key.location.clone());
        Ok(())
    }
}
