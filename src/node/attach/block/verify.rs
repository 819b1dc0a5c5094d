//! Checks that a device is the right one (rule 3). A device that cannot be read is refused.

use std::fs::File;
use std::path::Path;

use zvolt_kernel::SysError;
use zvolt_kernel::block::{self, Access, DevId, SizeAndAccess};
use zvolt_kernel::nvme;
use zvolt_kernel::probe::{self, FsKind, Superblock};

use super::ExpectedDevice;
use crate::model::healing::HAS_ERRORS;
use crate::model::publish;
use crate::model::volume::FsType;
use crate::node::observe::{DeviceKind, any_live};
use crate::node::{Error, Node};

/// The reason for refusing to mount a dirty filesystem read-only. Without a journal replay, it may be inconsistent or
/// lack acknowledged writes (rule 5).
pub(crate) const NEEDS_REPLAY: &str = "its journal awaits a replay, which is a write: it was copied while it was \
    mounted, or its last node died; publish it once for writing, then read-only";

/// A device that passed the checks. We keep a descriptor of its device node, so that later steps use the same device.
#[derive(Debug)]
pub(crate) struct VerifiedDevice {
    pub(crate) id: DevId,
    pub(crate) node: block::Node,
    extent: SizeAndAccess,
    /// The filesystem on it; `None` for a raw block volume.
    pub(crate) superblock: Option<Superblock>,
    /// A raw device stays open, so that its number cannot go to another disk before its layer holds it.
    _open: Option<File>,
}

