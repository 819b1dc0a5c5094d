//! IP addresses and routes of this machine. This file checks whether a server can listen on an address,
//! and reports changes of addresses (`NETLINK_ROUTE`, rtnetlink(7), groups `RTNLGRP_IPV4_IFADDR` and
//! `RTNLGRP_IPV6_IFADDR`).
//!
//! The kernel's NVMe target can only listen on an address that is assigned to an interface. We test
//! that with `bind`, as the target does, which takes local routes, duplicate address detection and
//! `ip_nonlocal_bind` into account. The netlink socket only tells us when to try `bind` again. This
//! must run in the host's network namespace, and needs no capability.
//!
//! `blackhole` drops the target's packets from an address until its exports are ready. `route` looks up
//! the route to an address, and `echo` tests whether large packets arrive. [`OwnAddress`] is a floating
//! IP address that moves between machines. [`connections()`] lists TCP connections.

mod blackhole;
pub(crate) mod connections;
mod dump;
mod echo;
mod ffi;
mod own_address;
mod route;
mod rtnl;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::pin::Pin;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use rtnetlink::MulticastGroup::{Ipv4Ifaddr, Ipv6Ifaddr};
use rtnetlink::new_multicast_connection;
use rtnetlink::packet_core::NetlinkPayload;
use tokio::runtime::Runtime;
use tokio_stream::{Stream, StreamExt};

pub use self::blackhole::{blackhole, is_blackholed, unblackhole};
pub use self::connections::{Connection, SocketId, connections, connections_at, connections_to};
pub use self::echo::{Echo, echo};
pub use self::own_address::OwnAddress;
pub use self::route::{Route, route};
use self::rtnl::{SUBJECT, runtime, socket_error};
use crate::error::{SysError, errno_of};

/// Whether a server could listen on `address`. The port is ignored.
pub fn can_listen(address: SocketAddr) -> Result<bool, SysError> {
    let mut probe = address;
    probe.set_port(0);
    match UdpSocket::bind(probe) {
        Ok(_) => Ok(true),
        Err(e) => match errno_of(&e) {
            // ENODEV: the interface of a link-local address does not exist. EAFNOSUPPORT: IPv6 is
            // disabled.
            Errno::EADDRNOTAVAIL | Errno::ENODEV | Errno::EAFNOSUPPORT => Ok(false),
            errno => Err(SysError::new("bind", address, errno)),
        },
    }
}

/// The addresses that this machine can use as the source of a connection. Skips loopback and link-local addresses. Also skips interfaces
/// that are down, because kube-proxy assigns the addresses of all services to such an interface.
pub fn source_addresses() -> Result<Vec<IpAddr>, SysError> {
    let listed = getifaddrs().map_err(|errno| SysError::new("getifaddrs", SUBJECT, errno))?;
    let up = listed.filter(|entry| entry.flags.contains(InterfaceFlags::IFF_UP));
    let addresses = up.filter_map(|entry| {
        let address = entry.address?;
        let v4 = address.as_sockaddr_in().map(|a| a.ip());
        let v6 = address.as_sockaddr_in6().map(|a| a.ip());
        let v4 = v4.filter(|ip| !ip.is_link_local()).map(IpAddr::from);
        v4.or(v6
            .filter(|ip| !ip.is_unicast_link_local())
            .map(IpAddr::from))
    });
    Ok(addresses.filter(|ip| !ip.is_loopback()).collect())
}

/// A notification about the addresses of this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressEvent {
    /// The address was added to an interface, or has passed duplicate address detection.
    Appeared(IpAddr),
    /// An address was removed.
    Removed,
    /// The kernel dropped notifications (`ENOBUFS`): any address may have appeared.
    Overrun,
}

