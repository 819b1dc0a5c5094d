//! `cargo lab box`: the machines' disk image as a box for Vagrant. Other commands of the lab use the machines that Vagrant has
//! started (`with_lab`).

mod kubernetes;
mod machines;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::json;
use zvolt_release::program;
use zvolt_support::cache::key_of;
use zvolt_support::command::{check_root, isolated_root_command, run, run_logged};
use zvolt_support::folders::{TemporaryFolder, cache_dir, unique_id, workspace};
use zvolt_support::host::{Tool, tool};
use zvolt_support::{host, progress};

use crate::accelerator::Accelerator;
use crate::image::{self, Image};
use crate::kubernetes::test_groups::given_driver_or;

pub use kubernetes::provision_cluster;
pub(crate) use machines::have_started;
pub use machines::{folder, with_lab};

/// For making the box.
const TOOLS: &[Tool] = &[
    tool("unshare", "util-linux"),
    tool("tar", "tar"),
    tool("sfdisk", "fdisk"),
    tool("mcopy", "mtools"),
    tool("syslinux", "syslinux"),
    // Not a program, but found in the same way: relative to the folder of programs.
    tool("../lib/syslinux/mbr/mbr.bin", "syslinux-common"),
];
/// The beginning of the box's name.
const NAME: &str = "zvolt-";
/// The size in GB of the machines' first disk: the next number above the image's.
const DISK_GB: u32 = 7;

/// Makes the box in a folder, and gives its file. Also writes there, for the Vagrantfile, the driver, and what runs machines on this
/// host. Boxes of other images are removed from the folder.
pub fn make_box(folder: &Path) -> Result<PathBuf> {
    let image = image::ensure()?;
    let scripts = workspace().join("vagrant/box");
    let accelerator = Accelerator::for_this_host(&image)?;
    fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    let folder = folder.canonicalize()?;
    let name = format!("{NAME}{}", key(&image, &scripts)?);
    let file = folder.join(format!("{name}.box"));
    if !file.exists() {
        check_root()?;
        host::require(TOOLS)?;
        let partial = TemporaryFolder::at(folder.join(format!("partial-{}", unique_id())))?;
        progress::part("making the box (a minute)", || {
            let complete = pack(&image, &scripts, partial.path())?;
            remove_boxes(&folder)?;
            fs::rename(complete, &file).with_context(|| format!("create {}", file.display()))
        })?;
    }
    let text = serde_json::to_string(&accelerator)?;
    fs::write(folder.join("accelerator.json"), text).context("write accelerator.json")?;
    let driver = given_driver_or(|| program::release("zvolt"))?;
    // Without what only a debugger needs, it is a fraction as large.
    let mut strip = Command::new("strip");
    run(strip.arg("-o").args([&folder.join("zvolt"), &driver]))?;
    Ok(file)
}

/// A name for what the box is made of.
fn key(image: &Image, scripts: &Path) -> Result<String> {
    let name = image.dir().file_name().unwrap_or_default();
    let mut inputs = vec![name.to_string_lossy().into_owned()];
    for script in ["disk.sh", "root.sh", "syslinux.cfg", "settings.rb"] {
        let path = scripts.join(script);
        inputs.push(fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?);
    }
    Ok(key_of(&inputs))
}

/// Makes the box in a folder for what is needed on the way, and gives its file.
fn pack(image: &Image, scripts: &Path, folder: &Path) -> Result<PathBuf> {
    let contents = folder.join("contents");
    fs::create_dir(&contents)?;
    let disk = folder.join("disk.raw");
    let mut script = isolated_root_command("sh");
    script.arg(scripts.join("disk.sh")).arg(image.dir());
    script.arg(cache_dir()?).arg(&disk);
    run_logged(script, &folder.join("log"), "disk.sh")?;
    let mut convert = image.emulator().qemu_img();
    convert.args(["convert", "-O", "qcow2"]).arg(&disk);
    run(convert.arg(contents.join("box.img")))?;
    fs::copy(image.key(), contents.join("key")).context("copy the SSH key")?;
    fs::copy(scripts.join("settings.rb"), contents.join("Vagrantfile"))?;
    let metadata = json!({"provider": "libvirt", "format": "qcow2", "virtual_size": DISK_GB});
    serde_json::to_writer(File::create(contents.join("metadata.json"))?, &metadata)?;
    let complete = folder.join("complete.box");
    let mut tar = Command::new("tar");
    tar.arg("-cf").arg(&complete).arg("-C").arg(&contents);
    run(tar.args(["metadata.json", "Vagrantfile", "key", "box.img"]))?;
    Ok(complete)
}

fn remove_boxes(folder: &Path) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with(NAME) && name.ends_with(".box") {
            fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_boxes_of_the_lab_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["zvolt-1.box", "zvolt-1.txt", "other.box"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        remove_boxes(dir.path()).unwrap();
        assert!(!dir.path().join("zvolt-1.box").exists());
        assert!(dir.path().join("zvolt-1.txt").exists() && dir.path().join("other.box").exists());
    }
}
