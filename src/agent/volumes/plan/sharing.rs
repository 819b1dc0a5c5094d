//! Records a filesystem volume's NFS settings in the user properties of its dataset. Only `zvolt adopt` reads them back.

use zvolt_kernel::zfs::Properties;

use crate::agent::host::properties::property_name;
use crate::model::network::Network;
use crate::model::volume::{RootDirectory, Volume, VolumeSpec};

const NETWORKS: &str = "nfs-networks";
pub(crate) const ACCESS_MODE: &str = "nfs-access";
const ROOT: &str = "root";

/// The properties, with their full names.
pub(super) fn properties(volume: &Volume) -> [(String, String); 3] {
    let spec = &volume.spec;
    let RootDirectory { uid, gid, mode } = spec.root_directory;
    [
        (property_name(NETWORKS), spec.nfs_export_cidrs.join(",")),
        (
            property_name(ACCESS_MODE),
            spec.nfs_export_access_mode.clone(),
        ),
        (property_name(ROOT), format!("{uid}:{gid}:{mode:o}")),
    ]
}

/// Reads the properties into a spec, or says what is wrong with them.
pub(crate) fn read(properties: &Properties, spec: &mut VolumeSpec) -> Result<(), String> {
    let get = |key: &str| {
        let name = property_name(key);
        let found = properties.get(&name).cloned();
        found.map(|value| (name, value))
    };
    let Some((name, networks)) = get(NETWORKS) else {
        return Err(format!(
            "it does not say who may mount it: zfs set {}=NETWORK, such as 10.0.0.0/24, on this dataset",
            property_name(NETWORKS)
        ));
    };
    let networks: Vec<String> = networks.split(',').map(str::to_owned).collect();
    if let Some(bad) = networks.iter().find(|n| n.parse::<Network>().is_err()) {
        return Err(format!("its {name} has {bad:?}, which is no network"));
    }
    spec.nfs_export_cidrs = networks;
    if let Some((name, mode)) = get(ACCESS_MODE) {
        if !["rw", "ro"].contains(&mode.as_str()) {
            return Err(format!("its {name} is {mode:?}, not rw or ro"));
        }
        spec.nfs_export_access_mode = mode;
    }
    if let Some((name, root)) = get(ROOT) {
        let parsed = parse_root(&root);
        spec.root_directory =
            parsed.ok_or_else(|| format!("its {name} is {root:?}, not uid:gid:mode"))?;
    }
    Ok(())
}

fn parse_root(text: &str) -> Option<RootDirectory> {
    let mut words = text.splitn(3, ':');
    Some(RootDirectory {
        uid: words.next()?.parse().ok()?,
        gid: words.next()?.parse().ok()?,
        mode: u32::from_str_radix(words.next()?, 8).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::conformance;

    #[test]
    fn what_is_written_is_read_back() {
        let mut volume = conformance::volume("v");
        volume.spec.nfs_export_cidrs = vec!["10.0.0.0/24".into(), "fd00::/8".into()];
        volume.spec.nfs_export_access_mode = "ro".into();
        volume.spec.root_directory = RootDirectory {
            uid: 5,
            gid: 1000,
            mode: 0o2770,
        };
        let written: Properties = properties(&volume).into();
        let mut spec = conformance::volume("v").spec;
        read(&written, &mut spec).unwrap();
        assert_eq!(spec, volume.spec);
    }

    #[test]
    fn rule_04_a_dataset_that_does_not_say_who_may_mount_it_is_refused() {
        let volume = conformance::volume("v");
        let refused = |key: &str, value: &str| {
            let mut properties =
                Properties::from([(property_name(NETWORKS), "10.0.0.0/24".into())]);
            match value {
                "" => properties.remove(&property_name(key)),
                value => properties.insert(property_name(key), value.to_owned()),
            };
            read(&properties, &mut volume.spec.clone()).unwrap_err()
        };
        for (key, value, reason) in [
            (NETWORKS, "", "who may mount it"),
            (NETWORKS, "everybody", "no network"),
            (ACCESS_MODE, "rwx", "not rw or ro"),
            (ROOT, "0:0", "not uid:gid:mode"),
            (ROOT, "0:0:999", "not uid:gid:mode"),
        ] {
            let found = refused(key, value);
            assert!(found.contains(reason), "{key}={value}: {found}");
        }
    }
}
