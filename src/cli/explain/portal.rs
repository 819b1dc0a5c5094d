//! Checks whether anything listens at a portal. This distinguishes a storage host that is down from one whose NVMe target is not up yet.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::time::Duration;

use zvolt_kernel::nvme;

use crate::node::survey::Connection;

/// How long a portal may take to accept a connection. Within a data centre it takes about a thousandth of this.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a TCP connect to a portal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cli) enum PortalAnswer {
    /// The connection was accepted.
    Accepted,
    /// The machine is up, and nothing listens there.
    Refused,
    /// Nothing answered.
    Silent,
}

/// Connects to the portal of a controller; `None` for a controller without an IP address.
pub(in crate::cli) fn probe_portal(connection: &Connection) -> Option<PortalAnswer> {
    let portal = nvme::portal(&connection.address)?;
    Some(match TcpStream::connect_timeout(&portal, TIMEOUT) {
        Ok(_) => PortalAnswer::Accepted,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => PortalAnswer::Refused,
        Err(_) => PortalAnswer::Silent,
    })
}
