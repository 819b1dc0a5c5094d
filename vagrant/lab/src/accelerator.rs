//! What QEMU runs the machines with: KVM if it works on this host, else software emulation.

use std::env;
use std::fmt;
use std::fs::OpenOptions;
use std::io::{ErrorKind, Read};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use zvolt_support::progress;
use zvolt_support::threads::lock;

use crate::image::Image;

/// The variable that chooses one: `kvm`, `tcg` or `icount`.
const VARIABLE: &str = "ZVOLT_LAB_ACCEL";

/// What runs the machines' instructions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "kind", content = "cpu")]
pub enum Accelerator {
    /// The host's CPU, with this value of `-cpu`.
    Kvm(String),
    /// QEMU's software emulation.
    Tcg,
    /// Software emulation with a clock that counts instructions, one nanosecond each. The measured time of a computation
    /// is then the same in every run, and emulation does not make it longer. Waiting takes as long as it does.
    Counted,
}

impl fmt::Display for Accelerator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kvm(cpu) => write!(f, "KVM (-cpu {cpu})"),
            Self::Tcg => write!(f, "software emulation (TCG)"),
            Self::Counted => write!(
                f,
                "software emulation, a nanosecond an instruction (TCG, -icount)"
            ),
        }
    }
}

impl Accelerator {
    /// The accelerator for this host. A program tries KVM only once: where it does not work, that takes seconds.
    pub(crate) fn for_this_host(image: &Image) -> Result<Self> {
        static CHOSEN: OnceLock<Accelerator> = OnceLock::new();
        if let Some(chosen) = CHOSEN.get() {
            return Ok(chosen.clone());
        }
        let chosen = match requested()? {
            Some(Self::Tcg) => Self::Tcg,
            Some(Self::Counted) => Self::Counted,
            request => match (try_kvm(image)?, request) {
                (Ok(kvm), _) => kvm,
                (Err(reason), Some(_)) => {
                    bail!("{VARIABLE} is kvm, but KVM does not work here: {reason}")
                }
                (Err(reason), None) => {
                    progress::note(format!(
                        "the machines are emulated, which is slow: {reason}"
                    ));
                    Self::Tcg
                }
            },
        };
        Ok(CHOSEN.get_or_init(|| chosen).clone())
    }

    /// QEMU's arguments for it.
    pub(crate) fn arguments(&self) -> Vec<String> {
        // Page tables of five levels make each walk longer. With "fast" byte strings (erms, fsrm) the kernel copies by
        // instructions that are emulated byte by byte.
        let emulated = "max,la57=off,erms=off,fsrm=off";
        let words: &[&str] = match self {
            Self::Kvm(cpu) => &["-accel", "kvm", "-cpu", cpu],
            Self::Tcg => &["-accel", "tcg,thread=multi", "-cpu", emulated],
            Self::Counted => &[
                "-accel",
                "tcg,thread=single",
                "-cpu",
                emulated,
                "-icount",
                "shift=0,sleep=on",
            ],
        };
        words.iter().map(|&word| word.to_owned()).collect()
    }

    /// Boots the image's kernel with `true` as its first process. The inner error says why that failed.
    fn boots(&self, image: &Image) -> Result<Result<(), String>> {
        let (mut reader, writer) = std::io::pipe()?;
        let mut qemu = self
            .small_machine(image)
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()
            .context("start QEMU")?;
        let console = Arc::new(Mutex::new(Vec::new()));
        let listener = {
            let console = Arc::clone(&console);
            thread::spawn(move || {
                let mut chunk = [0; 4096];
                while let Ok(count @ 1..) = reader.read(&mut chunk) {
                    lock(&console).extend_from_slice(&chunk[..count]);
                }
            })
        };
        let text = || String::from_utf8_lossy(&lock(&console)).into_owned();
        let begin = Instant::now();
        while qemu.try_wait()?.is_none() && !is_stuck(&text(), begin.elapsed()) {
            thread::sleep(Duration::from_millis(20));
        }
        let _ = qemu.kill();
        qemu.wait()?;
        let _ = listener.join();
        let text = text();
        // The kernel's panic has the exit code of its first process.
        if text.contains("exitcode=0x00000000") {
            return Ok(Ok(()));
        }
        let last = text.lines().rfind(|line| !line.trim().is_empty());
        Ok(Err(last.unwrap_or("no output").trim().to_owned()))
    }

