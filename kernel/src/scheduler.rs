//! The scheduler's list of all tasks, `sched/debug` in debugfs. Unlike `/proc`, it shows kernel threads in any PID namespace. Needs
//! `CAP_SYS_ADMIN` and Linux 5.13, and before 6.15 `CONFIG_SCHED_DEBUG`.

use std::collections::BTreeSet;
use std::fs;

use crate::error::SysError;
use crate::mount::PrivateMount;

/// The list goes CPU by CPU, so it can miss a thread that changes its CPU meanwhile.
const READS: usize = 8;

/// The IDs that the kernel threads of this name have in the first PID namespace. Stops looking once they are `enough`.
pub fn kernel_threads(
    name: &str,
    enough: impl Fn(&BTreeSet<u32>) -> bool,
) -> Result<BTreeSet<u32>, SysError> {
    let debugfs = PrivateMount::of("debugfs")?;
    let path = debugfs.join("sched/debug");
    let mut found = BTreeSet::new();
    for _ in 0..READS {
        let list =
            fs::read(&path).map_err(|e| SysError::os("read", "sched/debug in debugfs", e))?;
        found.extend(parse(&String::from_utf8_lossy(&list), name));
        if enough(&found) {
            break;
        }
    }
    Ok(found)
}

/// A task's line has two characters of state, its name, its ID, figures, and its group (`print_task`). Any program can take the name of a
/// kernel thread, but those of pods are not in the root group. A name is printed as it is, so it can also hold an ID, a slash or a newline.
pub(crate) fn parse(list: &str, name: &str) -> Vec<u32> {
    let id_in = |line: &str| {
        let rest = line.get(2..)?.trim_start().strip_prefix(name)?;
        let mut words = rest.strip_prefix(' ')?.split_whitespace().peekable();
        let id = words.next()?.parse().ok()?;
        let is_whole = words.peek().is_some();
        (is_whole && words.all(|word| word == "/" || !word.starts_with('/'))).then_some(id)
    };
    list.lines().filter_map(id_in).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_threads_of_that_name_in_the_root_group_are_found() {
        let list = " S            task   PID       vruntime   eligible\n\
                    >R     copy thread    11   4.1   E   7.2   120   0   0   /\n \
                     D     copy thread 4194303   4.1   E   7.2   120\n \
                     S     copy thread    13   4.1   E   7.2   120   0   0   /kubepods/pod1\n \
                     S   copy thread14    15   4.1   E   7.2   120   0   0   /\n \
                     S copy thread 1 /    17   4.1   E   7.2   120   0   0   /kubepods/pod1\n \
                     S  copy thread 1\n    18   4.1   E   7.2   120   0   0   /kubepods/pod1\n \
                     I            nfsd    16   4.1   E   7.2   120   0   0   /\n";
        assert_eq!(parse(list, "copy thread"), [11, 4_194_303]);
    }
}
