//! Tests of the choice of a pool, and of the space that volumes claim.

use super::*;
use crate::model::object::{Condition, Metadata};
use crate::model::storage_node::{DatasetSpace, PoolStatus, StorageNodeSpec, StorageNodeStatus};
use crate::model::volume::Tuning;

const GIB: u64 = 1 << 30;
const BLOCK: u64 = 16 << 10;
const EARLY: &str = "2026-01-01T00:00:00Z";
const LATE: &str = "2026-01-01T00:00:09Z";

fn pool(name: &str, available: u64, used: u64) -> PoolStatus {
    PoolStatus {
        name: name.into(),
        guid: "1".into(),
        health: "ONLINE".into(),
        available,
        used,
        ..PoolStatus::default()
    }
}

fn node(name: &str, pools: Vec<PoolStatus>) -> StorageNode {
    StorageNode {
        metadata: Metadata::default(),
        spec: StorageNodeSpec {
            node_name: name.into(),
            unschedulable: false,
            drain: None,
            failover_checks: Vec::new(),
        },
        status: StorageNodeStatus {
            access: None,
            changed_blocks: None,
            failovers: None,
            copies: None,
            pools,
            network_domain: None,
            controller_range: None,
            portals: Vec::new(),
            standby: Vec::new(),
            progress: Vec::new(),
            observed_at: LATE.into(),
        },
    }
}

fn demand(bytes: u64, provisioning: Provisioning) -> Demand<'static> {
    Demand {
        node: None,
        pools: &[],
        reach: &ANYWHERE,
        bytes,
        block: BLOCK,
        provisioning,
    }
}

fn thick(bytes: u64) -> Demand<'static> {
    demand(bytes, Provisioning::Thick)
}

fn thin(bytes: u64) -> Demand<'static> {
    demand(bytes, Provisioning::Thin)
}

fn claim(volume: &str, pool: &str, bytes: u64, provisioning: Provisioning) -> Claim {
    Claim {
        volume: volume.into(),
        node: "storage0".into(),
        base: pool.into(),
        block: BLOCK,
        bytes,
        provisioning,
        allocated: Allocated::Nothing,
    }
}

#[test]
fn the_pool_with_the_most_unclaimed_space_is_chosen_and_ties_go_by_name() {
    let nodes = [node(
        "storage0",
        vec![
            pool("b", 10 * GIB, 0),
            pool("a", 10 * GIB, 0),
            pool("c", 9 * GIB, 0),
        ],
    )];
    assert_eq!(choose_pool(&nodes, &[], &thin(GIB)).unwrap().base, "a");
    let claims = [claim("v", "a", GIB, Provisioning::Thin)];
    assert_eq!(choose_pool(&nodes, &claims, &thin(GIB)).unwrap().base, "b");
    let only = ["c".to_owned()];
    let named = Demand {
        pools: &only,
        ..thin(GIB)
    };
    assert_eq!(choose_pool(&nodes, &claims, &named).unwrap().base, "c");
}

#[test]
fn pools_on_different_hosts_are_compared_and_claims_count_on_their_own_host() {
    let nodes = [
        node("storage0", vec![pool("tank", 5 * GIB, 0)]),
        node("storage1", vec![pool("tank", 6 * GIB, 0)]),
    ];
    assert_eq!(
        choose_pool(&nodes, &[], &thick(GIB)).unwrap().node,
        "storage1"
    );
    let claims = [claim("v", "tank", 4 * GIB, Provisioning::Thick)];
    assert!(
        matches!(
            choose_pool(&nodes, &claims, &Demand { node: Some("storage0"), ..thick(2 * GIB) }),
            Err(PlacementError::Full { free, .. }) if free.contains("storage0") && !free.contains("storage1")
        ),
        "a claim counts on its own host"
    );
    assert_eq!(
        supply(&nodes, &claims, &thick(0)),
        Supply {
            available: 7 * GIB,
            largest: 6 * GIB
        }
    );
}

fn within(domain: &str, mut node: StorageNode) -> StorageNode {
    node.status.network_domain = Some(domain.into());
    node
}

