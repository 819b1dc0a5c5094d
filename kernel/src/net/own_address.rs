//! Floating IP addresses, which belong to a service and move between machines. This module adds such an address to an interface, announces
//! it on the network, and removes it (rtnetlink(7) `RTM_NEWADDR` and `RTM_DELADDR`). Needs `CAP_NET_ADMIN` and `CAP_NET_RAW`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6, UdpSocket};
use std::os::fd::OwnedFd;
use std::str::FromStr;

use netlink_packet_route::RouteNetlinkMessage::{GetAddress, NewAddress};
use netlink_packet_route::address::{AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::LinkAttribute;
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, SockaddrIn6, bind, socket,
};
use rustix::net::sockopt::set_ipv6_multicast_hops;

use super::ffi::send_frame;
use super::rtnl::{link_attributes, request};
use super::{address_in, dump};
use crate::error::SysError;

/// A floating IP address with its prefix length.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnAddress {
    /// The address.
    pub ip: IpAddr,
    /// The length of the network's prefix, in bits.
    pub prefix: u8,
    /// The interface to add it to. `None` picks an interface that already has an address in the same network.
    pub interface: Option<String>,
}

impl FromStr for OwnAddress {
    type Err = &'static str;

    /// Parses `ADDRESS/PREFIX` or `ADDRESS/PREFIX@INTERFACE`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected an address with its network, such as 10.0.0.50/24, and perhaps an interface: \
                                10.0.0.50/24@eth1";
        let (network, interface) = match text.split_once('@') {
            Some((_, "")) => return Err(EXPECTED),
            Some((network, interface)) => (network, Some(interface.to_owned())),
            None => (text, None),
        };
        let (ip, prefix) = network.split_once('/').ok_or(EXPECTED)?;
        let ip: IpAddr = ip.parse().map_err(|_| EXPECTED)?;
        let prefix = prefix.parse().map_err(|_| EXPECTED)?;
        let bits = if ip.is_ipv4() { 32 } else { 128 };
        if !(1..=bits).contains(&prefix) || ip.is_unspecified() || ip.is_multicast() {
            return Err(EXPECTED);
        }
        Ok(Self {
            ip,
            prefix,
            interface,
        })
    }
}

impl fmt::Display for OwnAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)?;
        match &self.interface {
            Some(interface) => write!(f, "@{interface}"),
            None => Ok(()),
        }
    }
}

impl OwnAddress {
    /// Adds the address to its interface, unless it is already assigned to any interface. It is usable at once, because we disable
    /// duplicate address detection.
    pub fn add(&self) -> Result<(), SysError> {
        if self.is_here()? {
            return Ok(());
        }
        let index = self.find_interface()?;
        request("RTM_NEWADDR", async |handle| {
            let mut addition = handle.address().add_ip(index, self.ip, self.prefix);
            addition.message_mut().header.flags |= AddressHeaderFlags::NoDad;
            addition.execute().await
        })
        .map_err(|error| error.with_detail(self.to_string()))
    }

    /// Checks that there is an interface to add the address to. Changes nothing.
    pub fn check_interface(&self) -> Result<(), SysError> {
        self.find_interface().map(drop)
    }

    /// Removes the address from this machine. Returns whether it was assigned.
    pub fn remove(&self) -> Result<bool, SysError> {
        let Some(own) = self.find_here()? else {
            return Ok(false);
        };
        request("RTM_DELADDR", async |handle| {
            handle.address().del(own).execute().await
        })
        .map_err(|error| error.with_detail(self.to_string()))?;
        Ok(true)
    }

    /// Whether an interface of this machine has the address.
    pub fn is_here(&self) -> Result<bool, SysError> {
        Ok(self.find_here()?.is_some())
    }

    /// The kernel's entry for the address, if it is assigned to an interface.
    fn find_here(&self) -> Result<Option<AddressMessage>, SysError> {
        self.find_entry(|ip| ip == self.ip)
    }

    /// The kernel's entry for the first address of the same family that matches.
    fn find_entry(
        &self,
        matches: impl Fn(IpAddr) -> bool,
    ) -> Result<Option<AddressMessage>, SysError> {
        let mut family = AddressMessage::default();
        family.header.family = self.ip.into();
        dump::find("RTM_GETADDR", &GetAddress(family), |entry| match entry {
            NewAddress(entry) if address_in(&entry).is_some_and(&matches) => Some(entry),
            _ => None,
        })
    }

    /// Tells the other machines on the network that the address has moved here, with an ARP announcement (RFC 5227) or an unsolicited
    /// neighbour advertisement (RFC 4861). Without this, they keep sending to the previous machine for some seconds.
    pub fn announce(&self) -> Result<(), SysError> {
        let gone = || SysError::new("recvmsg", self, Errno::EADDRNOTAVAIL);
        let index = self.find_here()?.ok_or_else(gone)?.header.index;
        let hardware = hardware_address(index)?;
        match self.ip {
            IpAddr::V4(ip) => announce_v4(ip, index, hardware),
            IpAddr::V6(ip) => announce_v6(ip, index, hardware),
        }
    }

    /// The index of the interface to add the address to.
    fn find_interface(&self) -> Result<u32, SysError> {
        if let Some(name) = &self.interface {
            return if_nametoindex(name.as_str())
                .map_err(|errno| SysError::new("if_nametoindex", name, errno));
        }
        let in_same_network =
            self.find_entry(|other| is_same_network(other, self.ip, self.prefix))?;
        in_same_network.map(|a| a.header.index).ok_or_else(|| {
            SysError::new("recvmsg", self, Errno::ENODEV).with_detail(
                "no interface of this machine has an address in this network: name one, as in 10.0.0.50/24@eth1",
            )
        })
    }
}

