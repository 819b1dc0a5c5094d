//! Stops a listening address from replying. A routing policy rule (rtnetlink(7) `RTM_NEWRULE`,
//! `FR_ACT_BLACKHOLE` of `linux/fib_rules.h`) drops the TCP packets that are sent from that address and
//! port. A client's SYN then gets no reply, and the client retransmits it after a second.
//!
//! Changing a rule needs `CAP_NET_ADMIN`; looking for one does not.

use std::net::{IpAddr, SocketAddr};

use netlink_packet_route::RouteNetlinkMessage::{GetRule, NewRule};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use netlink_packet_route::{AddressFamily, IpProtocol};
use nix::errno::Errno;

use super::dump;
use super::rtnl::request;
use crate::error::SysError;

/// The rule comes after that of the local table (priority 0), so packets from this machine to
/// itself are not dropped.
const PRIORITY: u32 = 1;

/// Starts to drop the TCP packets that are sent from `address`. Returns whether the rule is new.
pub fn blackhole(address: SocketAddr) -> Result<bool, SysError> {
    let added = request("RTM_NEWRULE", async |handle| {
        handle.rule().add(rule(address)).execute().await
    });
    match added {
        Err(error) if error.errno == Errno::EEXIST => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

/// Removes the rule that [`blackhole`] added for `address`. Returns whether it existed.
pub fn unblackhole(address: SocketAddr) -> Result<bool, SysError> {
    let deleted = request("RTM_DELRULE", async |handle| {
        handle.rule().del(rule(address)).execute().await
    });
    match deleted {
        Err(error) if error.errno == Errno::ENOENT || is_unsupported(error.errno) => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

/// Whether the TCP packets that are sent from `address` are dropped. The cost grows with the number
/// of policy rules.
pub fn is_blackholed(address: SocketAddr) -> Result<bool, SysError> {
    let ours = rule(address);
    let mut family = RuleMessage::default();
    family.header.family = ours.header.family;
    let found = dump::find("RTM_GETRULE", &GetRule(family), |entry| match entry {
        NewRule(rule) if is_same(&rule, &ours) => Some(rule),
        _ => None,
    });
    match found {
        Err(error) if is_unsupported(error.errno) => Ok(false),
        outcome => outcome.map(|rule| rule.is_some()),
    }
}

/// Whether a rule that the kernel returned is ours. Extra attributes are ignored, because the kernel adds some of its own.
fn is_same(found: &RuleMessage, ours: &RuleMessage) -> bool {
    found.header.action == ours.header.action
        && found.header.src_len == ours.header.src_len
        && ours.attributes.iter().all(|a| found.attributes.contains(a))
}

/// Whether the kernel has no policy rules for an address family, or lacks the family itself, as
/// without IPv6.
fn is_unsupported(errno: Errno) -> bool {
    matches!(errno, Errno::EAFNOSUPPORT | Errno::EOPNOTSUPP)
}

fn rule(address: SocketAddr) -> RuleMessage {
    let mut rule = RuleMessage::default();
    let (family, bits) = match address.ip() {
        IpAddr::V4(_) => (AddressFamily::Inet, 32),
        IpAddr::V6(_) => (AddressFamily::Inet6, 128),
    };
    rule.header.family = family;
    rule.header.action = RuleAction::BlackHole;
    let port = RulePortRange::new(address.port(), address.port());
    rule.attributes = vec![
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::IpProtocol(IpProtocol::Tcp),
        RuleAttribute::SourcePortRange(port),
    ];
    if !address.ip().is_unspecified() {
        rule.header.src_len = bits;
        rule.attributes.push(RuleAttribute::Source(address.ip()));
    }
    rule
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_recognised_by_its_action_and_attributes() {
        let ours = rule("192.0.2.1:4420".parse().unwrap());
        let mut found = ours.clone();
        found
            .attributes
            .push(RuleAttribute::SuppressPrefixLen(u32::MAX));
        assert!(is_same(&found, &ours));
        found.header.action = RuleAction::ToTable;
        assert!(!is_same(&found, &ours));
        let other = rule("192.0.2.1:4421".parse().unwrap());
        assert!(!is_same(&other, &ours));
    }

    #[test]
    fn a_rule_applies_to_one_address_and_port() {
        let specific = rule("[fd00::1]:4420".parse().unwrap());
        assert_eq!(specific.header.src_len, 128);
        let source = RuleAttribute::Source("fd00::1".parse().unwrap());
        assert!(specific.attributes.contains(&source));
        let everywhere = rule("0.0.0.0:4420".parse().unwrap());
        assert_eq!(everywhere.header.src_len, 0);
        assert_eq!(everywhere.attributes.len(), 3);
    }
}
