//! Placement of new volumes, and GetCapacity.

use super::*;
use crate::controller::placement::capacity::CapacityQuery;
use crate::model::volume::reason;

fn capacity(change: impl Fn(&mut csi::GetCapacityRequest)) -> Result<Option<CapacityQuery>, Error> {
    let mut request = csi::GetCapacityRequest::default();
    change(&mut request);
    check::capacity(&request)
}

fn parameters(given: &[(&str, &str)]) -> std::collections::HashMap<String, String> {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    given.iter().map(owned).collect()
}

impl Cluster {
    /// Available capacity, largest and smallest volume, in bytes.
    async fn get_capacity(&self, change: impl Fn(&mut csi::GetCapacityRequest)) -> (u64, u64, u64) {
        let query = capacity(change).unwrap().unwrap();
        let answer = answers::get_capacity(&self.controller, query, deadline())
            .await
            .unwrap();
        let unsigned = |value: Option<i64>| value.unwrap().unsigned_abs();
        (
            answer.available_capacity.unsigned_abs(),
            unsigned(answer.maximum_volume_size),
            unsigned(answer.minimum_volume_size),
        )
    }

    async fn node_and_pool(&self, name: &str) -> (String, String) {
        let volumes = self.controller.store.volumes();
        let spec = volumes.get(name).await.unwrap().unwrap().spec;
        (spec.owner_node, spec.pool)
    }
}

fn sized(name: &str, pools: &str, bytes: u64) -> csi::CreateVolumeRequest {
    request_with(|r| {
        r.name = name.into();
        r.parameters.insert("pool".into(), pools.into());
        r.capacity_range = Some(range(bytes.cast_signed(), 0));
    })
}

fn thick(name: &str, pools: &str, bytes: u64) -> csi::CreateVolumeRequest {
    let mut request = sized(name, pools, bytes);
    let provisioning = ("provisioning".to_owned(), "thick".to_owned());
    request.parameters.extend([provisioning]);
    request
}

#[tokio::test]
async fn volumes_go_to_the_pool_with_the_most_space_on_any_host() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster
        .report_pools("storage0", vec![pool("tank", 4 * GIB), pool("fast", GIB)])
        .await;
    cluster
        .report_pools("storage1", vec![pool("tank", 9 * GIB)])
        .await;
    cluster.create(&sized("a", "tank", 6 * GIB)).await.unwrap();
    cluster
        .create(&sized("b", "tank,fast", 2 * GIB))
        .await
        .unwrap();
    cluster.create(&sized("c", "fast", GIB)).await.unwrap();
    let storage = |node: &str, pool: &str| (node.to_owned(), pool.to_owned());
    assert_eq!(
        cluster.node_and_pool("a").await,
        storage("storage1", "tank")
    );
    assert_eq!(
        cluster.node_and_pool("b").await,
        storage("storage0", "tank")
    );
    assert_eq!(
        cluster.node_and_pool("c").await,
        storage("storage0", "fast")
    );
}

#[tokio::test]
async fn rule_07_a_volume_that_fits_nowhere_is_refused_and_leaves_nothing() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster
        .report_pools("storage0", vec![pool("tank", 4 * GIB)])
        .await;
    assert_refused(
        cluster.create(&sized("v", "tank", 5 * GIB)).await,
        ErrorKind::ResourceExhausted,
        "tank on storage0",
    );
    cluster.create(&thick("a", "tank", 3 * GIB)).await.unwrap();
    assert_refused(
        cluster.create(&thick("v", "tank", 2 * GIB)).await,
        ErrorKind::ResourceExhausted,
        "tank on storage0",
    );
    let volumes = cluster.controller.store.volumes();
    assert_eq!(volumes.get("v").await.unwrap(), None);
}

#[tokio::test]
async fn an_unreported_pool_is_tried_on_the_owner_only() {
    let cluster = Cluster::new(Agent::Fails(reason::POOL_NOT_FOUND));
    cluster
        .report_pools("storage0", vec![pool("tank", 4 * GIB)])
        .await;
    assert_refused(
        cluster.create(&sized("v", "missing", GIB)).await,
        ErrorKind::InvalidArgument,
        "there is tank on storage0",
    );
    cluster.set_agent(Agent::Succeeds);
    cluster.create(&sized("v", "new", GIB)).await.unwrap();
    assert_eq!(
        cluster.node_and_pool("v").await,
        ("storage0".into(), "new".into())
    );
    // A pool of another host can only be used once that host has reported it.
    let elsewhere = Cluster::new(Agent::Succeeds);
    elsewhere
        .report_pools("storage1", vec![pool("tank", 4 * GIB)])
        .await;
    assert_refused(
        elsewhere.create(&sized("v", "missing", GIB)).await,
        ErrorKind::FailedPrecondition,
        "tank on storage1",
    );
}

#[tokio::test]
async fn without_an_owner_volumes_are_refused_until_a_host_reports_its_pools() {
    let cluster = Cluster::without_owner(Agent::Succeeds);
    assert_refused(
        cluster.create(&sized("v", "tank", GIB)).await,
        ErrorKind::Unavailable,
        "start `zvolt agent` on a storage host",
    );
    assert_eq!(
        cluster
            .controller
            .store
            .volumes()
            .list()
            .await
            .unwrap()
            .objects,
        Vec::new()
    );
    cluster
        .report_pools("storage1", vec![pool("tank", 4 * GIB)])
        .await;
    cluster.create(&sized("v", "tank", GIB)).await.unwrap();
    assert_eq!(
        cluster.node_and_pool("v").await,
        ("storage1".into(), "tank".into())
    );
    assert_refused(
        cluster.create(&sized("w", "missing", GIB)).await,
        ErrorKind::FailedPrecondition,
        "tank on storage1",
    );
}

