//! Health checks for a volume, and for this node's access to the storage hosts. They only read the kernel's state.

use std::path::Path;
use std::time::{Duration, Instant};

use zvolt_kernel::mount::{self, Options, Shown};
use zvolt_kernel::nvme;
use zvolt_kernel::preflight::{self, Finding};

use super::faults::has_aborted;
use crate::node::attach::nfs::ask_server;
use crate::node::error::not_found_at;
use crate::node::observe::{AttachedVolume, PathState, Source, any_live};
use crate::node::{Error, ErrorKind, Node};

/// How long a healthy NFS server may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How bad a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// The volume or the storage works, but not as well as it should.
    Degraded,
    /// It does not work.
    Inaccessible,
}

/// A problem with a volume or with the storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthProblem {
    /// How bad it is.
    pub severity: Severity,
    /// A name in CamelCase. No two problems in one response have the same reason and severity.
    pub reason: String,
    /// What was found and what to do.
    pub message: String,
}

impl HealthProblem {
    fn new(severity: Severity, reason: &str, message: impl Into<String>) -> Self {
        Self {
            severity,
            reason: reason.into(),
            message: message.into(),
        }
    }
}

/// What was observed of a volume.
#[derive(Debug)]
struct VolumeState {
    path_state: PathState,
    /// The volume's device, if there is one.
    volume: Option<AttachedVolume>,
    /// Our controllers for the volume's per-volume subsystem. Empty for a pooled volume.
    controllers: Vec<nvme::Controller>,
    /// The state of its filesystem, if that is mounted.
    mounted: Option<MountedFilesystem>,
}

/// What was observed of a mounted filesystem.
#[derive(Debug)]
struct MountedFilesystem {
    options: Options,
    /// False if the filesystem has shut down, or has aborted its journal.
    answers: bool,
    /// Number of errors that ext4 has counted.
    errors: u64,
}

impl Node {
    /// What is wrong with the volume on this node; empty if it is healthy. Either path may be missing.
    ///
    /// `NotFound` if there is no trace of the volume on this node.
    pub fn health(
        &self,
        volume: &str,
        publish_path: Option<&Path>,
        staging_path: Option<&Path>,
    ) -> Result<Vec<HealthProblem>, Error> {
        let mut state = VolumeState {
            path_state: PathState::Missing,
            volume: None,
            controllers: self.devices.per_volume_controllers(volume)?,
            mounted: None,
        };
        if let Some(problems) = self.share_health(volume)? {
            return Ok(problems);
        }
        // Prefer the staging path. The publish path is only needed if the staging path is unknown or has no mount.
        for path in [staging_path, publish_path].into_iter().flatten() {
            if state.path_state.device().is_none() {
                self.inspect_path(volume, path, &mut state)?;
            }
        }
        if state.volume.is_none() {
            state.volume = self.observer().find_attached(volume)?;
        }
        find_problems(volume, &state).ok_or_else(|| {
            let path = publish_path.or(staging_path);
            not_found_at(volume, path.unwrap_or(Path::new("any path of this node")))
        })
    }

    /// The problems of a filesystem (NFS) volume. `None` if no filesystem volume with this handle is mounted.
    fn share_health(&self, volume: &str) -> Result<Option<Vec<HealthProblem>>, Error> {
        let Some(device) = self.observer().share_of(volume)? else {
            return Ok(None);
        };
        let mounts = self
            .observer()
            .other_mounts(Shown::Filesystem(device), None)?;
        // A mount outside the kubelet directory is not this driver's.
        let mut ours = mounts
            .iter()
            .filter_map(|path| self.paths.resolve_if_present(path).ok()?);
        let Some(mount_point) = ours.next() else {
            return Ok(None);
        };
        // Unlike the question below, this leaves no further thread behind with each call while the server is silent.
        if let Some(server) = self.observer().server_of(device)?
            && self
                .is_stale(server, &mount_point)
                .is_err_and(|error| error.kind == ErrorKind::Unavailable)
        {
            let message = format!(
                "the NFS server of {} does not answer: is the storage host up and reachable?",
                mount_point.path.display()
            );
            return Ok(Some(vec![HealthProblem::new(
                Severity::Inaccessible,
                "ServerNotAnswering",
                message,
            )]));
        }
        let Err(error) = ask_server(&mount_point, Instant::now() + ANSWER_TIMEOUT) else {
            return Ok(Some(Vec::new()));
        };
        let reason = match error.kind {
            ErrorKind::FailedPrecondition => "ShareRefused",
            _ => "ServerNotAnswering",
        };
        let problem = HealthProblem::new(Severity::Inaccessible, reason, error.message);
        Ok(Some(vec![problem]))
    }