impl ExpectedDevice<'_> {
    /// Checks the device with this number. We look it up by number, because its name may have changed.
    pub(crate) fn verify(&self, node: &Node, id: DevId) -> Result<VerifiedDevice, Error> {
        let roots = &node.config.roots;
        let found = block::node(&roots.sys, &roots.dev, id)?;
        let file = found.open()?;
        let extent = extent(node, id)?;
        match self.device_kind {
            DeviceKind::Nvme => {
                self.check_namespace(node, &found.path, id)?;
                self.refuse_if(&found.path, self.access_problem(extent))?;
            }
            // A zvol's read-only flag is not checked here, because a later step sets it.
            DeviceKind::Zvol => self.check_zvol(&found.path, &file)?,
        }
        self.refuse_if(&found.path, self.size_problem(extent))?;
        let superblock = match self.target.content {
            publish::Content::Filesystem { .. } => Some(self.check_filesystem(&found.path, &file)?),
            publish::Content::Raw => {
                // Any content is fine. We only read to check that the device responds.
                probe::superblock(&file, &found.path).map_err(not_answering)?;
                None
            }
        };
        Ok(VerifiedDevice {
            id,
            node: found,
            extent,
            superblock,
            _open: superblock.is_none().then_some(file),
        })
    }

    fn check_namespace(&self, node: &Node, path: &Path, id: DevId) -> Result<(), Error> {
        let (sys, target) = (&node.config.roots.sys, self.target);
        let block = block::kernel_name(sys, id)?;
        let namespace = nvme::namespace(sys, &block)?;
        let subsystem = nvme::subsystem_of(sys, &block)?;
        let (Some(namespace), Some(subsystem)) = (namespace, subsystem) else {
            return Err(Error::unavailable(format!(
                "{} is gone again: call again",
                path.display()
            )));
        };
        if subsystem.nqn != target.nqn {
            return Err(self.refuse(path, &format!("it belongs to subsystem {}", subsystem.nqn)));
        }
        if namespace.uuid != Some(target.namespace_uuid) || namespace.nguid != Some(target.nguid) {
            return Err(self.refuse(
                path,
                &format!(
                    "its UUID is {:?} and its NGUID {:?}; expected {} and {:?}",
                    namespace.uuid, namespace.nguid, target.namespace_uuid, target.nguid
                ),
            ));
        }
        let controllers = node.devices.controllers_of_disk(subsystem, &block)?;
        if any_live(&controllers) {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "{}: no controller of {} is live",
            path.display(),
            target.nqn
        )))
    }

    fn check_zvol(&self, path: &Path, file: &File) -> Result<(), Error> {
        let dataset = block::zvol_name(file, path)?;
        if dataset == self.target.dataset {
            return Ok(());
        }
        Err(self.refuse(path, &format!("it is the zvol {dataset}")))
    }

    fn refuse_if(&self, path: &Path, problem: Option<String>) -> Result<(), Error> {
        problem.map_or(Ok(()), |problem| Err(self.refuse(path, &problem)))
    }

    fn size_problem(&self, found: SizeAndAccess) -> Option<String> {
        let (bytes, wanted) = (found.bytes, self.target.size_bytes);
        (bytes < wanted).then(|| format!("it has {bytes} bytes; expected {wanted}"))
    }

    /// Describes the problem if the device is writable but should be read-only, or the reverse. For a read-only volume, the device itself
    /// must refuse writes, not only the mount (rule 5).
    fn access_problem(&self, found: SizeAndAccess) -> Option<String> {
        match (found.access, self.target.read_only.is_set()) {
            (Access::ReadOnly, true) | (Access::ReadWrite, false) => None,
            (Access::ReadWrite, true) => Some(match self.device_kind {
                DeviceKind::Nvme => format!(
                    "it takes writes, though this node may only read it: the target has not set Namespace Write \
                     Protect; on {}, see the agent's log",
                    self.target.owner_node
                ),
                DeviceKind::Zvol => "it takes writes, though this node may only read it: unstage the volume, then stage \
                                  it again"
                    .into(),
            }),
            (Access::ReadOnly, false) => Some(match self.device_kind {
                DeviceKind::Nvme => format!(
                    "it refuses writes, though this node may write: the target still has Namespace Write Protect set; \
                     on {}, see the agent's log",
                    self.target.owner_node
                ),
                DeviceKind::Zvol => format!(
                    "it refuses writes, though this node may write: see zfs get readonly {}",
                    self.target.dataset
                ),
            }),
        }
    }

    /// Describes a problem that may go away if we wait: a wrong size or a wrong read-only flag.
    pub(crate) fn pending_problem(&self, node: &Node, id: DevId) -> Result<Option<String>, Error> {
        let found = extent(node, id)?;
        Ok(self
            .size_problem(found)
            .or_else(|| self.access_problem(found)))
    }

    /// Refuses a raw device whose read-only flag is wrong (rule 5). This also applies to zvols, because the stage has set
    /// their flag by now.
    pub(crate) fn check_access(&self, verified: &VerifiedDevice) -> Result<(), Error> {
        self.refuse_if(&verified.node.path, self.access_problem(verified.extent))
    }

    fn check_filesystem(&self, path: &Path, file: &File) -> Result<Superblock, Error> {
        let (fs_type, uuid) = self.expected_filesystem()?;
        let found = match probe::superblock(file, path).map_err(not_answering)? {
            probe::Content::Filesystem(superblock) => superblock,
            probe::Content::Zeros => {
                return Err(self.refuse(
                    path,
                    "it has no filesystem (all zeros), and a node never makes one",
                ));
            }
            probe::Content::Foreign(what) => {
                return Err(self.refuse(path, &format!("it holds {what}")));
            }
        };
        if found.kind != kind_of(fs_type) || found.uuid != uuid {
            return Err(self.refuse(
                path,
                &format!(
                    "it holds {} {}; expected {} {}",
                    found.kind.name(),
                    found.uuid,
                    fs_type.as_str(),
                    uuid
                ),
            ));
        }
        if found.has_errors {
            return Err(self.refuse(
                path,
                &format!("{HAS_ERRORS}: {}", super::how_it_is_repaired(self.volume)),
            ));
        }
        Ok(found)
    }

    pub(crate) fn expected_filesystem(&self) -> Result<(FsType, uuid::Uuid), Error> {
        match self.target.content {
            publish::Content::Filesystem { fs_type, uuid } => Ok((fs_type, uuid)),
            publish::Content::Raw => Err(Error::invalid("a raw device has no filesystem to mount")),
        }
    }

    pub(crate) fn refuse(&self, path: &Path, why: &str) -> Error {
        Error::failed_precondition(format!(
            "{} is not used as volume {}: {why}",
            path.display(),
            self.volume
        ))
    }
}

/// Turns a failed read into `Unavailable`. A failed read is the only sign that the device has lost the connection to its target.
fn not_answering(error: SysError) -> Error {
    Error::unavailable(format!("{error}: the device does not answer; call again"))
}

fn extent(node: &Node, id: DevId) -> Result<SizeAndAccess, Error> {
    let sys = &node.config.roots.sys;
    let name = block::kernel_name(sys, id)?;
    block::extent(sys, &name)?
        .ok_or_else(|| Error::unavailable(format!("/dev/{name} is gone again: call again")))
}

fn kind_of(fs_type: FsType) -> FsKind {
    match fs_type {
        FsType::Ext4 => FsKind::Ext4,
        FsType::Xfs => FsKind::Xfs,
    }
}
