//! The waits of all other tests: one that could not fail would hide their failures.

use std::future::pending;

use zvolt_lab::wait::{Wait, accept};

#[test]
fn a_wait_returns_the_value_or_says_what_it_last_saw() {
    let count_to = |wait: Wait, goal| {
        let mut looks = 0;
        wait.try_until("the goal is reached", || {
            looks += 1;
            accept(looks, |looks| *looks == goal)
        })
    };
    assert_eq!(count_to(Wait::seconds(60), 3), Ok(3));
    assert_eq!(count_to(Wait::retries(2), 3), Ok(3));
    assert_eq!(
        count_to(Wait::retries(2), 4).unwrap_err(),
        "not within 2 retries: the goal is reached; last seen: 3"
    );
    assert!(count_to(Wait::seconds(0), 2).is_err());
}

#[tokio::test]
#[should_panic(expected = "the server answers")]
async fn the_time_limit_ends_a_look_that_hangs() {
    Wait::seconds(0)
        .until_async("the server answers", pending::<bool>)
        .await;
}
