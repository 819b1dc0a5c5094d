//! Writes images in the OCI image layout (image-spec 1.1): one tar file with blobs, which are named by their digests, and an
//! index that names the manifest. An image for several architectures has a manifest for each, and a list of them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use zvolt_support::command::run;

use crate::{Architecture, VERSION};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
/// The time of everything, so that the same input gives the same image at any time.
const EPOCH: &str = "1970-01-01T00:00:00Z";

/// A blob in the layout.
struct Blob {
    digest: String,
    size: u64,
}

impl Blob {
    fn descriptor(&self, media_type: &str) -> Value {
        json!({"mediaType": media_type, "digest": self.digest, "size": self.size})
    }
}

/// An image's name and configuration.
#[derive(Debug)]
pub struct Config<'a> {
    /// The name by which a pod asks for it.
    pub reference: &'a str,
    /// Its title, for people.
    pub title: &'a str,
    /// The user and group of its process, if the pod sets no other.
    pub user: u32,
    /// The program, and its first arguments.
    pub entrypoint: &'a [&'a str],
    /// The process's `PATH`.
    pub path: &'a str,
}

/// The files of an image for one architecture.
#[derive(Debug)]
pub struct Platform {
    /// The architecture.
    pub architecture: Architecture,
    /// They are below this folder.
    pub root: PathBuf,
}

/// Writes an image, and gives the digest of its manifest, or of the list of its manifests if it is for several architectures.
/// `scratch` is for intermediate files.
pub fn write(
    scratch: &Path,
    platforms: &[Platform],
    config: &Config<'_>,
    file: &Path,
) -> Result<String> {
    let layout = scratch.join("layout");
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs)?;
    let manifests = platforms
        .iter()
        .map(|platform| add_platform(scratch, &blobs, platform, config));
    let mut entry = match manifests.collect::<Result<Vec<Value>>>()?.as_slice() {
        [only] => only.clone(),
        several => {
            let list = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": several});
            add_blob(&blobs, list.to_string().as_bytes())?.descriptor(INDEX)
        }
    };
    let digest = entry["digest"].as_str().unwrap_or_default().to_owned();
    entry["annotations"] = json!({
        // containerd reads the first name, skopeo and other programs read the second.
        "io.containerd.image.name": config.reference,
        "org.opencontainers.image.ref.name": VERSION,
    });
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [entry]});
    super::write(&layout.join("index.json"), &index.to_string())?;
    let version = json!({"imageLayoutVersion": "1.0.0"});
    super::write(&layout.join("oci-layout"), &version.to_string())?;
    tar(&layout, file)?;
    Ok(digest)
}

/// Adds the files and the manifest for one architecture, and gives the entry for an index.
fn add_platform(
    scratch: &Path,
    blobs: &Path,
    platform: &Platform,
    config: &Config<'_>,
) -> Result<Value> {
    let plain = scratch.join("layer.tar");
    tar(&platform.root, &plain)?;
    let packed = scratch.join("layer.tar.gz");
    gzip(&plain, &packed)?;
    let layer = add_blob(blobs, &fs::read(&packed)?)?;
    let layer_digest = digest(&fs::read(&plain)?);
    let architecture = platform.architecture.name();
    let config = config.json(architecture, &layer_digest).to_string();
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": add_blob(blobs, config.as_bytes())?.descriptor(CONFIG),
        "layers": [layer.descriptor(LAYER)],
    });
    let mut entry = add_blob(blobs, manifest.to_string().as_bytes())?.descriptor(MANIFEST);
    entry["platform"] = json!({"architecture": architecture, "os": "linux"});
    Ok(entry)
}

impl Config<'_> {
    /// The configuration, with the digest of the layer before it was compressed.
    fn json(&self, architecture: &str, layer: &str) -> Value {
        json!({
            "created": EPOCH,
            "architecture": architecture,
            "os": "linux",
            "config": {
                "User": format!("{0}:{0}", self.user),
                "Entrypoint": self.entrypoint,
                "Env": [format!("PATH={}", self.path)],
                "Labels": {
                    "org.opencontainers.image.title": self.title,
                    "org.opencontainers.image.version": VERSION,
                    "org.opencontainers.image.licenses": "Apache-2.0",
                },
            },
            "rootfs": {"type": "layers", "diff_ids": [layer]},
            "history": [{"created": EPOCH, "created_by": "cargo lab image"}],
        })
    }
}

