//! A control plane that needs no build: Kubernetes from conda-forge, and etcd from Debian. conda-forge's etcd is too old.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use zvolt_support::cache::{self, key_of};
use zvolt_support::debian::{NO_RECOMMENDS, SUITE, mmdebstrap};
use zvolt_support::folders::remove_folder;
use zvolt_support::{host, progress};

use crate::control_plane::{API_SERVER, CONTROLLER_MANAGER, ETCD, SCHEDULER};
use crate::{conda, image};

/// The oldest minor release that the chart accepts, at the patch release that is tested.
pub const OLDEST_RELEASE: &str = "1.30.3";
/// The release that the gate uses.
pub const GATE_RELEASE: &str = "1.34.3";

/// Gives the folder with etcd, the API server, the controller manager and the scheduler. Fetches them if they are not in the cache.
pub(super) fn ensure(release: &'static str) -> Result<PathBuf> {
    let package = conda::Package {
        name: "kubernetes-server",
        version: release,
        programs: &[API_SERVER, CONTROLLER_MANAGER, SCHEDULER],
    };
    let prefix = format!("kubernetes-{release}-");
    cache::folder(&prefix, &key_of(&[SUITE]), |_, folder| {
        package.fetch(folder)?;
        host::require(image::TOOLS)?;
        progress::part("fetching etcd (once)", || fetch_etcd(folder))
    })
}

fn fetch_etcd(folder: &Path) -> Result<()> {
    let root = folder.join("root");
    let options = ["--variant=extract", NO_RECOMMENDS];
    mmdebstrap(&options, "etcd-server", &root, &folder.join("etcd.log"))?;
    fs::copy(root.join("usr/bin/etcd"), folder.join(ETCD)).context("copy etcd")?;
    remove_folder(&root)
}
