//! The route to an address, as `ip route get` shows it (rtnetlink(7) `RTM_GETROUTE`, and
//! `RTM_GETLINK` for its interface).

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::LinkAttribute;
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteMetric};
use nix::errno::Errno;
use tokio_stream::StreamExt;

use super::rtnl::{SUBJECT, link_attributes, request};
use crate::error::SysError;

/// The route that packets to an address take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// Name of the outgoing interface.
    pub interface: String,
    /// Source address of the packets.
    pub source: Option<IpAddr>,
    /// The first router; `None` when the address is on the network of the interface.
    pub gateway: Option<IpAddr>,
    /// Size of the largest packet in bytes, with its IP header: the MTU of the interface, or less
    /// when the route or a router has a lower limit.
    pub mtu: u32,
}

/// The route to `address`. The scope ID of the address matters, its port does not. `ENETUNREACH` or
/// `EHOSTUNREACH` when there is no route.
pub fn route(address: SocketAddr) -> Result<Route, SysError> {
    let route = request("RTM_GETROUTE", async |handle| {
        let routes = handle.route().lookup(route_request(address))?.execute();
        pin!(routes).next().await.transpose()
    });
    let route = route
        .map_err(|error| error.with_detail(format!("the route to {}", address.ip())))?
        .ok_or_else(invalid_reply)?;
    let index = find(&route.attributes, |attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    });
    let (interface, mtu) = interface_of(index.ok_or_else(invalid_reply)?)?;
    Ok(parse_route(&route, interface, mtu))
}

fn route_request(address: SocketAddr) -> RouteMessage {
    let mut request = RouteMessage::default();
    (
        request.header.address_family,
        request.header.destination_prefix_length,
    ) = match address {
        SocketAddr::V4(_) => (AddressFamily::Inet, 32),
        SocketAddr::V6(_) => (AddressFamily::Inet6, 128),
    };
    request.attributes = vec![RouteAttribute::Destination(address.ip().into())];
    if let SocketAddr::V6(v6) = address
        && v6.scope_id() != 0
    {
        request.attributes.push(RouteAttribute::Oif(v6.scope_id()));
    }
    request
}

/// Name and MTU of an interface.
fn interface_of(index: u32) -> Result<(String, u32), SysError> {
    let attributes = link_attributes(index)?;
    let name = find(&attributes, |attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.clone()),
        _ => None,
    });
    let mtu = find(&attributes, |attribute| match attribute {
        LinkAttribute::Mtu(mtu) => Some(*mtu),
        _ => None,
    });
    name.zip(mtu).ok_or_else(invalid_reply)
}

fn invalid_reply() -> SysError {
    SysError::new("recvmsg", SUBJECT, Errno::EBADMSG)
}

fn parse_route(route: &RouteMessage, interface: String, link_mtu: u32) -> Route {
    let ip = |address: &RouteAddress| match address {
        RouteAddress::Inet(v4) => Some(IpAddr::from(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::from(*v6)),
        _ => None,
    };
    let route_mtu = find(&route.attributes, |attribute| match attribute {
        RouteAttribute::Metrics(metrics) => find(metrics, |metric| match metric {
            RouteMetric::Mtu(mtu) => Some(*mtu),
            _ => None,
        }),
        _ => None,
    });
    Route {
        interface,
        source: find(&route.attributes, |attribute| match attribute {
            RouteAttribute::PrefSource(address) => ip(address),
            _ => None,
        }),
        gateway: find(&route.attributes, |attribute| match attribute {
            RouteAttribute::Gateway(address) => ip(address),
            _ => None,
        }),
        mtu: route_mtu
            .filter(|mtu| *mtu > 0)
            .map_or(link_mtu, |mtu| mtu.min(link_mtu)),
    }
}

fn find<A, T>(attributes: &[A], take: impl FnMut(&A) -> Option<T>) -> Option<T> {
    attributes.iter().find_map(take)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_route_to_this_machine_is_the_loopback_interface() {
        let route = route("127.0.0.1:4420".parse().unwrap()).unwrap();
        assert_eq!(route.interface, "lo");
        assert_eq!(route.source, Some("127.0.0.1".parse().unwrap()));
        assert_eq!(route.gateway, None);
        assert!(route.mtu >= 1280, "{route:?}");
    }

    #[test]
    fn the_mtu_of_a_route_may_be_lower_than_that_of_its_interface() {
        let mut message = RouteMessage::default();
        let gateway: IpAddr = "192.0.2.1".parse().unwrap();
        message.attributes = vec![
            RouteAttribute::Gateway(gateway.into()),
            RouteAttribute::Metrics(vec![RouteMetric::Mtu(1400)]),
        ];
        let route = parse_route(&message, "eth0".into(), 9000);
        assert_eq!((route.gateway, route.mtu), (Some(gateway), 1400));
        message.attributes.clear();
        assert_eq!(parse_route(&message, "eth0".into(), 9000).mtu, 9000);
    }
}
