//! Key files, a key source that needs no server. A key derived from the file encrypts the data keys (AES-256-GCM), and the encrypted data
//! keys are stored with the datasets.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};
use zeroize::Zeroizing;
use zvolt_kernel::zfs::WrappingKey;

use super::job::{Problem, ProblemKind};
use super::source::{KeySource, refused};

/// The minimum length of a key file's content, in bytes.
const MIN_LENGTH: usize = 32;

/// A key file.
pub(super) struct KeyFile {
    path: PathBuf,
}

impl KeyFile {
    /// The file `name` in the folder.
    pub(super) fn new(folder: &Path, name: &str) -> Self {
        Self {
            path: folder.join(name),
        }
    }

    /// The key that encrypts data keys. Trailing whitespace in the file is ignored, because editors add a newline.
    fn key(&self) -> Result<LessSafeKey, Problem> {
        let path = self.path.display();
        let content = std::fs::read(&self.path).map_err(|error| match error.kind() {
            // The file may appear later, for example when a Kubernetes Secret is updated.
            ErrorKind::NotFound => Problem {
                kind: ProblemKind::NotYet,
                message: format!("key file {path} does not exist: put it back; without it, its volumes cannot be read"),
            },
            _ => refused(format!("read {path}: {error}")),
        })?;
        let content = Zeroizing::new(content);
        let secret = content.trim_ascii_end();
        if secret.len() < MIN_LENGTH {
            return Err(refused(format!(
                "key file {path} has {} bytes, and at least {MIN_LENGTH} are needed: openssl rand -hex 32 makes one",
                secret.len()
            )));
        }
        let derived = Salt::new(HKDF_SHA256, b"zvolt key file").extract(secret);
        let key = derived.expand(&[b"data keys"], &AES_256_GCM);
        Ok(LessSafeKey::new(UnboundKey::from(
            key.map_err(|_| crypto_error())?,
        )))
    }
}

impl KeySource for KeyFile {
    fn generate(&self) -> Result<(WrappingKey, String), Problem> {
        let key = self.key()?;
        let data_key = random_key()?;
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new()
            .fill(&mut nonce)
            .map_err(|_| crypto_error())?;
        let mut text = data_key.bytes().to_vec();
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut text)
            .map_err(|_| crypto_error())?;
        let wrapped = BASE64_STANDARD.encode([&nonce[..], &text].concat());
        Ok((data_key, wrapped))
    }

    fn find(&self, wrapped: &str) -> Result<WrappingKey, Problem> {
        let key = self.key()?;
        let wrong = || {
            refused(format!(
                "key file {} is not the one that the volume was made with: put that back",
                self.path.display()
            ))
        };
        let text = BASE64_STANDARD.decode(wrapped).map_err(|_| wrong())?;
        let (nonce, text) = text.split_at_checked(NONCE_LEN).ok_or_else(wrong)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| wrong())?;
        let mut text = Zeroizing::new(text.to_vec());
        let data_key = key.open_in_place(nonce, Aad::empty(), &mut text);
        WrappingKey::new(data_key.map_err(|_| wrong())?).ok_or_else(wrong)
    }
}

/// A new random data key.
pub(super) fn random_key() -> Result<WrappingKey, Problem> {
    let mut bytes = Zeroizing::new([0; WrappingKey::LENGTH as usize]);
    SystemRandom::new()
        .fill(&mut *bytes)
        .map_err(|_| crypto_error())?;
    WrappingKey::new(&*bytes).ok_or_else(crypto_error)
}

/// The error for any failure in `ring`, which gives no details.
fn crypto_error() -> Problem {
    let message = "the kernel gives no random numbers, or the key cannot be used";
    Problem::new(ProblemKind::Kernel, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_key_is_found_again_only_with_the_same_file() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, content: &str| {
            std::fs::write(folder.path().join(name), content).unwrap();
            KeyFile::new(folder.path(), name)
        };
        let file = write("a", &"1".repeat(64));
        let (key, wrapped) = file.generate().unwrap();
        assert_eq!(file.find(&wrapped).unwrap().bytes(), key.bytes());
        let saved_by_an_editor = write("a", &format!("{}\n", "1".repeat(64)));
        assert_eq!(
            saved_by_an_editor.find(&wrapped).unwrap().bytes(),
            key.bytes()
        );
        let (other_key, other) = file.generate().unwrap();
        assert_ne!((other_key.bytes(), &other), (key.bytes(), &wrapped));
        let another = write("b", &"2".repeat(64));
        for wrong in [&wrapped, "", "AAAA", "not base64", &wrapped[4..]] {
            let problem = another.find(wrong).unwrap_err();
            assert_eq!(problem.kind, ProblemKind::Refused, "{wrong}");
        }
    }

    #[test]
    fn a_missing_or_short_file_is_named() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("short"), "secret").unwrap();
        for (name, reason) in [("missing", "does not exist"), ("short", "at least 32")] {
            let problem = KeyFile::new(folder.path(), name).generate().err().unwrap();
            assert!(problem.message.contains(reason), "{}", problem.message);
            assert!(problem.message.contains(name));
            assert!(!problem.kind.concerns_all_keys());
            assert!(
                !problem.message.contains("secret"),
                "the error must not contain the key (rule 11)"
            );
        }
    }
}
