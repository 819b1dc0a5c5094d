//! What keeps the controller's replicas from going down together.

use serde_json::json;

use super::modes::pod;
use super::objects;

const CONTROLLER: &str = "zvolt-controller";

#[test]
fn the_replicas_are_spread_whatever_their_affinity() {
    let term = json!({"matchExpressions": [{"key": "rack", "operator": "Exists"}]});
    let preferred = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": term}]});
    let required =
        json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
    for (affinity, expected) in [
        (json!({}), "DoNotSchedule"),
        (json!({"nodeAffinity": preferred}), "DoNotSchedule"),
        (json!({"nodeAffinity": required}), "ScheduleAnyway"),
    ] {
        let objects = objects(&[
            "--set=controller.replicas=2".into(),
            format!("--set-json=controller.affinity={affinity}"),
        ]);
        let spread = &pod(&objects, "Deployment", CONTROLLER)["spec"]["topologySpreadConstraints"];
        assert_eq!(spread[0]["whenUnsatisfiable"], expected, "{affinity}");
    }
}
