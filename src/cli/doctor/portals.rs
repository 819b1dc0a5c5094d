//! Checks the network path to each portal: its route, whether the portal answers, and whether large packets get
//! through.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use serde::Serialize;
use zvolt_kernel::SysError;
use zvolt_kernel::net::{self, Echo, Route};
use zvolt_kernel::preflight::Finding;

/// How long a portal may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time to wait for answers to echo requests. It is short because many hosts never answer them.
const MIN_ECHO_TIMEOUT: Duration = Duration::from_millis(100);

/// The result of trying a portal.
#[derive(Debug)]
pub(super) struct PortalProbe {
    portal: SocketAddr,
    route: Result<Route, SysError>,
    /// How long it took to connect.
    connect: Result<Duration, ErrorKind>,
    echo: Echo,
}

/// The report's entry for a portal that answers.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ReachablePortal {
    portal: SocketAddr,
    interface: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<std::net::IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<std::net::IpAddr>,
    mtu: u32,
    milliseconds: f64,
}

/// Tries all portals at the same time. Each connection is closed without sending anything, which has no effect on the
/// target.
pub(super) fn probe_all(portals: &[SocketAddr]) -> Vec<PortalProbe> {
    thread::scope(|scope| {
        let threads: Vec<_> = portals
            .iter()
            .map(|portal| scope.spawn(|| PortalProbe::run(*portal)))
            .collect();
        threads
            .into_iter()
            .filter_map(|thread| thread.join().ok())
            .collect()
    })
}

/// Tries ports that are not portals. An `idle` one may refuse the connection, which shows that no firewall has dropped it.
pub(super) fn check_ports(listening: &[SocketAddr], idle: &[SocketAddr]) -> Vec<Finding> {
    let mut probes = probe_all(&[listening, idle].concat());
    probes.retain(|probe| {
        listening.contains(&probe.portal) || probe.connect != Err(ErrorKind::ConnectionRefused)
    });
    probes
        .iter()
        .filter_map(PortalProbe::finding_of_port)
        .collect()
}

impl PortalProbe {
    fn run(portal: SocketAddr) -> Self {
        let route = net::route(portal);
        let begin = Instant::now();
        let connect = TcpStream::connect_timeout(&portal, CONNECT_TIMEOUT)
            .map(|_| begin.elapsed())
            .map_err(|e: io::Error| e.kind());
        let echo = match (&route, connect) {
            (Ok(route), Ok(took)) if route.interface != "lo" => {
                let scope_id = match portal {
                    SocketAddr::V6(v6) => v6.scope_id(),
                    SocketAddr::V4(_) => 0,
                };
                let timeout = (10 * took).clamp(MIN_ECHO_TIMEOUT, CONNECT_TIMEOUT);
                net::echo(portal.ip(), scope_id, route.mtu, timeout).unwrap_or(Echo::Nothing)
            }
            _ => Echo::Nothing,
        };
        Self {
            portal,
            route,
            connect,
            echo,
        }
    }

    /// The problem with this portal, if there is one.
    pub(super) fn finding(&self) -> Option<Finding> {
        const HARM: &str = "no volume behind it can be attached, and those that are attached wait";
        let Self { portal, .. } = self;
        let ip = portal.ip();
        let route = match &self.route {
            Ok(route) => route,
            Err(error) => {
                return Some(Finding::fault(
                    "portal.route",
                    format!(
                        "there is no route to portal {portal}: {}",
                        error.errno.desc()
                    ),
                    HARM,
                    format!("ip route get {ip}"),
                ));
            }
        };
        let Route { interface, mtu, .. } = route;
        match self.connect {
            Ok(_) if self.echo == Echo::SmallOnly => Some(Finding::fault(
                "portal.mtu",
                format!(
                    "packets of {mtu} bytes to portal {portal} through {interface} are lost, but small ones arrive"
                ),
                "connecting works, and then reads and writes hang",
                format!(
                    "ping -M do -s {} {ip}  # then smaller, until it answers\n\
                     ip link set dev {interface} mtu 1500  # or the MTU of the whole path",
                    mtu.saturating_sub(if ip.is_ipv4() { 28 } else { 48 })
                ),
            )),
            Ok(_) => None,
            Err(ErrorKind::ConnectionRefused) => Some(Finding::fault(
                "portal.refused",
                format!("nothing listens at portal {portal}"),
                HARM,
                "zvolt doctor  # on that host: it listens while its agent runs",
            )),
            Err(_) => Some(Finding::fault(
                "portal.silent",
                format!(
                    "portal {portal} does not answer (asked by {interface}, for {} s)",
                    CONNECT_TIMEOUT.as_secs()
                ),
                HARM,
                format!(
                    "ping {ip}\nnft list ruleset  # there: does it let TCP port {} in?",
                    portal.port()
                ),
            )),
        }
    }

