//! Finds and removes orphans: mounts, directories and connections of volumes that no pod on this node uses any more. They remain, for
//! example, if kubelet never called the driver to remove them. We remove them with the normal unpublish and unstage calls, which refuse to
//! remove anything that is in use, and never write to a volume.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::Serialize;

use super::survey::{Device, Link, State, Survey, Volume, VolumePath};
use crate::node::kubelet::{self, Role};
use crate::node::{Error, Node, Roots};

/// Something on this node that is left over from a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Orphan {
    /// The volume's handle.
    pub volume: String,
    /// A description of the leftover, and why we consider it one.
    pub found: String,
    /// The call that removes it.
    pub call: Call,
    /// The path to pass to the call.
    pub path: PathBuf,
}

/// A CSI call that removes an orphan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Call {
    /// For a pod's path.
    #[serde(rename = "NodeUnpublishVolume")]
    Unpublish,
    /// For a staging path, which need not exist.
    #[serde(rename = "NodeUnstageVolume")]
    Unstage,
}

/// Lists the orphans on this node. A pod is considered alive as long as it has a cgroup. If kubelet's cgroups are not
/// visible, all pods are considered alive.
pub fn orphans(roots: &Roots, survey: &Survey) -> Vec<Orphan> {
    let living = kubelet::living_pods(&roots.sys);
    let volumes = survey.volumes.iter();
    volumes
        .flat_map(|volume| orphans_of(volume, living.as_ref()))
        .collect()
}

fn orphans_of(volume: &Volume, living: Option<&HashSet<String>>) -> Vec<Orphan> {
    let Some(handle) = &volume.volume else {
        return Vec::new();
    };
    let is_alive = |place: &&VolumePath| match (&place.pod, living) {
        (Some(pod), Some(living)) => living.contains(&pod.uid),
        _ => true,
    };
    let orphan = |found, call, path: &Path| Orphan {
        volume: handle.clone(),
        found,
        call,
        path: path.to_owned(),
    };
    let targets = || {
        volume
            .places
            .iter()
            .filter(|place| place.role == Role::Target)
    };
    let mut found: Vec<_> = targets()
        .filter(|place| !is_alive(place))
        .map(|place| {
            let what = match place.state {
                State::Empty => "kubelet's directory",
                State::Gone => "a mount whose device is gone,",
                _ => "a mount",
            };
            orphan(
                format!("{what} for a pod that is gone"),
                Call::Unpublish,
                &place.path,
            )
        })
        .collect();
    // The staging mount and the connection can only be orphans if no live pod uses the volume.
    if targets().any(|place| is_alive(&place)) {
        return found;
    }
    let staged = volume
        .places
        .iter()
        .filter(|place| place.role == Role::Staging);
    let dead = staged.filter(|place| place.state == State::Gone);
    found.extend(dead.map(|place| {
        let what = "a staged mount whose device is gone, and no pod has it".to_owned();
        orphan(what, Call::Unstage, &place.path)
    }));
    if let Some(controller) = volume.device.as_ref().and_then(per_volume_controller)
        && volume.places.is_empty()
    {
        let what = format!("connection {controller}, with nothing mounted or staged from it");
        found.push(orphan(what, Call::Unstage, Path::new("")));
    }
    found
}

/// The controller of a per-volume subsystem, which serves no other volume.
fn per_volume_controller(device: &Device) -> Option<&str> {
    match &device.link {
        Link::Tcp { connections, .. } => connections
            .iter()
            .find(|connection| !connection.pooled)
            .map(|connection| &*connection.controller),
        Link::Zvol { .. } => None,
    }
}

impl Node {
    /// Removes an orphan. For a pod's path, this also removes kubelet's `vol_data.json` and the volume's directory, because kubelet never
    /// removes a directory that still contains that file.
    pub fn remove_orphan(&self, orphan: &Orphan, deadline: Instant) -> Result<(), Error> {
        match orphan.call {
            Call::Unstage => self.unstage(&orphan.volume, &self.staging_path_of(orphan), deadline),
            Call::Unpublish => {
                self.unpublish(&orphan.volume, &orphan.path, deadline)?;
                kubelet::remove_volume_data(&orphan.path).map_err(Error::from)
            }
        }
    }

    /// The names of the steps that the removal of an orphan would run.
    pub fn plan_orphan_removal(&self, orphan: &Orphan) -> Result<Vec<&'static str>, Error> {
        match orphan.call {
            Call::Unstage => self.plan_unstage(&orphan.volume, &self.staging_path_of(orphan)),
            Call::Unpublish => self.plan_unpublish(&orphan.volume, &orphan.path),
        }
    }

    /// The staging path to unstage. An orphaned connection has none, so it gets a dummy path.
    fn staging_path_of(&self, orphan: &Orphan) -> PathBuf {
        match orphan.path.as_os_str().is_empty() {
            true => self.no_staging_path(),
            false => orphan.path.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::survey::Connection;
    use super::*;
    use crate::node::kubelet::Pod;

    fn place(role: Role, state: State, pod: &str) -> VolumePath {
        VolumePath {
            path: PathBuf::from("/k").join(pod),
            role,
            pod: (role == Role::Target).then(|| Pod {
                uid: pod.into(),
                name: None,
            }),
            state,
            fs_type: String::new(),
            read_only: false,
        }
    }

    fn calls(
        device: Option<Device>,
        places: Vec<VolumePath>,
        living: Option<&[&str]>,
    ) -> Vec<Call> {
        let volume = Volume {
            volume: Some("pvc-1".into()),
            device,
            server: None,
            places,
        };
        let living = living.map(|uids| uids.iter().map(|uid| (*uid).to_owned()).collect());
        let found = orphans_of(&volume, living.as_ref());
        found.iter().map(|orphan| orphan.call).collect()
    }

    #[test]
    fn mounts_are_orphans_only_when_their_pod_is_gone() {
        let places = |state| {
            vec![
                place(Role::Staging, state, "staged"),
                place(Role::Target, state, "1"),
            ]
        };
        for state in [State::Empty, State::Mounted] {
            assert_eq!(calls(None, places(state), Some(&["1"])), []);
            assert_eq!(calls(None, places(state), None), [], "nobody can tell");
            assert_eq!(calls(None, places(state), Some(&[])), [Call::Unpublish]);
        }
        assert_eq!(calls(None, places(State::Gone), Some(&["1"])), []);
        let both = [Call::Unpublish, Call::Unstage];
        assert_eq!(calls(None, places(State::Gone), Some(&[])), both);
    }

    #[test]
    fn an_unused_per_volume_connection_is_an_orphan_and_a_pooled_one_is_not() {
        let device = |pooled| Device {
            name: "nvme3n1".into(),
            bytes: 0,
            read_only: false,
            errors: 0,
            link: Link::Tcp {
                nqn: String::new(),
                nsid: 1,
                uuid: None,
                connections: vec![Connection {
                    controller: "nvme3".into(),
                    state: "live".into(),
                    address: String::new(),
                    nqn: String::new(),
                    node: "node0".into(),
                    pooled,
                }],
            },
        };
        assert_eq!(calls(Some(device(false)), vec![], None), [Call::Unstage]);
        assert_eq!(calls(Some(device(true)), vec![], None), []);
        let staged = vec![place(Role::RawStaging, State::Empty, "staged")];
        assert_eq!(calls(Some(device(false)), staged, None), []);
    }
}
