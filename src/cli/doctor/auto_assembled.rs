//! Finds volumes on which LVM, multipathd or software RAID of this machine has assembled a device by itself. This happens when the data on
//! a volume looks like their metadata.

use zvolt_kernel::block::{Stacked, stacked};
use zvolt_kernel::preflight::Finding;

use super::machine::Machine;

const HARM: &str = "it can be neither mounted nor deleted, and its data may get two writers";

/// A finding for each device that was assembled automatically on top of a volume.
pub(super) fn findings(machine: &Machine) -> Vec<Finding> {
    let stacked = stacked(&machine.roots.sys).unwrap_or_default();
    let findings = stacked.iter().filter_map(|device| {
        let (owner, remedy) = owner_and_remedy(device)?;
        let volume = device
            .disks
            .iter()
            .find_map(|disk| machine.volume_on(disk))?;
        let problem = format!("{owner} holds {volume}");
        Some(Finding::fault("grabbed", problem, HARM, remedy))
    });
    findings.collect()
}

/// The program that has created a device on its own initiative, and the commands that release the volume. `None` for
/// other stacked devices, such as dm-crypt, which a pod has asked for.
fn owner_and_remedy(device: &Stacked) -> Option<(String, String)> {
    let Stacked { name, dm, .. } = device;
    let (dm_name, dm_uuid) = dm;
    if dm_uuid.starts_with("LVM-") {
        let remedy = format!("dmsetup remove {dm_name}\n{LVM_FILTER}");
        return Some((format!("LVM ({dm_name})"), remedy));
    }
    if dm_uuid.starts_with("mpath-") {
        let remedy =
            format!("multipath -f {dm_name}\nin /etc/multipath.conf: {MULTIPATH_BLACKLIST}");
        return Some((format!("multipathd ({dm_name})"), remedy));
    }
    name.starts_with("md").then(|| {
        let remedy = format!("mdadm --stop /dev/{name}");
        (format!("software RAID ({name})"), remedy)
    })
}

/// Keeps LVM from scanning zvols. NVMe namespaces of zvolt need no filter: the driver's udev rules hide them from LVM.
pub(super) const LVM_FILTER: &str = "in /etc/lvm/lvm.conf, section devices:\n\
     global_filter = [ \"r|^/dev/zd|\", \"r|^/dev/zvol/|\" ]";

const MULTIPATH_BLACKLIST: &str = "blacklist { devnode \"^(zd|nvme)[0-9]\" }";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_of_lvm_multipathd_and_md_are_reported_and_those_of_pods_are_not() {
        let owner = |name: &str, uuid: &str| {
            let device = Stacked {
                name: name.into(),
                dm: ("vg-lv".into(), uuid.into()),
                disks: Vec::new(),
            };
            owner_and_remedy(&device).map(|(owner, _)| owner)
        };
        assert_eq!(owner("dm-0", "LVM-abc").as_deref(), Some("LVM (vg-lv)"));
        assert_eq!(
            owner("dm-0", "mpath-3600").as_deref(),
            Some("multipathd (vg-lv)")
        );
        assert_eq!(owner("md127", "").as_deref(), Some("software RAID (md127)"));
        assert_eq!(owner("dm-0", "CRYPT-LUKS2-abc"), None);
    }
}