fn domains(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn reachability_comes_before_free_space() {
    let nodes = [
        within("a", node("storage0", vec![pool("tank", 5 * GIB, 0)])),
        within("b", node("storage1", vec![pool("tank", 9 * GIB, 0)])),
        within("c", node("storage2", vec![pool("tank", 7 * GIB, 0)])),
    ];
    let home = |reach: &Reach, bytes| {
        let demand = Demand {
            reach,
            ..thick(bytes)
        };
        choose_pool(&nodes, &[], &demand).map(|place| (place.node, place.network_domain.unwrap()))
    };
    let at = |node: &str, domain: &str| Ok((node.to_owned(), domain.to_owned()));
    assert_eq!(home(&ANYWHERE, GIB), at("storage1", "b"));
    let required = Reach::new(Some(domains(&["a", "c"])), Vec::new());
    assert_eq!(home(&required, GIB), at("storage2", "c"));
    let ordered = Reach::new(Some(domains(&["a", "b", "c"])), domains(&["a", "c"]));
    assert_eq!(home(&ordered, GIB), at("storage0", "a"));
    assert_eq!(home(&ordered, 6 * GIB), at("storage2", "c"), "the next one");
    assert_eq!(home(&ordered, 8 * GIB), at("storage1", "b"), "the last one");
    assert!(matches!(
        home(&required, 8 * GIB),
        Err(PlacementError::TooLarge { .. })
    ));
    let preferred = Reach::new(None, domains(&["a"]));
    assert_eq!(home(&preferred, GIB), at("storage0", "a"));
    assert_eq!(home(&preferred, 8 * GIB), at("storage1", "b"));
    let nowhere = Reach::new(Some(domains(&["d"])), Vec::new());
    let refusal = home(&nowhere, GIB).unwrap_err().to_string();
    for word in ["network domain d", "tank on storage1 in network domain b"] {
        assert!(refusal.contains(word), "{refusal}");
    }
}

#[test]
fn a_dataset_that_only_another_domain_has_is_out_of_reach() {
    let tank = |dataset: &str| PoolStatus {
        datasets: Some(vec![DatasetSpace {
            name: dataset.into(),
            available: 5 * GIB,
            used: 0,
        }]),
        ..pool("tank", 5 * GIB, 0)
    };
    let nodes = [
        within("a", node("storage0", vec![tank("tank/other")])),
        within("b", node("storage1", vec![tank("tank/k8s")])),
    ];
    let reach = Reach::new(Some(domains(&["a"])), Vec::new());
    let pools = ["tank/k8s".to_owned()];
    let demand = Demand {
        pools: &pools,
        reach: &reach,
        ..thin(GIB)
    };
    let refusal = choose_pool(&nodes, &[], &demand).unwrap_err();
    assert!(
        matches!(refusal, PlacementError::OutOfReach { .. }),
        "{refusal}"
    );
}

#[test]
fn a_host_without_a_domain_serves_every_domain() {
    let nodes = [
        within("a", node("storage0", vec![pool("tank", 5 * GIB, 0)])),
        node("storage1", vec![pool("tank", 9 * GIB, 0)]),
    ];
    let required = Reach::new(Some(domains(&["a"])), domains(&["a"]));
    let demand = Demand {
        reach: &required,
        ..thin(GIB)
    };
    let chosen = choose_pool(&nodes, &[], &demand).unwrap();
    assert_eq!(
        (chosen.node.as_str(), chosen.network_domain),
        ("storage1", None)
    );
    let from_outside = Reach::new(Some(Vec::new()), Vec::new());
    let supplied = |reach: &Reach| {
        let demand = Demand { reach, ..thick(0) };
        supply(&nodes, &[], &demand).available
    };
    assert_eq!(supplied(&required), 14 * GIB);
    assert_eq!(supplied(&from_outside), 9 * GIB);
    assert_eq!(supplied(&ANYWHERE), 14 * GIB);
}

#[test]
fn the_same_space_is_never_promised_to_two_thick_volumes() {
    let nodes = [node("storage0", vec![pool("tank", 3 * GIB, GIB)])];
    let claims = [claim("v", "tank", 2 * GIB, Provisioning::Thick)];
    assert!(choose_pool(&nodes, &claims, &thick(GIB)).is_ok());
    assert!(matches!(
        choose_pool(&nodes, &claims, &thick(GIB + BLOCK)),
        Err(PlacementError::Full { .. })
    ));
    assert!(matches!(
        choose_pool(&nodes, &[], &thick(5 * GIB)),
        Err(PlacementError::TooLarge { totals, .. }) if totals.contains(&(4 * GIB).to_string())
    ));
}

#[test]
fn thin_volumes_may_exceed_the_pool_together_but_not_alone() {
    let nodes = [node("storage0", vec![pool("tank", GIB, 3 * GIB)])];
    let claims = [claim("v", "tank", 9 * GIB, Provisioning::Thin)];
    assert!(choose_pool(&nodes, &claims, &thin(4 * GIB)).is_ok());
    assert!(matches!(
        choose_pool(&nodes, &claims, &thin(4 * GIB + BLOCK)),
        Err(PlacementError::TooLarge { .. })
    ));
    assert_eq!(
        supply(&nodes, &claims, &thin(0)),
        Supply {
            available: GIB,
            largest: 4 * GIB
        }
    );
    let full = [node("storage0", vec![pool("tank", 0, 4 * GIB)])];
    assert!(matches!(
        choose_pool(&full, &[], &thin(GIB)),
        Err(PlacementError::Full { .. })
    ));
    assert_eq!(supply(&full, &[], &thin(0)), Supply::default());
}

#[test]
fn the_padding_of_raidz_counts_as_used_space() {
    let mut raidz = pool("tank", 3 * GIB, 0);
    raidz.cost_of_gib.insert(BLOCK, 3 * GIB / 2);
    let nodes = [node("storage0", vec![raidz])];
    assert!(choose_pool(&nodes, &[], &thick(2 * GIB)).is_ok());
    assert!(choose_pool(&nodes, &[], &thick(2 * GIB + BLOCK)).is_err());
    let claims = [claim("v", "tank", GIB, Provisioning::Thick)];
    assert_eq!(supply(&nodes, &claims, &thick(0)).available, GIB);
}

#[test]
fn a_degraded_pool_takes_volumes_and_a_suspended_one_does_not() {
    let (mut one, mut other) = (pool("a", GIB, 0), pool("b", 2 * GIB, 0));
    one.health = "DEGRADED".into();
    other.health = "SUSPENDED".into();
    let nodes = [node("storage0", vec![one, other])];
    let place_of = choose_pool(&nodes, &[], &thin(GIB)).unwrap();
    assert_eq!(
        (place_of.base.as_str(), place_of.health.as_str()),
        ("a", "DEGRADED")
    );
    assert_eq!(supply(&nodes, &[], &thin(0)).largest, GIB);
    let only = ["b".to_owned()];
    let named = Demand {
        pools: &only,
        ..thin(GIB)
    };
    assert!(
        matches!(choose_pool(&nodes, &[], &named), Err(PlacementError::Unusable(why)) if why.contains("SUSPENDED"))
    );
}

#[test]
fn the_error_for_an_unknown_pool_lists_the_existing_ones() {
    let nodes = [node("storage0", vec![pool("tank", GIB, 0)])];
    let only = ["thank".to_owned(), "tanks".to_owned()];
    let named = Demand {
        pools: &only,
        ..thin(GIB)
    };
    let error = choose_pool(&nodes, &[], &named).unwrap_err().to_string();
    for word in ["thank or tanks", "tank on storage0"] {
        assert!(error.contains(word), "{error}");
    }
    let some = [only[0].clone(), "tank".to_owned()];
    let named = Demand {
        pools: &some,
        ..named
    };
    assert!(
        choose_pool(&nodes, &[], &named).is_ok(),
        "one of them will do"
    );
}

fn volume(change: impl Fn(&mut Volume)) -> Claim {
    let spec = serde_json::json!({
        "pool": "tank", "capacity": 2 * GIB, "volBlockSize": "16k", "ownerNode": "storage0",
        "volName": "v", "volumeID": "v", "provisioning": "thick",
    });
    let mut volume = Volume {
        metadata: Metadata {
            name: "v".into(),
            generation: 2,
            ..Metadata::default()
        },
        spec: serde_json::from_value(spec).unwrap(),
        status: Default::default(),
    };
    volume.status.observed_generation = 2;
    change(&mut volume);
    Claim::of(&volume)
}

fn ready(volume: &mut Volume, since: &str) {
    volume.status.state = State::Ready;
    volume.status.was_ready = true;
    volume.status.actual_capacity = Some(2 * GIB);
    volume.status.conditions = vec![condition("Ready", "True", since)];
}

fn condition(kind: &str, status: &str, since: &str) -> Condition {
    Condition {
        kind: kind.into(),
        status: status.into(),
        reason: String::new(),
        message: String::new(),
        last_transition_time: since.into(),
        observed_generation: 2,
    }
}

#[test]
fn only_space_that_zfs_has_not_allocated_yet_counts_as_promised() {
    assert_eq!(volume(|_| ()).promised(LATE), 2 * GIB, "not made yet");
    assert_eq!(volume(|v| ready(v, EARLY)).promised(LATE), 0, "allocated");
    assert_eq!(
        volume(|v| ready(v, LATE)).promised(LATE),
        2 * GIB,
        "made after the pool was looked at"
    );
    let failed = volume(|v| v.status.state = State::Error);
    assert_eq!((failed.bytes, failed.promised(LATE)), (0, 0));
    let growing = volume(|v| {
        ready(v, EARLY);
        v.spec.capacity = 5 * GIB;
    });
    assert_eq!(
        (growing.bytes, growing.promised(LATE)),
        (5 * GIB, 3 * GIB),
        "the difference to its new size"
    );
    let refused = volume(|v| {
        ready(v, EARLY);
        v.spec.capacity = 5 * GIB;
        v.status
            .conditions
            .push(condition("Applied", "False", EARLY));
    });
    assert_eq!((refused.bytes, refused.promised(LATE)), (2 * GIB, 0));
    let becomes_thick = volume(|v| {
        ready(v, EARLY);
        v.spec.tuning_before = Some(Tuning::default());
        v.status.observed_generation = 1;
    });
    assert_eq!(becomes_thick.promised(LATE), 2 * GIB);
    let thin = volume(|v| v.spec.tuning.provisioning = Provisioning::Thin);
    assert_eq!((thin.bytes, thin.promised(LATE)), (2 * GIB, 0));
}

#[test]
fn volume_move_destinations_are_sorted_by_space_and_each_refusal_has_its_reason() {
    let volume = crate::store::conformance::volume("v");
    let hosts = [("storage0", 9), ("a", 1), ("b", 2)].map(|(name, gib)| {
        let mut host = node(name, vec![pool("tank", gib * GIB, 0)]);
        host.status.copies = Some(Default::default());
        host
    });
    let found = destinations(&volume, &hosts, "tank", None).unwrap();
    assert_eq!(
        Vec::from_iter(found.into_iter().map(|p| p.node)),
        ["b", "a"]
    );
    let refused = |words: &str, index: usize, change: fn(&mut StorageNode)| {
        let mut hosts = hosts.clone();
        change(&mut hosts[index]);
        let why = destinations(&volume, &hosts, "tank/k8s", Some("a")).unwrap_err();
        assert!(why.contains(words), "{why}");
    };
    refused("storage0 does not copy", 0, |h| h.status.copies = None);
    refused("a does not copy", 1, |h| h.status.copies = None);
    refused("uncordon a", 1, |h| h.spec.unschedulable = true);
    refused("domain x", 1, |h| {
        h.status.network_domain = Some("x".into())
    });
    refused("FAULTED", 1, |h| {
        h.status.pools[0].health = "FAULTED".into()
    });
    refused("create it", 1, |h| {
        h.status.pools[0].datasets = Some(vec![])
    });
    refused("not imported on a", 2, |h| h.status.pools[0].tenure = 2);
}

#[test]
fn the_limit_on_overcommitment_counts_all_bases_of_a_pool() {
    let limited = PoolStatus {
        commit_limit: Some(15 * GIB),
        ..pool("tank", 10 * GIB, 0)
    };
    let nodes = [node("storage0", vec![limited])];
    let claims =
        ["tank", "tank/k8s", "other"].map(|base| claim(base, base, 6 * GIB, Provisioning::Thin));
    let left = supply(&nodes, &claims, &thin(0));
    assert_eq!((left.available, left.largest), (3 * GIB, 3 * GIB));
    assert!(choose_pool(&nodes, &claims, &thin(3 * GIB)).is_ok());
    let refusal = choose_pool(&nodes, &claims, &thin(4 * GIB)).unwrap_err();
    assert!(matches!(refusal, PlacementError::Overcommitted { .. }));
}
