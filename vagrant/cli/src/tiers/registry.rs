//! The part of tier `image` that pushes the images to a registry on loopback.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};
use zvolt_lab::chart::{self, Helm};
use zvolt_lab::{registry, test_programs};
use zvolt_release::Architecture;
use zvolt_release::container::{self, Input, Registry};
use zvolt_support::command::run;
use zvolt_support::folders::TemporaryFolder;
use zvolt_support::host::free_port;

use super::Check;

pub(super) const CHECKS: [Check<Server>; 1] = [(
    "after a push, the registry has each image that the chart names",
    chart_names_pushed_images,
)];

/// A registry. Dropping the value stops it.
pub(super) struct Server {
    process: Child,
    port: u16,
    folder: TemporaryFolder,
}

impl Server {
    pub(super) fn start() -> Result<Self> {
        let folder = TemporaryFolder::new("registry")?;
        let port = free_port()?;
        let process = registry::command(&folder.path().join("server"), port)?
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let server = Self {
            process,
            port,
            folder,
        };
        registry::wait_until_ready(port)?;
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn build_images(folder: &Path) -> Result<Vec<container::Built>> {
    let input = Input {
        architecture: Architecture::of_host()?,
        debs: folder.join("debs"),
        program: test_programs::driver()?,
    };
    fs::create_dir_all(&input.debs)?;
    container::fetch(&input.debs, input.architecture)?;
    container::build_from(&[input], folder)
}

fn chart_names_pushed_images(server: &Server) -> Result<()> {
    let mut images = build_images(&server.folder.path().join("images"))?;
    let registry: Registry = format!("127.0.0.1:{}/team", server.port).parse()?;
    registry.push(&mut images)?;
    let manifests = Helm::ensure()?.template(chart::NAMESPACE, &registry.helm_options(&images))?;
    ensure!(
        !manifests.contains("image: localhost/"),
        "an image has kept its name"
    );
    for image in images {
        let name = image.reference;
        ensure!(
            manifests.contains(&format!("image: {name}\n")),
            "the chart does not name {name}"
        );
        let mut skopeo = Command::new("skopeo");
        skopeo.args(["inspect", "--tls-verify=false", "--format={{.Digest}}"]);
        let digest = run(skopeo.arg(format!("docker://{name}")))?;
        ensure!(digest.trim() == image.digest, "{name} is {digest}");
    }
    Ok(())
}
