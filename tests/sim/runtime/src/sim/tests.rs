use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::task::spawn_blocking;

const HOUR: Duration = Duration::from_secs(3600);

fn texts(outcome: Outcome) -> Vec<String> {
    assert_eq!(outcome.violation, None);
    outcome.log.into_iter().map(|(_, _, text)| text).collect()
}

#[test]
fn blocking_work_outlives_its_caller_but_not_its_process() {
    let outcome = run(0, async {
        let process = Process::new("agent", "a");
        let held = Arc::new(());
        let kept = held.clone();
        let work = move || {
            pause(HOUR);
            note("one hour");
            pause(2 * HOUR);
            note("three hours");
            drop(kept);
        };
        process.enter(|| spawn_blocking(work)).abort();
        delay(2 * HOUR).await;
        process.kill();
        delay(2 * HOUR).await;
        assert_eq!(Arc::strong_count(&held), 1);
    });
    assert_eq!(texts(outcome), ["one hour"]);
}

#[test]
fn the_seed_alone_decides_the_order_of_tasks() {
    let order = |seed| {
        texts(run(seed, async {
            let sender = tokio::sync::watch::Sender::new(());
            for number in 0..20 {
                let mut receiver = sender.subscribe();
                crate::spawn(async move { receiver.changed().await.map(|()| note(number)) });
            }
            delay(HOUR).await;
            sender.send_replace(());
            delay(HOUR).await;
        }))
    };
    assert_eq!(order(1), order(1));
    assert_ne!(order(1), order(2));
}

#[test]
fn a_panic_in_blocking_work_ends_the_run() {
    let outcome = run(0, async {
        spawn_blocking(|| panic!("on purpose")).await.unwrap()
    });
    assert!(outcome.violation.unwrap().message.contains("on purpose"));
}
