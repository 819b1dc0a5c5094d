//! Starting a lab, and what a killed one leaves.

use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use zvolt_support::cache::{DISKS, remove_old_disks};
use zvolt_support::folders::cache_dir;
use zvolt_support::host::{Tool, tool};
use zvolt_support::threads::lock;
use zvolt_support::{cleanup, host, progress};

use crate::accelerator::Accelerator;
use crate::control::{self, Request};
use crate::folders::private_run_dir;
use crate::keeper::{Plan, plan_file};
use crate::kubernetes::cluster::Cluster;
use crate::machine::{self, Spec};
use crate::{BOOT, Lab, Vm, image};

/// The longest path of a run folder. A Unix socket's path has at most 107 bytes; the rest is for the socket's name, and 17
/// bytes that ssh adds for a while.
const RUN_DIR_MAX: usize = 60;

/// For running the machines.
const TOOLS: &[Tool] = &[tool("setpriv", "util-linux"), tool("ssh", "openssh-client")];

/// A lab that this program has started. The lab ends, with every trace of it, when this is dropped or the program ends.
#[derive(Debug)]
pub struct Started {
    lab: Lab,
    keeper: Keeper,
}

/// The keeper's process, which ends the lab when its standard input is closed.
#[derive(Debug)]
struct Keeper {
    process: Arc<Mutex<Option<Child>>>,
    guard: cleanup::Guard,
}

impl Started {
    /// Builds what is missing, starts the machines, and waits until all are ready.
    pub fn new(run_dir: &Path, machines: &[Spec]) -> Result<Self> {
        let disk_dir = Self::prepare(run_dir)?;
        let image = image::ensure()?;
        let plan = Plan {
            run_dir: run_dir.to_owned(),
            disk_dir,
            image: image.dir().to_owned(),
            accelerator: Accelerator::for_this_host(&image)?,
            machines: machines.to_vec(),
            ssh_config: None,
        };
        Self::with_plan(&plan, "starting")
    }

    /// Checks that a lab can start at this run folder, and returns the name of its folder for disks.
    pub(crate) fn prepare(run_dir: &Path) -> Result<PathBuf> {
        ensure!(
            run_dir.is_absolute() && run_dir.as_os_str().len() <= RUN_DIR_MAX,
            "the run folder {} must be an absolute path of at most {RUN_DIR_MAX} bytes, because a longer one has no room for \
             the names of Unix sockets; set ZVOLT_LAB_RUN to another folder",
            run_dir.display()
        );
        ensure!(
            control::ask(run_dir, &Request::State).is_err(),
            "a lab already runs at {}; end it by `cargo lab down`, or set ZVOLT_LAB_RUN to another folder for a second one",
            run_dir.display()
        );
        host::require(TOOLS)?;
        let name = run_dir.file_name().unwrap_or_default().to_string_lossy();
        let cache = cache_dir()?;
        remove_old_disks(&cache)?;
        Ok(cache.join(format!("{DISKS}{}-{name}", std::process::id())))
    }

    /// Starts the keeper, and waits until all machines are ready. `activity` begins the message about that.
    pub(crate) fn with_plan(plan: &Plan, activity: &str) -> Result<Self> {
        let run_dir = &plan.run_dir;
        remove_stale(run_dir)?;
        let names = machine::names(&plan.machines);
        progress::part(&format!("{activity} the machines {names}"), || {
            let keeper = Keeper::start(plan)?;
            let lab = Lab::attach_to(run_dir)?;
            let begin = Instant::now();
            for vm in lab.vms() {
                wait_for_first_boot(vm)?;
                let time = progress::duration(begin.elapsed());
                progress::note(format!("{} is ready after {time}", vm.name()));
            }
            Ok(Self { lab, keeper })
        })
    }

    /// The lab.
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Lets the lab run on when this program ends.
    pub fn keep(self) -> Result<()> {
        control::ask(self.lab.run_dir(), &Request::Keep)?;
        self.keeper.guard.disarm();
        Ok(())
    }
}

/// Waits until a machine is ready, and starts it a second time if its emulator has ended. QEMU 10.0 can abort while a machine
/// with two emulated processors boots (in `iotlb_to_section`). No test has run yet, so this hides no fault of the driver.
fn wait_for_first_boot(vm: &Vm) -> Result<()> {
    match vm.wait_ready(BOOT) {
        Err(error) if vm.check_power().is_err() => {
            cleanup::wait_if_interrupted();
            progress::note(format!("starting {} again: {error}", vm.name()));
            vm.start()?;
            vm.wait_ready(BOOT)
        }
        outcome => outcome,
    }
}