    fn inspect_path(
        &self,
        volume: &str,
        path: &Path,
        state: &mut VolumeState,
    ) -> Result<(), Error> {
        let Ok(mount_point) = self.paths.resolve_existing(volume, path) else {
            return Ok(());
        };
        state.path_state = self.observer().path_state(&mount_point)?;
        let Some(found) = state.path_state.device() else {
            return Ok(());
        };
        match &found.source {
            Source::Volume(found) if found.owner.is_volume(volume) => {
                state.volume = Some(found.clone());
            }
            Source::Gone => {}
            _ => {
                state.path_state = PathState::Missing; // It is a mount of another volume.
                return Ok(());
            }
        }
        if let (PathState::Mount(_), Some(found)) = (&state.path_state, &state.volume) {
            let roots = &self.config.roots;
            let options = mount_point.options(&roots.proc)?;
            let errors = mount::ext4_errors(&roots.sys, &found.block)?.unwrap_or(0);
            let is_dead = has_aborted(&options, errors)
                || self
                    .has_shut_down(&found.block, &mount_point)
                    .unwrap_or(false);
            state.mounted = Some(MountedFilesystem {
                options,
                answers: !is_dead,
                errors,
            });
        }
        Ok(())
    }

    /// What is wrong with this node's access to the storage; empty if it is healthy.
    pub fn storage_health(&self) -> Result<Vec<HealthProblem>, Error> {
        let mut controllers = Vec::new();
        for nqn in self.devices.connected_subsystems() {
            controllers.extend(self.devices.controllers(&nqn)?);
        }
        let findings = preflight::node(&self.config.roots, &self.config.kubelet_dir);
        Ok(find_storage_problems(findings, &controllers))
    }
}

/// Derives the volume's problems from the observed state. `None` if there is no trace of the volume.
fn find_problems(volume: &str, state: &VolumeState) -> Option<Vec<HealthProblem>> {
    use Severity::{Degraded, Inaccessible};
    if state.path_state.is_gone() {
        return Some(vec![HealthProblem::new(
            Inaccessible,
            "DeviceGone",
            format!(
                "the device of volume {volume} is gone: its target refused this node or lost its write cache, or its \
                 controller was deleted. What is mounted from it never works again: stop the pods that use it. The next stage connects the volume \
                 anew"
            ),
        )]);
    }
    let Some(found) = &state.volume else {
        // No device is attached. There may still be controllers, from a stage that is in progress or has failed.
        let problems = no_live_controller(volume, &state.controllers).or_else(|| {
            (!state.controllers.is_empty()).then(|| {
                HealthProblem::new(
                    Inaccessible,
                    "NamespaceMissing",
                    format!(
                        "connected to the subsystem of volume {volume}, which shows no namespace: on the storage host, \
                         see enable of its namespace in /sys/kernel/config/nvmet"
                    ),
                )
            })
        });
        return problems.map(|problem| vec![problem]);
    };
    let mut problems = Vec::new();
    problems.extend(no_live_controller(volume, found.controllers()));
    if let Some(mounted) = &state.mounted {
        let device = &found.block;
        if !mounted.answers {
            problems.push(HealthProblem::new(
                Inaccessible,
                "FilesystemShutDown",
                format!(
                    "the filesystem on /dev/{device} has shut down after an error (dmesg): unpublish and unstage the \
                     volume, then stage it again"
                ),
            ));
        }
        if mounted.options.filesystem_is_read_only() && !mounted.options.mount_is_read_only() {
            problems.push(HealthProblem::new(
                Degraded,
                "FilesystemReadOnly",
                format!(
                    "the kernel has made the filesystem on /dev/{device} read-only after an error (dmesg): unpublish and \
                     unstage the volume, then stage it again"
                ),
            ));
        }
        if mounted.errors > 0 {
            problems.push(HealthProblem::new(
                Degraded,
                "FilesystemErrors",
                format!(
                    "the ext4 on /dev/{device} has counted {} errors: unpublish the volume everywhere, and its agent checks \
                     it. If it is imported, run e2fsck -p on its zvol yourself",
                    mounted.errors
                ),
            ));
        }
    }
    Some(problems)
}

