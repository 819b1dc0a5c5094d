//! Searches in the kernel's lists of addresses and rules (rtnetlink(7), `NLM_F_DUMP`).
//!
//! A long list comes in several parts. If it changes in between, an entry at the edge of a part may be missing. For addresses, the
//! kernel then sets `NLM_F_DUMP_INTR`, which makes the requests of the crate `rtnetlink` fail. While kube-proxy is adding thousands of
//! addresses, they fail every time. So we read the replies ourselves.

use libc::NETLINK_ROUTE;
use netlink_packet_route::RouteNetlinkMessage;
use nix::errno::Errno;
use rtnetlink::packet_core::{
    NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::proto::{NetlinkProtoError, new_connection};
use rtnetlink::sys::SocketAddr;
use tokio_stream::StreamExt;

use super::rtnl::{SUBJECT, runtime};
use crate::error::SysError;

/// How often we read a list that keeps changing, before we conclude that an entry is not in it.
const READINGS: usize = 5;

enum Reading<T> {
    Found(T),
    Absent,
    /// The entry was not seen, but the list changed.
    Unsure,
}

/// What `pick` gives for the first entry that it accepts. Must not be called from an asynchronous task.
pub(super) fn find<T>(
    message_type: &str,
    request: &RouteNetlinkMessage,
    pick: impl Fn(RouteNetlinkMessage) -> Option<T>,
) -> Result<Option<T>, SysError> {
    let runtime = runtime()?;
    for _ in 0..READINGS {
        match runtime.block_on(read(message_type, request.clone(), &pick))? {
            Reading::Found(entry) => return Ok(Some(entry)),
            Reading::Absent => break,
            Reading::Unsure => {}
        }
    }
    Ok(None)
}

async fn read<T>(
    message_type: &str,
    request: RouteNetlinkMessage,
    pick: impl Fn(RouteNetlinkMessage) -> Option<T>,
) -> Result<Reading<T>, SysError> {
    let subject = format!("{SUBJECT} {message_type}");
    let rejected = |code: i32| SysError::new("sendmsg", &subject, Errno::from_raw(-code));
    let failed = |call, error| match error {
        NetlinkProtoError::SocketIo(error) => SysError::os(call, &subject, error),
        _ => SysError::new(call, &subject, Errno::EBADMSG),
    };
    let (connection, handle, _) = new_connection(NETLINK_ROUTE).map_err(|e| failed("socket", e))?;
    tokio::spawn(connection);
    let mut request = NetlinkMessage::from(request);
    request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    let replies = handle.request(request, SocketAddr::new(0, 0));
    let mut replies = replies.map_err(|e| failed("sendmsg", e))?;
    let mut reading = Reading::Absent;
    while let Some(reply) = replies.next().await {
        let (header, payload) = match reply {
            Ok(reply) => reply.into_parts(),
            // Other software may give its entries names that are not UTF-8.
            Err(NetlinkProtoError::MalformedMessage { header, .. }) => {
                (header, NetlinkPayload::Noop)
            }
            Err(error) => return Err(failed("recvmsg", error)),
        };
        if header.flags & NLM_F_DUMP_INTR != 0 {
            reading = Reading::Unsure;
        }
        match payload {
            NetlinkPayload::InnerMessage(entry) => {
                if let Some(found) = pick(entry) {
                    return Ok(Reading::Found(found));
                }
            }
            NetlinkPayload::Error(error) => return Err(rejected(error.code)),
            NetlinkPayload::Done(done) if let Some(code @ ..0) = done.code => {
                return Err(rejected(code));
            }
            _ => {}
        }
    }
    Ok(reading)
}
