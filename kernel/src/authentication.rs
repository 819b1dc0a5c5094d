//! Finds out whether the kernel's NVMe host and target can authenticate connections (`drivers/nvme/{host,target}/{auth,tcp}.c`). Linux has
//! DH-HMAC-CHAP since 6.0 and TLS since 6.7, but each is a build option of each side, and distributions backport them.
//!
//! This module expects `proc` beside `sys`. Where sysfs does not give the answer, it searches the kernel's symbols,
//! which is too slow for the publish path.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::LazyLock;

use crate::error::{Errno, SysError};
use crate::{attr, module};

/// What one side of NVMe/TCP was built with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Support {
    /// In-band authentication with DH-HMAC-CHAP.
    pub has_chap: bool,
    /// TLS with pre-shared keys. A handshake also needs `tlshd`.
    pub has_tls: bool,
}

/// What the kernel can do when it connects. Fails if `nvme-tcp` is not loaded, or if the answer cannot be known.
pub fn of_host(sys: &Path, dev: &Path) -> Result<Support, SysError> {
    let has_tls = has_tls(sys, "nvme_tcp")?;
    // Kernels from before TLS may list this option even if they were built without it.
    let has_chap =
        match attr::read(&dev.join("nvme-fabrics")).map(|list| list.contains("dhchap_secret=")) {
            Ok(is_listed) if has_tls || !is_listed => is_listed,
            _ => {
                uses_chap_module(sys, "nvme_core")
                    || has_symbol(&sys.with_file_name("proc"), "dhchap_ctrl_secret_store")?
            }
        };
    Ok(Support { has_chap, has_tls })
}

/// What the target at `<sys>/kernel/config/nvmet` can do. Fails if `nvmet-tcp` is not loaded, or if the answer cannot be known.
pub fn of_target(nvmet_root: &Path) -> Result<Support, SysError> {
    let sys = nvmet_root.ancestors().nth(3).unwrap_or(nvmet_root);
    let has_tls = has_tls(sys, "nvmet_tcp")?;
    let has_chap = uses_chap_module(sys, "nvmet")
        || has_symbol(&sys.with_file_name("proc"), "nvmet_host_dhchap_key_store")?;
    Ok(Support { has_chap, has_tls })
}

/// Like [`of_target`], but usually much faster: it creates a host for a moment, and looks whether that can have a key.
pub fn probe_target(nvmet_root: &Path) -> Result<Support, SysError> {
    let host = nvmet_root.join("hosts/zvolt-probe");
    // If either call fails, the host is left from a crash, or the slow way gives the answer.
    drop(std::fs::create_dir(&host));
    let has_chap = host.join("dhchap_key").exists();
    drop(std::fs::remove_dir(&host));
    match nvmet_root.ancestors().nth(3).filter(|_| has_chap) {
        Some(sys) => Ok(Support {
            has_chap,
            has_tls: has_tls(sys, "nvmet_tcp")?,
        }),
        None => of_target(nvmet_root),
    }
}

/// Loads the module that the first authenticated connect would otherwise wait for. The target looks for an algorithm with the name of the
/// Diffie-Hellman group `null` (`nvmet_auth_negotiate`), and modprobe takes that for the module `crypto_null`.
pub fn load_target_module(sys: &Path) {
    if !module::is_present(sys, "crypto_null") {
        module::request("crypto_null");
    }
}

/// Whether the target serves I/O queues that have not authenticated, so that keys do not protect a port without TLS. `nvmet` must be loaded.
///
/// Linux does so since 6.16 (commit c91a20129185). Commit 44512543ff04 does not end it: a queue can still join another host's controller.
pub fn target_skips_io_queues() -> bool {
    static ANSWER: LazyLock<bool> =
        LazyLock::new(|| has_target_of(Path::new("/proc"), (6, 16), "nvmet_cq_init"));
    *ANSWER
}

/// Whether the target asks for no DH-HMAC-CHAP on a connection with TLS, as Linux does since 6.15 (`nvmet_setup_auth`). It accepts any of its
/// pre-shared keys for any host NQN, so one host can then pose as another. `nvmet` must be loaded.
pub fn target_skips_chap_with_tls() -> bool {
    static ANSWER: LazyLock<bool> =
        LazyLock::new(|| has_target_of(Path::new("/proc"), (6, 15), "nvmet_auth_insert_psk"));
    *ANSWER
}

