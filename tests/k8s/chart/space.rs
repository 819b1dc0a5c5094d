//! The values for trims and for the limit on overcommitment.

use super::modes::{pod, with};

#[test]
fn space_values_reach_the_drivers() {
    for (value, set, option) in [
        ("node.trimInterval=7d", "zvolt-node", "--trim-interval=7d"),
        (
            "agent.overcommitLimit=150",
            "zvolt-agent-default",
            "--overcommit-limit=150",
        ),
    ] {
        let objects = with(value);
        let arguments = &pod(&objects, "DaemonSet", set)["spec"]["containers"][0]["args"];
        assert!(
            arguments.as_array().unwrap().contains(&option.into()),
            "{arguments}"
        );
    }
}
