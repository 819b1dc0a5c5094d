//! Talks to an NFS server through the kernel's client: mounts a volume, and asks whether a mount still works.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use zvolt_kernel::SysError;
use zvolt_kernel::error::Errno;
use zvolt_kernel::mount::{self, FsMount};
use zvolt_kernel::nfs;
use zvolt_kernel::nfsd::PORT;

use crate::model::names;
use crate::model::publish::SharedTarget;
use crate::node::attach::Stage;
use crate::node::paths::MountPoint;
use crate::node::{Error, ErrorKind, Node};
use crate::ops::bounded::bounded;
use crate::ops::turns::Turn;

/// How long the client of a server that does not answer holds up that of the next server.
const CLIENT_TURN: Duration = Duration::from_secs(1);
/// How many connections a node has to a storage host.
const CONNECTIONS: &str = "nconnect=4";

/// Mounts the volume on the staging path. The wait for the server ends at the deadline.
pub(super) fn mount(stage: &Stage<'_, SharedTarget>) -> Result<(), Error> {
    let (request, staging, deadline) = (stage.request, &stage.staging, stage.deadline);
    let SharedTarget { server, share, .. } = &request.target;
    let source = source_of(*server, &share.path());
    let mut options = own_options(*server);
    let version = version_options(request.target.has_tls).iter();
    options.extend(version.map(|option| (*option).to_owned()));
    if !request
        .mount_flags
        .iter()
        .any(|flag| flag.starts_with("nconnect="))
    {
        options.push(CONNECTIONS.to_owned());
    }
    options.extend(request.mount_flags.iter().cloned());
    let access = request.access;
    let _turn = identify_client(stage.node, server.ip(), request.target.has_tls, deadline)?;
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
    staging.make_directory()?;
    Ok(mount::attach(&tree, staging.parent.as_fd(), &staging.name)?)
}

/// Gives this node another identity towards each address of a server. Linux takes two addresses at which a server knows the same
/// client for one, and uses the connection to the first for both (`nfs41_walk_client_list`). A volume whose pool moves, with its
/// address, to another host would be asked for at the old one.
///
/// The kernel reads the identity when it makes a client. So the next client is not made before this one, unless its server does
/// not answer.
fn identify_client(
    node: &Node,
    server: IpAddr,
    has_tls: bool,
    deadline: Instant,
) -> Result<Option<Turn<'_>>, Error> {
    let roots = &node.config.roots;
    // A volume with TLS has a client of its own, and the kernel does not say which one it lists.
    if !has_tls && nfs::has_client(&roots.proc, server)? {
        return Ok(None);
    }
    let turn = node
        .new_clients
        .take(deadline.min(Instant::now() + CLIENT_TURN));
    let identity = names::host_id(&format!("{}:{server}", node.host.nqn));
    nfs::set_client_identifier(&roots.sys, &identity.to_string())?;
    Ok(Some(turn))
}

/// Asks the server whether this node still has the volume: `FailedPrecondition` when it does not.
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

/// The options by which the kernel finds the server. Requests wait for a server that is away.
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

/// Volumes with TLS have another version than the others. Linux takes two clients of one server with the same version for one, and
/// uses the connection of the first for both (`nfs41_walk_client_list`): without TLS, the server refuses the volume.
fn version_options(has_tls: bool) -> &'static [&'static str] {
    match has_tls {
        false => &["vers=4.2"],
        true => &["vers=4.1", "xprtsec=mtls"],
    }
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
            "the server refuses this node: is its address in nfsExportCIDRs, and has ControllerPublishVolume succeeded for it?"
                .to_owned(),
        ),
        Errno::ENODEV => (ErrorKind::Internal, "run: modprobe nfsv4".to_owned()),
        Errno::EINVAL if has_flags => (
            ErrorKind::InvalidArgument,
            "the kernel may not know a mount option".to_owned(),
        ),
        _ => (ErrorKind::Internal, "the kernel log has the reason (dmesg | grep -i nfs)".to_owned()),
    };
    Error::new(kind, format!("{error}; {meaning}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_address_has_brackets_only_in_the_source() {
        let server = "[fd77::10]:2049".parse().unwrap();
        assert_eq!(source_of(server, "/v.1"), "[fd77::10]:/v.1");
        assert_eq!(own_options(server)[..2], ["addr=fd77::10", "proto=tcp6"]);
    }
}
