//! The hub, a pass and an outlet each read exactly their revisions from the log.

use std::ops::ControlFlow;
use std::sync::Arc;

use calamus_memory::Account;
use calamus_proto::etcd::etcdserverpb::WatchResponse;
use calamus_proto::etcd::mvccpb::Event;
use http_body_util::BodyExt;
use prost::Message;

use super::batch::Batch;
use super::event::SharedChange;
use super::hub::{Candidate, Hub, Read};
use super::outlet::{Outlet, Way};
use super::pass::{Order, Outcome, Pass, Wanted};
use super::subscription::Subscription;
use crate::Options;
use crate::front::Snapshot;
use crate::rig::{Rig, delete_prefix, put};
use crate::span::Span;
use crate::store::{Budget, Change, Position, State};

fn log_of(snapshot: &Snapshot) -> Vec<Change> {
    let mut changes = Vec::new();
    let collect = |change| {
        changes.push(change);
        Ok(ControlFlow::Continue(()))
    };
    let budget = Budget::unlimited();
    let view = snapshot.view(&budget);
    view.changes(Position::default(), |_| true, collect)
        .unwrap();
    changes
}

/// The state while the log already has later changes, as during a deferred delete.
fn state_at(snapshot: &Snapshot, revision: i64) -> State {
    State {
        revision,
        ..snapshot.state.clone()
    }
}

fn subscription(span: Span) -> Subscription {
    let mut subscription = Subscription::new(0, span);
    subscription.wants_previous = true;
    subscription
}

fn hub_of_all_keys() -> Hub {
    let hub = Hub::default();
    let candidate = Candidate {
        subscription: &Arc::new(subscription(Span::ALL)),
        mailbox: &Arc::default(),
        seen: 1,
        from: 2,
    };
    assert!(hub.join(candidate, |joined| joined));
    hub
}

/// A pass for one order of watchers of all keys, which need these revisions.
fn pass_from(revisions: &[i64], state: &State) -> Pass {
    let wanted = |from: &i64| Wanted {
        subscription: Arc::new(subscription(Span::ALL)),
        from: *from,
    };
    let order = Order {
        mailbox: Arc::default(),
        account: Account::default(),
        watchers: revisions.iter().map(wanted).collect(),
    };
    Pass::new([Arc::new(order)].into(), state)
}

fn batches_of(pass: Pass) -> Vec<Batch> {
    let batch_of = |outcome| match outcome {
        Outcome::Read(batch) => *batch,
        _ => panic!("the pass has left a watcher out"),
    };
    let outcomes = pass.finish().remove(0).unwrap();
    outcomes.into_iter().map(batch_of).collect()
}

fn events_of(log: &[Change], from: i64, through: i64) -> Vec<Event> {
    let is_inside = |change: &&Change| (from..=through).contains(&change.at.revision);
    let changes = log.iter().filter(is_inside);
    changes.map(|change| change.to_event(true)).collect()
}

/// Sends a batch in pieces, and returns the events of its responses.
async fn sent_events(rig: &Rig, batch: Batch) -> Vec<Event> {
    let (way, body) = Way::paced();
    let outlet = Outlet::new(&rig.etcd, Account::default(), way);
    let sending = async move {
        let sent = outlet.send_batch(WatchResponse::default(), batch).await;
        sent.unwrap();
    };
    // Each frame holds a part of the window until it is dropped.
    let mut received = Vec::new();
    let receiving = async {
        let mut body = body.into_body();
        while let Some(frame) = body.frame().await {
            received.extend_from_slice(&frame.unwrap().into_data().unwrap_or_default());
        }
    };
    tokio::join!(sending, receiving);
    let mut rest = &received[..];
    let mut events = Vec::new();
    while let Some((header, body)) = rest.split_first_chunk::<5>() {
        let length = u32::from_be_bytes(header[1..].try_into().unwrap());
        let (message, later) = body.split_at(length as usize);
        let response = WatchResponse::decode(message).unwrap();
        assert_eq!(response.fragment, !later.is_empty());
        events.extend(response.events);
        rest = later;
    }
    events
}

