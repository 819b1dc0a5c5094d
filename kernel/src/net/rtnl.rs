//! Requests to the routing interface of the kernel (`NETLINK_ROUTE`, rtnetlink(7)).

use std::io;
use std::pin::pin;

use netlink_packet_route::link::LinkAttribute;
use nix::errno::Errno;
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::{Error, Handle, new_connection};
use tokio::runtime::{Builder, Runtime};
use tokio_stream::StreamExt;

use crate::error::SysError;

/// The subject of system call errors.
pub(super) const SUBJECT: &str = "NETLINK_ROUTE";

/// Makes requests, and waits for the replies. The kernel replies at once. Must not be called from
/// an asynchronous task.
pub(super) fn request<T>(
    message_type: &str,
    requests: impl AsyncFnOnce(Handle) -> Result<T, Error>,
) -> Result<T, SysError> {
    runtime()?.block_on(async {
        let (connection, handle, _) = new_connection().map_err(socket_error)?;
        tokio::spawn(connection);
        let subject = format!("{SUBJECT} {message_type}");
        requests(handle)
            .await
            .map_err(|error| SysError::new("sendmsg", subject, errno_of(&error)))
    })
}

/// The attributes of the interface with this index; none if the kernel returns no interface.
pub(super) fn link_attributes(index: u32) -> Result<Vec<LinkAttribute>, SysError> {
    let link = request("RTM_GETLINK", async |handle| {
        let links = handle.link().dump().match_ifindex(index).execute();
        pin!(links).next().await.transpose()
    })?;
    Ok(link.map(|link| link.attributes).unwrap_or_default())
}

/// A runtime for the calling thread. The crate `rtnetlink` is asynchronous, and its callers are not.
pub(super) fn runtime() -> Result<Runtime, SysError> {
    let runtime = Builder::new_current_thread().enable_io().build();
    runtime.map_err(|error| SysError::os("epoll_create1", SUBJECT, error))
}

/// The error for a socket that could not be opened. The crate `rtnetlink` has wrapped the kernel's error twice.
pub(super) fn socket_error(error: io::Error) -> SysError {
    let error = match error.downcast() {
        Ok(NetlinkProtoError::SocketIo(error)) | Err(error) => error,
        Ok(other) => io::Error::other(other),
    };
    SysError::os("socket", SUBJECT, error)
}

/// The errno with which the kernel rejected a request, such as `ENETUNREACH` for a missing route. `EBADMSG` for any other error.
fn errno_of(error: &Error) -> Errno {
    match error {
        Error::NetlinkError(reply) => Errno::from_raw(-reply.code),
        _ => Errno::EBADMSG,
    }
}
