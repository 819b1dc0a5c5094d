//! Tier `vagrant`: the machines of each Vagrantfile, started by Vagrant with libvirt. They, their box and all else that libvirt
//! keeps of them are gone afterwards.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use zvolt_lab::vagrant;
use zvolt_support::command::{
    is_root, killed_with_parent, last_lines, run as run_command, run_logged,
};
use zvolt_support::folders::{TemporaryFolder, workspace};
use zvolt_support::host::{Tool, tool};
use zvolt_support::{cleanup, host, progress};

use super::{Check, Counts, is_wanted, run_checks};

/// Two of them are no programs: the file's path is relative to the folder of programs.
const TOOLS: &[Tool] = &[
    tool("vagrant", "vagrant"),
    tool("../share/doc/vagrant-libvirt/copyright", "vagrant-libvirt"),
    tool("libvirtd", "libvirt-daemon-system"),
    tool("virsh", "libvirt-clients"),
    tool("dnsmasq", "dnsmasq-base"),
    tool("qemu-system-x86_64", "qemu-system-x86"),
    tool("qemu-img", "qemu-utils"),
];
/// The storage pool that Vagrant uses, and creates if there is none; as a line of [`Traces`].
const POOL: &str = "pool default";
/// The beginning of such lines for volumes.
const VOLUME: &str = "volume ";
/// Vagrant names the disks of machines after the folder of their Vagrantfile.
const DISKS: [&str; 2] = ["vagrant_", "kubernetes_"];
/// The rounds of the benchmark. Few are enough to see that all of it works.
const ROUNDS: &str = "3";

/// The folder of each Vagrantfile, below `vagrant`, with what is checked on its machines.
const CHECKS: [(&str, &[Check<Machines>]); 2] = [
    (
        "",
        &[
            ("the driver is installed and checks its machine", doctor),
            ("a volume moves from one machine to the other", demo),
            (
                "the benchmark leaves its report and plots on this host",
                bench,
            ),
        ],
    ),
    (
        "kubernetes",
        &[("a pod of the small Kubernetes writes to a volume", pod)],
    ),
];
const CLEAN: &str = "nothing is left of the machines";

/// The names of the tests.
pub(super) fn names() -> Vec<String> {
    let checks = CHECKS.iter().flat_map(|(_, checks)| *checks);
    let checks = checks.map(|(name, _)| *name);
    checks.chain([CLEAN]).map(str::to_owned).collect()
}

/// Runs the tests whose names have `filter` in them.
pub(super) fn run(filter: Option<&str>, counts: &mut Counts) -> Result<()> {
    if !names().iter().any(|name| is_wanted(name, filter)) {
        return Ok(());
    }
    // Only machines that were there can leave something.
    let filter = filter.filter(|part| !CLEAN.contains(part));
    host::require(TOOLS)?;
    let _libvirt = Libvirt::ensure()?;
    let before = Traces::find()?;
    for (folder, checks) in CHECKS {
        run_checks(checks, filter, counts, || Machines::start(folder, &before))?;
    }
    let left = Traces::find()?.0;
    let left: Vec<String> = left.difference(&before.0).cloned().collect();
    let outcome = match left.is_empty() {
        true => Ok(()),
        false => Err(anyhow!("this host still has {}", left.join(", "))),
    };
    counts.record(CLEAN, outcome);
    Ok(())
}

/// The driver is on the machines, and finds nothing that would keep it from working.
fn doctor(machines: &Machines) -> Result<()> {
    for name in ["storage0", "node0", "node1"] {
        let mut ssh = machines.command("vagrant");
        ssh.args(["ssh", name, "--command", "zvolt doctor || [ $? -eq 1 ]"]);
        run_command(&mut ssh)?;
    }
    Ok(())
}

fn demo(machines: &Machines) -> Result<()> {
    let report = run_command(machines.command("/proc/self/exe").arg("demo"))?;
    ensure!(
        report.contains("node1 read what node0 had written"),
        "the demo printed:\n{report}"
    );
    Ok(())
}

