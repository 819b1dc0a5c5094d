//! Builds the list of this node's volumes (the survey) from sysfs, the mount table and kubelet's directories.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use zvolt_kernel::block::{self, Access, DevId};
use zvolt_kernel::mount::{self, Mount};
use zvolt_kernel::preflight::Roots;
use zvolt_kernel::{SysError, nvme};

use super::{Connection, Device, Link, State, Survey, Volume, VolumePath};
use crate::model::names::{self, Tag};
use crate::model::share::Share;
use crate::model::subsystem::Subsystem;
use crate::node::devices::{Owner, layer};
use crate::node::kubelet::{self, Pod, Role};
use crate::node::observe::server_and_share;
use crate::zvols;

/// Lists this node's volumes and connections. The device of a pooled volume carries only a tag, which is a hash of its handle. `known`
/// lists extra handles to match against those tags.
pub fn survey(roots: &Roots, kubelet_dir: &Path, known: &[String]) -> Result<Survey, SysError> {
    let connections = connections(&roots.sys)?;
    let mut builder = Builder::with_attached(roots, &connections)?;
    let devtmpfs = mount::filesystem_of(&roots.dev)?;
    for mounted in mount::mounts(&roots.proc.join("self"))? {
        builder.add_mount(mounted, devtmpfs)?;
    }
    builder.add_unmounted_paths(kubelet_dir);
    Ok(Survey {
        volumes: builder.into_volumes(known),
        connections: connections.ours,
    })
}

/// This machine's NVMe controllers, split by who connected them.
struct Connections {
    /// The controllers that the node driver connected.
    ours: Vec<Connection>,
    /// The NQNs of subsystems that something other than the node driver has connected to. The agent, for example, briefly
    /// connects to its own subsystems.
    others: HashSet<String>,
}

fn connections(sys: &Path) -> Result<Connections, SysError> {
    let mut found = Connections {
        ours: Vec::new(),
        others: HashSet::new(),
    };
    for controller in nvme::controllers(sys)? {
        let nqn = controller.subsystem_nqn;
        let subsystem = Subsystem::parse(&nqn);
        let pooled = subsystem.is_some_and(|s| s.has_many_volumes());
        // A controller has no subsystem NQN until its first connect completes. List it anyway, so that a stuck connect is visible.
        let is_ours = nqn.is_empty() || subsystem.is_some();
        let node = names::node_of(&controller.host_nqn);
        // `node_of` returns its input unchanged if that is not a node driver's host NQN, which means that someone else connected.
        if node == controller.host_nqn {
            found.others.insert(nqn);
        } else if is_ours {
            found.ours.push(Connection {
                node: node.to_owned(),
                controller: controller.name,
                state: controller.state,
                address: controller.address,
                nqn,
                pooled,
            });
        }
    }
    Ok(found)
}

/// A partial record of a volume, such as its device or one of its paths. `into_volumes` merges the records of each volume.
struct Finding {
    owner: Option<Owner>,
    volume: Volume,
}

struct Builder<'a> {
    roots: &'a Roots,
    /// Pod names by UID.
    pods: HashMap<String, String>,
    findings: Vec<Finding>,
    /// Indexes into `findings`, by the kernel name of the block device.
    by_device: HashMap<String, usize>,
    seen_paths: HashSet<PathBuf>,
}

impl<'a> Builder<'a> {
    /// Starts with the attached NVMe namespaces of volumes. Mounts are added later.
    fn with_attached(roots: &'a Roots, connections: &Connections) -> Result<Self, SysError> {
        let mut builder = Self {
            roots,
            pods: kubelet::pod_names(),
            findings: Vec::new(),
            by_device: HashMap::new(),
            seen_paths: HashSet::new(),
        };
        let mut by_nqn: HashMap<&str, Vec<Connection>> = HashMap::new();
        for connection in &connections.ours {
            let subsystem_connections = by_nqn.entry(&connection.nqn).or_default();
            subsystem_connections.push(connection.clone());
        }
        for (nqn, namespace) in nvme::namespaces_by_nqn(&roots.sys)? {
            let Some(owner) = Owner::of_namespace(&namespace, &nqn) else {
                continue;
            };
            let subsystem_connections = by_nqn.get(&*nqn).cloned();
            // Skip namespaces that are attached only through someone else's connection.
            if subsystem_connections.is_none() && connections.others.contains(&nqn) {
                continue;
            }
            let link = Link::Tcp {
                connections: subsystem_connections.unwrap_or_default(),
                nsid: namespace.nsid,
                uuid: namespace.uuid,
                nqn,
            };
            builder.add_device(owner, namespace.block, link)?;
        }
        // Also list volumes that have a per-volume connection but no namespace, because their stage is in progress or has failed.
        for handle in connections
            .ours
            .iter()
            .filter_map(|c| Subsystem::parse(&c.nqn)?.handle())
        {
            builder.findings.push(Finding {
                owner: Some(Owner::Handle(handle.to_owned())),
                volume: Volume::default(),
            });
        }
        Ok(builder)
    }