    fn small_machine(&self, image: &Image) -> Command {
        let mut qemu = image.emulator().qemu();
        qemu.args(self.arguments())
            .args(["-no-reboot", "-m", "512", "-smp", "2", "-serial", "stdio"])
            .arg("-kernel")
            .arg(image.kernel())
            .arg("-initrd")
            .arg(image.initrd())
            .args(["-append", "console=ttyS0 panic=-1 rdinit=/bin/true"])
            .stdin(Stdio::null());
        qemu
    }
}

/// Whether a machine with this console output will never boot. Where KVM works in name only, it prints nothing at all.
fn is_stuck(console: &str, time: Duration) -> bool {
    let limit = if console.is_empty() { 5 } else { 20 };
    console.contains("internal error") || time > Duration::from_secs(limit)
}

/// What [`VARIABLE`] asks for. For KVM the value of `-cpu` is still open.
fn requested() -> Result<Option<Accelerator>> {
    Ok(match env::var(VARIABLE).unwrap_or_default().as_str() {
        "" => None,
        "kvm" => Some(Accelerator::Kvm(String::new())),
        "tcg" => Some(Accelerator::Tcg),
        "icount" => Some(Accelerator::Counted),
        other => bail!("{VARIABLE} is {other:?}: set it to kvm, tcg or icount, or unset it"),
    })
}

/// KVM with the first value of `-cpu` that boots the image's kernel. The inner error says why there is none.
fn try_kvm(image: &Image) -> Result<Result<Accelerator, String>> {
    if let Some(obstacle) = kvm_obstacle() {
        return Ok(Err(obstacle));
    }
    progress::part("finding out whether KVM works (up to 40 seconds)", || {
        let mut reasons = Vec::new();
        // In a virtual machine, KVM may offer a CPU feature that does not work.
        for cpu in ["host", "host,-arch-capabilities"] {
            let kvm = Accelerator::Kvm(cpu.to_owned());
            match kvm.boots(image)? {
                Ok(()) => {
                    progress::note("it works: the machines run at this host's speed");
                    return Ok(Ok(kvm));
                }
                Err(reason) => reasons.push(format!("with -cpu {cpu}: {reason}")),
            }
        }
        Ok(Err(format!(
            "KVM boots no machine here ({})",
            reasons.join("; ")
        )))
    })
}

/// Why this user cannot use KVM, and what helps; `None` if it is worth a try.
fn kvm_obstacle() -> Option<String> {
    let device = OpenOptions::new().read(true).write(true).open("/dev/kvm");
    let error = device.err()?;
    Some(match error.kind() {
        ErrorKind::NotFound => "this host has no /dev/kvm. Switch virtualisation on in its firmware or, if it is a virtual \
                                machine itself, nested virtualisation on its host"
            .to_owned(),
        ErrorKind::PermissionDenied => "this user may not open /dev/kvm. Run `sudo usermod --append --groups kvm $USER`, and \
                                        log in again"
            .to_owned(),
        _ => format!("/dev/kvm cannot be opened: {error}"),
    })
}

/// Describes for people whether this host has KVM, as far as that is known before a machine has run.
pub(crate) fn describe_kvm() -> Result<String> {
    Ok(match (requested()?, kvm_obstacle()) {
        (Some(Accelerator::Tcg | Accelerator::Counted), _) => format!(
            "not used, because {VARIABLE} is set. The machines are emulated, many times slower than with KVM."
        ),
        (_, Some(obstacle)) => format!(
            "cannot be used, so the machines are emulated, many times slower than with KVM.\n      The reason: {obstacle}."
        ),
        (_, None) => "this host has it. If it works, the machines run at the host's own speed; else they are emulated, many \
                      times slower."
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_machine_is_given_up_sooner() {
        let seconds = Duration::from_secs;
        assert!(!is_stuck("", seconds(5)) && is_stuck("", seconds(6)));
        assert!(!is_stuck("Linux", seconds(20)) && is_stuck("Linux", seconds(21)));
        assert!(is_stuck("KVM internal error. Suberror: 1", seconds(0)));
    }
}