#[tokio::test]
async fn a_copy_is_placed_with_its_source_or_refused() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster
        .report_pools("storage0", vec![pool("tank", 4 * GIB)])
        .await;
    cluster.create(&sized("a", "tank", GIB)).await.unwrap();
    cluster
        .report_pools("storage1", vec![pool("tank", 90 * GIB)])
        .await;
    let copy = |name: &str| {
        let mut request = sized(name, "tank", GIB);
        request.volume_content_source = Some(sources::from_volume("a"));
        request
    };
    cluster.create(&copy("b")).await.unwrap();
    assert_eq!(cluster.node_and_pool("b").await.0, "storage0");
    cluster.report_pools("storage0", Vec::new()).await;
    assert_refused(
        cluster.create(&copy("c")).await,
        ErrorKind::Unavailable,
        "tank on storage1",
    );
}

#[tokio::test]
async fn concurrent_thick_volumes_never_share_space() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster
        .report_pools("storage0", vec![pool("tank", 20 * GIB)])
        .await;
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..64 {
        let controller = cluster.controller.clone();
        let request = thick(&format!("pvc-{number}"), "tank", GIB);
        tasks.spawn(async move {
            let wanted = check::volume(&request)?;
            let deadline = Instant::now() + Duration::from_secs(60);
            answers::create(&controller, wanted, deadline).await
        });
    }
    let (mut made, mut full) = (0, 0);
    while let Some(outcome) = tasks.join_next().await {
        match outcome.unwrap() {
            Ok(_) => made += 1,
            Err(refusal) if refusal.kind == ErrorKind::ResourceExhausted => full += 1,
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!((made, full), (20, 44));
}

#[tokio::test]
async fn a_reservation_holds_its_space_until_it_is_dropped() {
    let cluster = Cluster::new(Agent::Succeeds);
    cluster
        .report_pools("storage0", vec![pool("tank", 3 * GIB)])
        .await;
    let pools = ["tank".to_owned()];
    let demand = crate::model::placement::Demand {
        node: None,
        pools: &pools,
        reach: &crate::model::placement::ANYWHERE,
        bytes: 2 * GIB,
        block: BLOCK,
        provisioning: crate::model::volume::Provisioning::Thick,
    };
    let reservation = cluster
        .controller
        .reserve("a", &demand, |_, _| Ok(()), deadline())
        .await
        .unwrap();
    let other = cluster
        .controller
        .reserve("b", &demand, |_, _| Ok(()), deadline())
        .await;
    assert_refused(other, ErrorKind::ResourceExhausted, "tank");
    drop(reservation);
    cluster
        .controller
        .reserve("b", &demand, |_, _| Ok(()), deadline())
        .await
        .expect("dropping the reservation frees the space");
}

#[tokio::test]
async fn capacity_reports_the_space_that_volumes_can_really_use() {
    let cluster = Cluster::new(Agent::Succeeds);
    let mut tank = pool("tank", 4 * GIB);
    tank.used = GIB;
    tank.cost_of_gib.insert(8 << 10, 2 * GIB);
    cluster
        .report_pools("storage0", vec![tank, pool("fast", GIB)])
        .await;
    assert_eq!(
        cluster.get_capacity(|_| ()).await,
        (5 * GIB, 5 * GIB, BLOCK),
        "the two pools have 4 + 1 GiB available; a thin volume could take all of tank, which has 4 GiB free and 1 GiB used"
    );
    let of = |given: &'static [(&str, &str)]| {
        cluster.get_capacity(move |r| r.parameters = parameters(given))
    };
    assert_eq!(of(&[("pool", "fast")]).await, (GIB, GIB, BLOCK));
    assert_eq!(
        of(&[("pool", "tank"), ("provisioning", "thick")]).await,
        (4 * GIB, 4 * GIB, BLOCK)
    );
    assert_eq!(
        of(&[
            ("pool", "tank"),
            ("provisioning", "thick"),
            ("volBlockSize", "8k")
        ])
        .await,
        (2 * GIB, 2 * GIB, 8 << 10)
    );
    assert_eq!(of(&[("pool", "none")]).await, (0, 0, BLOCK));
    cluster.create(&thick("a", "tank", 3 * GIB)).await.unwrap();
    assert_eq!(
        of(&[("pool", "tank"), ("provisioning", "thick")]).await.0,
        GIB,
        "space reserved for a thick volume is not available"
    );
    let xfs = cluster
        .get_capacity(|r| {
            r.volume_capabilities = vec![mount(Mode::SingleNodeWriter)];
            r.parameters = parameters(&[("pool", "tank"), ("fsType", "xfs")]);
        })
        .await;
    assert_eq!(xfs.2, 300 << 20);
}

#[test]
fn unsupported_volumes_have_no_capacity() {
    let none = |change: &dyn Fn(&mut csi::GetCapacityRequest)| {
        assert!(capacity(change).unwrap().is_none());
    };
    none(&|r| r.volume_capabilities = vec![mount(Mode::MultiNodeMultiWriter)]);
    none(&|r| {
        let segments = [("zone".to_owned(), "a".to_owned())].into();
        r.accessible_topology = Some(csi::Topology { segments });
    });
    assert!(
        capacity(|r| r.accessible_topology = Some(csi::Topology::default()))
            .unwrap()
            .is_some()
    );
    for (key, value) in [("colour", "blue"), ("pool", "a//b"), ("volBlockSize", "8k")] {
        let outcome = capacity(|r| r.parameters = parameters(&[(key, value)]));
        assert_eq!(
            outcome.unwrap_err().kind,
            ErrorKind::InvalidArgument,
            "{key}"
        );
    }
}
