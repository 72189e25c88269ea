use std::time::Duration;

use super::{LedTime, time_left};

fn at(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[test]
fn the_led_time_counts_no_leap_and_no_moment_twice() {
    let mut time = LedTime::resume(at(7_000), at(100_000));
    for (reading, expected) in [
        (100_000, 7_000),
        (100_500, 7_500),
        (101_001, 8_000),
        (100_900, 8_000),
        (101_001, 8_000),
        (101_101, 8_100),
        (900_000, 8_600),
        (900_001, 8_601),
    ] {
        assert_eq!(time.now(at(reading)), at(expected), "at {reading} ms");
    }
}

#[test]
fn the_led_time_advances_to_a_later_time_once_and_never_goes_back() {
    let mut time = LedTime::resume(at(1_000), at(0));
    for (target, reading, expected) in [
        (500, 100, 1_100),
        (5_000, 200, 5_000),
        (5_000, 200, 5_000),
        (5_050, 300, 5_100),
    ] {
        time.advance_to(at(target), at(reading));
        assert_eq!(time.now(at(reading)), at(expected));
    }
}

#[test]
fn a_new_leader_leaves_the_rest_of_the_time_and_a_grace_that_ends() {
    for ttl in [1_000, 3_000, 10_000] {
        for idle in (0..=3 * ttl).step_by(250) {
            let left = time_left(at(ttl), at(idle));
            let case = format!("{idle} ms of {ttl} ms");
            assert!(at(idle) + left >= at(ttl) && left <= at(ttl), "{case}");
            assert_eq!(left.is_zero(), idle >= 2 * ttl, "{case}");
            if idle <= ttl {
                assert!(left >= at(ttl.min(3_000)), "{case}");
            }
        }
    }
}