/// The figures of so few rounds may well miss their bars, which ends the benchmark with status 1.
fn bench(machines: &Machines) -> Result<()> {
    let folder = machines.folder.path().join("bench");
    let mut bench = machines.command("/proc/self/exe");
    bench.args(["bench", "--quick", "--rounds", ROUNDS, "--folder"]);
    let output = bench.arg(&folder).output().context("run the benchmark")?;
    let report = fs::read_to_string(folder.join("report.json")).with_context(|| {
        let text = String::from_utf8_lossy(&output.stderr);
        format!("the benchmark left no report: {}", last_lines(&text, 20))
    })?;
    let report: Value = serde_json::from_str(&report)?;
    ensure!(report["failed"].is_null(), "{}", report["failed"]);
    let figures = report["figures"].as_array().map_or(0, Vec::len);
    ensure!(figures > 0, "the report has no figures");
    let plot = fs::read_to_string(folder.join("ext4-attach.svg")).context("read a plot")?;
    ensure!(
        plot.contains("driver") && plot.contains("floor"),
        "a plot lacks one of its sides"
    );
    let page = fs::read_to_string(folder.join("report.md")).context("read the report")?;
    ensure!(
        page.contains("](ext4-attach.svg)"),
        "the report does not show its plots"
    );
    Ok(())
}

const POD: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  nodeSelector: {kubernetes.io/hostname: node0}
  containers:
    - name: shell
      image: busybox
      command: [sleep, infinity]
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

fn pod(machines: &Machines) -> Result<()> {
    let script = format!(
        "kubectl apply -f - <<'END' && kubectl wait pod writer --for=condition=Ready --timeout=15m && \
         kubectl exec writer -- sh -c 'echo written > /data/file && sync && cat /data/file' || \
         {{ kubectl get pods --all-namespaces; kubectl describe pod writer; false; }}{POD}END"
    );
    let mut ssh = machines.command("vagrant");
    let printed = run_command(ssh.args(["ssh", "storage0", "--command", &script]))?;
    ensure!(printed.contains("written"), "the pod printed:\n{printed}");
    Ok(())
}

/// The machines of one Vagrantfile. Vagrant's boxes and state are in a folder that ends with them.
struct Machines {
    /// The folder of the Vagrantfile.
    source: PathBuf,
    /// Destroys them, so it must be dropped before the folder.
    _destroy: cleanup::Guard,
    folder: TemporaryFolder,
}

impl Machines {
    /// Starts them. `before` is what libvirt has already, and keeps.
    fn start(source: &str, before: &Traces) -> Result<Self> {
        vagrant::make_box(&workspace().join("target/box"))?;
        let source = vagrant::folder().join(source);
        let folder = TemporaryFolder::new("vagrant")?;
        let mut destroy = command(&source, folder.path(), "vagrant");
        destroy.args(["destroy", "--force"]);
        let before = before.clone();
        let machines = Self {
            source,
            _destroy: cleanup::at_end(move || {
                let outcome = run_command(&mut destroy).and_then(|_| before.restore());
                if let Err(error) = outcome {
                    progress::note(format!("{error:#}"));
                }
            }),
            folder,
        };
        progress::part("starting the machines by `vagrant up`", || {
            let mut up = machines.command("vagrant");
            up.arg("up");
            run_logged(up, &machines.folder.path().join("up.log"), "vagrant up")
        })?;
        Ok(machines)
    }

    fn command(&self, program: &str) -> Command {
        command(&self.source, self.folder.path(), program)
    }
}

/// A command that finds the machines of a Vagrantfile whose state is in `folder`, and no others.
fn command(source: &Path, folder: &Path, program: &str) -> Command {
    let mut command = Command::new(program);
    command.current_dir(source);
    command.env("VAGRANT_HOME", folder.join("home"));
    command.env("VAGRANT_DOTFILE_PATH", folder.join("state"));
    command.env("VAGRANT_CHECKPOINT_DISABLE", "1");
    command.env("ZVOLT_LAB_RUN", folder.join("lab"));
    command
}

/// What libvirt has: machines, networks, storage pools and the volumes of Vagrant, one line each. Also the run folders of clusters.
#[derive(Clone)]
struct Traces(BTreeSet<String>);

impl Traces {
    fn find() -> Result<Self> {
        let mut all = BTreeSet::new();
        for (kind, list) in [
            ("machine", "list"),
            ("network", "net-list"),
            ("pool", "pool-list"),
        ] {
            let names = virsh(&[list, "--all", "--name"])?;
            let names = names.split_whitespace();
            all.extend(names.map(|name| format!("{kind} {name}")));
        }
        if all.contains(POOL) {
            let volumes = virsh(&["vol-list", "--pool", "default"])?;
            all.extend(volumes_of_vagrant(&volumes).map(|name| format!("{VOLUME}{name}")));
        }
        let folders = fs::read_dir("/tmp")?.flatten();
        let folders = folders.map(|entry| entry.path().display().to_string());
        all.extend(folders.filter(|path| path.starts_with("/tmp/zvolt-vagrant-cluster-")));
        Ok(Self(all))
    }

