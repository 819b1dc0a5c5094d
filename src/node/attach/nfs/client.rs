//! Mounts volumes with the kernel's NFS client, and checks whether an existing mount still works.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use zvolt_kernel::SysError;
use zvolt_kernel::error::Errno;
use zvolt_kernel::mount::{self, FsMount};
use zvolt_kernel::nfs;
use zvolt_kernel::nfsd::PORT;

use super::plan;
use crate::model::mount_options::NfsMount;
use crate::model::names;
use crate::model::publish::SharedTarget;
use crate::node::attach::{Stage, labels};
use crate::node::paths::MountPoint;
use crate::node::{Error, ErrorKind, Node};
use crate::ops::bounded::bounded;
use crate::ops::turns::Turn;

/// How long a mount waits for another mount to finish creating its NFS client. That one may be stuck on an unreachable server.
const CLIENT_TURN: Duration = Duration::from_secs(1);
/// The default number of TCP connections from a node to a storage host.
const CONNECTIONS: &str = "nconnect=4";

/// Mounts the volume on the staging path. The wait for the server ends at the deadline.
pub(super) fn mount(stage: &Stage<'_, SharedTarget>) -> Result<(), Error> {
    let (request, staging, deadline) = (stage.request, &stage.staging, stage.deadline);
    let SharedTarget { server, share, .. } = &request.target;
    let source = source_of(*server, &share.path());
    let wanted = plan::mount_options(request)?;
    let mut options = own_options(*server);
    options.push(format!("vers={}", wanted.version));
    options.extend(wanted.tls.map(|policy| format!("xprtsec={policy}")));
    if !wanted.options.iter().any(|o| o.starts_with("nconnect=")) {
        options.push(CONNECTIONS.to_owned());
    }
    options.extend(wanted.options.iter().cloned());
    labels::drop_if_unusable(stage.node, &mut options)?;
    let access = request.access;
    let _turn = identify_client(stage.node, server.ip(), &wanted, deadline)?;
    let mounted: Option<Result<OwnedFd, SysError>> = bounded("nfs-mount", deadline, move || {
        let share = FsMount {
            fs_type: "nfs4",
            source: Path::new(&source),
            access,
            options: &options,
        };
        mount::mount_detached(&share, String::new)
    })?;
    let tree = match mounted {
        Some(Ok(tree)) => tree,
        Some(Err(error)) => {
            return Err(explain(*server, &error, !request.mount_flags.is_empty()));
        }
        None => return Err(no_answer(&staging.path)),
    };
    avoid_local_io(&stage.node.config.roots.sys, server.ip());
    staging.make_directory()?;
    Ok(mount::attach(&tree, staging.parent.as_fd(), &staging.name)?)
}

/// With LOCALIO, a pod on the storage host would bypass the server and its fences. The agent turns that off too, but only some seconds after
/// the first mount has loaded the module.
fn avoid_local_io(sys: &Path, server: IpAddr) {
    let is_on_this_host = UdpSocket::bind((server, 0)).is_ok();
    if is_on_this_host && let Err(error) = nfs::turn_off_local_io(sys) {
        tracing::debug!(%error, "LOCALIO is left to the agent");
    }
}

/// Sets a separate NFS client identity for each server address. With a single identity, Linux detects that two addresses lead to the same
/// server, and uses the first connection for both (`nfs41_walk_client_list`). If a pool then moved to another host along with its address,
/// requests for its volumes would still go to the old host.
///
/// Connections with and without TLS must not be merged either, or the server would refuse the volumes that need TLS. Linux never merges
/// clients of different versions, which is why volumes with TLS use 4.1 by default and the others 4.2. Any other combination that mount
/// options ask for gets an identity of its own.
///
/// The identity is a global setting, which the kernel reads when it creates a client. The caller therefore holds the returned `Turn` until
/// its mount is done, and other mounts wait for up to `CLIENT_TURN`.
///
/// A mount whose client seems to exist does not wait, and leaves the identity alone while another mount has the turn. That one may still
/// be connecting, and would get the wrong identity. If the turn is free, we set the identity all the same, because the kernel's list of
/// clients shows neither their minor version nor TLS.
fn identify_client<'a>(
    node: &'a Node,
    server: IpAddr,
    wanted: &NfsMount,
    deadline: Instant,
) -> Result<Option<Turn<'a>>, Error> {
    let roots = &node.config.roots;
    let is_usual = wanted.has_usual_connection();
    let turn = match node.new_clients.try_take() {
        Some(turn) => turn,
        None if is_usual && wanted.tls.is_none() && nfs::has_client(&roots.proc, server)? => {
            return Ok(None);
        }
        None => node
            .new_clients
            .take(deadline.min(Instant::now() + CLIENT_TURN)),
    };
    let kind = match is_usual {
        true => String::new(),
        false => format!(" {} {}", wanted.version, wanted.tls.unwrap_or("none")),
    };
    let identity = names::host_id(&format!("{}:{server}{kind}", node.host.nqn));
    nfs::set_client_identifier(&roots.sys, &identity.to_string())?;
    Ok(Some(turn))
}

