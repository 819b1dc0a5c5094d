//! QEMU from the machines' own Debian, so that it is the same on all hosts. Versions before 8.0 are slow without KVM: they
//! translate a program anew at each address where it is loaded, and 7.2 took three times as long as 10.0 to start programs.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_support::command::killed_with_parent;
use zvolt_support::debian::mmdebstrap;

const QEMU: &str = "qemu-system-x86_64";
const QEMU_IMG: &str = "qemu-img";
/// Unpacks the machines' kernel.
const ZSTD: &str = "zstd";
/// The programs, with their packages.
const PROGRAMS: [(&str, &str); 3] = [
    (QEMU, "qemu-system-x86"),
    (QEMU_IMG, "qemu-utils"),
    (ZSTD, "zstd"),
];
/// The programs are started by Debian's own loader, because the host's may be too old for their libraries.
const LOADER: &str = "usr/lib64/ld-linux-x86-64.so.2";

/// The names of the packages, separated by commas.
pub(crate) fn packages() -> String {
    PROGRAMS.map(|(_, package)| package).join(",")
}

/// A folder with the programs' packages and all that they depend on, unpacked.
#[derive(Debug, Clone)]
pub struct Emulator {
    dir: PathBuf,
}

impl Emulator {
    /// The emulator in this folder.
    pub(crate) fn at(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// Fetches the packages and unpacks them there. None of their scripts is run.
    pub(crate) fn unpack(&self, log: &Path) -> Result<()> {
        mmdebstrap(&["--variant=extract"], &packages(), &self.dir, log)
    }

    /// Links each program's name to the loader, so that `ps` shows that name. This user must own the folder.
    pub(crate) fn name_programs(&self) -> Result<()> {
        for (program, _) in PROGRAMS {
            let link = self.dir.join(program);
            symlink(LOADER, &link).with_context(|| format!("create {}", link.display()))?;
        }
        Ok(())
    }

    /// QEMU for one machine that has no devices yet. It ends with the thread that starts it.
    pub fn qemu(&self) -> Command {
        let mut command = self.program(QEMU);
        for firmware in ["qemu", "seabios"] {
            let folder = self.dir.join("usr/share").join(firmware);
            command.arg("-L").arg(folder);
        }
        command.args(["-nodefaults", "-no-user-config", "-display", "none"]);
        command
    }

    /// `qemu-img`, without its arguments.
    pub fn qemu_img(&self) -> Command {
        self.program(QEMU_IMG)
    }

    /// `zstd`, without its arguments.
    pub(crate) fn zstd(&self) -> Command {
        self.program(ZSTD)
    }

    fn program(&self, name: &str) -> Command {
        let mut command = killed_with_parent(self.dir.join(name));
        command.arg("--library-path");
        command.arg(self.dir.join("usr/lib/x86_64-linux-gnu"));
        command.arg(self.dir.join("usr/bin").join(name));
        command
    }
}
