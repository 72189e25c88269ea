//! The turns of a database that shares its node.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, advance};

use super::session_rig_test::SessionRig;
use super::turns::{LONGEST_REST, TURN_STEPS, Turns};
use crate::test_requests::{put, txn};

/// On the real clock, so that the batches take time, and the merger rests.
#[tokio::test]
async fn a_backlog_is_cut_into_turns_only_with_a_share_and_keeps_its_order() {
    let rig = SessionRig::new().await;
    for (percent, expected_batches) in [(100, 1), (1, 5), (0, 1)] {
        rig.merger.set_share(percent);
        let before = rig.merger.stats().batches;
        let write = |key: usize| txn(vec![put("t", &key.to_string(), "v")]);
        let all = join_all((0..5 * TURN_STEPS).map(|key| rig.merger.submit(write(key), None)));
        let answers = rig.consensus.pump(tokio::task::unconstrained(all)).await;
        assert!(
            answers
                .into_iter()
                .map(|answer| answer.unwrap().txn_id)
                .is_sorted()
        );
        assert_eq!(
            rig.merger.stats().batches - before,
            expected_batches,
            "{percent} %"
        );
    }
}

/// The time for so many turns of one length, with their rests.
async fn time_for(count: u32, turn: Duration, percent: u32) -> Duration {
    let mut turns = Turns::default();
    turns.set_share(percent);
    let first_began = Instant::now();
    for _ in 0..count {
        let began = Instant::now();
        advance(turn).await;
        turns.end_batch(began, true);
        poll_fn(|cx| {
            turns.poll_rest(cx);
            if turns.is_resting() {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }
    first_began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn turns_take_their_share_even_if_they_are_shorter_than_the_timer() {
    for (turn_micros, percent) in [(2000, 20), (2000, 50), (50, 20), (2000, 100)] {
        let turn = Duration::from_micros(turn_micros);
        let taken = (turn * 1000).div_duration_f64(time_for(1000, turn, percent).await);
        let of_share = taken * 100.0 / f64::from(percent);
        assert!(
            (0.6..=1.01).contains(&of_share),
            "{turn:?} at {percent} %: {of_share}"
        );
    }
    let long = Duration::from_secs(2);
    assert!(time_for(1, long, 20).await < long + 2 * LONGEST_REST);
}
