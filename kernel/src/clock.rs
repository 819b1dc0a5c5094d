//! Checks whether a time service keeps the system clock synchronised (`adjtimex(2)`). This needs no capability.

mod ffi;

use crate::error::SysError;

/// Whether the kernel considers its clock synchronised: a time service has set it and has confirmed
/// that within the last hours.
pub fn is_synchronised() -> Result<bool, SysError> {
    let status = ffi::status().map_err(|errno| SysError::new("adjtimex", "the clock", errno))?;
    Ok(says_synchronised(status))
}

fn says_synchronised(status: libc::c_int) -> bool {
    status & libc::STA_UNSYNC == 0
}

#[cfg(test)]
mod tests {
    use libc::{STA_NANO, STA_PLL, STA_UNSYNC};

    use super::*;

    #[test]
    fn only_the_unsync_bit_says_that_the_clock_is_not_synchronised() {
        for others in [0, STA_PLL | STA_NANO] {
            assert!(says_synchronised(others));
            assert!(!says_synchronised(others | STA_UNSYNC));
        }
    }

    /// The result depends on the machine, so we only check that the call succeeds. Without `CAP_SYS_TIME`, it would fail if it tried to
    /// change the clock.
    #[test]
    fn the_kernel_answers_a_query_of_the_clock_status() {
        assert_eq!(is_synchronised().err(), None);
    }
}
