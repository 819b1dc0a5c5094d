//! The NVMe host: `/dev/nvme-fabrics` (`drivers/nvme/host/fabrics.c`) and its sysfs
//! (`drivers/nvme/host/sysfs.c`, `multipath.c`).
//!
//! The name of a device does not identify a namespace: `nvme3n2` is the second multipath head on
//! subsystem instance 3, whatever its namespace ID. So identifiers are always read from sysfs and
//! never parsed out of names. With native multipath, the head (`nvme3n2`, below its subsystem) is
//! the device to use. The paths (`nvme0c3n2`, below their controllers) are hidden and have no
//! device node.
//!
//! Needs `CAP_SYS_ADMIN` to connect, and the network namespace of the host, because the kernel
//! opens the sockets of a reconnect in the initial one. An interrupted connect leaves either
//! nothing or a controller, which the next connect reports as [`Error::AlreadyConnected`].

mod admin;
mod connect;
mod discovery;
mod feature;
pub mod flushes;
mod identify;
mod ioctl;
mod key_files;
mod paths;
mod queue;
mod state_file;
mod sysfs;
mod timeouts;

use std::net::{IpAddr, SocketAddr, SocketAddrV6};

use nix::net::if_::if_nametoindex;
use uuid::Uuid;

pub use connect::{connect, connect_duplicate, connect_once, default_queues, fewer_queues};
#[cfg(debug_assertions)]
pub(crate) use discovery::fuzz as fuzz_discovery;
pub use discovery::{DISCOVERY_NQN, Discovery};
pub use feature::{WriteProtect, set_write_protect, write_protect};
pub use identify::{active_namespaces, nguid_at_target};
pub use key_files::{HiddenControllers, hide_keys};
pub use paths::{NamespacePath, has_path, has_working_path, is_multipath, paths_of};
pub use queue::{bound_head, bound_heads, bound_paths, bound_requests};
pub use state_file::StateFile;
pub use sysfs::{
    controller, controllers, delete, delete_observed, host_identity, namespace, namespaces,
    namespaces_by_nqn, observe_again, rescan, reset_observed, subsystem_of, use_all_paths,
    use_one_path,
};
pub use timeouts::{PathTimeouts, set_timeout};

use crate::dhchap::DhchapKeys;
use crate::error::SysError;

/// The longest NQN that the host side of the kernel accepts. NVMe allows 223 bytes,
/// `nvmf_parse_options` one less.
pub const NQN_MAX_BYTES: usize = 222;

/// The identity that this machine presents to a target. The NQN and the ID must always be used as a pair: the kernel rejects a host ID that
/// is in use with another host NQN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostIdentity {
    /// Host NQN, at most [`NQN_MAX_BYTES`].
    pub nqn: String,
    /// Host ID.
    pub id: Uuid,
    /// How the host proves who it is; `None` for a target that does not ask for it.
    pub credentials: Option<Credentials>,
}

/// How a host authenticates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credentials {
    /// By in-band authentication with these keys.
    Dhchap(DhchapKeys),
    /// By TLS with the key in [`crate::keyring`].
    Tls,
    /// By in-band authentication inside TLS. The number is the serial of the TLS key; without it, the kernel looks the key up by the NQNs.
    DhchapInTls(DhchapKeys, Option<i32>),
}

impl Credentials {
    /// The keys for in-band authentication.
    pub fn dhchap(&self) -> Option<&DhchapKeys> {
        match self {
            Self::Dhchap(keys) | Self::DhchapInTls(keys, _) => Some(keys),
            Self::Tls => None,
        }
    }
}

/// Transport and address of a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transport {
    /// NVMe/TCP to this portal.
    Tcp {
        /// Address and port of the portal. A link-local one needs `host_iface` or a scope ID,
        /// which goes into `traddr` as `%<ifname>` or `%<index>`.
        portal: SocketAddr,
        /// Local address to use (`host_traddr`).
        host_traddr: Option<IpAddr>,
        /// Local interface to use (`host_iface`).
        host_iface: Option<String>,
    },
    /// The target of this machine (nvme-loop). It never reconnects, so neither `ctrl_loss_tmo` nor
    /// `reconnect_delay` may be set.
    Loop {
        /// The ID of the target port. [`crate::nvmet`] also makes it the address of the port.
        port: u16,
    },
}

