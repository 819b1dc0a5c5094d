//! Exhaustive test of rule 6. A few volumes and snapshots are created from each other and deleted in every possible order, and the agent is
//! killed before each act in turn. After each request, the scene checks that nothing is lost or leaked.

use std::collections::BTreeSet;

use super::scene::{Crash, Order, Request, Scene};

/// Every scene that can be reached by creating at most `volumes` volumes and `snapshots` snapshots in total.
fn reachable(volumes: usize, snapshots: usize) -> Vec<Scene> {
    let mut seen = BTreeSet::new();
    let mut all = Vec::new();
    let mut to_visit = vec![Scene::new()];
    while let Some(scene) = to_visit.pop() {
        if !seen.insert(scene.summary()) {
            continue;
        }
        let requests = scene.requests(volumes, snapshots);
        to_visit.extend(
            requests
                .iter()
                .map(|request| scene.apply(request, Crash::Never).unwrap()),
        );
        all.push(scene);
    }
    all
}

#[test]
fn rule_06_every_order_of_deletion_loses_nothing_and_leaves_nothing() {
    let all = reachable(3, 2);
    println!("{} scenes", all.len());
    assert!(all.len() > 500, "{}", all.len());
    let is_empty = |s: &&Scene| s.volumes.is_empty() && s.snapshots.is_empty();
    let ends: Vec<_> = all.iter().filter(is_empty).collect();
    assert!(ends.iter().all(|s| s.world.zvols.is_empty()));
    let is_kept = |s: &&Scene| s.world.zvols.keys().any(|z| z.contains("/deleted/"));
    assert!(
        all.iter().any(|s| is_kept(&s)),
        "some scene keeps a deleted volume's zvol for its snapshots"
    );
}

#[test]
fn crash_rule_06_a_kill_before_any_act_loses_nothing_and_leaves_nothing() {
    let mut kills = 0;
    for scene in reachable(3, 1) {
        for request in scene.requests(3, 1) {
            for order in [Order::ByName, Order::Reversed] {
                for act in 0.. {
                    let crash = Crash::BeforeAct(act, order, None);
                    if scene.apply(&request, crash).is_none() {
                        break;
                    }
                    kills += 1;
                }
            }
        }
    }
    println!("{kills} kills");
    assert!(kills > 1000, "{kills}");
}

/// The agent is killed while it creates a volume or snapshot. Before it restarts, a client deletes the new object or its source.
#[test]
fn crash_rule_06_a_deletion_during_an_interrupted_creation_leaves_nothing() {
    let mut kills = 0;
    for scene in reachable(3, 1) {
        let making = |request: &Request| {
            matches!(
                request,
                Request::CreateSnapshot(_) | Request::Clone(_) | Request::Restore(..)
            )
        };
        for request in scene.requests(3, 1).into_iter().filter(making) {
            let made = match request {
                Request::CreateSnapshot(_) => {
                    Request::DeleteSnapshot(format!("s{}", scene.snapshots_made))
                }
                _ => Request::DeleteVolume(format!("v{}", scene.volumes_made)),
            };
            // With limits of 0, only deletions are possible.
            let mut deletions = scene.requests(0, 0);
            deletions.push(made);
            for deletion in &deletions {
                for order in [Order::ByName, Order::Reversed] {
                    // Later acts are the same as for a volume without a source.
                    for act in 1..4 {
                        let crash = Crash::BeforeAct(act, order, Some(deletion));
                        kills += usize::from(scene.apply(&request, crash).is_some());
                    }
                }
            }
        }
    }
    println!("{kills} kills");
    assert!(kills > 1000, "{kills}");
}

#[test]
fn rule_06_two_deletions_at_once_lose_nothing_and_leave_nothing() {
    for scene in reachable(3, 1) {
        let deletions: Vec<Request> = scene
            .requests(0, 0)
            .into_iter()
            .filter(|request| {
                matches!(
                    request,
                    Request::DeleteVolume(_) | Request::DeleteSnapshot(_)
                )
            })
            .collect();
        for one in &deletions {
            for other in &deletions {
                if one != other {
                    let both = [one.clone(), other.clone()];
                    scene.apply_all(&both, Crash::Never).unwrap();
                }
            }
        }
    }
}