/// Reports a problem if the volume has controllers, but none of them is live.
fn no_live_controller(volume: &str, controllers: &[nvme::Controller]) -> Option<HealthProblem> {
    if controllers.is_empty() || any_live(controllers) {
        return None;
    }
    let states: Vec<_> = controllers
        .iter()
        .map(|c| format!("{} ({}) is {}", c.name, c.address, c.state))
        .collect();
    Some(HealthProblem::new(
        Severity::Inaccessible,
        "ControllerNotLive",
        format!(
            "volume {volume} waits for its target: {}; the kernel goes on trying. Is the storage host up and reachable?",
            states.join(", ")
        ),
    ))
}

fn find_storage_problems(
    findings: Vec<Finding>,
    controllers: &[nvme::Controller],
) -> Vec<HealthProblem> {
    let mut problems: Vec<_> = findings
        .into_iter()
        .map(|finding| {
            HealthProblem::new(
                Severity::Inaccessible,
                &camel_case(finding.check),
                format!(
                    "{}: {}",
                    finding.problem,
                    finding.remedy.replace('\n', "; ")
                ),
            )
        })
        .collect();
    let dead: Vec<_> = controllers.iter().filter(|c| c.state != "live").collect();
    if let Some(first) = dead.first() {
        let severity = match dead.len() == controllers.len() {
            true => Severity::Inaccessible,
            false => Severity::Degraded,
        };
        let message = format!(
            "{} of {} connections are not live, {} to {} among them; the kernel goes on trying. Are the storage hosts up \
             and reachable?",
            dead.len(),
            controllers.len(),
            first.name,
            first.address
        );
        problems.push(HealthProblem::new(severity, "ControllersNotLive", message));
    }
    problems
}