/// Whether the target's code is at least that of this version of Linux. Enterprise distributions take in newer NVMe code under a release
/// that stays at `X.Y.0-…`. There we look for `symbol`, which came with that version. What cannot be read counts as new.
pub(crate) fn has_target_of(proc: &Path, version: (u32, u32), symbol: &str) -> bool {
    let release = module::release(proc).unwrap_or_default();
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(str::parse::<u32>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) if (major, minor) < version => {
            release.starts_with(&format!("{major}.{minor}.0-"))
                && has_symbol(proc, symbol).unwrap_or(true)
        }
        _ => true,
    }
}

/// Both TCP transports have a parameter that exists only with TLS.
fn has_tls(sys: &Path, transport: &str) -> Result<bool, SysError> {
    if !module::is_present(sys, transport) {
        let path = sys.join("module").join(transport);
        return Err(SysError::new("stat", path.display(), Errno::ENOENT)
            .with_detail("load this module first"));
    }
    Ok(module::parameter(sys, transport, "tls_handshake_timeout")?.is_some())
}

/// Whether a module calls into `nvme-auth`. sysfs does not show that if either of them is built in.
fn uses_chap_module(sys: &Path, user: &str) -> bool {
    sys.join("module/nvme_auth/holders").join(user).exists()
}

/// Whether the kernel or a loaded module has a function whose name contains this text. Every user can read the names.
fn has_symbol(proc: &Path, name: &str) -> Result<bool, SysError> {
    let path = proc.join("kallsyms");
    let failed = |error| SysError::io("read", &path, &error);
    for line in BufReader::new(File::open(&path).map_err(failed)?).split(b'\n') {
        if String::from_utf8_lossy(&line.map_err(failed)?).contains(name) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn write(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn closed_each_side_has_only_what_it_was_built_with() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let after = |file, text| {
            write(root, file, text);
            let host = of_host(&root.join("sys"), &root.join("dev"));
            let target = of_target(&root.join("sys/kernel/config/nvmet"));
            [host, target].map(|side| side.ok().map(|side| (side.has_chap, side.has_tls)))
        };
        let (neither, chap, both) = (
            Some((false, false)),
            Some((true, false)),
            Some((true, true)),
        );
        assert_eq!(
            after("dev/nvme-fabrics", "instance=-1,nqn=%s"),
            [None, None]
        );
        write(root, "sys/module/nvme_tcp/refcnt", "0");
        assert_eq!(after("sys/module/nvmet_tcp/refcnt", "0"), [neither, None]);
        write(root, "proc/kallsyms", "0 T nvme_init_ctrl\t[nvme_core]\n");
        assert_eq!(
            after("dev/nvme-fabrics", "nqn=%s,dhchap_secret=%s"),
            [neither, neither]
        );
        assert_eq!(
            after("sys/module/nvme_auth/holders/nvmet", ""),
            [neither, chap]
        );
        assert_eq!(
            after("proc/kallsyms", "0 t nvme_ctrl_dhchap_ctrl_secret_store\n"),
            [chap, chap]
        );
        assert_eq!(
            after("sys/module/nvme_tcp/parameters/tls_handshake_timeout", "10"),
            [both, chap]
        );
    }

    #[test]
    fn closed_a_new_target_is_known_by_its_release_or_by_what_was_backported() {
        let proc = tempfile::tempdir().unwrap();
        for (release, symbols, expected) in [
            ("6.12.117+deb13-amd64", "", false),
            ("6.15.11", "", false),
            ("6.8.0-90-generic", "", false),
            ("6.16-rc1", "", true),
            ("7.3.4", "", true),
            ("5.14.0-611.el9.x86_64", "0 T marker\t[nvmet]", true),
            ("junk", "", true),
        ] {
            write(proc.path(), "sys/kernel/osrelease", release);
            write(proc.path(), "kallsyms", symbols);
            assert_eq!(
                has_target_of(proc.path(), (6, 16), "marker"),
                expected,
                "{release}"
            );
        }
    }
}
