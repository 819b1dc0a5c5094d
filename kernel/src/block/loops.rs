//! Finds the loop devices (loop(4)) on block devices. They do not claim what is below them, so sysfs lists none as a holder.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use nix::libc;

use super::{DevId, dev_id, dev_id_from, holders, ioctl, is_held, loops, number, open_with};
use crate::error::SysError;

/// How long a loop device has to answer. The kernel calls `stat` on its backing file, whose filesystem may hang.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A disk, and all that is built on it.
#[derive(Debug, Default)]
pub struct Stack {
    /// Their numbers.
    pub devices: Vec<DevId>,
    /// The nodes of the loop devices among them.
    loops: Vec<PathBuf>,
}

impl Stack {
    /// That of the disk with this kernel name. It is empty if the disk is gone.
    pub fn on(sys: &Path, dev: &Path, disk: &str) -> Result<Self, SysError> {
        let loops = loops_on_devices(sys, dev)?;
        let mut stack = Self::default();
        let mut pending = Vec::from_iter(number(sys, disk)?.map(|id| (disk.to_owned(), id)));
        while let Some((name, id)) = pending.pop() {
            stack.devices.push(id);
            let above = holders(sys, &name)?;
            pending.extend(above.into_iter().map(|holder| (holder.name, holder.id)));
            for (looped, _) in loops.iter().filter(|(_, below)| *below == id) {
                stack.loops.push(dev.join(looped));
                pending.extend(number(sys, looped)?.map(|id| (looped.clone(), id)));
            }
        }
        Ok(stack)
    }

    /// One of its loop devices that [is held](is_held), as by a mount.
    pub fn held_loop(&self) -> Result<Option<&Path>, SysError> {
        for node in &self.loops {
            if is_held(node)? {
                return Ok(Some(node));
            }
        }
        Ok(None)
    }
}

/// The loop devices that were made of a block device, each with the number of that device.
///
/// It asks each loop device, because the path in sysfs may belong to another mount namespace, or be gone.
pub fn loops_on_devices(sys: &Path, dev: &Path) -> Result<Vec<(String, DevId)>, SysError> {
    let mut found = Vec::new();
    for (name, file) in loops(sys)? {
        let below = match ask(dev.join(&name), read_backing)? {
            Some(0) => None,
            Some(number) => Some(dev_id_from(number)),
            None if file.starts_with(dev) => dev_id(&file).ok(),
            None => None,
        };
        found.extend(below.map(|below| (name, below)));
    }
    Ok(found)
}

fn read_backing(node: &Path) -> Option<u64> {
    ioctl::get_loop_backing(open_with(node, libc::O_NONBLOCK).ok()?).ok()
}

/// Runs `read` on a thread that may stay behind. A device is not asked again while its answer is overdue.
fn ask(node: PathBuf, read: fn(&Path) -> Option<u64>) -> Result<Option<u64>, SysError> {
    static OVERDUE: Mutex<BTreeMap<PathBuf, Receiver<Option<u64>>>> = Mutex::new(BTreeMap::new());
    let overdue = || OVERDUE.lock().unwrap_or_else(PoisonError::into_inner);
    overdue().retain(|_, answer| answer.try_recv() == Err(TryRecvError::Empty));
    if overdue().contains_key(&node) {
        return Ok(None);
    }
    let (sender, answer) = mpsc::channel();
    let asked = node.clone();
    thread::Builder::new()
        .name("loop-status".into())
        .spawn(move || sender.send(read(&asked)))
        .map_err(|e| SysError::io("clone", &node, &e))?;
    let answered = answer.recv_timeout(ANSWER_TIMEOUT);
    if answered.is_err() {
        overdue().insert(node, answer);
    }
    Ok(answered.ok().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_10_a_loop_device_that_hangs_is_asked_once_and_holds_up_no_other() {
        let hang = |_: &Path| loop {
            thread::park();
        };
        assert_eq!(ask("hung".into(), hang).unwrap(), None);
        assert_eq!(ask("hung".into(), |_| Some(7)).unwrap(), None);
        assert_eq!(ask("other".into(), |_| Some(7)).unwrap(), Some(7));
    }
}