impl Keeper {
    /// Starts the keeper, and waits until it takes requests.
    fn start(plan: &Plan) -> Result<Self> {
        let run_dir = &plan.run_dir;
        fs::DirBuilder::new()
            .mode(0o700)
            .create(run_dir)
            .with_context(|| format!("create {}", run_dir.display()))?;
        let folder = lock_folder(run_dir)?;
        let process = Arc::default();
        let keeper = Self {
            guard: Self::end_with_this_program(&process, plan, folder.try_clone()?),
            process,
        };
        let log = run_dir.join("keeper.log");
        let stderr = OpenOptions::new().create(true).append(true).open(&log)?;
        // The program's own path may lead to a newer build by now.
        let child = Command::new("/proc/self/exe")
            .arg0("zvolt-lab")
            .arg("keep")
            .arg(serde_json::to_string(plan)?)
            .stdin(Stdio::piped())
            // The keeper writes nothing to it, but keeps the folder locked by having it open.
            .stdout(folder)
            .stderr(stderr)
            .spawn()
            .context("start the lab's keeper")?;
        *lock(&keeper.process) = Some(child);
        let end = Instant::now() + Duration::from_secs(30);
        // Its socket exists a moment before it listens.
        while control::ask(run_dir, &Request::State).is_err() {
            if keeper.has_ended()? || Instant::now() > end {
                cleanup::wait_if_interrupted();
                let log = fs::read_to_string(&log).unwrap_or_default();
                bail!("the lab's keeper did not start: {}", log.trim());
            }
            thread::sleep(Duration::from_millis(10));
        }
        Ok(keeper)
    }

    /// `folder` is the run folder, locked.
    fn end_with_this_program(
        process: &Arc<Mutex<Option<Child>>>,
        plan: &Plan,
        folder: File,
    ) -> cleanup::Guard {
        let process = Arc::clone(process);
        let (run_dir, disk_dir) = (plan.run_dir.clone(), plan.disk_dir.clone());
        cleanup::at_end(move || {
            if let Some(mut process) = lock(&process).take() {
                drop(process.stdin.take());
                let _ = process.wait();
            }
            // The keeper removes them itself, unless it was killed or did not start. The run folder may be another lab's now.
            let _ = fs::remove_dir_all(disk_dir);
            if is_at(&folder, &run_dir) {
                let _ = fs::remove_dir_all(run_dir);
            }
        })
    }

    fn has_ended(&self) -> Result<bool> {
        Ok(match lock(&self.process).as_mut() {
            Some(process) => process.try_wait()?.is_some(),
            None => true,
        })
    }
}

/// Works with the running lab, or with a new one that ends when the work is done.
pub(crate) fn with_lab<T>(machines: &[Spec], work: impl FnOnce(&Lab) -> Result<T>) -> Result<T> {
    if let Some(lab) = running_lab() {
        return work(&lab);
    }
    let started = Started::new(&private_run_dir(""), machines)?;
    work(started.lab())
}

/// The running lab, if there is one. Tells that it is used. A cluster does not count, because tests would replace its kubelets and drivers.
pub fn running_lab() -> Option<Lab> {
    let lab = Lab::attach()
        .ok()
        .filter(|lab| Cluster::attach(lab).is_err())?;
    let place = lab.run_dir().display();
    progress::note(format!("using the lab that runs at {place}"));
    Some(lab)
}

/// Removes what a lab has left whose keeper was killed. Refuses to remove anything else.
pub fn remove_stale(run_dir: &Path) -> Result<()> {
    let place = run_dir.display();
    let metadata = match fs::symlink_metadata(run_dir) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error).with_context(|| format!("look at {place}")),
    };
    ensure!(
        metadata.is_dir() && metadata.uid() == nix::unistd::geteuid().as_raw(),
        "{place} exists, but is not a folder of this user; remove it, or set ZVOLT_LAB_RUN to another folder"
    );
    let _locked = lock_folder(run_dir)?;
    let plan = fs::read(plan_file(run_dir)).ok();
    let plan: Option<Plan> = plan.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let Some(plan) = plan else {
        // An empty folder may have been created for the lab. One with files in it has another purpose.
        return fs::remove_dir(run_dir).with_context(|| {
            format!(
                "{place} exists, but is not a lab's folder; set ZVOLT_LAB_RUN to another folder"
            )
        });
    };
    progress::note(format!("removing what a killed lab has left at {place}"));
    let _ = fs::remove_dir_all(plan.disk_dir);
    fs::remove_dir_all(run_dir).with_context(|| format!("remove {place}"))
}

/// Opens and locks a run folder. It is locked from its creation until the keeper has ended, and only who has locked it may
/// remove it.
fn lock_folder(run_dir: &Path) -> Result<File> {
    let in_use = || {
        format!(
            "a lab is starting or ending at {}; try again, or set ZVOLT_LAB_RUN to another folder",
            run_dir.display()
        )
    };
    let folder = File::open(run_dir).with_context(in_use)?;
    folder.try_lock().with_context(in_use)?;
    ensure!(is_at(&folder, run_dir), "{}", in_use());
    Ok(folder)
}

/// Whether an open folder is still at its path. Another program may have removed it, and created a new one.
fn is_at(folder: &File, path: &Path) -> bool {
    let (Ok(open), Ok(found)) = (folder.metadata(), fs::symlink_metadata(path)) else {
        return false;
    };
    (open.dev(), open.ino()) == (found.dev(), found.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_folder_of_a_lab_that_is_starting_is_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = dir.path().join("run");
        fs::create_dir(&run_dir).unwrap();
        let folder = lock_folder(&run_dir).unwrap();
        remove_stale(&run_dir).unwrap_err();
        assert!(is_at(&folder, &run_dir));
        folder.unlock().unwrap();
        remove_stale(&run_dir).unwrap();
        fs::create_dir(&run_dir).unwrap();
        assert!(!is_at(&folder, &run_dir), "this is another lab's");
    }
}
