//! The systems that the machines can have: versions of Debian with their Linux and ZFS.

use std::env;
use std::fmt;
use std::sync::Mutex;

use anyhow::{Result, bail};
use zvolt_support::debian::{SUITE, backports};
use zvolt_support::threads::lock;

/// The variable that chooses one by its name.
const VARIABLE: &str = "ZVOLT_LAB_SYSTEM";
/// The one that this program has chosen for its present work.
static CHOSEN: Mutex<Option<System>> = Mutex::new(None);

/// A system for the machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum System {
    /// Debian 13: the one that is tested in full.
    Debian13,
    /// Debian 12, with the oldest Linux and ZFS of a Debian that is still maintained.
    Debian12,
    /// Debian 13 with the newest Linux and ZFS that Debian has for it.
    Debian13Backports,
}

impl System {
    /// All systems, the default one first.
    pub(crate) const ALL: [Self; 3] = [Self::Debian13, Self::Debian12, Self::Debian13Backports];

    /// The one for new labs: of [`System::during`], else the one that the environment asks for.
    pub fn requested() -> Result<Self> {
        match *lock(&CHOSEN) {
            Some(chosen) => Ok(chosen),
            None => Self::named(&env::var(VARIABLE).unwrap_or_default()),
        }
    }

    /// Does work for which all new labs have this system.
    pub fn during<T>(self, work: impl FnOnce() -> T) -> T {
        *lock(&CHOSEN) = Some(self);
        let outcome = work();
        *lock(&CHOSEN) = None;
        outcome
    }

    fn named(name: &str) -> Result<Self> {
        if name.is_empty() {
            return Ok(Self::Debian13);
        }
        match Self::ALL.into_iter().find(|system| system.name() == name) {
            Some(system) => Ok(system),
            None => bail!(
                "{VARIABLE} is {name:?}: set it to {}, or unset it",
                Self::ALL.map(Self::name).join(", ")
            ),
        }
    }

    /// Its name.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Debian13 => "debian-13",
            Self::Debian12 => "debian-12",
            Self::Debian13Backports => "debian-13-backports",
        }
    }

    /// The name of Debian's release.
    pub(crate) const fn suite(self) -> &'static str {
        match self {
            Self::Debian13 | Self::Debian13Backports => SUITE,
            Self::Debian12 => "bookworm",
        }
    }

    /// The beginning of the names of its folders in the cache. Each system has its own, because old folders with the same
    /// beginning are removed when a new one is built.
    pub(crate) fn cache_prefix(self, what: &str) -> String {
        match self {
            Self::Debian13 => format!("{what}-"),
            other => format!("{other}-{what}-"),
        }
    }

    /// The packages that this system has for those of Debian 13.
    pub(crate) fn packages(self, mut listed: Vec<String>) -> Vec<String> {
        match self {
            Self::Debian13 => {}
            Self::Debian12 => {
                // Linux 6.1 cannot ask a program for a TLS handshake.
                listed.retain(|package| package != "ktls-utils");
                for package in &mut listed {
                    if package == "libext2fs2t64" {
                        *package = "libext2fs2".to_owned();
                    }
                }
            }
            // Its Linux would come with dracut.
            Self::Debian13Backports => listed.push("initramfs-tools".to_owned()),
        }
        listed
    }

    /// Options of mmdebstrap that add the sources of packages.
    pub(crate) fn sources(self) -> Vec<String> {
        match self {
            Self::Debian13Backports => backports(),
            Self::Debian13 | Self::Debian12 => Vec::new(),
        }
    }
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_system_is_chosen_by_its_name() {
        assert_eq!(System::named("").unwrap(), System::Debian13);
        for system in System::ALL {
            assert_eq!(System::named(system.name()).unwrap(), system);
        }
        let error = System::named("debian-11").unwrap_err().to_string();
        assert!(error.contains("\"debian-11\"") && error.contains("debian-13, debian-12"));
    }

    #[test]
    fn a_new_image_of_one_system_removes_none_of_another() {
        let prefixes = System::ALL.map(|system| system.cache_prefix("image"));
        for (index, prefix) in prefixes.iter().enumerate() {
            let others = prefixes.iter().enumerate().filter(|(i, _)| *i != index);
            assert!(
                others
                    .into_iter()
                    .all(|(_, other)| !other.starts_with(prefix))
            );
        }
    }
}
