use super::super::network::{self, API};
use super::*;
use crate::store::conformance::{self, volume};
use crate::store::{Change, Cluster as _, Objects as _, Store as _, Watch};

const MINUTE: Duration = Duration::from_secs(60);

fn check(test: impl AsyncFn(Arc<ApiServer>)) {
    for seed in 0..4 {
        let bounded = async {
            let ended = tokio::time::timeout(60 * MINUTE, test(ApiServer::new()));
            ended.await.unwrap();
        };
        assert_eq!(sim::run(seed, bounded).violation, None, "seed {seed}");
    }
}

async fn next_minute(watch: &mut Watch<Volume>) -> Vec<String> {
    sim::delay(MINUTE).await;
    let describe = |change: Change<Volume>| match change {
        Change::Stored(volume) => volume.metadata.name.clone(),
        Change::Removed(name) => format!("{name} gone"),
    };
    std::iter::from_fn(|| watch.0.try_recv().ok())
        .map(describe)
        .collect()
}

#[test]
fn it_does_what_every_store_must() {
    check(async |server| {
        let [one, other] = network::CONTROLLERS.map(|machine| server.client(machine));
        let spoil = async |name: &'static str| {
            server
                .volumes
                .unreadable
                .lock()
                .unwrap()
                .insert(name.into());
        };
        conformance::all(one, other, spoil).await;
    });
}

#[test]
fn a_write_can_happen_without_an_answer_and_the_watch_shows_it_later() {
    check(async |server| {
        let store = server.client("control0");
        let mut watch = store.volumes().watch(None);
        server.lose_answers("control0", 1);
        assert!(store.create(volume("a")).await.unwrap_err().is_transient());
        network::cut(API, "control0");
        store.create(volume("b")).await.unwrap_err();
        store.create(volume("c")).await.unwrap_err();
        assert_eq!(next_minute(&mut watch).await, ["a"]);
        network::mend(API, "control0");
        assert_eq!(next_minute(&mut watch).await, ["b"]);
        server.set_lag("control0", 10 * MINUTE);
        store.create(volume("c")).await.unwrap();
        assert!(next_minute(&mut watch).await.is_empty());
        server.set_lag("control0", Duration::ZERO);
        assert_eq!(next_minute(&mut watch).await, ["c"]);
    });
}

#[test]
fn after_a_restore_a_watch_reports_the_differences() {
    check(async |server| {
        let store = server.client("control0");
        store.create(volume("same")).await.unwrap();
        let old = store.create(volume("back")).await.unwrap();
        let backup = server.backup();
        store.delete(&old).await.unwrap();
        store.create(volume("new")).await.unwrap();
        let mut watch = store.volumes().watch(None);
        assert_eq!(next_minute(&mut watch).await, ["back", "new", "same"]);
        server.restore(&backup);
        assert_eq!(next_minute(&mut watch).await, ["new gone", "back"]);
        assert_eq!(server.volume("back").as_deref(), Some(&old));
    });
}

#[test]
fn an_agent_that_is_cut_off_is_down_unless_the_server_is_away() {
    check(async |server| {
        let [agent, controller] = ["storage0", "control0"].map(|machine| server.client(machine));
        let agents = controller.agents();
        tokio::spawn(async move { agent.hold_lease("storage0", None).await });
        tokio::spawn(async move { controller.follow_leases().await });
        sim::delay(MINUTE).await;
        assert!(agents.borrow().may_renew("storage0"));
        network::cut("storage0", API);
        sim::delay(MINUTE).await;
        assert!(agents.borrow().is_down("storage0"));
        server.set_away(true);
        sim::delay(MINUTE).await;
        assert!(!agents.borrow().is_down("storage0"));
    });
}
