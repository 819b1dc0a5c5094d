//! Tests of the topology that a process reports.

use zvolt_proto::csi::plugin_capability::service::Type as Service;
use zvolt_proto::csi::plugin_capability::{self, Type};

use super::*;

/// Serves a node in this network domain. If `side` is given, also serves a controller with that topology.
async fn in_network(domain: Option<&str>, side: Option<Topology>) -> TestServer {
    serve_sides(|dir, journal| {
        let side = side.map(|topology| ControllerBackend {
            topology,
            ..controller(dir, None)
        });
        let node = NodeBackend {
            network_domain: domain.map(str::to_owned),
            ..node(dir, journal)
        };
        (side, Some(node))
    })
    .await
}

impl TestServer {
    async fn services(&self) -> Vec<Service> {
        let mut identity = IdentityClient::new(self.channel.clone());
        let request = csi::GetPluginCapabilitiesRequest {};
        let answer = identity.get_plugin_capabilities(request).await.unwrap();
        let all = answer.into_inner().capabilities.into_iter();
        all.filter_map(|capability| match capability.r#type {
            Some(Type::Service(plugin_capability::Service { r#type })) => {
                Some(Service::try_from(r#type).unwrap())
            }
            _ => None,
        })
        .collect()
    }

    async fn segments(&self) -> Option<Vec<(String, String)>> {
        let mut node = NodeClient::new(self.channel.clone());
        let answer = node
            .node_get_info(csi::NodeGetInfoRequest {})
            .await
            .unwrap();
        let topology = answer.into_inner().accessible_topology?;
        Some(topology.segments.into_iter().collect())
    }
}

#[tokio::test]
async fn a_node_reports_its_network_domain_if_configured() {
    let without = in_network(None, None).await;
    assert_eq!(without.segments().await, None);
    assert_eq!(without.services().await, []);
    let inside = in_network(Some("rack1"), None).await;
    let segment = ("topology.zfs.csi.randomvariable.co.uk/network", "rack1");
    let segment = (segment.0.to_owned(), segment.1.to_owned());
    assert_eq!(inside.segments().await, Some(vec![segment]));
    assert_eq!(
        inside.services().await,
        [Service::VolumeAccessibilityConstraints],
        "CSI, NodeGetInfo: a plugin that reports a topology must advertise this"
    );
}

#[tokio::test]
async fn a_controller_advertises_topology_if_configured() {
    let both = [Service::ControllerService, Service::GroupControllerService];
    let flat = in_network(None, Some(Topology::Flat)).await;
    assert_eq!(flat.services().await, both);
    let domains = in_network(Some("rack1"), Some(Topology::Domains)).await;
    assert_eq!(
        domains.services().await,
        [&both[..], &[Service::VolumeAccessibilityConstraints]].concat()
    );
}
