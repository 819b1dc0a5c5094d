//! Reads the secrets that storage hosts share with nodes. They are files in a folder, such as a mounted Kubernetes Secret. They are read
//! for each admission, so new secrets need no restart.

use std::path::PathBuf;

use zeroize::Zeroizing;
use zvolt_kernel::error::SysError;

use crate::agent::host::failure::Failure;
use crate::agent::host::nvme::NO_NODE_SECRETS;
use crate::model::authentication::{Authentication, KeyMaterial, Method, NodeSecret};
use crate::model::names::is_label_value;
use crate::model::volume::reason;

/// The folder with the secrets.
#[derive(Debug)]
pub(crate) struct NodeSecrets {
    folder: Option<PathBuf>,
}

impl NodeSecrets {
    pub(crate) fn new(folder: Option<PathBuf>) -> Self {
        Self { folder }
    }

    /// The authentication settings for a new admission. They use the secret whose name sorts last.
    pub(crate) fn newest(&self, method: Method) -> Result<Authentication, Failure> {
        let folder = self.folder()?;
        let entries = std::fs::read_dir(folder);
        let entries = entries.map_err(|e| failed(SysError::io("readdir", folder, &e)))?;
        let names = entries
            .flatten()
            .filter_map(|e| e.file_name().into_string().ok());
        let newest = names.filter(|name| is_label_value(name)).max();
        let newest = newest.ok_or_else(|| {
            failed(format!(
                "{} has no node secret: put a file with the output of openssl rand -hex 32 into it",
                folder.display()
            ))
        })?;
        Ok(Authentication::new(method, &newest, &self.read(&newest)?))
    }

    /// Derives the keys with which an NVMe host authenticates to a subsystem.
    pub(crate) fn keys(
        &self,
        authentication: &Authentication,
        host: &str,
        subsystem: &str,
    ) -> Result<KeyMaterial, Failure> {
        let secret = self.read(authentication.secret())?;
        authentication
            .derive(&secret, host, subsystem)
            .map_err(failed)
    }

    fn folder(&self) -> Result<&PathBuf, Failure> {
        self.folder.as_ref().ok_or_else(|| failed(NO_NODE_SECRETS))
    }

    fn read(&self, name: &str) -> Result<NodeSecret, Failure> {
        let path = self.folder()?.join(name);
        let content = std::fs::read(&path);
        let content = content.map_err(|e| failed(SysError::io("read", &path, &e)))?;
        NodeSecret::new(name, &Zeroizing::new(content)).map_err(failed)
    }
}

/// The failure is transient, because the secret may appear later.
fn failed(problem: impl std::fmt::Display) -> Failure {
    Failure::transient(reason::NODE_SECRET, problem.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_admissions_take_the_last_secret_and_old_ones_keep_theirs() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, content: &str| {
            std::fs::write(folder.path().join(name), content).unwrap();
        };
        let secrets = NodeSecrets::new(Some(folder.path().to_owned()));
        let problem = secrets.newest(Method::Chap).unwrap_err().message;
        assert!(problem.contains("has no node secret"), "{problem}");
        write("2026-11", &"1".repeat(64));
        // Kubernetes creates entries with such names in the folder of a mounted Secret.
        write("..data", "");
        let old = secrets.newest(Method::Chap).unwrap();
        write("2026-12", &"2".repeat(64));
        let new = secrets.newest(Method::Chap).unwrap();
        assert_eq!((old.secret(), new.secret()), ("2026-11", "2026-12"));
        let keys = |of| secrets.keys(of, "host", "subsystem");
        assert_ne!(keys(&old).unwrap(), keys(&new).unwrap());
        write("2026-11", &"3".repeat(64));
        let problem = keys(&old).unwrap_err().message;
        assert!(problem.contains("put that back"), "{problem}");
        assert!(
            !problem.contains("333"),
            "the error must not contain the secret (rule 11)"
        );
    }

    #[test]
    fn a_host_without_secrets_says_which_setting_is_missing() {
        let problem = NodeSecrets::new(None).newest(Method::Chap).unwrap_err();
        assert!(problem.message.contains("--node-secrets"));
    }
}