    /// The same for a port that is not a portal.
    fn finding_of_port(&self) -> Option<Finding> {
        let error = self.connect.err()?;
        let port = self.portal.port();
        Some(Finding::fault(
            "port.unreachable",
            format!("{} cannot be reached from here: {error}", self.portal),
            "what needs this port waits; docs/production.md says what each port is for",
            format!(
                "ss -ltn sport = :{port}  # there: does anything listen?\nnft list ruleset  # there: does it let TCP port {port} in?"
            ),
        ))
    }

    /// The report's entry for this portal, if it answers.
    pub(super) fn reachable(&self) -> Option<ReachablePortal> {
        let (Ok(route), Ok(took)) = (&self.route, self.connect) else {
            return None;
        };
        Some(ReachablePortal {
            portal: self.portal,
            interface: route.interface.clone(),
            source: route.source,
            gateway: route.gateway,
            mtu: route.mtu,
            milliseconds: (took.as_secs_f64() * 1e5).round() / 1e2,
        })
    }
}

impl std::fmt::Display for ReachablePortal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} by {}", self.portal, self.interface)?;
        if let Some(gateway) = self.gateway {
            write!(f, " and {gateway}")?;
        }
        write!(f, ", MTU {}, {:.1} ms", self.mtu, self.milliseconds)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use zvolt_kernel::error::Errno;

    use super::*;

    fn probe(connect: Result<Duration, ErrorKind>, echo: Echo) -> PortalProbe {
        PortalProbe {
            portal: "192.0.2.1:4420".parse().unwrap(),
            route: Ok(Route {
                interface: "eth0".into(),
                source: None,
                gateway: None,
                mtu: 9000,
            }),
            connect,
            echo,
        }
    }

    #[test]
    fn each_problem_on_the_path_to_a_portal_is_told_apart() {
        let took = Ok(Duration::from_millis(1));
        let check = |probe: &PortalProbe| probe.finding().map(|finding| finding.check);
        assert_eq!(check(&probe(took, Echo::Whole)), None);
        assert_eq!(
            check(&probe(took, Echo::Nothing)),
            None,
            "many hosts answer no echo requests"
        );
        assert_eq!(check(&probe(took, Echo::SmallOnly)), Some("portal.mtu"));
        let refused = probe(Err(ErrorKind::ConnectionRefused), Echo::Nothing);
        assert_eq!(check(&refused), Some("portal.refused"));
        let silent = probe(Err(ErrorKind::TimedOut), Echo::Nothing);
        assert_eq!(check(&silent), Some("portal.silent"));
        let without_route = PortalProbe {
            route: Err(SysError::new("sendmsg", "route", Errno::ENETUNREACH)),
            ..silent
        };
        assert_eq!(check(&without_route), Some("portal.route"));
        let large = probe(took, Echo::SmallOnly).finding().unwrap();
        assert!(large.remedy.contains("-s 8972"), "{}", large.remedy);
    }

    #[test]
    fn an_open_port_is_reachable_and_a_closed_one_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        let closed = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let probes = probe_all(&[open, closed]);
        assert_eq!(probes[0].finding(), None);
        assert_eq!(probes[0].reachable().unwrap().interface, "lo");
        assert_eq!(probes[1].finding().unwrap().check, "portal.refused");
        assert!(probes[1].reachable().is_none());
        assert_eq!(check_ports(&[open], &[closed]), []);
        assert_eq!(check_ports(&[closed], &[open]).len(), 1);
    }
}