/// Subscribes to notifications of new and removed addresses, on the caller's Tokio runtime.
pub fn address_events() -> Result<impl Stream<Item = AddressEvent> + Send + Unpin, SysError> {
    let (connection, _, messages) =
        new_multicast_connection(&[Ipv4Ifaddr, Ipv6Ifaddr]).map_err(socket_error)?;
    tokio::spawn(connection);
    // An error is the last item, after the socket has failed.
    let messages = messages.map_while(Result::ok);
    // Other processes can send to the socket too, so accept only the kernel, whose port number is 0.
    let from_kernel = messages.filter(|(_, sender)| sender.port_number() == 0);
    Ok(from_kernel.filter_map(|(message, _)| event_of(&message.payload)))
}

/// The blocking form of [`address_events`]. Open it *before* the first [`can_listen`]:
/// otherwise an address that appears in between is missed.
pub struct AddressEvents {
    runtime: Runtime,
    events: Pin<Box<dyn Stream<Item = AddressEvent> + Send>>,
}

impl AddressEvents {
    /// Subscribes to the notifications.
    pub fn open() -> Result<Self, SysError> {
        let runtime = runtime()?;
        let entered = runtime.enter();
        let events = address_events()?;
        drop(entered);
        Ok(Self {
            runtime,
            events: Box::pin(events),
        })
    }

    /// Waits for the next notification.
    pub fn recv(&mut self) -> Result<AddressEvent, SysError> {
        let event = self.runtime.block_on(self.events.next());
        event.ok_or_else(|| SysError::new("recvmsg", SUBJECT, Errno::EIO))
    }
}

fn event_of(payload: &NetlinkPayload<RouteNetlinkMessage>) -> Option<AddressEvent> {
    match payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewAddress(message)) => {
            address_in(message).map(AddressEvent::Appeared)
        }
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelAddress(_)) => {
            Some(AddressEvent::Removed)
        }
        NetlinkPayload::Overrun(_) => Some(AddressEvent::Overrun),
        _ => None,
    }
}

/// The local address in a message: `IFA_LOCAL` if it is present, and otherwise `IFA_ADDRESS`. IPv6 addresses have no `IFA_LOCAL`, except on
/// tunnels.
fn address_in(message: &AddressMessage) -> Option<IpAddr> {
    let attributes = message.attributes.iter();
    let local = attributes.clone().find_map(|attribute| match attribute {
        AddressAttribute::Local(address) => Some(*address),
        _ => None,
    });
    local.or_else(|| {
        attributes.clone().find_map(|attribute| match attribute {
            AddressAttribute::Address(address) => Some(*address),
            _ => None,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_addresses_are_reported_and_the_local_one_is_preferred_to_the_peer() {
        let (here, peer): (IpAddr, IpAddr) =
            ("192.0.2.9".parse().unwrap(), "192.0.2.1".parse().unwrap());
        // As the kernel reports `ip address add 192.0.2.9/32 peer 192.0.2.1 dev lo`.
        let mut message = AddressMessage::default();
        message.attributes = vec![
            AddressAttribute::Address(peer),
            AddressAttribute::Local(here),
        ];
        let event = |message| event_of(&NetlinkPayload::InnerMessage(message));
        let new = event(RouteNetlinkMessage::NewAddress(message.clone()));
        assert_eq!(new, Some(AddressEvent::Appeared(here)));
        assert_eq!(
            event(RouteNetlinkMessage::DelAddress(message.clone())),
            Some(AddressEvent::Removed)
        );
        // Without a peer, as with most IPv6 addresses, there is no IFA_LOCAL.
        message.attributes.pop();
        let without_local = event(RouteNetlinkMessage::NewAddress(message));
        assert_eq!(without_local, Some(AddressEvent::Appeared(peer)));
    }

    #[test]
    fn an_address_that_no_interface_has_cannot_be_listened_on() {
        for (address, is_local) in [
            ("127.0.0.1:4420", true),
            ("127.9.9.9:4420", true),
            ("0.0.0.0:4420", true),
            // Reserved for documentation (RFC 5737, RFC 3849).
            ("192.0.2.77:4420", false),
            ("[2001:db8::77]:4420", false),
            // There is no such interface.
            ("[fe80::1%4294967]:4420", false),
        ] {
            let address: SocketAddr = address.parse().unwrap();
            assert_eq!(can_listen(address).unwrap(), is_local, "{address}");
        }
    }
}
