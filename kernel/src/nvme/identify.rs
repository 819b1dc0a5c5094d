//! Lists and identifies a controller's active namespaces with the Identify command.

use std::path::Path;
use std::time::Duration;

use super::admin::{millis, send};
use super::ioctl::AdminCommand;
use crate::error::SysError;

/// Identify, and the value of its field CNS for the Active Namespace ID list (NVMe base specification 2.0, 5.17).
const IDENTIFY: u8 = 0x06;
const ACTIVE_NAMESPACES: u32 = 0x02;
/// The size of the list, and how many IDs are in a full one.
const LIST_BYTES: usize = 4096;
const LIST_IDS: usize = LIST_BYTES / size_of::<u32>();

/// Asks the target for the IDs of all namespaces of the controller named `controller` (`nvme3`). This includes namespaces for which the
/// kernel has not registered a block device yet.
pub fn active_namespaces(
    dev: &Path,
    controller: &str,
    timeout: Duration,
) -> Result<Vec<u32>, SysError> {
    let mut all: Vec<u32> = Vec::new();
    loop {
        let mut list = [0; LIST_BYTES];
        let mut command = AdminCommand {
            opcode: IDENTIFY,
            nsid: all.last().copied().unwrap_or_default(), // the list begins above this ID
            cdw10: ACTIVE_NAMESPACES,
            timeout_ms: millis(timeout),
            ..AdminCommand::default()
        };
        send(dev, controller, "Identify", &mut command, &mut list)?;
        let ids = ids_in(&list);
        all.extend(&ids);
        if ids.len() < LIST_IDS {
            return Ok(all);
        }
    }
}

/// Asks the target for the NGUID of a namespace, whether or not the kernel has accepted it. It is all zeros if there is no such namespace.
pub fn nguid_at_target(
    dev: &Path,
    controller: &str,
    nsid: u32,
    timeout: Duration,
) -> Result<[u8; 16], SysError> {
    /// The offset of the NGUID in the Identify Namespace data, which is the answer to CNS 0.
    const NGUID: usize = 104;
    let mut data = [0; LIST_BYTES];
    let mut command = AdminCommand {
        opcode: IDENTIFY,
        nsid,
        timeout_ms: millis(timeout),
        ..AdminCommand::default()
    };
    send(dev, controller, "Identify", &mut command, &mut data)?;
    Ok(std::array::from_fn(|at| data[NGUID + at]))
}

/// The IDs in a list, which ends with its first zero.
fn ids_in(list: &[u8; LIST_BYTES]) -> Vec<u32> {
    let (words, _) = list.as_chunks();
    let ids = words.iter().map(|word| u32::from_le_bytes(*word));
    ids.take_while(|id| *id != 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_ends_with_its_first_zero() {
        let mut list = [0; LIST_BYTES];
        assert!(ids_in(&list).is_empty());
        list[..12].copy_from_slice(&[1, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0]);
        list[12] = 9;
        assert_eq!(ids_in(&list), [1, 1024]);
        assert_eq!(ids_in(&[1; LIST_BYTES]).len(), LIST_IDS);
    }
}
