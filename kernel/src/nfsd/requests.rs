//! Lists the requests that the NFS server is processing, with `NFSD_CMD_RPC_STATUS_GET` of the generic netlink family `nfsd`
//! (`linux/nfsd_netlink.h`, Linux 6.7).

use std::net::{IpAddr, Ipv6Addr};

use nix::errno::Errno;
use nix::sys::socket::SockProtocol;

use crate::error::SysError;
use crate::netlink::{self, HEADER, Socket, attribute, bytes_at, split_message};

const SUBJECT: &str = "NETLINK_GENERIC nfsd";

/// Constants of the control family, which looks up other families by name (`linux/genetlink.h`).
mod control {
    pub(super) const ID: u16 = 0x10;
    pub(super) const GET_FAMILY: u8 = 3;
    pub(super) const FAMILY_ID: u16 = 1;
    pub(super) const FAMILY_NAME: u16 = 2;
}

/// Constants of the `nfsd` family.
mod family {
    pub(super) const RPC_STATUS_GET: u8 = 1;
    pub(super) const XID: u16 = 1;
    pub(super) const SERVICE_TIME: u16 = 6;
    pub(super) const CLIENT_IPV4: u16 = 8;
    pub(super) const CLIENT_IPV6: u16 = 10;
}

/// The length of `struct genlmsghdr`, which begins the body of a message.
const GENERIC_HEADER: usize = 4;

/// A request that a thread of the server works on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The part of the client's address that every kernel reports correctly: see [`reliable_part`].
    client: IpAddr,
    /// The RPC transaction ID, chosen by the client. Together with the start time in `begun`, it identifies the request.
    xid: Vec<u8>,
    begun: Vec<u8>,
}

impl Request {
    /// Whether this client may have sent the request. Clients in the same IPv6 /64 cannot be distinguished.
    pub fn may_be_from(&self, client: IpAddr) -> bool {
        self.client == reliable_part(client)
    }
}

/// Zeroes the second half of an IPv6 address. Many kernels copy the client's address into a `struct sockaddr`, where only the first half
/// fits, and report unrelated memory as the second half (`struct nfsd_genl_rqstp`).
fn reliable_part(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V4(_) => client,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

/// How many replies a request has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replies {
    One,
    /// Any number, followed by `NLMSG_DONE`. We cannot rely on `NLM_F_MULTI`, because the `nfsd` family does not set it.
    Dump,
}

/// The requests that the server is processing; empty while it is stopped. `None` before Linux 6.7, which cannot report them.
pub fn requests() -> Result<Option<Vec<Request>>, SysError> {
    let failed = |call| move |errno| SysError::new(call, SUBJECT, errno);
    let mut socket = Socket::open(SockProtocol::NetlinkGeneric).map_err(failed("socket"))?;
    let mut name = Vec::new();
    push_attribute(&mut name, control::FAMILY_NAME, b"nfsd\0");
    let query = message(control::ID, 0, control::GET_FAMILY, &name);
    let found = match exchange(&mut socket, &query, Replies::One) {
        Err(Errno::ENOENT) => return Ok(None),
        outcome => outcome.map_err(failed("recv"))?,
    };
    let id = found.first().and_then(|reply| {
        let id = attribute(reply, control::FAMILY_ID)?;
        id.try_into().ok().map(u16::from_ne_bytes)
    });
    let id = id.ok_or_else(|| SysError::new("recv", SUBJECT, Errno::EBADMSG))?;
    let query = message(id, netlink::DUMP, family::RPC_STATUS_GET, &[]);
    match exchange(&mut socket, &query, Replies::Dump) {
        Ok(replies) => Ok(Some(replies.iter().filter_map(|r| parse(r)).collect())),
        Err(Errno::ENODEV) => Ok(Some(Vec::new())),
        Err(Errno::EOPNOTSUPP) => Ok(None),
        Err(errno) => Err(SysError::new("recv", SUBJECT, errno)),
    }
}

fn parse(attributes: &[u8]) -> Option<Request> {
    let client = match attribute(attributes, family::CLIENT_IPV4) {
        Some(address) => IpAddr::from(<[u8; 4]>::try_from(address).ok()?),
        None => {
            let address = attribute(attributes, family::CLIENT_IPV6)?;
            IpAddr::from(<[u8; 16]>::try_from(address).ok()?)
        }
    };
    Some(Request {
        client: reliable_part(client),
        xid: attribute(attributes, family::XID)?.to_vec(),
        begun: attribute(attributes, family::SERVICE_TIME)?.to_vec(),
    })
}

fn message(kind: u16, flags: u16, command: u8, attributes: &[u8]) -> Vec<u8> {
    let header = [command, 1, 0, 0]; // version 1 of the family
    netlink::request(kind, flags, &[&header[..], attributes].concat())
}

fn push_attribute(attributes: &mut Vec<u8>, kind: u16, value: &[u8]) {
    let length = (4 + value.len()) as u16;
    attributes.extend(length.to_ne_bytes());
    attributes.extend(kind.to_ne_bytes());
    attributes.extend(value);
    attributes.resize(attributes.len().next_multiple_of(4), 0);
}