    /// Removes what `vagrant destroy` keeps for the next time: the box's disk, and the pool that Vagrant has created for it.
    fn restore(&self) -> Result<()> {
        let now = Self::find()?;
        let new = now.0.difference(&self.0);
        let volumes = new.filter_map(|trace| trace.strip_prefix(VOLUME));
        let (boxes, disks): (Vec<_>, Vec<_>) = volumes.partition(|name| is_box(name));
        for volume in boxes {
            virsh(&["vol-delete", "--pool", "default", volume])?;
        }
        // Files outlive their pool, and without it nobody would notice them.
        if disks.is_empty() && now.0.contains(POOL) && !self.0.contains(POOL) {
            virsh(&["pool-destroy", "default"])?;
            virsh(&["pool-undefine", "default"])?;
        }
        Ok(())
    }
}

/// The names of Vagrant's volumes in the output of `vol-list`. A new pool also lists the files that its folder had before.
fn volumes_of_vagrant(list: &str) -> impl Iterator<Item = &str> {
    let names = list
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    names.filter(|name| is_box(name) || DISKS.iter().any(|start| name.starts_with(start)))
}

fn is_box(volume: &str) -> bool {
    volume.starts_with("zvolt-") && volume.contains("_vagrant_box_image_")
}

fn virsh(arguments: &[&str]) -> Result<String> {
    let mut virsh = Command::new("virsh");
    virsh.args(["--quiet", "--connect", "qemu:///system"]);
    run_command(virsh.args(arguments))
}

/// libvirt's daemon, if this program had to start it. Hosts with systemd start it when it is needed.
struct Libvirt(Option<Child>);

/// Without systemd, nobody has started the daemon that QEMU's output goes to. Without udev, only root may open /dev/kvm, and
/// libvirt would examine QEMU again at each request, because what root finds is not what QEMU's own user could use.
const SETTINGS: &str = "stdio_handler = \"file\"\nuser = \"root\"\ngroup = \"root\"\n";
/// Starts the daemon with these settings, in a mount namespace of its own, so that the host's file stays as it is.
const START: &str = "mount --bind \"$1\" /etc/libvirt/qemu.conf && exec libvirtd";

impl Libvirt {
    fn ensure() -> Result<Self> {
        if virsh(&["version"]).is_ok() {
            return Ok(Self(None));
        }
        ensure!(
            is_root(),
            "libvirt does not run, or this user may not use it: start it, and add the user to the group libvirt"
        );
        let folder = TemporaryFolder::new("libvirt")?;
        let settings = folder.path().join("qemu.conf");
        fs::write(&settings, SETTINGS)?;
        let mut daemon = killed_with_parent("unshare");
        daemon.args(["--mount", "sh", "-c", START, "sh"]);
        daemon.arg(&settings).stdin(Stdio::null());
        let log = File::create(folder.path().join("log"))?;
        let child = daemon.stderr(log).spawn().context("start libvirtd")?;
        let mut started = Self(Some(child));
        let end = Instant::now() + Duration::from_secs(60);
        while let Err(error) = virsh(&["version"]) {
            let has_ended = started
                .0
                .as_mut()
                .is_some_and(|d| !matches!(d.try_wait(), Ok(None)));
            let log = || fs::read_to_string(folder.path().join("log")).unwrap_or_default();
            ensure!(
                !has_ended && Instant::now() < end,
                "libvirtd does not start: {error:#}\n{}",
                log()
            );
            thread::sleep(Duration::from_millis(200));
        }
        Ok(started)
    }
}

impl Drop for Libvirt {
    fn drop(&mut self) {
        if let Some(daemon) = &mut self.0 {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vagrants_volumes_are_found_from_the_first_line_on_and_no_others() {
        let ours = [
            "vagrant_node0.img",
            "zvolt-f862c2d32d34_vagrant_box_image_0_1798180560_box.img",
        ];
        let others = ["windows.qcow2", "zvolt-notes.img"];
        let lines = ours.iter().chain(&others);
        let lines = lines.map(|name| format!(" {name}   /var/lib/libvirt/images/{name}"));
        let list = lines.collect::<Vec<_>>().join("\n");
        assert_eq!(volumes_of_vagrant(&list).collect::<Vec<_>>(), ours);
    }
}
