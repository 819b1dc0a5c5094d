//! Tests whether packets of full size arrive: ICMP echo requests (RFC 792, RFC 4443) that no router
//! may fragment. Needs `CAP_NET_RAW`.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};

use crate::error::{SysError, errno_of};

/// Type, code, checksum, identifier and sequence number.
const HEADER_BYTES: usize = 8;
const SMALL_BYTES: usize = 64;
/// The largest size of an IP packet.
const PACKET_BYTES: usize = u16::MAX as usize;

/// Which of two echo requests, a small one and one that fills a packet, was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Echo {
    /// The large one. Also returned if a router reports by ICMP that the packet is too large, because TCP adapts to that.
    Whole,
    /// Only the small one: large packets are lost without an ICMP error.
    SmallOnly,
    /// Neither: the host is down, or does not answer echo requests.
    Nothing,
}

/// Sends both requests to an address and waits at most `timeout` for the replies. `mtu` is the size
/// of the large packet in bytes, with its IP header.
pub fn echo(to: IpAddr, scope_id: u32, mtu: u32, timeout: Duration) -> Result<Echo, SysError> {
    let failed = |call| move |e: io::Error| SysError::os(call, to, e);
    let socket = open(to)?;
    let mut address = SocketAddr::new(to, 0);
    if let SocketAddr::V6(v6) = &mut address {
        v6.set_scope_id(scope_id);
    }
    socket.connect(address).map_err(failed("connect"))?;
    let ip_header = if to.is_ipv4() { 20 } else { 40 };
    let full = (mtu as usize).min(PACKET_BYTES);
    let large = full.saturating_sub(ip_header).max(SMALL_BYTES + 1);
    for bytes in [SMALL_BYTES, large] {
        socket.send(&request(to, bytes)).map_err(failed("send"))?;
    }
    let end = Instant::now() + timeout;
    let mut answer = Echo::Nothing;
    let mut packet = vec![0; PACKET_BYTES];
    loop {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(answer);
        }
        socket
            .set_read_timeout(Some(left))
            .map_err(failed("setsockopt"))?;
        match socket.recv(&mut packet) {
            Ok(length) => match reply_length(to, &packet[..length]) {
                Some(bytes) if bytes == large => return Ok(Echo::Whole),
                Some(_) => answer = Echo::SmallOnly,
                None => {}
            },
            Err(e) => match errno_of(&e) {
                // A router has reported that the packet is too large. TCP adapts to that, so the path works.
                Errno::EMSGSIZE => return Ok(Echo::Whole),
                Errno::EAGAIN | Errno::EINTR => {}
                Errno::EHOSTUNREACH | Errno::ENETUNREACH | Errno::ECONNREFUSED => {
                    return Ok(answer);
                }
                _ => return Err(failed("recv")(e)),
            },
        }
    }
}

/// Opens a raw ICMP socket. It is wrapped in `UdpSocket` only for that type's send and receive methods. `IP_PMTUDISC_PROBE` makes the
/// kernel ignore its cached path MTU.
fn open(to: IpAddr) -> Result<UdpSocket, SysError> {
    let (family, protocol) = match to {
        IpAddr::V4(_) => (AddressFamily::Inet, SockProtocol::Icmp),
        IpAddr::V6(_) => (AddressFamily::Inet6, SockProtocol::IcmpV6),
    };
    let fd = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)
        .map_err(|errno| SysError::new("socket", "ICMP", errno))?;
    let set = match to {
        IpAddr::V4(_) => set_ip_mtu_discover(&fd, Ipv4PathMtuDiscovery::PROBE),
        IpAddr::V6(_) => set_ipv6_mtu_discover(&fd, Ipv6PathMtuDiscovery::PROBE),
    };
    set.map_err(|e| SysError::os("setsockopt", "IP_MTU_DISCOVER", e))?;
    Ok(fd.into())
}

/// The ICMP types of a request and of its reply.
fn types(to: IpAddr) -> (u8, u8) {
    if to.is_ipv4() { (8, 0) } else { (128, 129) }
}

/// The ICMP identifier, which distinguishes the requests of this process from those of others.
fn identifier() -> [u8; 2] {
    let [.., high, low] = std::process::id().to_be_bytes();
    [high, low]
}

fn request(to: IpAddr, bytes: usize) -> Vec<u8> {
    let mut message = vec![0; bytes];
    message[0] = types(to).0;
    message[4..6].copy_from_slice(&identifier());
    // The kernel computes the checksum of ICMPv6, which includes the addresses.
    if to.is_ipv4() {
        let sum = checksum(&message);
        message[2..4].copy_from_slice(&sum.to_be_bytes());
    }
    message
}

/// The Internet checksum (RFC 1071).
fn checksum(message: &[u8]) -> u16 {
    let words = message.chunks(2).map(|word| {
        let low = word.get(1).copied().unwrap_or(0);
        u64::from(u16::from_be_bytes([word[0], low]))
    });
    let mut sum: u64 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

/// The length of the request that a packet replies to; `None` when it is not a reply to a request
/// of this process.
fn reply_length(from: IpAddr, packet: &[u8]) -> Option<usize> {
    // An IPv4 raw socket delivers the IP header too. Its length is given in words of four bytes.
    let header = match from {
        IpAddr::V4(_) => usize::from(packet.first()? & 0xf) * 4,
        IpAddr::V6(_) => 0,
    };
    let message = packet.get(header..)?;
    let is_ours = message.len() >= HEADER_BYTES
        && message[0] == types(from).1
        && message[4..6] == identifier();
    is_ours.then_some(message.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const V4: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
    const V6: IpAddr = IpAddr::V6(std::net::Ipv6Addr::LOCALHOST);

    #[test]
    fn a_request_has_a_valid_checksum() {
        for bytes in [64, 65, 1480] {
            let message = request(V4, bytes);
            assert_eq!((message[0], message.len()), (8, bytes));
            assert_eq!(checksum(&message), 0);
        }
        assert_eq!(
            checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]),
            !0xddf2
        );
    }

    #[test]
    fn only_replies_to_requests_of_this_process_count() {
        let mut answer = request(V6, 100);
        assert_eq!(reply_length(V6, &answer), None, "a request is not a reply");
        answer[0] = 129;
        assert_eq!(reply_length(V6, &answer), Some(100));
        answer[0] = 0;
        let with_header = [&[0x45][..], &[0; 19], &answer].concat();
        assert_eq!(reply_length(V4, &with_header), Some(100));
        answer[5] ^= 1;
        assert_eq!(
            reply_length(V4, &[&[0x45][..], &[0; 19], &answer].concat()),
            None
        );
        for length in 0..28 {
            assert_eq!(reply_length(V4, &with_header[..length]), None);
        }
    }
}