/// Sends a netlink request, and returns the attributes of each reply.
fn exchange(socket: &mut Socket, request: &[u8], expected: Replies) -> Result<Vec<Vec<u8>>, Errno> {
    socket.send(request)?;
    let mut replies = Vec::new();
    loop {
        let datagram = match socket.receive() {
            Err(Errno::EINTR) => continue,
            datagram => datagram?,
        };
        if read_replies(datagram, expected, &mut replies)? {
            return Ok(replies);
        }
    }
}

/// Appends the replies in a datagram to `replies`. Returns whether this was the last datagram.
fn read_replies(
    mut datagram: &[u8],
    expected: Replies,
    replies: &mut Vec<Vec<u8>>,
) -> Result<bool, Errno> {
    while datagram.len() >= HEADER {
        let (kind, body, rest) = split_message(datagram).ok_or(Errno::EBADMSG)?;
        if matches!(kind, netlink::ERROR | netlink::DONE) {
            return match bytes_at(body, 0).map_or(0, i32::from_ne_bytes) {
                0 => Ok(true),
                code => Err(Errno::from_raw(code.saturating_neg())),
            };
        }
        replies.push(body.get(GENERIC_HEADER..).ok_or(Errno::EBADMSG)?.to_vec());
        if expected == Replies::One {
            return Ok(true);
        }
        datagram = rest;
    }
    Ok(false)
}

/// Parses a datagram for the fuzzer ([`crate::fuzz`]).
#[cfg(debug_assertions)]
pub(crate) fn fuzz(datagram: &[u8]) {
    let mut replies = Vec::new();
    let _ = read_replies(datagram, Replies::Dump, &mut replies);
    let bytes: usize = replies.iter().map(Vec::len).sum();
    assert!(bytes <= datagram.len());
    replies
        .iter()
        .filter_map(|reply| parse(reply))
        .for_each(drop);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attributes_for(kind: u16, address: &[u8]) -> Vec<u8> {
        let mut attributes = Vec::new();
        push_attribute(&mut attributes, family::XID, &[1, 2, 3, 4]);
        push_attribute(&mut attributes, 3, &[9]);
        push_attribute(&mut attributes, family::SERVICE_TIME, &[7; 8]);
        push_attribute(&mut attributes, kind, address);
        attributes
    }

    #[test]
    fn requests_of_both_address_families_are_read() {
        let client = |attributes: &[u8]| parse(attributes).map(|r| r.client.to_string());
        let ipv4 = attributes_for(family::CLIENT_IPV4, &[10, 77, 0, 20]);
        assert_eq!(client(&ipv4).as_deref(), Some("10.77.0.20"));
        let ipv6 = attributes_for(family::CLIENT_IPV6, &[0xfd; 16]);
        assert_eq!(client(&ipv6).as_deref(), Some("fdfd:fdfd:fdfd:fdfd::"));
        for length in 0..ipv4.len() {
            assert_eq!(client(&ipv4[..length]), None, "cut to {length} bytes");
        }
    }

    #[test]
    fn rule_04_a_request_over_ipv6_is_found_although_half_of_its_address_is_wrong() {
        let reported = |address: &str| {
            let address: Ipv6Addr = address.parse().unwrap();
            parse(&attributes_for(family::CLIENT_IPV6, &address.octets())).unwrap()
        };
        let request = reported("fd77::dead:beef");
        assert!(request.may_be_from("fd77::20".parse().unwrap()));
        assert!(!request.may_be_from("fd78::20".parse().unwrap()));
        assert_eq!(reported("fd77::1"), request, "the wrong half may change");
    }

    #[test]
    fn rule_04_all_replies_of_a_dump_are_read_although_none_says_that_more_follow() {
        let one = attributes_for(family::CLIENT_IPV4, &[10, 0, 0, 1]);
        let reply = message(0x20, 0, 1, &one);
        let end = |kind: u16, code: i32| {
            let mut end = message(kind, 0, 0, &[]);
            end[HEADER..HEADER + 4].copy_from_slice(&code.to_ne_bytes());
            end
        };
        let read = |datagram: &[u8], expected| {
            let mut replies = Vec::new();
            let is_last = read_replies(datagram, expected, &mut replies)?;
            Ok((is_last, replies.len()))
        };
        assert_eq!(read(&reply, Replies::One), Ok((true, 1)));
        assert_eq!(read(&reply.repeat(2), Replies::Dump), Ok((false, 2)));
        let whole = [reply.repeat(3), end(netlink::DONE, 0)].concat();
        assert_eq!(read(&whole, Replies::Dump), Ok((true, 3)));
        let refusal = end(netlink::ERROR, -2);
        assert_eq!(read(&refusal, Replies::One), Err(Errno::ENOENT));
        assert_eq!(read(&reply[..30], Replies::One), Err(Errno::EBADMSG));
    }
}
