//! `cargo lab box --kubernetes`: an archive that Vagrant's machines unpack in their root, to form a small cluster with the driver.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_release::program;
use zvolt_support::command::run;
use zvolt_support::folders::{TemporaryFolder, unique_id, workspace};
use zvolt_support::progress;

use crate::chart::{self, Helm};
use crate::container;
use crate::control_plane::SNAPSHOT_MANIFESTS;
use crate::kubernetes::programs::{
    ADMINISTRATION, CONTROLLERS, KUBEADM, KUBELETS, MANIFESTS, RUNTIMES, SERVERS, SIDECARS,
};
use crate::kubernetes::{ProgramImage, images_in, write_images};

/// Makes the archive in a folder, and gives its file.
pub fn make_cluster_archive(folder: &Path) -> Result<PathBuf> {
    let helm = Helm::ensure()?;
    let (kubernetes, runtimes) = (ADMINISTRATION.ensure()?, RUNTIMES.ensure()?);
    let driver = program::release("zvolt")?;
    let file = folder.join("kubernetes.tar");
    let partial = TemporaryFolder::at(folder.join(format!("partial-{}", unique_id())))?;
    let root = partial.path().join("root");
    let (programs, share) = (
        root.join("usr/local/bin"),
        root.join("usr/local/share/zvolt"),
    );
    let (libraries, images) = (root.join("usr/local/lib"), share.join("images"));
    for folder in [&programs, &libraries, &images] {
        fs::create_dir_all(folder)?;
    }

    copy_programs(&kubernetes, &programs)?;
    copy_programs(&runtimes, &programs)?;
    copy_programs(&KUBELETS.ensure()?, &programs)?;
    copy(&helm.program(), &programs)?;
    let manifests = MANIFESTS.ensure()?.join(SNAPSHOT_MANIFESTS);
    for folder in [
        chart::folder(),
        helm.snapshot_definitions(),
        manifests.clone(),
    ] {
        run(Command::new("cp")
            .args(["--recursive", "--dereference"])
            .args([&folder, &share]))?;
    }
    for script in [
        "node.sh",
        "control-plane.sh",
        "join.sh",
        "driver.sh",
        "pod-network.sh",
    ] {
        copy(&scripts().join(script), &share)?;
    }

    let mut pods = helm.template::<&str>(chart::NAMESPACE, &[])?;
    for entry in fs::read_dir(manifests)? {
        pods += &fs::read_to_string(entry?.path())?;
    }
    let sidecars = images_in(&pods, &SIDECARS.ensure()?);
    let control_plane = control_plane(&kubernetes.join(KUBEADM), &share)?;
    progress::part("making the archive for Kubernetes", || {
        write_images(&sidecars, &images.join("sidecars.tar"))?;
        write_images(&control_plane, &images.join("control-plane.tar"))?;
        let scratch = partial.path().join("images");
        fs::create_dir(&scratch)?;
        let small = container::small(&scratch, None)?;
        copy(&small.runc, &programs)?;
        copy(&small.seccomp, &libraries)?;
        for image in zvolt_release::container::build_with(&driver, &scratch)?
            .iter()
            .map(|image| &image.file)
            .chain(&small.images)
        {
            copy(image, &images)?;
        }
        let mut tar = Command::new("tar");
        tar.args(["--create", "--owner=0", "--group=0", "--file"]);
        tar.arg(partial.path().join("complete.tar"));
        run(tar.arg("--directory").arg(&root).arg("usr"))?;
        fs::rename(partial.path().join("complete.tar"), &file)
            .with_context(|| format!("create {}", file.display()))
    })?;
    Ok(file)
}

/// Completes kubeadm's settings, and finds the images that it will start with them.
fn control_plane(kubeadm: &Path, folder: &Path) -> Result<Vec<ProgramImage>> {
    let release = run(Command::new(kubeadm).args(["version", "--output", "short"]))?;
    let settings = fs::read_to_string(scripts().join("kubeadm.yaml"))?;
    let file = folder.join("kubeadm.yaml");
    fs::write(&file, settings.replace("RELEASE", release.trim()))?;
    let mut list = Command::new(kubeadm);
    let images = run(list
        .args(["config", "images", "list", "--config"])
        .arg(&file))?;
    let images: String = images
        .lines()
        .map(|one| format!("image: {one}\n"))
        .collect();
    let programs = [SERVERS.ensure()?, CONTROLLERS.ensure()?];
    Ok(programs
        .iter()
        .flat_map(|folder| images_in(&images, folder))
        .collect())
}

/// The folder with the Vagrantfile of the cluster, and what its machines run.
fn scripts() -> PathBuf {
    workspace().join("vagrant/kubernetes")
}

/// Copies the programs of a folder of the cache. It also has their build's logs, and folders.
fn copy_programs(from: &Path, to: &Path) -> Result<()> {
    for entry in fs::read_dir(from).with_context(|| format!("read {}", from.display()))? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_file() && metadata.permissions().mode() & 0o100 != 0 {
            copy(&entry.path(), to)?;
        }
    }
    Ok(())
}

fn copy(file: &Path, folder: &Path) -> Result<()> {
    let name = file.file_name().context("a file has a name")?;
    fs::copy(file, folder.join(name)).with_context(|| format!("copy {}", file.display()))?;
    Ok(())
}
