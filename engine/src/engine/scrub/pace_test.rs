use std::time::Duration;

use super::pace::{ScrubPace, ScrubSample, target_after};

const MIB: u64 = 1 << 20;

fn sample(seconds: u64) -> ScrubSample {
    ScrubSample {
        time: Duration::from_secs(seconds),
        busy: false,
        awaited: false,
    }
}

/// Simulates a pass in pieces of 1 MiB. Only its pauses take time.
fn simulate(pace: ScrubPace, total: u64, busy: bool) -> Duration {
    let mut done = 0;
    let mut time = Duration::ZERO;
    while done < total {
        done += MIB.min(total - done);
        while let Some(wait) = pace.wait(
            done,
            &ScrubSample {
                time,
                busy,
                awaited: false,
            },
        ) {
            time += wait;
        }
    }
    time
}

#[test]
fn a_pass_takes_the_target_time_within_the_maximum_rate() {
    let day = Duration::from_secs(86_400);
    assert_eq!(
        simulate(ScrubPace::new(1000 * MIB, day, 16 * MIB), 1000 * MIB, false),
        day
    );
    // At 16 MiB per second, this takes more than a day.
    let large = 4_000_000 * MIB;
    assert_eq!(
        ScrubPace::new(large, day, 16 * MIB).length(),
        Duration::from_secs(250_000)
    );
    // An empty directory, and a tiny one.
    assert_eq!(
        simulate(ScrubPace::new(0, day, 16 * MIB), 0, false),
        Duration::ZERO
    );
    assert_eq!(
        simulate(ScrubPace::new(8192, day, 16 * MIB), 8192, false),
        day
    );
}

#[test]
fn a_busy_disk_delays_a_pass_by_at_most_a_tenth() {
    let pace = ScrubPace::new(1000 * MIB, Duration::from_secs(1000), 16 * MIB);
    let busy = |seconds| ScrubSample {
        busy: true,
        ..sample(seconds)
    };
    assert!(pace.wait(100 * MIB, &busy(199)).is_some(), "99 s of lag");
    assert!(pace.wait(100 * MIB, &busy(201)).is_none(), "101 s of lag");
    assert!(pace.wait(100 * MIB, &sample(199)).is_none());
    let took = simulate(pace, 1000 * MIB, true);
    assert!(
        took >= Duration::from_secs(1000) && took <= Duration::from_secs(1101),
        "{took:?}"
    );
}

#[test]
fn an_awaited_pass_never_pauses() {
    let pace = ScrubPace::new(1000 * MIB, Duration::from_secs(1000), MIB);
    assert_eq!(
        pace.wait(
            500 * MIB,
            &ScrubSample {
                busy: true,
                awaited: true,
                ..sample(0)
            }
        ),
        None
    );
    assert_eq!(
        pace.wait(500 * MIB, &sample(400)),
        Some(Duration::from_secs(100))
    );
}

#[test]
fn the_first_pass_after_a_start_takes_at_most_an_hour() {
    let seconds =
        |passes, configured| target_after(passes, Duration::from_secs(configured)).as_secs();
    assert_eq!(seconds(0, 86_400), 3600);
    assert_eq!(seconds(0, 60), 60);
    assert_eq!(seconds(1, 86_400), 86_400);
}
