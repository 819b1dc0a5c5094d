//! Fills the cluster's registry. The nodes use it as the mirror of all registries, so only the path of an image counts.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use zvolt_release::container::{Registry, build_with};
use zvolt_support::command::run;
use zvolt_support::folders::TemporaryFolder;
use zvolt_support::host::{self, tool};
use zvolt_support::progress;

use super::Cluster;
use crate::chart::{Helm, NAMESPACE};
use crate::control_plane::SNAPSHOT_MANIFESTS;
use crate::kubernetes::programs::{MANIFESTS, NETWORK, SIDECARS};
use crate::kubernetes::{images_in, write_images};
use crate::{container, registry};

/// The image for pods. It has Debian's busybox.
pub const BUSYBOX: &str = "busybox:1.37";

impl Cluster<'_> {
    /// The registry's `HOST:PORT`, for this host and for the machines.
    pub fn registry(&self) -> String {
        format!("127.0.0.1:{}", self.plan.registry_port)
    }

    /// Pushes zvolt's images with this program in them, and makes it the shell's `zvolt`. Returns Helm's options for the images.
    pub fn push_driver(&self, driver: &Path) -> Result<String> {
        let program = self.programs().join("zvolt");
        run(Command::new("strip").arg("-o").arg(program).arg(driver))?;
        // Making the images takes a minute, so it is done once for each build.
        let build = fs::metadata(driver)?;
        let pushed = self
            .folder
            .join(format!("pushed-{}-{}", build.ino(), build.mtime()));
        if !pushed.exists() {
            let scratch = TemporaryFolder::new("driver-images")?;
            let mut images = progress::part("making zvolt's images", || {
                build_with(driver, scratch.path())
            })?;
            let registry: Registry = self.registry().parse()?;
            registry.push(&mut images)?;
            fs::write(&pushed, registry.helm_options(&images).join(" "))?;
        }
        Ok(fs::read_to_string(pushed)?)
    }

    /// Pushes what other clusters pull from public registries. The programs in these images are built from their sources.
    pub(super) fn push_public_images(&self) -> Result<()> {
        host::require(&[tool("skopeo", "skopeo")])?;
        let mut manifests = Helm::ensure()?.template::<&str>(NAMESPACE, &[])?;
        for entry in fs::read_dir(MANIFESTS.ensure()?.join(SNAPSHOT_MANIFESTS))? {
            manifests += &fs::read_to_string(entry?.path())?;
        }
        let mut images = images_in(&manifests, &SIDECARS.ensure()?);
        images.extend(images_in(include_str!("system.yaml"), &NETWORK.ensure()?));
        registry::wait_until_ready(self.plan.registry_port)?;
        progress::part("filling the registry", || {
            let scratch = TemporaryFolder::new("public-images")?;
            let file = scratch.path().join("image.tar");
            for image in &images {
                write_images(std::slice::from_ref(image), &file)?;
                self.push("docker-archive", &file, &image.reference)?;
            }
            let small = container::small(scratch.path(), None)?;
            for name in [
                &format!("docker.io/library/{BUSYBOX}"),
                "docker.io/library/busybox:latest",
                &container::small_image(),
            ] {
                self.push("oci-archive", &small.images[0], name)?;
            }
            Ok(())
        })
    }

    fn push(&self, format: &str, file: &Path, reference: &str) -> Result<()> {
        let (_, path) = reference
            .split_once('/')
            .with_context(|| format!("{reference} names no registry"))?;
        let mut skopeo = Command::new("skopeo");
        skopeo.args(["copy", "--dest-tls-verify=false"]);
        skopeo.arg(format!("{format}:{}", file.display()));
        run(skopeo.arg(format!("docker://{}/{path}", self.registry()))).map(drop)
    }
}
