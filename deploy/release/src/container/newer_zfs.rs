//! The libraries of ZFS 2.4 from Debian's backports, which the agent's image has beside those of Debian itself. Some hosts have
//! none that the agent could load: those of Talos are made for musl, and others need a newer C library than the image has.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::Result;
use zvolt_support::debian::backports;
use zvolt_support::folders::remove_folder;
use zvolt_support::progress;

use super::debian::{self, Package, STATUS};
use crate::Architecture;

/// Where the driver looks for them on a host with that ZFS.
pub const FOLDER: &str = "usr/lib/zvolt/zfs-2.4";
/// All but the first have the same names, and files of the same names, as those of ZFS 2.3.
const PACKAGES: [&str; 3] = ["libzfs7linux", "libnvpair3linux", "libuutil3linux"];
/// Their folder in that of the other packages.
const BACKPORTS: &str = "backports";

/// Adds their packages to the folder with the others.
pub(super) fn fetch(debs: &Path, architecture: Architecture) -> Result<()> {
    let folder = debs.join(BACKPORTS);
    fs::create_dir(&folder)?;
    // The backports keep only their newest ZFS. Unlike a name, a pattern is no error once the package is gone, so this source can
    // still be built then.
    let pattern = format!("?exact-name(libc6)|?exact-name({})", PACKAGES[0]);
    debian::fetch_packages(&folder, &pattern, &backports(), architecture)
}

/// Unpacks them into an image, and gives their packages.
pub(super) fn unpack(debs: &Path, architecture: Architecture, root: &Path) -> Result<Vec<Package>> {
    let debs = debs.join(BACKPORTS);
    if debian::file_of(PACKAGES[0], &debs)?.is_none() {
        progress::note(
            "Debian's backports no longer have ZFS 2.4, so the image lacks its libraries: set agent.sets[].zfs for such hosts",
        );
        return Ok(Vec::new());
    }
    let scratch = root.join(BACKPORTS);
    let mut packages = Vec::new();
    for name in PACKAGES {
        let package = Package::find(name, &debs)?;
        package.unpack(&scratch)?;
        for folder in [STATUS, "usr/share/doc"] {
            let place = root.join(folder).join(format!("{name}-{BACKPORTS}"));
            fs::rename(scratch.join(folder).join(name), place)?;
        }
        packages.push(package);
    }
    let folder = root.join(FOLDER);
    fs::create_dir_all(&folder)?;
    fs::set_permissions(folder.join(".."), PermissionsExt::from_mode(0o755))?;
    fs::rename(
        scratch.join("usr/lib").join(architecture.toolchain()),
        folder,
    )?;
    remove_folder(&scratch)?;
    Ok(packages)
}
