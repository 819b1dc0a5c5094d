//! The format of the files that tell nodes the portals of all storage hosts. In Kubernetes, the files come from a ConfigMap, because
//! nodes have no access to the API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::storage_node::StorageNode;

/// The file with the portals that every node reaches.
const EVERYWHERE: &str = "everywhere";

/// The names of the files that a node reads: one for the hosts that every node reaches, and one for the node's own network domain.
pub fn files_of(network_domain: Option<&str>) -> Vec<String> {
    let own = network_domain.map(file_of_domain);
    [EVERYWHERE.to_owned()].into_iter().chain(own).collect()
}

fn file_of_domain(domain: &str) -> String {
    format!("domain.{domain}")
}

/// The contents of the files for these storage hosts, by file name. Each line is one portal.
pub fn files<'a>(hosts: impl IntoIterator<Item = &'a StorageNode>) -> BTreeMap<String, String> {
    let mut portals: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for host in hosts {
        let domain = host.status.network_domain.as_deref();
        let file = domain.map_or_else(|| EVERYWHERE.to_owned(), file_of_domain);
        let of_host = host.status.portals.iter().map(String::as_str);
        portals.entry(file).or_default().extend(of_host);
    }
    let lines = |portals: BTreeSet<&str>| portals.iter().map(|p| format!("{p}\n")).collect();
    portals
        .into_iter()
        .map(|(file, portals)| (file, lines(portals)))
        .collect()
}

/// Parses the portals in a file, and skips invalid lines.
pub fn parse(text: &str) -> impl Iterator<Item = SocketAddr> {
    text.lines().filter_map(|line| line.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_reads_the_portals_that_its_domain_reaches() {
        let host = |name: &str, domain: Option<&str>, portals: &[&str]| {
            let mut host = StorageNode::new(name);
            host.status.network_domain = domain.map(str::to_owned);
            host.status.portals = portals.iter().map(|&p| p.to_owned()).collect();
            host
        };
        let files = files(&[
            host("a", None, &["10.0.0.1:4420", "[fd00::1]:4420"]),
            host("b", Some("rack-1"), &["10.1.0.1:4420"]),
            host("c", Some("rack-2"), &["10.2.0.1:4420"]),
        ]);
        let read = |domain: Option<&str>| -> Vec<String> {
            let own = files_of(domain).into_iter();
            let texts = own.filter_map(|name| files.get(&name));
            texts
                .flat_map(|text| parse(text))
                .map(|portal| portal.to_string())
                .collect()
        };
        assert_eq!(read(None), ["10.0.0.1:4420", "[fd00::1]:4420"]);
        let in_rack = ["10.0.0.1:4420", "[fd00::1]:4420", "10.1.0.1:4420"];
        assert_eq!(read(Some("rack-1")), in_rack);
        assert_eq!(parse("x\n\n 10.0.0.1:1 \n10.0.0.1").count(), 1);
    }
}
