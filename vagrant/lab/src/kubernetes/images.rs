//! Container images of programs that need nothing but themselves, such as the sidecars that Kubernetes publishes. A cluster that
//! reaches no registry gets them as files.

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use zvolt_support::command::run;
use zvolt_support::folders::TemporaryFolder;

/// A program, and the name of the image that runs it.
#[derive(Debug, Clone)]
pub struct ProgramImage {
    /// The name by which a pod asks for it.
    pub reference: String,
    /// The program, which is linked statically.
    pub program: PathBuf,
}

/// Finds the programs of the images that manifests name, such as `csi-attacher` of `localhost/sig-storage/csi-attacher:v4.13.0`.
/// Images whose programs are not in the folder are left out.
pub fn images_in(manifests: &str, programs: &Path) -> Vec<ProgramImage> {
    let references = manifests
        .lines()
        .filter_map(|line| line.trim_start_matches([' ', '-']).strip_prefix("image: "));
    let images = references.filter_map(|reference| {
        let reference = reference.trim_matches('"');
        let name = reference.rsplit('/').next()?.split(':').next()?;
        let program = programs.join(name);
        program.exists().then(|| ProgramImage {
            reference: reference.to_owned(),
            program,
        })
    });
    images.collect()
}

/// Writes images into one file, in the format of `docker save`, because images in it can share a layer: it has every program once.
pub fn write_images(images: &[ProgramImage], file: &Path) -> Result<()> {
    let scratch = TemporaryFolder::at(file.with_extension("partial"))?;
    let (programs, archive) = (
        scratch.path().join("programs"),
        scratch.path().join("archive"),
    );
    for folder in [&programs, &archive] {
        fs::create_dir(folder)?;
    }
    for image in images {
        let name = image.program.file_name().context("a program has a name")?;
        fs::copy(&image.program, programs.join(name))
            .with_context(|| format!("copy {}", image.program.display()))?;
    }
    let layer = archive.join("layer.tar");
    tar(&programs, &layer)?;
    let digest = hex(&Sha256::digest(fs::read(&layer)?));
    let mut manifest = Vec::new();
    for (number, image) in images.iter().enumerate() {
        let config = format!("{number}.json");
        let text = configuration(&image.program, &digest).to_string();
        fs::write(archive.join(&config), text)?;
        manifest.push(json!({
            "Config": config, "RepoTags": [image.reference], "Layers": ["layer.tar"],
        }));
    }
    fs::write(
        archive.join("manifest.json"),
        Value::from(manifest).to_string(),
    )?;
    tar(&archive, file)
}

/// The configuration of an image that runs a program of the layer with this digest.
fn configuration(program: &Path, layer: &str) -> Value {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    let architecture = match ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    json!({
        "architecture": architecture, "os": "linux",
        // Manifests may name the program without its folder.
        "config": {"Entrypoint": [format!("/{name}")], "Env": ["PATH=/"]},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{layer}")]},
    })
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn tar(folder: &Path, file: &Path) -> Result<()> {
    let mut command = Command::new("tar");
    command.args([
        "--create",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--file",
    ]);
    command.arg(file).arg("--directory").arg(folder).arg(".");
    run(&mut command).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_found_by_their_programs() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("attacher"), "").unwrap();
        let manifests = "containers:\n  - image: a.example/x/attacher:v1\n  - name: other\n    image: a.example/other:v1\n";
        let images = images_in(manifests, dir.path());
        let references: Vec<_> = images.iter().map(|image| &*image.reference).collect();
        assert_eq!(references, ["a.example/x/attacher:v1"]);
    }

    #[test]
    fn images_share_the_layer_with_their_programs() {
        let dir = tempfile::tempdir().unwrap();
        let images = ["one", "two"].map(|name| {
            let program = dir.path().join(name);
            fs::write(&program, name).unwrap();
            ProgramImage {
                reference: format!("example.com/{name}:1"),
                program,
            }
        });
        let file = dir.path().join("images.tar");
        write_images(&images, &file).unwrap();
        let read = |file: &Path, member: &str| {
            let mut command = Command::new("tar");
            command
                .args(["--extract", "--to-stdout", "--file"])
                .arg(file);
            run(command.arg(member)).unwrap()
        };
        let manifest: Value = serde_json::from_str(&read(&file, "./manifest.json")).unwrap();
        assert_eq!(manifest[1]["RepoTags"][0], "example.com/two:1");
        let config = manifest[1]["Config"].as_str().unwrap();
        let config: Value = serde_json::from_str(&read(&file, &format!("./{config}"))).unwrap();
        assert_eq!(config["config"]["Entrypoint"][0], "/two");
        let layer = dir.path().join("layer.tar");
        fs::write(&layer, read(&file, "./layer.tar")).unwrap();
        assert_eq!(read(&layer, "./two"), "two");
    }
}