/// Writes the revisions 2 to 7, each with several changes.
async fn start_with_history() -> (Rig, Snapshot) {
    let rig = Rig::start(Options::default(), true).await;
    for value_bytes in [300, 2000] {
        rig.call(put(&["a1", "a2", "b"], value_bytes))
            .await
            .unwrap();
        rig.call(put(&["b", "a1"], value_bytes + 1)).await.unwrap();
        rig.call(delete_prefix("a")).await.unwrap();
    }
    let snapshot = rig.etcd.applied().unwrap();
    (rig, snapshot)
}

async fn stop(rig: Rig, snapshot: Snapshot) {
    drop(snapshot);
    rig.etcd.node().shutdown(false).await.unwrap();
}

#[tokio::test]
async fn the_hub_and_a_pass_read_from_any_revision_to_that_of_their_state() {
    let (rig, snapshot) = start_with_history().await;
    let log = log_of(&snapshot);
    let budget = Budget::unlimited();
    let view = snapshot.view(&budget);
    let hub = hub_of_all_keys();
    for from in 2..=7 {
        for present in from..=7 {
            let state = state_at(&snapshot, present);
            let read = hub.read(&view, &state, Position::start_of(from)).unwrap();
            let Read::Changes { changes, next, .. } = read else {
                panic!("nothing is compacted");
            };
            assert_eq!(next, Position::start_of(present + 1));
            assert!(events_of(&changes, 0, 9) == events_of(&log, from, present));

            // The pass begins in an earlier snapshot, and continues in this one.
            let starts = [from, from + 1, from + 3];
            let earlier = state_at(&snapshot, from);
            let mut pass = pass_from(&starts, &earlier);
            pass.advance(&view, &earlier).unwrap();
            pass.advance(&view, &state).unwrap();
            assert!(pass.has_reached_present());
            for (mut batch, start) in batches_of(pass).into_iter().zip(starts) {
                assert_eq!(batch.through, present.max(start - 1));
                let events: Vec<_> = std::iter::from_fn(|| batch.pop()).collect();
                assert!(events == events_of(&log, start, present), "from {start}");
            }
        }
    }
    stop(rig, snapshot).await;
}

#[tokio::test]
async fn a_pass_continues_after_a_failed_read_at_any_change() {
    let (rig, snapshot) = start_with_history().await;
    let log = log_of(&snapshot);
    let unlimited = Budget::unlimited();
    for kib in 0..log.len() {
        let budget = Budget::new(false, kib << 10);
        let mut pass = pass_from(&[2, 4], &snapshot.state);
        let failed = pass.advance(&snapshot.view(&budget), &snapshot.state);
        assert!(failed.is_err());
        let view = snapshot.view(&unlimited);
        pass.advance(&view, &snapshot.state).unwrap();
        for (mut batch, start) in batches_of(pass).into_iter().zip([2, 4]) {
            let events: Vec<_> = std::iter::from_fn(|| batch.pop()).collect();
            assert!(events == events_of(&log, start, 7), "after {kib} KiB");
        }
    }
    stop(rig, snapshot).await;
}

#[tokio::test]
async fn no_reader_continues_across_a_break_in_the_history() {
    let (rig, snapshot) = start_with_history().await;
    let log = log_of(&snapshot);
    let budget = Budget::unlimited();
    let view = snapshot.view(&budget);
    let hub = hub_of_all_keys();
    // The sweep has not run, so only the state tells what the log lacks.
    for (unbroken_from, continues) in [(0, true), (4, true), (5, false)] {
        let state = State {
            compacted: Some(5),
            unbroken_from,
            ..snapshot.state.clone()
        };
        let read = hub.read(&view, &state, Position::start_of(4)).unwrap();
        assert_eq!(matches!(read, Read::Changes { .. }), continues);

        let earlier = state_at(&snapshot, 3);
        let mut pass = pass_from(&[2], &earlier);
        pass.advance(&view, &earlier).unwrap();
        pass.advance(&view, &state).unwrap();
        let through = if continues { 7 } else { 3 };
        assert_eq!(pass.present(), through);
        assert_eq!(batches_of(pass)[0].through, through);

        let mut batch = Batch::new(Arc::new(subscription(Span::ALL)), 0);
        let change = log.iter().find(|change| change.at.revision == 4).unwrap();
        batch.add(&Arc::new(SharedChange::new(change.clone())), 0);
        batch.through = 4;
        let cache = batch.reader(usize::MAX)(&view, &state).unwrap();
        assert_eq!(cache.is_some(), continues);
    }
    stop(rig, snapshot).await;
}