fn add_blob(blobs: &Path, bytes: &[u8]) -> Result<Blob> {
    let digest = digest(bytes);
    let name = digest.trim_start_matches("sha256:");
    fs::write(blobs.join(name), bytes).with_context(|| format!("write blob {name}"))?;
    Ok(Blob {
        digest,
        size: bytes.len() as u64,
    })
}

fn digest(bytes: &[u8]) -> String {
    let hash = Sha256::digest(bytes);
    let hex: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("sha256:{hex}")
}

/// Packs a tree of files, so that the same files always give the same tar.
fn tar(tree: &Path, file: &Path) -> Result<()> {
    let mut command = Command::new("tar");
    command.args(["--create", "--format=gnu", "--sort=name", "--mtime=@0"]);
    command.args(["--owner=0", "--group=0", "--numeric-owner", "--file"]);
    command.arg(file).arg("--directory").arg(tree).arg(".");
    run(&mut command).map(drop)
}

fn gzip(file: &Path, packed: &Path) -> Result<()> {
    let mut command = Command::new("gzip");
    command.args(["--no-name", "--best", "--stdout"]).arg(file);
    run(command.stdout(File::create(packed)?)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const IMAGE: Config<'_> = Config {
        reference: "localhost/x:1",
        title: "x",
        user: 65532,
        entrypoint: &["/x"],
        path: "/usr/bin",
    };

    fn of(root: &Path) -> Platform {
        Platform {
            architecture: Architecture::Amd64,
            root: root.to_owned(),
        }
    }

    #[test]
    fn the_digest_depends_on_neither_the_time_nor_the_order_of_the_files() {
        let digests = [["a", "b"], ["b", "a"]].map(|names| {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().join("root");
            fs::create_dir(&root).unwrap();
            for name in names {
                super::super::write(&root.join(name), name).unwrap();
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            let file = dir.path().join("image.tar");
            let written = write(dir.path(), &[of(&root)], &IMAGE, &file).unwrap();
            (written, digest(&fs::read(file).unwrap()))
        });
        assert_eq!(digests[0], digests[1]);
    }

    #[test]
    fn the_index_leads_to_every_blob_by_its_digest() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        fs::create_dir(&root).unwrap();
        fs::write(root.join("file"), "x").unwrap();
        let file = dir.path().join("image.tar");
        let written = write(dir.path(), &[of(&root)], &IMAGE, &file).unwrap();
        let layout = dir.path().join("layout");
        let blob = |digest: &str| {
            let bytes = fs::read(layout.join("blobs").join(digest.replace(':', "/"))).unwrap();
            assert_eq!(super::digest(&bytes), digest);
            bytes
        };
        let index: Value =
            serde_json::from_slice(&fs::read(layout.join("index.json")).unwrap()).unwrap();
        assert_eq!(index["manifests"][0]["digest"], written);
        let manifest: Value = serde_json::from_slice(&blob(&written)).unwrap();
        blob(manifest["layers"][0]["digest"].as_str().unwrap());
        let config: Value =
            serde_json::from_slice(&blob(manifest["config"]["digest"].as_str().unwrap())).unwrap();
        let plain = digest(&fs::read(dir.path().join("layer.tar")).unwrap());
        assert_eq!(config["rootfs"]["diff_ids"][0], plain);
        assert_eq!(config["config"]["User"], "65532:65532");
    }

    #[test]
    fn an_image_for_several_architectures_has_a_manifest_for_each() {
        let dir = tempfile::tempdir().unwrap();
        let platforms = crate::ALL.map(|architecture| {
            let root = dir.path().join(architecture.name());
            fs::create_dir(&root).unwrap();
            fs::write(root.join("file"), architecture.name()).unwrap();
            Platform { architecture, root }
        });
        let file = dir.path().join("image.tar");
        let written = write(dir.path(), &platforms, &IMAGE, &file).unwrap();
        let blobs = dir.path().join("layout/blobs");
        let read = |digest: &str| -> Value {
            let text = fs::read_to_string(blobs.join(digest.replace(':', "/"))).unwrap();
            serde_json::from_str(&text).unwrap()
        };
        let list = read(&written);
        assert_eq!(list["manifests"].as_array().unwrap().len(), platforms.len());
        for (entry, platform) in list["manifests"].as_array().unwrap().iter().zip(&platforms) {
            let name = platform.architecture.name();
            assert_eq!(entry["platform"]["architecture"], name);
            let manifest = read(entry["digest"].as_str().unwrap());
            let config = read(manifest["config"]["digest"].as_str().unwrap());
            assert_eq!(config["architecture"], name);
        }
    }
}
