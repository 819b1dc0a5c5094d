//! IP networks in CIDR notation (RFC 4632).

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// The networks of a volume whose class names none. Each of its shares then answers only the addresses that its node reports, also on an
/// open host. No client is in these networks, so an older agent serves nobody.
pub const OF_NODES: [&str; 2] = ["0.0.0.0/32", "::/128"];

/// A network: an address and the number of its leading bits that all addresses of the network share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix: u8,
}

impl Network {
    /// Whether an address is in this network. An IPv4 address that was mapped to IPv6 counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        let ((own, width), (other, other_width)) =
            (bits(self.address), bits(address.to_canonical()));
        let differing = (own ^ other).checked_shr(u32::from(width - self.prefix));
        width == other_width && differing.unwrap_or_default() == 0
    }
}

/// An address as a number, and the number of its bits.
fn bits(address: IpAddr) -> (u128, u8) {
    match address {
        IpAddr::V4(address) => (address.to_bits().into(), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}

impl FromStr for Network {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (address, prefix) = text.split_once('/').ok_or(())?;
        let address: IpAddr = address.parse().map_err(drop)?;
        let is_plain = !prefix.is_empty() && prefix.bytes().all(|b| b.is_ascii_digit());
        let prefix = prefix.parse().ok().filter(|_| is_plain).ok_or(())?;
        (prefix <= bits(address).1)
            .then_some(Self { address, prefix })
            .ok_or(())
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_contains_the_addresses_that_share_its_prefix() {
        let contains = |network: &str, address: &str| {
            let network: Network = network.parse().unwrap();
            network.contains(address.parse().unwrap())
        };
        for (network, inside, outside) in [
            ("10.77.0.0/24", "10.77.0.255", "10.77.1.0"),
            ("10.77.0.20/32", "10.77.0.20", "10.77.0.21"),
            ("10.77.0.5/24", "10.77.0.20", "10.78.0.5"),
            ("fd77::/64", "fd77::20", "fd78::20"),
            ("10.0.0.0/8", "::ffff:10.1.2.3", "::a01:203"),
            ("0.0.0.0/0", "192.0.2.1", "::1"),
            ("::/0", "fd77::1", "192.0.2.1"),
        ] {
            assert!(contains(network, inside), "{network} {inside}");
            assert!(!contains(network, outside), "{network} {outside}");
        }
    }

    #[test]
    fn invalid_networks_are_rejected() {
        for bad in [
            "",
            "10.0.0.1",
            "10.0.0.0/33",
            "10.0.0/8",
            "::/129",
            "a/8",
            "10.0.0.0/",
            "10.0.0.0/+8",
        ] {
            assert!(bad.parse::<Network>().is_err(), "{bad}");
        }
    }
}