/// Turns `module.nvme_tcp` into `ModuleNvmeTcp`.
fn camel_case(check: &str) -> String {
    let words = check.split(['.', '_', '-', ' ']);
    let mut name = String::with_capacity(check.len());
    for word in words {
        let mut letters = word.chars();
        name.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        name.extend(letters);
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::observe::MountedDevice;
    use crate::node::tests::fixtures::{NVME, controller, nvme_volume};

    fn mounted(source: Source) -> PathState {
        PathState::Mount(MountedDevice { dev: NVME, source })
    }

    fn filesystem(mount: &str, filesystem: &str) -> MountedFilesystem {
        MountedFilesystem {
            options: Options {
                mount: mount.into(),
                filesystem: filesystem.into(),
            },
            answers: true,
            errors: 0,
        }
    }

    fn staged(state: &str, of_mount: MountedFilesystem) -> VolumeState {
        VolumeState {
            path_state: mounted(Source::Volume(nvme_volume("pvc-1", 1, state))),
            volume: Some(nvme_volume("pvc-1", 1, state)),
            controllers: vec![controller(state)],
            mounted: Some(of_mount),
        }
    }

    fn problems(state: &VolumeState) -> Vec<(Severity, String)> {
        let found = find_problems("pvc-1", state).expect("a trace of it");
        for problem in &found {
            assert!(problem.message.len() < 1024, "{problem:?}");
        }
        found.into_iter().map(|t| (t.severity, t.reason)).collect()
    }

    #[test]
    fn a_healthy_volume_has_no_problems() {
        assert_eq!(problems(&staged("live", filesystem("rw", "rw"))), []);
        assert_eq!(problems(&staged("live", filesystem("ro", "ro"))), []);
    }

    #[test]
    fn a_target_that_does_not_answer_makes_the_volume_inaccessible() {
        let state = staged("connecting", filesystem("rw", "rw"));
        assert_eq!(
            problems(&state),
            [(Severity::Inaccessible, "ControllerNotLive".into())]
        );
    }

    #[test]
    fn a_filesystem_that_the_kernel_made_read_only_is_reported() {
        let mut state = staged("live", filesystem("rw", "ro,errors=remount-ro"));
        let read_only = (Severity::Degraded, "FilesystemReadOnly".to_owned());
        assert_eq!(problems(&state), std::slice::from_ref(&read_only));
        if let Some(mounted) = &mut state.mounted {
            mounted.errors = 2;
        }
        let errors = (Severity::Degraded, "FilesystemErrors".into());
        assert_eq!(problems(&state), [read_only, errors]);
        let mut state = staged("live", filesystem("rw", "rw"));
        if let Some(mounted) = &mut state.mounted {
            mounted.answers = false;
        }
        assert_eq!(
            problems(&state),
            [(Severity::Inaccessible, "FilesystemShutDown".into())]
        );
    }

    #[test]
    fn a_mount_that_outlived_its_device_is_inaccessible() {
        let state = VolumeState {
            path_state: mounted(Source::Gone),
            volume: None,
            controllers: vec![],
            mounted: None,
        };
        assert_eq!(
            problems(&state),
            [(Severity::Inaccessible, "DeviceGone".into())]
        );
    }

    #[test]
    fn a_failed_stage_is_reported_by_its_controllers_and_no_trace_means_no_volume() {
        let state = |controllers| VolumeState {
            path_state: PathState::Directory,
            volume: None,
            controllers,
            mounted: None,
        };
        let reason = |state: &VolumeState| problems(state)[0].1.clone();
        assert_eq!(
            reason(&state(vec![controller("connecting")])),
            "ControllerNotLive"
        );
        assert_eq!(reason(&state(vec![controller("live")])), "NamespaceMissing");
        assert_eq!(find_problems("pvc-1", &state(vec![])), None);
    }

    #[test]
    fn storage_health_covers_the_controllers_and_the_machine() {
        let reasons = |findings: Vec<Finding>, states: &[&str]| -> Vec<_> {
            let controllers: Vec<_> = states.iter().map(|s| controller(s)).collect();
            let found = find_storage_problems(findings, &controllers);
            found.into_iter().map(|t| (t.severity, t.reason)).collect()
        };
        assert_eq!(reasons(vec![], &[]), []);
        assert_eq!(reasons(vec![], &["live", "live"]), []);
        let some = (Severity::Degraded, "ControllersNotLive".to_owned());
        assert_eq!(reasons(vec![], &["live", "connecting"]), [some]);
        let all = (Severity::Inaccessible, "ControllersNotLive".to_owned());
        assert_eq!(reasons(vec![], &["resetting", "connecting"]), [all]);
        let finding = Finding::fault("module.nvme_tcp", "not loaded", "no volumes", "load it");
        let module = (Severity::Inaccessible, "ModuleNvmeTcp".to_owned());
        assert_eq!(reasons(vec![finding], &["live"]), [module]);
    }
}