/// Asks the NFS server whether this node still has access to the volume. Returns `FailedPrecondition` if it does not.
pub(crate) fn ask_server(staging: &MountPoint, deadline: Instant) -> Result<(), Error> {
    let (parent, name) = (staging.parent.try_clone(), staging.name.clone());
    let parent = parent.map_err(|e| SysError::io("dup", &staging.path, &e))?;
    let answer = bounded("nfs-ask", deadline, move || {
        mount::ask_server_at(parent.as_fd(), &name)
    })?;
    match answer {
        Some(Ok(())) => Ok(()),
        Some(Err(error)) if error.errno == Errno::ESTALE => {
            Err(Error::failed_precondition(format!(
                "{error}; this node was fenced from the volume since it was mounted: stop the pods that use it, and stage \
                 it again"
            )))
        }
        Some(Err(error)) => Err(error.into()),
        None => Err(no_answer(&staging.path)),
    }
}

fn no_answer(path: &Path) -> Error {
    Error::deadline_exceeded(format!(
        "the NFS server of {} does not answer: is the storage host up and reachable?",
        path.display()
    ))
}

fn source_of(server: SocketAddr, path: &str) -> String {
    match server.ip() {
        IpAddr::V4(address) => format!("{address}:{path}"),
        IpAddr::V6(address) => format!("[{address}]:{path}"),
    }
}

/// The mount options that locate the server. With `hard`, requests wait while the server is unreachable.
fn own_options(server: SocketAddr) -> Vec<String> {
    let protocol = match server {
        SocketAddr::V4(_) => "tcp",
        SocketAddr::V6(_) => "tcp6",
    };
    let mut options = vec![
        format!("addr={}", server.ip()),
        format!("proto={protocol}"),
        "hard".to_owned(),
    ];
    if server.port() != PORT {
        options.push(format!("port={}", server.port()));
    }
    options
}

/// Explains the errno of a failed mount (`fs/nfs/nfs4client.c`, `fs/nfs/nfs4super.c`).
fn explain(server: SocketAddr, error: &SysError, has_flags: bool) -> Error {
    let (kind, meaning) = match error.errno {
        Errno::ECONNREFUSED => (
            ErrorKind::Unavailable,
            format!("nothing listens at {server}: is the agent running on the storage host?"),
        ),
        Errno::ETIMEDOUT | Errno::EHOSTUNREACH | Errno::ENETUNREACH => (
            ErrorKind::Unavailable,
            format!("{server} does not answer: check the network between this node and the storage host"),
        ),
        Errno::ENOENT | Errno::EACCES | Errno::EPERM | Errno::ESTALE => (
            ErrorKind::Unavailable,
            "the server refuses this node: is its address in nfsExportCIDRs, and has ControllerPublishVolume succeeded for it? \
             A closed host also needs this node's driver to be connected to its agent"
                .to_owned(),
        ),
        Errno::ENODEV => (ErrorKind::Internal, "run: modprobe nfsv4".to_owned()),
        Errno::EINVAL if has_flags => (
            ErrorKind::InvalidArgument,
            "the kernel may not know a mount option".to_owned(),
        ),
        _ => (ErrorKind::Internal, zvolt_kernel::kmsg::quote(&["NFS", "NFS4", "nfs", "RPC"])),
    };
    Error::new(kind, format!("{error}; {meaning}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_04_only_a_mount_from_this_host_turns_local_io_off() {
        let sys = tempfile::tempdir().unwrap();
        let setting = sys.path().join("module/nfs/parameters/localio_enabled");
        std::fs::create_dir_all(setting.parent().unwrap()).unwrap();
        std::fs::write(&setting, "Y").unwrap();
        for (server, expected) in [([192, 0, 2, 1], "Y"), ([127, 0, 0, 1], "N")] {
            avoid_local_io(sys.path(), server.into());
            assert_eq!(std::fs::read_to_string(&setting).unwrap(), expected);
        }
    }

    #[test]
    fn an_ipv6_address_has_brackets_only_in_the_source() {
        let server = "[fd77::10]:2049".parse().unwrap();
        assert_eq!(source_of(server, "/v.1"), "[fd77::10]:/v.1");
        assert_eq!(own_options(server)[..2], ["addr=fd77::10", "proto=tcp6"]);
    }
}
