//! The trait that all sources of data keys implement, and the lookup of a source by `encryptionKeyRef`.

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

/// Generates the data key of a volume, and returns it again later. Only the helper process uses this trait.
pub(super) trait KeySource {
    /// Generates a data key. Also returns its wrapped form, which is not secret, and from which [`Self::find`] recovers the key.
    fn generate(&self) -> Result<(WrappingKey, String), Problem>;
    /// Recovers a data key from its wrapped form.
    fn find(&self, wrapped: &str) -> Result<WrappingKey, Problem>;
    /// Generates a data key to replace the `live` one. The live key keeps working, however often this is called.
    fn rotate(&self, _live: &str) -> Result<(WrappingKey, String), Problem> {
        self.generate()
    }
    /// Makes the data keys of versions below `newest` unrecoverable, except for the versions in `kept`. Does nothing if other volumes may
    /// share the source's key.
    fn retire(&self, _newest: u64, _kept: &BTreeSet<u64>) -> Result<(), Problem> {
        Ok(())
    }
    /// Makes all data keys unrecoverable. Does nothing if other volumes share the source's key, or if it was already shredded.
    fn shred(&self) -> Result<(), Problem> {
        Ok(())
    }
}

/// All sources that this storage host knows.
pub(super) struct Sources {
    settings: KeySettings,
    deadline: Instant,
    /// The result of this job's only login.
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
                is_per_volume: key.is_per_volume(),
            }),
            KeyRef::Kv(path) => Box::new(Secret {
                client: self.openbao(reference)?,
                path: path.to_owned(),
            }),
        })
    }

    /// Logs in to OpenBao at most once per job, because the server locks a role after a few failed logins.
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

    /// Renews an OpenBao token that comes from a file.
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
