//! The baseline: staging and publishing by child processes, in the same order as common drivers and the mount helper of
//! Kubernetes: connect, wait for udev, look for a filesystem, check it, mount it, bind it, and remount the bind mount.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use zvolt_kernel::nvme::{Credentials, HostIdentity};

use crate::floor::shared;
use crate::job::Volume;
use crate::sample::{Sample, Side, Stopwatch};

/// How long to wait for udev's link to a namespace.
const LINK_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a program, and returns its standard output.
fn run(program: &str, arguments: &[&OsStr]) -> Result<String> {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("start {program}"))?;
    ensure!(
        output.status.success(),
        "{program} {arguments:?} ended with {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn arguments<'a>(line: &'a [&'a str]) -> Vec<&'a OsStr> {
    line.iter().map(OsStr::new).collect()
}

/// Stages and publishes over NVMe/TCP. The keys are on the command line, so this is only for the lab's machines.
pub fn attach(volume: &Volume, host: &HostIdentity) -> Result<Sample> {
    let (address, port) = (
        volume.portal.ip().to_string(),
        volume.portal.port().to_string(),
    );
    let id = host.id.to_string();
    let mut line = vec!["connect", "--transport=tcp", "--nqn", &volume.nqn];
    line.extend(["--traddr", &address, "--trsvcid", &port]);
    line.extend(["--hostnqn", &host.nqn, "--hostid", &id]);
    if let Some(Credentials::Dhchap(keys)) = &host.credentials {
        line.extend(["--dhchap-secret", keys.host.text()]);
        if let Some(key) = &keys.target {
            line.extend(["--dhchap-ctrl-secret", key.text()]);
        }
    }
    let mut watch = Stopwatch::start();
    run("nvme", &arguments(&line))?;
    watch.step("nvme connect");
    settle()?;
    watch.step("udevadm settle");
    let device = wait_for_link(volume)?;
    watch.step("look in /dev/disk");
    if volume.is_raw() {
        bind_device(volume, &device, &mut watch)?;
    } else {
        mount_and_bind(volume, &device, &mut watch)?;
    }
    Ok(watch.stop(Side::Baseline, "attach"))
}

/// `nvme connect` can end before the namespace appears, and `udevadm settle` then has nothing to wait for. Such drivers
/// settle and look again. This function does the same, but without the second that they sleep in between.
fn wait_for_link(volume: &Volume) -> Result<PathBuf> {
    let link = format!("/dev/disk/by-id/nvme-uuid.{}", volume.uuid);
    let end = Instant::now() + LINK_TIMEOUT;
    loop {
        match fs::canonicalize(&link) {
            Ok(device) => return Ok(device),
            Err(_) if Instant::now() < end => settle()?,
            Err(error) => bail!("{link}: {error}: udev has created no link for the namespace"),
        }
    }
}

/// Stages and publishes a filesystem volume. With nfs-utils on the machine, mount(8) runs `mount.nfs4`.
pub fn attach_shared(volume: &Volume) -> Result<Sample> {
    let (source, options) = (shared::source(volume), shared::options(volume).join(","));
    let (staging, target) = (volume.staging(), volume.target());
    let mut watch = Stopwatch::start();
    let words = ["-t", "nfs4", "-o", &options, &source];
    let mut mount = arguments(&words);
    mount.push(staging.as_os_str());
    run("mount", &mount)?;
    watch.step("mount");
    fs::create_dir(&target)?;
    run(
        "mount",
        &["--bind".as_ref(), staging.as_os_str(), target.as_os_str()],
    )?;
    watch.step("mount --bind");
    Ok(watch.stop(Side::Baseline, "attach"))
}

/// Unmounts a filesystem volume.
pub fn detach_shared(volume: &Volume) -> Result<Sample> {
    let mut watch = Stopwatch::start();
    unmount(volume, &mut watch)?;
    Ok(watch.stop(Side::Baseline, "detach"))
}

fn mount_and_bind(volume: &Volume, device: &Path, watch: &mut Stopwatch) -> Result<()> {
    let device = device.as_os_str();
    let (staging, target) = (volume.staging(), volume.target());
    let probe = [
        OsStr::new("-p"),
        "-s".as_ref(),
        "TYPE".as_ref(),
        "-s".as_ref(),
        "PTTYPE".as_ref(),
        "-o".as_ref(),
        "export".as_ref(),
        device,
    ];
    let found = run("blkid", &probe)?;
    ensure!(
        found.contains(&format!("TYPE={}", volume.fs_type)),
        "blkid says {found:?}"
    );
    watch.step("blkid");
    run("fsck", &["-a".as_ref(), device])?;
    watch.step("fsck -a");
    let kind: [&OsStr; 2] = ["-t".as_ref(), volume.fs_type.as_ref()];
    run(
        "mount",
        &[
            kind[0],
            kind[1],
            "-o".as_ref(),
            "defaults".as_ref(),
            device,
            staging.as_os_str(),
        ],
    )?;
    watch.step("mount");
    fs::create_dir(&target)?;
    run(
        "mount",
        &["--bind".as_ref(), staging.as_os_str(), target.as_os_str()],
    )?;
    watch.step("mount --bind");
    run(
        "mount",
        &[
            "-o".as_ref(),
            "bind,remount".as_ref(),
            staging.as_os_str(),
            target.as_os_str(),
        ],
    )?;
    watch.step("mount -o bind,remount");
    Ok(())
}

fn bind_device(volume: &Volume, device: &Path, watch: &mut Stopwatch) -> Result<()> {
    let target = volume.target();
    fs::File::create_new(&target)?;
    run(
        "mount",
        &["--bind".as_ref(), device.as_os_str(), target.as_os_str()],
    )?;
    watch.step("mount --bind");
    Ok(())
}

/// Waits until udevd has handled all events.
pub fn settle() -> Result<()> {
    run("udevadm", &arguments(&["settle"])).map(drop)
}

/// Has udevd read its rules again.
pub fn reload_udev() -> Result<()> {
    run("udevadm", &arguments(&["control", "--reload"])).map(drop)
}

/// Unmounts the volume and disconnects from its subsystem.
pub fn detach(volume: &Volume) -> Result<Sample> {
    let mut watch = Stopwatch::start();
    unmount(volume, &mut watch)?;
    run("nvme", &arguments(&["disconnect", "--nqn", &volume.nqn]))?;
    watch.step("nvme disconnect");
    Ok(watch.stop(Side::Baseline, "detach"))
}

fn unmount(volume: &Volume, watch: &mut Stopwatch) -> Result<()> {
    let (staging, target) = (volume.staging(), volume.target());
    run("umount", &[target.as_os_str()])?;
    if volume.is_raw() {
        fs::remove_file(&target)?;
        watch.step("umount target");
    } else {
        fs::remove_dir(&target)?;
        watch.step("umount target");
        run("umount", &[staging.as_os_str()])?;
        watch.step("umount staging");
    }
    Ok(())
}
