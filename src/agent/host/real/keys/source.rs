//! The sources of data keys, behind one trait.

use std::collections::BTreeSet;
use std::time::Instant;

use zvolt_kernel::zfs::WrappingKey;

use super::job::{Problem, ProblemKind};
use super::key_file::KeyFile;
use super::openbao::Client;
use super::openbao::kv::Secret;
use super::openbao::transit::TransitKey;
use crate::agent::host::config::KeySettings;
use crate::model::encryption::KeyRef;

/// Gives the data key of a volume, and gives it again. Only the helper process calls it.
pub(super) trait KeySource {
    /// Makes a data key. The text says how [`Self::find`] gets it again, and is no secret.
    fn generate(&self) -> Result<(WrappingKey, String), Problem>;
    /// The data key that was generated with this text.
    fn find(&self, wrapped: &str) -> Result<WrappingKey, Problem>;
    /// Makes a data key that is to replace the `live` one. That one goes on working, however often this is tried.
    fn rotate(&self, _live: &str) -> Result<(WrappingKey, String), Problem> {
        self.generate()
    }
    /// Makes the data keys of versions below `newest` useless, except for those that are `kept`. Does nothing where other volumes may
    /// have such.
    fn retire(&self, _newest: u64, _kept: &BTreeSet<u64>) -> Result<(), Problem> {
        Ok(())
    }
    /// Makes all data keys useless. Does nothing where other volumes have such, and when that was done before.
    fn shred(&self) -> Result<(), Problem> {
        Ok(())
    }
}

/// All sources that this storage host knows.
pub(super) struct Sources {
    settings: KeySettings,
    deadline: Instant,
    /// What the one login of this job has led to.
    openbao: Option<Result<Client, Problem>>,
}

impl Sources {
    pub(super) fn new(settings: KeySettings, deadline: Instant) -> Self {
        Self {
            settings,
            deadline,
            openbao: None,
        }
    }

    /// The source that an `encryptionKeyRef` names.
    pub(super) fn find(&mut self, reference: &str) -> Result<Box<dyn KeySource + '_>, Problem> {
        let key = KeyRef::parse(reference).ok_or_else(|| {
            refused(format!(
                "{reference:?} names no key: it must be transit/KEY, kv/PATH or file/NAME"
            ))
        })?;
        Ok(match key {
            KeyRef::File(name) => {
                let folder = self.settings.folder.as_ref().ok_or_else(|| {
                    refused(format!(
                        "this storage host has no key files, and {reference} is one: set --key-files"
                    ))
                })?;
                Box::new(KeyFile::new(folder, name))
            }
            KeyRef::Transit(name) => Box::new(TransitKey {
                client: self.openbao(reference)?,
                name: name.to_owned(),
                is_of_one_volume: key.is_of_one_volume(),
            }),
            KeyRef::Kv(path) => Box::new(Secret {
                client: self.openbao(reference)?,
                path: path.to_owned(),
            }),
        })
    }

    /// Logs in to OpenBao, unless that was tried: the server locks a role after a few logins that fail.
    fn openbao(&mut self, reference: &str) -> Result<&Client, Problem> {
        let settings = self.settings.openbao.as_ref().ok_or_else(|| {
            refused(format!(
                "this storage host knows no OpenBao server, and {reference} is there: set --openbao"
            ))
        })?;
        let log_in = || Client::log_in(settings, self.deadline);
        let client = self.openbao.get_or_insert_with(log_in);
        client.as_ref().map_err(Clone::clone)
    }

    /// Renews the token in a file.
    pub(super) fn renew_token(&mut self) -> Result<(), Problem> {
        self.openbao("its token")?.renew_token()
    }
}

pub(super) fn refused(message: String) -> Problem {
    Problem::new(ProblemKind::Refused, message)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_key_without_a_source_says_which_setting_is_missing() {
        let deadline = Instant::now() + Duration::from_secs(1);
        let mut sources = Sources::new(KeySettings::default(), deadline);
        for (reference, setting) in [
            ("transit/a", "--openbao"),
            ("kv/a", "--openbao"),
            ("file/a", "--key-files"),
            ("s3/a", "must be"),
        ] {
            let problem = sources.find(reference).err().expect(reference);
            assert_eq!(problem.kind, ProblemKind::Refused);
            assert!(problem.message.contains(setting), "{}", problem.message);
        }
    }
}