/// The options of a connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectOptions {
    /// Transport and address.
    pub transport: Transport,
    /// Subsystem NQN.
    pub subsystem_nqn: String,
    /// Identity of this host.
    pub host: HostIdentity,
    /// Number of I/O queues; `None` for the default of the kernel, one for each CPU.
    pub nr_io_queues: Option<u32>,
    /// Queue depth, 16 to 1,024; `None` for the default of the kernel, 128.
    pub queue_size: Option<u32>,
    /// Seconds until a lost controller is removed, -1 for never; `None` for the default of the
    /// kernel, 600.
    pub ctrl_loss_tmo: Option<i32>,
    /// Seconds between attempts to reconnect, at least 1; `None` for the default of the kernel, 10.
    pub reconnect_delay: Option<u32>,
    /// Seconds until queued I/O of a lost controller fails, -1 for never; `None` for the default of
    /// the kernel, never.
    pub fast_io_fail_tmo: Option<i32>,
    /// Keep-alive time-out in seconds, at least 1; `None` for the default of the kernel, 5.
    pub keep_alive_tmo: Option<u32>,
}

/// The reply of the kernel to a connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connected {
    /// Instance of the controller, as in `nvme<instance>`.
    pub instance: u32,
    /// Controller ID, chosen by the target.
    pub cntlid: u32,
}

/// Why a connect or a look-up failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A system call failed.
    #[error(transparent)]
    Sys(#[from] SysError),
    /// An option cannot be written into the connect line (a comma, a newline, too long, empty).
    #[error("{option}={value:?} cannot go into a connect line: {why}")]
    BadOption {
        /// The kernel's name of the option.
        option: &'static str,
        /// The value.
        value: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// A controller with this subsystem, host and address exists already (`EALREADY`).
    #[error("already connected to {nqn}")]
    AlreadyConnected {
        /// Subsystem NQN.
        nqn: String,
    },
    /// The reply of the kernel is not `instance=…,cntlid=…`.
    #[error("/dev/nvme-fabrics answered {reply:?}: expected instance=N,cntlid=N")]
    BadReply {
        /// The reply.
        reply: String,
    },
}

/// A controller as sysfs shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Controller {
    /// Kernel name, `nvme3`.
    pub name: String,
    /// `live`, `connecting`, `resetting`, `deleting`, `dead`, …
    pub state: String,
    /// `tcp`, `loop`, …
    pub transport: String,
    /// Address in the format of the kernel, `traddr=…,trsvcid=…,src_addr=…`; empty for loop.
    pub address: String,
    /// Subsystem NQN; empty until the controller has identified itself.
    pub subsystem_nqn: String,
    /// Host NQN of the connect; empty for a controller that is not a fabrics one (PCIe).
    pub host_nqn: String,
}

impl Controller {
    /// The portal that it is connected to; `None` for a transport without one.
    pub fn portal(&self) -> Option<SocketAddr> {
        portal(&self.address)
    }
}

/// Parses the portal from a controller's address, `traddr=…,trsvcid=…,…` (`nvmf_get_address`, `drivers/nvme/host/fabrics.c`). A link-local
/// address is followed by `%` and the interface name or index that was passed to the connect. `None` when no interface has that name.
pub fn portal(address: &str) -> Option<SocketAddr> {
    let value = |option| value_of(address, option);
    let (ip, port) = (value("traddr")?, value("trsvcid")?.parse().ok()?);
    let Some((ip, interface)) = ip.split_once('%') else {
        return Some(SocketAddr::new(ip.parse().ok()?, port));
    };
    let index = interface.parse().ok();
    let scope_id = index.or_else(|| if_nametoindex(interface).ok())?;
    Some(SocketAddrV6::new(ip.parse().ok()?, port, 0, scope_id).into())
}

/// The value of the first `key` in a list of `key=value` pairs, separated by commas.
fn value_of<'a>(list: &'a str, key: &str) -> Option<&'a str> {
    let mut pairs = list.split(',').filter_map(|pair| pair.split_once('='));
    Some(pairs.find(|(name, _)| *name == key)?.1)
}

/// A namespace as sysfs shows it, with its usable block device: the multipath head if there is one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namespace {
    /// Kernel name of the block device, `nvme0n1`.
    pub block: String,
    /// UUID, when the namespace has one.
    pub uuid: Option<Uuid>,
    /// NGUID, when the namespace has one; all zeros count as none.
    pub nguid: Option<[u8; 16]>,
    /// Namespace ID.
    pub nsid: u32,
}

/// The subsystem that a block device belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subsystem {
    /// NQN.
    pub nqn: String,
    /// Kernel names of its controllers.
    pub controllers: Vec<String>,
}
