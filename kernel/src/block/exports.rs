//! Lists the block devices that the kernel's storage targets export: nvmet namespaces (`drivers/nvme/target/configfs.c`) and LIO backstores
//! (`drivers/target/target_core_configfs.c`). These can only be found in configfs, because nvmet and LIO's `fileio` do not open a device
//! exclusively, and no process has it open.

use std::path::{Path, PathBuf};

use super::DevId;
use crate::attr::{self, list_if_present};
use crate::error::SysError;

/// How a target identifies the device that it exports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Backing {
    /// By the number of the device.
    Number(DevId),
    /// By the path that it opened. The target keeps the device open even if that path is removed.
    Path(PathBuf),
}

/// An nvmet namespace or a LIO backstore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Export {
    /// `nvmet` or `LIO`.
    pub target: &'static str,
    /// Its folder in configfs.
    pub folder: PathBuf,
    /// What it exports.
    pub backing: Backing,
}

/// All enabled namespaces and backstores below `configfs`, which is `/sys/kernel/config`. The cost grows with their number.
pub fn exports(configfs: &Path) -> Result<Vec<Export>, SysError> {
    let mut found = Vec::new();
    for subsystem in folders(&configfs.join("nvmet/subsystems"))? {
        for folder in folders(&subsystem.join("namespaces"))? {
            let path = read_if_enabled(&folder, "device_path")?;
            found.extend(path.map(|path| Export {
                target: "nvmet",
                folder,
                backing: Backing::Path(path.into()),
            }));
        }
    }
    for adapter in folders(&configfs.join("target/core"))? {
        for folder in folders(&adapter)? {
            let info = read_if_enabled(&folder, "info")?;
            let backing = info.as_deref().and_then(parse_backing);
            found.extend(backing.map(|backing| Export {
                target: "LIO",
                folder,
                backing,
            }));
        }
    }
    Ok(found)
}

fn folders(parent: &Path) -> Result<Vec<PathBuf>, SysError> {
    let paths = list_if_present(parent)?
        .into_iter()
        .map(|name| parent.join(name));
    Ok(paths.filter(|path| path.is_dir()).collect())
}

fn read_if_enabled(folder: &Path, attribute: &str) -> Result<Option<String>, SysError> {
    match attr::read_if_present(&folder.join("enable"))?.as_deref() {
        None | Some("0") => Ok(None),
        Some(_) => attr::read_if_present(&folder.join(attribute)),
    }
}

/// Parses a backstore's `info` attribute: `fileio` prints `File: PATH  Size: …`, and `iblock` prints `Major: 230 Minor: 0`. We do not use
/// `udev_path`, because it is only an optional hint that tools set.
fn parse_backing(info: &str) -> Option<Backing> {
    if let Some((_, rest)) = info.split_once(" File: ") {
        return Some(Backing::Path(rest.rsplit_once("  Size: ")?.0.into()));
    }
    let (major, rest) = info.rsplit_once("Major: ")?.1.split_once(" Minor: ")?;
    Some(Backing::Number(DevId {
        major: major.parse().ok()?,
        minor: rest.split_whitespace().next()?.parse().ok()?,
    }))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn enabled_nvmet_namespaces_and_lio_backstores_are_listed() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(exports(root.path()).unwrap(), []);
        let put = |path: &str, text: &str| {
            let file = root.path().join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("{text}\n")).unwrap();
        };
        put("nvmet/subsystems/a/namespaces/1/enable", "1");
        put("nvmet/subsystems/a/namespaces/1/device_path", "/dev/zd0");
        put("nvmet/subsystems/a/namespaces/2/enable", "0");
        put("nvmet/subsystems/a/namespaces/2/device_path", "/dev/zd16");
        put("target/core/alua/lu_gps/default_lu_gp/members", "");
        put("target/core/iblock_0/hba_info", "HBA Index: 1");
        put("target/core/iblock_0/b/enable", "1");
        put(
            "target/core/iblock_0/b/info",
            "Status: ACTIVATED\n  iBlock device: zd32  UDEV PATH: /dev/zvol/t/b  readonly: 0\n  Major: 230 Minor: 32  CLAIMED: IBLOCK",
        );
        put("target/core/fileio_1/c/enable", "1");
        put(
            "target/core/fileio_1/c/info",
            "Status: ACTIVATED\n  TCM FILEIO ID: 0        File: /dev/zvol/t/c d  Size: 0  Mode: O_DSYNC Async: 0",
        );
        let found = exports(root.path()).unwrap();
        let found: Vec<_> = found.into_iter().map(|e| (e.target, e.backing)).collect();
        let number = DevId {
            major: 230,
            minor: 32,
        };
        assert_eq!(found.len(), 3, "{found:?}");
        for export in [
            ("nvmet", Backing::Path("/dev/zd0".into())),
            ("LIO", Backing::Number(number)),
            ("LIO", Backing::Path("/dev/zvol/t/c d".into())),
        ] {
            assert!(found.contains(&export), "{export:?}: {found:?}");
        }
    }
}
