//! Runs `e2fsck -p` to repair an ext4 that is marked as having errors. Neither a mount nor a library can do that.

use std::path::Path;

use super::Error;
use super::child::{Program, ProgramOutput};

const E2FSCK: Program = Program {
    name: "e2fsck",
    package: "e2fsprogs",
    paths: ["/usr/sbin/e2fsck", "/sbin/e2fsck"],
};

/// Replays the journal of the unmounted ext4 on `device` and repairs everything that e2fsck can repair without asking (`e2fsck -p`,
/// e2fsck(8)). Returns the output of e2fsck. Fails if the damage needs a person's decision, and leaves the filesystem no worse than before.
pub fn repair_ext4(device: &Path) -> Result<String, Error> {
    check_exit_code(E2FSCK.run(&["-p".to_owned()], device)?, device)
}

/// Exit codes (e2fsck(8)): 0 means no errors, 1 and 2 that errors were corrected, 4 and more that
/// some were not.
fn check_exit_code(output: ProgramOutput, device: &Path) -> Result<String, Error> {
    match output.status.code() {
        Some(0..=3) => Ok(output.text),
        _ => Err(Error::Program {
            name: E2FSCK.name,
            device: device.display().to_string(),
            status: output.status.to_string(),
            output: output.text,
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn errors_that_were_not_corrected_are_a_failure() {
        let output = |status| ProgramOutput {
            status,
            text: "x".to_owned(),
        };
        let exit = |code: i32| output(ExitStatus::from_raw(code << 8));
        for corrected in [0, 1, 2, 3] {
            assert!(
                check_exit_code(exit(corrected), Path::new("/dev/zd0")).is_ok(),
                "{corrected}"
            );
        }
        for failed in [4, 5, 8, 12, 16, 32, 128] {
            assert!(
                check_exit_code(exit(failed), Path::new("/dev/zd0")).is_err(),
                "{failed}"
            );
        }
        assert!(check_exit_code(output(ExitStatus::from_raw(9)), Path::new("/dev/zd0")).is_err());
    }
}
