//! The count against a model of etcd's file, and the life of the alarm.

use calamus_proto::etcd::etcdserverpb::LeaseGrantRequest;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::count::EMPTY_BYTES;
use super::*;
use crate::Options;
use crate::rig::{Rig, delete_prefix, put};
use crate::store::Budget;

const VALUE_BYTES: usize = 10_000;
/// Ten values fit.
const QUOTA_BYTES: u64 = EMPTY_BYTES + 105_000;

async fn start_with_quota() -> Rig {
    let options = Options {
        quota_bytes: Some(QUOTA_BYTES),
        ..Options::default()
    };
    Rig::start(options, false).await
}

/// Returns whether the command has passed, once the count includes it.
async fn passes(rig: &Rig, command: Command) -> bool {
    let outcome = rig.call(command).await;
    rig.etcd.sizes_settled().await;
    if let Err(status) = &outcome {
        assert!(Refusal::NO_SPACE.is(status), "{status}");
    }
    outcome.is_ok()
}

fn has_alarm(rig: &Rig) -> bool {
    let state = rig.etcd.applied().unwrap().state;
    state.has_alarm(AlarmType::Nospace)
}

fn disarm() -> Command {
    Command::Alarm(AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        member_id: 1,
        alarm: AlarmType::Nospace.into(),
    })
}

#[tokio::test]
async fn the_alarm_lasts_until_the_history_is_compacted_and_it_is_disarmed() {
    let rig = start_with_quota().await;
    rig.run(async {
        for _ in 0..10 {
            assert!(passes(&rig, put(&["k"], VALUE_BYTES)).await);
        }
        assert!(!passes(&rig, put(&["k"], VALUE_BYTES)).await);
        assert!(passes(&rig, disarm()).await);
        assert!(!has_alarm(&rig));
        assert!(!passes(&rig, put(&["k"], VALUE_BYTES)).await);

        let grant = Command::Grant(LeaseGrantRequest { id: 7, ttl: 600 });
        assert!(!passes(&rig, grant).await);
        assert!(passes(&rig, delete_prefix("k")).await);
        assert!(passes(&rig, Command::Compact(12)).await);
        assert_eq!(rig.etcd.sizes().total_bytes, EMPTY_BYTES);
        assert!(!passes(&rig, put(&["k"], 1)).await);
        assert!(passes(&rig, disarm()).await);
        assert!(passes(&rig, put(&["k"], VALUE_BYTES)).await);
    })
    .await;
}

#[tokio::test]
async fn an_old_count_refuses_nothing() {
    let rig = start_with_quota().await;
    let meter = rig.etcd.meter();
    meter.send_modify(|reading| reading.bytes = QUOTA_BYTES);
    let mut write = Box::pin(passes(&rig, put(&["k"], VALUE_BYTES)));
    assert!(futures::poll!(&mut write).is_pending());
    rig.run(async { assert!(write.await) }).await;
}

#[tokio::test]
async fn a_put_through_another_member_raises_the_alarm() {
    let rig = start_with_quota().await;
    rig.run(async {
        rig.etcd.sizes_settled().await;
        let mut applied = rig.etcd.node().applied();
        let unchecked = put(&["k"], 11 * VALUE_BYTES).into();
        rig.etcd.send(&unchecked).await.unwrap();
        while !has_alarm(&rig) {
            let changed = tokio::time::timeout(Duration::from_secs(120), applied.changed());
            changed.await.expect("no alarm").unwrap();
        }
        assert!(passes(&rig, delete_prefix("k")).await);
    })
    .await;
}

/// An entry of etcd's file.
struct Entry {
    key: String,
    bytes: u64,
    /// A compaction at this revision removes it.
    replaced_at: Option<i64>,
}

async fn change_at_random(rig: &Rig, file: &mut Vec<Entry>, random: &mut SmallRng) {
    let key = random.random_range(0..10).to_string();
    let living = file
        .iter_mut()
        .find(|entry| entry.key == key && entry.replaced_at.is_none());
    let deletes = living.is_some() && random.random_ratio(1, 4);
    let (command, value_bytes) = if deletes {
        (delete_prefix(&key), 0)
    } else {
        let value_bytes = random.random_range(100..1200);
        (put(&[&key], value_bytes), value_bytes)
    };
    let revision = rig.call(command).await.unwrap();
    if let Some(living) = living {
        living.replaced_at = Some(revision);
    }
    file.push(Entry {
        bytes: version_bytes(key.as_bytes(), value_bytes),
        key,
        replaced_at: deletes.then_some(revision),
    });
    if revision % 16 == 0 {
        let compacted = revision - random.random_range(0..8);
        rig.call(Command::Compact(compacted)).await.unwrap();
        file.retain(|entry| entry.replaced_at.is_none_or(|at| at > compacted));
    }
}

#[tokio::test]
async fn a_count_that_begins_at_any_time_arrives_at_what_etcd_would_store() {
    for (seed, has_deltas) in [(0, false), (1, true)] {
        let rig = Rig::start(Options::default(), has_deltas).await;
        let step = |count: &mut Count| {
            let snapshot = rig.etcd.applied().unwrap();
            let budget = Budget::unlimited();
            let view = snapshot.view(&budget);
            *count = count
                .clone()
                .advanced(&view, &snapshot.state, 2500)
                .unwrap();
        };
        let mut random = SmallRng::seed_from_u64(seed);
        let mut file = Vec::new();
        let mut counts = Vec::new();
        rig.run(async {
            for _ in 0..60 {
                change_at_random(&rig, &mut file, &mut random).await;
                counts.push(Count::default());
                // The first one rests, so that compactions overtake it.
                let resting = usize::from(counts.len() > 1);
                counts[resting..].iter_mut().for_each(step);
            }
            let stored_bytes: u64 = file.iter().map(|entry| entry.bytes).sum();
            for count in &mut counts {
                step(count);
                while !count.is_complete {
                    step(count);
                }
                assert_eq!(count.bytes(), EMPTY_BYTES + stored_bytes, "seed {seed}");
            }
        })
        .await;
    }
}