fn is_same_network(one: IpAddr, other: IpAddr, prefix: u8) -> bool {
    let bits = |ip: IpAddr| match ip {
        IpAddr::V4(v4) => (u128::from(v4.to_bits()) << 96, true),
        IpAddr::V6(v6) => (v6.to_bits(), false),
    };
    let ((one, one_is_v4), (other, other_is_v4)) = (bits(one), bits(other));
    one_is_v4 == other_is_v4 && (one ^ other).leading_zeros() >= u32::from(prefix)
}

/// The MAC address of an interface; zeros if it has none, like the loopback interface.
fn hardware_address(index: u32) -> Result<[u8; 6], SysError> {
    let attributes = link_attributes(index)?.into_iter();
    let mut addresses = attributes.filter_map(|attribute| match attribute {
        LinkAttribute::Address(address) => address.try_into().ok(),
        _ => None,
    });
    Ok(addresses.next().unwrap_or_default())
}

fn announce_v4(ip: Ipv4Addr, index: u32, hardware: [u8; 6]) -> Result<(), SysError> {
    let failed = |call| move |errno| SysError::new(call, ip, errno);
    let socket = socket(
        AddressFamily::Packet,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        None,
    )
    .map_err(failed("socket"))?;
    // Send both: some machines update their ARP cache on requests, and others on replies.
    for operation in [ARP_REQUEST, ARP_REPLY] {
        let packet = arp(operation, ip, hardware);
        send_frame(&socket, index, ETHERTYPE_ARP, &packet).map_err(failed("sendto"))?;
    }
    Ok(())
}

const ETHERTYPE_ARP: u16 = 0x0806;
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;

/// An ARP packet (RFC 826) in which the sender is also the target.
fn arp(operation: u8, ip: Ipv4Addr, hardware: [u8; 6]) -> Vec<u8> {
    // Ethernet, IPv4, and the lengths of their addresses.
    let mut packet = vec![0, 1, 8, 0, 6, 4, 0, operation];
    packet.extend(hardware);
    packet.extend(ip.octets());
    packet.extend(match operation {
        ARP_REQUEST => [0; 6],
        _ => hardware,
    });
    packet.extend(ip.octets());
    packet
}

fn announce_v6(ip: Ipv6Addr, index: u32, hardware: [u8; 6]) -> Result<(), SysError> {
    const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    let failed = |call| move |errno| SysError::new(call, ip, errno);
    let socket: OwnedFd = socket(
        AddressFamily::Inet6,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::IcmpV6,
    )
    .map_err(failed("socket"))?;
    let own = SockaddrIn6::from(SocketAddrV6::new(ip, 0, 0, index));
    bind(std::os::fd::AsRawFd::as_raw_fd(&socket), &own).map_err(failed("bind"))?;
    // The hop limit must be 255. Receivers ignore any other advertisement, because it may have crossed a router.
    set_ipv6_multicast_hops(&socket, 255)
        .map_err(|e| SysError::os("setsockopt", "IPV6_MULTICAST_HOPS", e))?;
    let all_nodes = SocketAddrV6::new(ALL_NODES, 0, 0, index);
    let sent = UdpSocket::from(socket).send_to(&advertisement(ip, hardware), all_nodes);
    sent.map(drop).map_err(|e| SysError::os("sendto", ip, e))
}

/// A neighbour advertisement that overrides the receivers' cache entries. The kernel computes its checksum.
fn advertisement(ip: Ipv6Addr, hardware: [u8; 6]) -> Vec<u8> {
    const OVERRIDE: u8 = 0x20;
    let mut message = vec![136, 0, 0, 0, OVERRIDE, 0, 0, 0];
    message.extend(ip.octets());
    // The Target Link-Layer Address option: type 2, and length 1 in units of eight bytes.
    message.extend([2, 1]);
    message.extend(hardware);
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_given_with_its_network_and_perhaps_an_interface() {
        for text in ["10.0.0.50/24", "fd00::50/64@eth1"] {
            assert_eq!(text.parse::<OwnAddress>().unwrap().to_string(), text);
        }
        for bad in [
            "10.0.0.50",
            "10.0.0.50/0",
            "10.0.0.50/33",
            "0.0.0.0/8",
            "224.0.0.1/24",
            "tank/24",
            "10.0.0.50/24@",
        ] {
            assert!(bad.parse::<OwnAddress>().is_err(), "{bad}");
        }
    }

    #[test]
    fn two_addresses_are_in_one_network_when_its_prefix_is_the_same() {
        let same = |one: &str, other: &str, prefix| {
            is_same_network(one.parse().unwrap(), other.parse().unwrap(), prefix)
        };
        assert!(same("10.0.0.50", "10.0.0.10", 24));
        assert!(!same("10.0.0.50", "10.0.1.10", 24));
        assert!(same("fd00::1", "fd00::ffff", 64));
        assert!(!same("fd00::1", "10.0.0.1", 1), "another family");
    }

    #[test]
    fn an_announcement_names_the_address_as_sender_and_target() {
        let (ip, hardware) = (Ipv4Addr::new(10, 0, 0, 50), [2, 0, 0, 0, 0, 7]);
        let packet = arp(ARP_REQUEST, ip, hardware);
        assert_eq!(packet.len(), 28);
        assert_eq!(
            (&packet[8..14], &packet[14..18]),
            (&hardware[..], &packet[24..28])
        );
        assert_eq!(advertisement(Ipv6Addr::LOCALHOST, hardware).len(), 32);
    }
}