    /// Adds an attached device and returns its index in `findings`. Returns `None` if the device has disappeared in the meantime.
    fn add_device(
        &mut self,
        owner: Owner,
        name: String,
        link: Link,
    ) -> Result<Option<usize>, SysError> {
        let sys = &self.roots.sys;
        let Some(extent) = block::extent(sys, &name)? else {
            return Ok(None);
        };
        self.by_device.insert(name.clone(), self.findings.len());
        let device = Device {
            errors: mount::ext4_errors(sys, &name)?.unwrap_or(0),
            name,
            bytes: extent.bytes,
            read_only: extent.access == Access::ReadOnly,
            link,
        };
        self.findings.push(Finding {
            owner: Some(owner),
            volume: Volume {
                device: Some(device),
                ..Volume::default()
            },
        });
        Ok(Some(self.findings.len() - 1))
    }

    /// Adds a mount if it belongs to one of our volumes, or is on one of kubelet's volume paths. `devtmpfs` is the device
    /// number of the `/dev` filesystem.
    fn add_mount(&mut self, mounted: Mount, devtmpfs: DevId) -> Result<(), SysError> {
        if let Some((server, share)) = server_and_share(&mounted) {
            self.add_share(&mounted, server, share);
            return Ok(());
        }
        let parsed = kubelet::parse_path(&mounted.path);
        let root = mounted.root.to_string_lossy();
        // A raw volume is published by bind-mounting its device node. That shows up as a devtmpfs mount whose root is `/nvme0n1`.
        let bound_node = match mounted.device == devtmpfs {
            true => root.strip_prefix('/').filter(|name| !name.is_empty()),
            false => None,
        };
        // Find the kernel name of the block device behind the mount, and whether that device has disappeared.
        let (name, is_gone) = match bound_node {
            // The kernel appends `//deleted` to the root once the device node is removed. Any other slash means a subdirectory of `/dev`,
            // which contains none of our devices.
            Some(name) if name.contains('/') => (None, name.ends_with("//deleted")),
            Some(name) => (Some(name.to_owned()), false),
            // Major number 0 is for filesystems without a block device, such as tmpfs or overlayfs.
            None if mounted.device.major == 0 => (None, false),
            None => {
                let name = block::kernel_name(&self.roots.sys, mounted.device).ok();
                let is_gone = name.is_none();
                (name, is_gone)
            }
        };
        // A layer stands for the disk below it.
        let (name, is_gone) = match name {
            Some(name) => {
                let disk = layer::disk_of(&self.roots.sys, &name)?;
                let is_gone = disk.is_none();
                (disk, is_gone)
            }
            None => (None, is_gone),
        };
        let volume = match name {
            Some(name) => {
                let is_pod_mount = kubelet::parse_path(&mounted.path).pod.is_some();
                self.index_of_device(&name, is_pod_mount)?
            }
            None => None,
        };
        // Skip a mount that is not one of our volumes if it is outside kubelet's volume paths, or on a path that we already listed. A
        // foreign mount on top of a volume is reported through that volume's state, `Covered`.
        let is_irrelevant = parsed.role == Role::Other || self.seen_paths.contains(&mounted.path);
        if volume.is_none() && is_irrelevant {
            return Ok(());
        }
        let options = &mounted.options;
        let state = match volume {
            None if is_gone => State::Gone,
            None => State::Foreign,
            Some(_) if bound_node.is_some() => State::Mounted,
            Some(_) => match mount::filesystem_of(&mounted.path) {
                Err(_) => State::Shut,
                Ok(top) if top != mounted.device => State::Covered,
                Ok(_) if options.filesystem_is_read_only() && !options.mount_is_read_only() => {
                    State::Remounted
                }
                Ok(_) => State::Mounted,
            },
        };
        let place = self.describe_path(
            &mounted.path,
            state,
            bound_node.map_or(&*mounted.fs_type, |_| ""),
        );
        let place = VolumePath {
            read_only: options.mount_is_read_only(),
            ..place
        };
        match volume {
            Some(at) => self.findings[at].volume.places.push(place),
            None => self.add_unattached(place, is_gone),
        }
        Ok(())
    }

    fn add_share(&mut self, mounted: &Mount, server: IpAddr, share: Share) {
        let state = match mount::filesystem_of(&mounted.path) {
            Err(_) => State::Shut,
            Ok(top) if top != mounted.device => State::Covered,
            Ok(_) => State::Mounted,
        };
        let place = VolumePath {
            read_only: mounted.options.mount_is_read_only(),
            ..self.describe_path(&mounted.path, state, &mounted.fs_type)
        };
        self.findings.push(Finding {
            owner: Some(Owner::Handle(share.handle)),
            volume: Volume {
                server: Some(server),
                places: vec![place],
                ..Volume::default()
            },
        });
    }