#[tokio::test]
async fn a_watcher_starts_at_the_compacted_revision_without_its_previous_values() {
    let (rig, snapshot) = start_with_history().await;
    let state = State {
        compacted: Some(3),
        ..snapshot.state.clone()
    };
    let budget = Budget::unlimited();
    let mut pass = pass_from(&[2, 3], &state);
    pass.advance(&snapshot.view(&budget), &state).unwrap();
    let mut outcomes = pass.finish().remove(0).unwrap();
    let [Outcome::Compacted { oldest: 3 }, Outcome::Read(batch)] = &mut outcomes[..] else {
        panic!("only the first watcher is compacted");
    };
    let mut expected = events_of(&log_of(&snapshot), 3, 7);
    for event in &mut expected[..2] {
        event.prev_kv.take().unwrap();
    }
    assert!(std::iter::from_fn(|| batch.pop()).eq(expected));
    stop(rig, snapshot).await;
}

#[tokio::test]
async fn a_batch_has_the_same_events_wherever_its_cache_and_its_fragments_end() {
    let (rig, snapshot) = start_with_history().await;
    let log = log_of(&snapshot);
    let span = Span::new(&"a".into(), &"b".into());
    for cache_bytes in (0..20_000).step_by(1100) {
        for (wants_deletes, fragment_bytes) in [(true, None), (true, Some(1)), (false, Some(3000))]
        {
            let mut subscription = subscription(span.clone());
            subscription.wants_deletes = wants_deletes;
            subscription.fragment_bytes = fragment_bytes;
            let mut batch = Batch::new(Arc::new(subscription), 0);
            batch.through = 6;
            let mut expected = Vec::new();
            for change in &log {
                if change.key == "b" || !(3..=6).contains(&change.at.revision) {
                    continue;
                }
                batch.add(&Arc::new(SharedChange::new(change.clone())), cache_bytes);
                if wants_deletes || change.new.is_some() {
                    expected.push(change.to_event(true));
                }
            }
            let events = sent_events(&rig, batch).await;
            assert!(events == expected, "{cache_bytes}, {fragment_bytes:?}");
        }
    }
    stop(rig, snapshot).await;
}

#[tokio::test]
async fn a_revision_that_is_too_large_to_hold_is_never_passed_on_in_parts() {
    let rig = Rig::start(Options::default(), false).await;
    for key in ["a1", "a2", "a3", "a4", "a5", "a7"] {
        rig.call(put(&[key], 900 << 10)).await.unwrap();
    }
    // A small change after a large one would fit a cache again.
    let before = rig.call(put(&["a6", "a8"], 1)).await.unwrap();
    let large = rig.call(delete_prefix("a")).await.unwrap();
    rig.call(put(&["b"], 1)).await.unwrap();
    let snapshot = rig.etcd.applied().unwrap();
    let log = log_of(&snapshot);
    let budget = Budget::unlimited();
    let view = snapshot.view(&budget);

    let hub = hub_of_all_keys();
    let mut from = Position::start_of(before);
    let mut reads = Vec::new();
    while from.revision <= snapshot.state.revision {
        let Read::Changes {
            changes,
            next,
            is_part,
        } = hub.read(&view, &snapshot.state, from).unwrap()
        else {
            panic!("nothing is compacted");
        };
        let revisions: Vec<_> = changes.iter().map(|one| one.at.revision).collect();
        reads.push((revisions, is_part));
        assert!(next > from);
        from = next;
    }
    let expected = [
        (vec![before; 2], false),
        (vec![large; 5], true),
        (vec![large; 3], true),
        (vec![large + 1], false),
    ];
    assert_eq!(reads, expected);

    let mut pass = pass_from(&[before], &snapshot.state);
    pass.advance(&view, &snapshot.state).unwrap();
    let batch = batches_of(pass).remove(0);
    assert_eq!(batch.through, large);
    assert!(sent_events(&rig, batch).await == events_of(&log, before, large));
    stop(rig, snapshot).await;
}
