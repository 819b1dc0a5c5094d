//! The values for replicas and moves.

use super::modes::{pod, with};
use super::refusal;

#[test]
fn replica_values_reach_the_agents() {
    for (values, expected) in [
        // A null removes the values, as an upgrade does that reuses those of an older release.
        ("copies=null", "PORT=4418"),
        ("copies.port=0", ""),
        ("agent.portalPort=4418", ""),
        (
            "copies.port=5000,copies.bandwidth=100M,copies.tls=false",
            "PORT=5000 BANDWIDTH=100M TLS=false",
        ),
    ] {
        let objects = with(values);
        let agent = &pod(&objects, "DaemonSet", "zvolt-agent-default")["spec"]["containers"][0];
        let variables = agent["env"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|variable| {
                let name = variable["name"].as_str()?.strip_prefix("ZVOLT_COPY_")?;
                Some(format!("{name}={}", variable["value"].as_str()?))
            });
        assert_eq!(
            variables.collect::<Vec<_>>().join(" "),
            expected,
            "{values}"
        );
    }
    assert!(refusal("copies.port=4420").contains("must differ"));
    assert!(refusal("copies.bandwidth=1Gbit").contains("bandwidth"));
}