    /// The index in `findings` of the volume that uses this block device. Local zvols are added here, when we first see a mount of them. A
    /// zvol that zvolt did not create is treated as an imported volume, but only if it is mounted for a pod.
    fn index_of_device(
        &mut self,
        name: &str,
        is_pod_mount: bool,
    ) -> Result<Option<usize>, SysError> {
        if let Some(at) = self.by_device.get(name) {
            return Ok(Some(*at));
        }
        let Some(zvol) = zvols::identify(&self.roots.dev, name)? else {
            return Ok(None);
        };
        let handle = match is_pod_mount {
            true => names::handle_of_any_zvol(&zvol.dataset),
            false => names::handle_of_zvol(&zvol.dataset).map(str::to_owned),
        };
        let Some(handle) = handle else {
            return Ok(None);
        };
        let owner = Owner::Handle(handle);
        let dataset = zvol.dataset;
        self.add_device(owner, name.to_owned(), Link::Zvol { dataset })
    }

    fn describe_path(&mut self, path: &Path, state: State, fs_type: &str) -> VolumePath {
        let parsed = kubelet::parse_path(path);
        self.seen_paths.insert(path.to_owned());
        VolumePath {
            role: parsed.role,
            pod: parsed.pod.map(|uid| Pod {
                uid: uid.to_owned(),
                name: self.pods.get(uid).cloned(),
            }),
            path: path.to_owned(),
            state,
            fs_type: fs_type.to_owned(),
            read_only: false,
        }
    }

    /// Adds a path that is not backed by one of our devices, taking the volume handle from kubelet's `vol_data.json`. Paths of other
    /// drivers are skipped. If the file is missing, we only report a mount whose device is gone.
    fn add_unattached(&mut self, place: VolumePath, is_gone: bool) {
        let handle = kubelet::saved_handle(&place.path);
        if handle.is_none() && (!is_gone || kubelet::has_volume_data(&place.path)) {
            return;
        }
        self.findings.push(Finding {
            owner: handle.map(Owner::Handle),
            volume: Volume {
                places: vec![place],
                ..Volume::default()
            },
        });
    }

    /// Adds kubelet's volume paths on which nothing is mounted.
    fn add_unmounted_paths(&mut self, kubelet_dir: &Path) {
        for path in kubelet::csi_paths(kubelet_dir) {
            if !self.seen_paths.contains(&path) {
                let place = self.describe_path(&path, State::Empty, "");
                self.add_unattached(place, false);
            }
        }
    }

    /// Merges the findings into one volume for each handle.
    fn into_volumes(self, known: &[String]) -> Vec<Volume> {
        // A pooled volume's device carries only a tag, the hash of the handle. Map the tags of all known handles back to them.
        let named = self
            .findings
            .iter()
            .filter_map(|finding| match &finding.owner {
                Some(Owner::Handle(handle)) => Some(handle),
                _ => None,
            });
        let tags: HashMap<Tag, String> = named
            .chain(known)
            .map(|handle| (names::tag(handle), handle.clone()))
            .collect();
        let mut volumes: Vec<Volume> = Vec::new();
        let mut by_handle = HashMap::new();
        for Finding { owner, mut volume } in self.findings {
            volume.volume = owner.and_then(|owner| match owner {
                Owner::Handle(handle) => Some(handle),
                Owner::Tag(tag) => tags.get(&tag).cloned().or_else(|| {
                    let mut places = volume.places.iter();
                    places.find_map(|place| pooled_handle(&place.path, &tag))
                }),
            });
            // A finding without a handle cannot be merged, and becomes a volume of its own.
            let next = volumes.len();
            let at = match &volume.volume {
                Some(handle) => *by_handle.entry(handle.clone()).or_insert(next),
                None => next,
            };
            match volumes.get_mut(at) {
                Some(first) => first.merge(volume),
                None => volumes.push(volume),
            }
        }
        volumes.sort_by(|a, b| a.volume.cmp(&b.volume));
        volumes
    }
}

impl Volume {
    fn merge(&mut self, other: Self) {
        if self.device.as_ref().is_none_or(Device::is_dead) {
            self.device = other.device.or(self.device.take());
        }
        self.server = self.server.or(other.server);
        self.places.extend(other.places);
    }
}

/// Finds the handle of the pooled volume with this tag. The candidates are the volume name in `path` and the handle in kubelet's
/// `vol_data.json`. A candidate is only accepted if it hashes to the tag.
fn pooled_handle(path: &Path, tag: &Tag) -> Option<String> {
    let matches_tag = |handle: &String| names::tag(handle) == *tag;
    let by_path = kubelet::parse_path(path)
        .name
        .map(str::to_owned)
        .filter(matches_tag);
    by_path.or_else(|| kubelet::saved_handle(path).filter(matches_tag))
}
