//! Copies programs to the machines.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use zvolt_support::command::run;
use zvolt_support::folders::unique_id;
use zvolt_support::threads::in_parallel;

use crate::{Lab, Vm};

/// The driver's place on every machine.
pub const DRIVER: &str = "/usr/local/bin/zvolt";

/// Copies a program to all machines of a lab.
pub fn install_everywhere(lab: &Lab, program: &Path, remote: &str) -> Result<()> {
    install(&lab.vms().iter().collect::<Vec<_>>(), program, remote)
}

/// Copies a program to those machines that do not have it yet, all at once, and checks that it starts there. On emulated
/// machines a copy takes half a minute.
pub fn install(vms: &[&Vm], program: &Path, remote: &str) -> Result<()> {
    let mark = Mark::new(program, remote)?;
    let has_it = in_parallel(vms, |vm| Ok(vm.run(&mark.check())?.status == 0))?;
    let vms: Vec<&Vm> = vms
        .iter()
        .zip(has_it)
        .filter_map(|(vm, has_it)| (!has_it).then_some(*vm))
        .collect();
    if vms.is_empty() {
        return Ok(());
    }
    // Without what only a debugger needs. Labs beside each other may do this at the same time.
    let stripped = program.with_extension(unique_id());
    let strip = run(Command::new("strip").arg("-o").args([&stripped, program]));
    let file = match strip {
        Ok(_) => stripped.as_path(),
        Err(_) => program,
    };
    let outcome = in_parallel(&vms, |vm| {
        vm.put(file, remote)?;
        check_start(vm, remote)?;
        vm.ok(&mark.write())
    });
    let _ = fs::remove_file(&stripped);
    outcome.map(drop)
}

/// A file beside a copied program, with what changes when the program is built again or the copy is replaced.
struct Mark {
    file: String,
    /// The text, with a command in it for the shell.
    text: String,
}

impl Mark {
    fn new(program: &Path, remote: &str) -> Result<Self> {
        let metadata =
            fs::metadata(program).with_context(|| format!("look at {}", program.display()))?;
        let original = format!(
            "{} {} {}.{:09}",
            metadata.ino(),
            metadata.size(),
            metadata.mtime(),
            metadata.mtime_nsec()
        );
        Ok(Self {
            file: format!("{remote}.copied"),
            text: format!("\"{original} $(stat -c '%i %s %z' {remote})\""),
        })
    }

    /// The shell command that succeeds if the machine has this program.
    fn check(&self) -> String {
        format!("[ \"$(cat {})\" = {} ]", self.file, self.text)
    }

    fn write(&self) -> String {
        format!("echo {} > {}", self.text, self.file)
    }
}

fn check_start(vm: &Vm, program: &str) -> Result<()> {
    let output = vm.run(&format!("{program} --help"))?;
    let (name, error) = (vm.name(), output.stderr.trim());
    if error.contains("GLIBC_") {
        bail!(
            "{program} does not start on {name}, because this host has a newer C library than Debian 13: {error}\n\
             build on a host with glibc 2.41 or older (Debian 12 or 13, Ubuntu 22.04 to 25.04)"
        );
    }
    ensure!(
        output.status == 0,
        "{program} does not start on {name}: {error}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_counts_until_the_program_or_the_copy_changes() {
        let dir = tempfile::tempdir().unwrap();
        let (program, copy) = (dir.path().join("program"), dir.path().join("copy"));
        let mark = || Mark::new(&program, &copy.to_string_lossy()).unwrap();
        let succeeds = |command: String| {
            let output = Command::new("bash").args(["-c", &command]).output();
            output.unwrap().status.success()
        };
        let copy_program = || {
            fs::copy(&program, &copy).unwrap();
            assert!(!succeeds(mark().check()), "the copy may not be complete");
            assert!(succeeds(mark().write()) && succeeds(mark().check()));
        };
        fs::write(&program, "one").unwrap();
        assert!(!succeeds(mark().check()), "there is no copy");
        copy_program();
        fs::write(&program, "two").unwrap();
        assert!(!succeeds(mark().check()), "the program is a new one");
        copy_program();
        fs::write(&copy, "one").unwrap();
        assert!(!succeeds(mark().check()), "the copy was replaced");
    }
}
