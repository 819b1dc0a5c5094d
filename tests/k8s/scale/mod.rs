//! The controller in a large cluster. The controllers and the API server are real. Stand-ins answer for the agents and the nodes, so this
//! says nothing about the load on those.

mod agents;
mod bench;
mod cluster;
mod nodes;

use self::cluster::Cluster;

#[test]
fn neither_a_low_limit_on_files_nor_a_restart_costs_a_node_its_volumes() {
    let mut cluster = Cluster::start(2, 64);
    cluster.add_nodes(40);
    cluster.add_volumes(40);
    assert_eq!(cluster.restart_each_replica(), 0);
}

#[test]
fn a_claim_lists_no_volumes_and_many_nodes_join_a_shared_one_in_few_writes() {
    let mut cluster = Cluster::start(2, 1024);
    cluster.add_nodes(60);
    let lists = || {
        cluster.requests(|event| event["verb"] == "list" && event["objectRef"]["name"].is_null())
    };
    let before = lists();
    cluster.share("shared", 60);
    assert_eq!(lists(), before);
    let writes = cluster.requests(|event| {
        event["verb"] == "patch"
            && event["objectRef"]["name"] == "shared"
            && event["responseStatus"]["code"] == 200
    });
    assert!((1..30).contains(&writes), "{writes}");
    cluster.unshare("shared", 60);
}
