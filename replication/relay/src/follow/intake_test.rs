//! Which frames a replica stores, when it applies them, and when they are durable.

use boot_time::Instant;
use calamus_engine::replica::Frame;
use calamus_proto::v1::hold_request::Action;
use calamus_replication::node::Upstream;

use super::intake::Trouble;
use super::rig_test::{driver, with_delay};
use crate::rig_test::{Site, keys};
use crate::role::Memory;

const SECOND_MICROS: u64 = 1_000_000;

/// Its three entries are from the seconds 1000, 2000 and 3000.
fn timed_source() -> Site {
    let source = Site::new(0);
    for (key, seconds) in keys(0..3).iter().zip([1000, 2000, 3000]) {
        source.commit(1, seconds * SECOND_MICROS, |batch| {
            batch.create_tree("t").unwrap();
            batch.put("t", key.as_bytes(), b"v").unwrap();
        });
    }
    source
}

fn all_frames(source: &Site) -> Vec<Frame> {
    let indexes = 0..source.stored_entries();
    indexes.map(|index| source.frame(index)).collect()
}

#[tokio::test]
async fn one_frame_of_another_history_refuses_its_whole_message() {
    let source = Site::of_terms(&[1, 1, 2, 2]);
    let other = Site::of_terms(&[2, 2, 2, 2]);
    let site = Site::behind(&source, 1);
    let mut intake = driver(&site, Memory::default()).intake;
    let mut messages = vec![vec![source.frame(0)], vec![source.frame(1); 2]];
    for place in 0..3 {
        let mut frames = all_frames(&source).split_off(1);
        frames[place] = other.frame(place as u64 + 1);
        messages.push(frames);
    }
    for frames in messages {
        let taken = intake.take(frames).await;
        assert!(matches!(taken, Err(Trouble::Parent(_))), "{taken:?}");
        assert_eq!(site.stored_entries(), 1);
    }
}

#[tokio::test]
async fn a_stand_by_writes_each_frame_at_once_and_another_replica_with_its_beat() {
    let source = Site::new(2);
    for is_standby in [true, false] {
        let site = Site::new(0);
        let memory = Memory {
            is_standby,
            ..Memory::default()
        };
        let mut driver = driver(&site, memory);
        for index in 0..2 {
            driver.intake.take(vec![source.frame(index)]).await.unwrap();
            if !is_standby {
                driver.beat().await.unwrap();
            }
            assert_eq!(site.after_power_cut().stored_entries(), index + 1);
        }
    }
}

#[tokio::test]
async fn a_delayed_replica_applies_a_record_once_the_clock_of_the_cluster_is_past_its_delay() {
    let site = Site::new(0);
    let mut driver = driver(&site, with_delay(500));
    driver
        .intake
        .take(all_frames(&timed_source()))
        .await
        .unwrap();
    assert_eq!(site.applied_entries(), 0, "it has not heard the time yet");
    for (seconds, applied) in [(100, 0), (1400, 0), (1500, 1), (2400, 1), (3500, 3)] {
        driver.intake.cluster_time = Some((seconds * SECOND_MICROS, Instant::now()));
        driver.intake.apply_due().await.unwrap();
        assert_eq!(site.applied_entries(), applied, "at {seconds} s");
    }
}

#[tokio::test]
async fn a_held_replica_stays_exactly_at_its_moment_also_after_a_power_cut() {
    let source = timed_source();
    let cases = [
        (Action::AdvanceToTxn(1), 1),
        (Action::AdvanceToTxn(2), 2),
        (Action::AdvanceToMicros(2000 * SECOND_MICROS - 1), 1),
        (Action::AdvanceToMicros(2000 * SECOND_MICROS), 2),
    ];
    for (action, entries) in cases {
        let site = Site::new(0);
        let mut intake = driver(&site, with_delay(500)).intake;
        intake.take(all_frames(&source)).await.unwrap();
        intake.hold(action).await.unwrap();
        assert_eq!(site.applied_entries(), entries, "{action:?}");

        let site = site.after_power_cut();
        let mut driver = driver(&site, site.memory());
        driver.follower.check_readable().unwrap_err();
        driver.intake.cluster_time = Some((9000 * SECOND_MICROS, Instant::now()));
        driver.intake.apply_due().await.unwrap();
        assert_eq!(site.applied_entries(), entries, "{action:?}");
        driver.follower.check_readable().unwrap();

        driver.intake.hold(Action::Paused(false)).await.unwrap();
        driver.intake.apply_due().await.unwrap();
        assert_eq!(site.applied_entries(), 3);
    }
}

#[tokio::test]
async fn a_replica_is_held_neither_in_its_past_nor_in_the_future() {
    let site = Site::applying(&timed_source(), 2);
    let mut intake = driver(&site, with_delay(500)).intake;
    intake.cluster_time = Some((3000 * SECOND_MICROS, Instant::now()));
    let cases = [
        (Action::AdvanceToTxn(1), false),
        (Action::AdvanceToTxn(2), true),
        (Action::AdvanceToMicros(2000 * SECOND_MICROS - 1), false),
        (Action::AdvanceToMicros(2000 * SECOND_MICROS), true),
        (Action::AdvanceToMicros(3000 * SECOND_MICROS), true),
        (Action::AdvanceToMicros(3600 * SECOND_MICROS), false),
    ];
    for (action, is_accepted) in cases {
        assert_eq!(intake.check_hold(action).is_ok(), is_accepted, "{action:?}");
    }
}
