//! Requests to the routing interface of the kernel (`NETLINK_ROUTE`, rtnetlink(7)).

use std::pin::pin;
use std::time::{Duration, Instant};

use netlink_packet_route::link::LinkAttribute;
use nix::errno::Errno;
use rtnetlink::{Error, Handle, new_connection};
use tokio::runtime::{Builder, Runtime};
use tokio_stream::StreamExt;

use crate::error::SysError;

/// The subject of system call errors.
pub(super) const SUBJECT: &str = "NETLINK_ROUTE";

/// How long we ask again for a list that keeps changing while the kernel sends it (`NLM_F_DUMP_INTR`).
const DUMP_LIMIT: Duration = Duration::from_secs(5);

/// Makes a request, and waits for the reply. The kernel replies at once. Must not be called from
/// an asynchronous task.
pub(super) fn request<T>(
    message_type: &str,
    ask: impl AsyncFn(Handle) -> Result<T, Error>,
) -> Result<T, SysError> {
    let deadline = Instant::now() + DUMP_LIMIT;
    loop {
        // A new socket for each try, because the last one is still in the middle of its list. It is closed with the runtime.
        let runtime = runtime()?;
        let _entered = runtime.enter();
        let (connection, handle, _) =
            new_connection().map_err(|e| SysError::os("socket", SUBJECT, e))?;
        tokio::spawn(connection);
        match runtime.block_on(ask(handle)) {
            Ok(reply) => return Ok(reply),
            Err(Error::IncompleteDump) if Instant::now() < deadline => {}
            Err(error) => {
                let subject = format!("{SUBJECT} {message_type}");
                return Err(SysError::new("sendmsg", subject, errno_of(&error)));
            }
        }
    }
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

/// The errno with which the kernel rejected a request, such as `ENETUNREACH` for a missing route. `EAGAIN` for a list that kept
/// changing, and `EBADMSG` for any other error.
fn errno_of(error: &Error) -> Errno {
    match error {
        Error::NetlinkError(reply) => Errno::from_raw(-reply.code),
        Error::IncompleteDump => Errno::EAGAIN,
        _ => Errno::EBADMSG,
    }
}
