//! Session limits and expiry.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_disk::ids::Timeline;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::session_operation::Kind as SessionKind;
use calamus_proto::v1::{CloseSessionRequest, Put};

use super::session_rig_test::*;
use super::test_consensus::Fate;
use super::{MergerOptions, WallClock};
use crate::error::{Outcome, reason};
use crate::leader::sessions::SessionLimits;
use crate::leader::sessions::layout::{SessionId, SessionRecord, TREE};
use crate::test_requests::{add, get, op, put, txn, until};

#[tokio::test]
async fn a_large_answer_is_kept_without_its_results() {
    let limits = SessionLimits {
        answer_bytes: 100,
        ..SessionLimits::default()
    };
    let rig = SessionRig::with(MergerOptions {
        sessions: limits,
        ..options()
    })
    .await;
    rig.run(txn(vec![put("t", "long", &"x".repeat(200))]))
        .await
        .unwrap();
    let request = rig.of(1, 1, txn(vec![add("t", "n", 1), get("t", "long")]));
    let first = rig.run(request.clone()).await.unwrap();
    assert_eq!((first.results.len(), first.results_dropped), (2, false));
    let again = rig.run(request).await.unwrap();
    assert_eq!(
        (again.txn_id, again.results.len(), again.results_dropped),
        (first.txn_id, 0, true)
    );
    assert_eq!(rig.counted().await, 1);
}

#[tokio::test]
async fn a_full_session_continues_once_answers_are_acknowledged() {
    let limits = SessionLimits {
        stored_bytes: 200,
        ..SessionLimits::default()
    };
    let rig = SessionRig::with(MergerOptions {
        sessions: limits,
        ..options()
    })
    .await;
    let mut sequence = 1;
    let error = loop {
        match rig.run(rig.count(sequence)).await {
            Ok(_) => sequence += 1,
            Err(error) => break error,
        }
    };
    is(&error, Outcome::NotCommitted, reason::SESSION_FULL);
    assert!(error.retryable && sequence > 3);
    let done = rig
        .run(rig.of(sequence, sequence, txn(vec![add("t", "n", 1)])))
        .await
        .unwrap();
    assert_eq!(added(&done), i64::try_from(sequence).unwrap());
}

#[tokio::test]
async fn the_number_of_sessions_is_bounded() {
    let limits = SessionLimits {
        sessions: 2,
        ..SessionLimits::default()
    };
    let rig = SessionRig::with(MergerOptions {
        sessions: limits,
        ..options()
    })
    .await;
    let second = rig.open(0).await.unwrap();
    is(
        &rig.open(0).await.unwrap_err(),
        Outcome::NotCommitted,
        reason::TOO_MANY_SESSIONS,
    );
    assert!(rig.close(second).await);
    assert!(rig.open(0).await.is_ok());
    for ttl in [1, 999, u64::MAX] {
        is(
            &rig.open(ttl).await.unwrap_err(),
            Outcome::NotCommitted,
            reason::BAD_OPERATION,
        );
    }
}

/// A clock that is set by hand, in seconds.
fn clock() -> (Arc<AtomicU64>, WallClock) {
    let seconds = Arc::new(AtomicU64::new(1_000));
    let read = seconds.clone();
    (
        seconds,
        WallClock(Arc::new(move || read.load(Ordering::SeqCst) * 1_000_000)),
    )
}

#[tokio::test]
async fn an_idle_session_expires_by_a_write_of_the_leader() {
    let (seconds, clock) = clock();
    let expiry_interval = Duration::from_millis(1);
    let rig = SessionRig::with(MergerOptions {
        uptime: Some(clock),
        expiry_interval,
        ..options()
    })
    .await;
    let used = rig.open(60_000).await.unwrap();
    let unused = rig.open(60_000).await.unwrap();
    let rig = SessionRig {
        session: used,
        ..rig
    };
    rig.run(rig.count(1)).await.unwrap();
    seconds.fetch_add(50, Ordering::SeqCst);
    // Using a session refreshes it without an extra write.
    let proposals = rig.consensus.proposals_so_far();
    assert!(!rig.run(rig.gated(2)).await.unwrap().guards_held);
    assert_eq!(rig.consensus.proposals_so_far(), proposals);
    seconds.fetch_add(50, Ordering::SeqCst);
    let expired = async {
        until(|| rig.merger.stats().expired_sessions == 1).await;
    };
    rig.consensus.pump(expired).await;
    assert_eq!(
        added(&rig.run(rig.count(1)).await.unwrap()),
        1,
        "the active session survives"
    );
    let rig = SessionRig {
        session: unused,
        ..rig
    };
    is(
        &rig.run(rig.count(1)).await.unwrap_err(),
        Outcome::Unknown,
        reason::NO_SUCH_SESSION,
    );
    // A new term resets all idle times.
    let rig = SessionRig {
        session: used,
        ..rig
    };
    seconds.fetch_add(59, Ordering::SeqCst);
    rig.other_leader(|_| {});
    rig.run(rig.count(1)).await.unwrap();
    seconds.fetch_add(61, Ordering::SeqCst);
    rig.consensus
        .pump(async { until(|| rig.merger.stats().expired_sessions == 2).await })
        .await;
    is(
        &rig.run(rig.count(1)).await.unwrap_err(),
        Outcome::Unknown,
        reason::NO_SUCH_SESSION,
    );
    assert!(rig.stored().is_empty());
    assert_eq!(rig.counted().await, 1);
}

#[tokio::test]
async fn a_session_from_before_a_restore_is_removed_and_frees_its_slot() {
    let (_, clock) = clock();
    let sessions = SessionLimits {
        sessions: 2,
        ..SessionLimits::default()
    };
    let rig = SessionRig::with(MergerOptions {
        uptime: Some(clock),
        expiry_interval: Duration::from_millis(1),
        sessions,
        ..options()
    })
    .await;
    let foreign = SessionId::new(Timeline(0x7777), 5);
    let record = SessionRecord {
        ttl_millis: 3_600_000,
        opened_micros: 0,
    };
    let key = foreign.key().to_vec().into();
    let value = record.encode().to_vec().into();
    let kept = txn(vec![op(Kind::Put(Put {
        tree: TREE.to_owned(),
        key,
        value,
        tree_must_exist: false,
    }))]);
    rig.consensus
        .pump(rig.merger.submit_system(kept, None))
        .await
        .unwrap();
    // The next leader lists the sessions again.
    rig.other_leader(|_| {});
    rig.consensus
        .pump(async { until(|| rig.merger.stats().expired_sessions == 1).await })
        .await;
    rig.open(60_000).await.expect("a second session fits");
    let error = rig.open(60_000).await.expect_err("a third does not");
    assert_eq!(error.reason, reason::TOO_MANY_SESSIONS);
}

/// Remembered answers are forgotten with their session, but only once its removal is applied.
#[tokio::test]
async fn only_the_answers_of_removed_sessions_are_forgotten() {
    let (seconds, clock) = clock();
    let expiry_interval = Duration::from_millis(1);
    let rig = SessionRig::with(MergerOptions {
        uptime: Some(clock),
        expiry_interval,
        ..options()
    })
    .await;
    let remembered = || rig.merger.stats().remembered;
    assert!(!rig.run(rig.gated(1)).await.unwrap().guards_held);
    rig.run(txn(vec![put("t", "gate", "1")])).await.unwrap();
    assert_eq!(remembered(), 1);
    rig.open(60_000).await.unwrap();

    // Its removal is staged, and is lost.
    rig.consensus.script(&[Fate::RefuseLate]);
    let proposals = rig.consensus.proposals_so_far();
    let close = || {
        operation(SessionKind::Close(CloseSessionRequest {
            session_id: rig.session,
        }))
    };
    let merger = rig.merger.clone();
    let request = close();
    let closing = tokio::spawn(async move { merger.submit_system(request, None).await });
    rig.consensus.proposals(proposals + 1).await;
    // Another session expires, which proves that an expiry pass has run.
    seconds.fetch_add(61, Ordering::SeqCst);
    until(|| rig.merger.stats().expired_sessions == 1).await;
    rig.consensus.tell_refusals();
    closing.await.unwrap().unwrap_err();
    assert!(
        !rig.run(rig.gated(1)).await.unwrap().guards_held,
        "the remembered answer is repeated"
    );

    // The removal is applied, although its outcome is reported as unknown.
    assert_eq!(remembered(), 1);
    rig.consensus.script(&[Fate::UnknownInLog]);
    let error = rig
        .consensus
        .pump(rig.merger.submit_system(close(), None))
        .await
        .unwrap_err();
    is(&error, Outcome::Unknown, reason::LEADER_LOST);
    rig.consensus.pump(until(|| remembered() == 0)).await;
    is(
        &rig.run(rig.count(2)).await.unwrap_err(),
        Outcome::Unknown,
        reason::NO_SUCH_SESSION,
    );
}

#[tokio::test]
async fn a_wrong_wall_clock_neither_ends_a_session_nor_keeps_one() {
    let (wall, wall_clock) = clock();
    let (seconds, uptime) = clock();
    let expiry_interval = Duration::from_millis(1);
    let rig = SessionRig::with(MergerOptions {
        clock: wall_clock,
        uptime: Some(uptime),
        expiry_interval,
        ..options()
    })
    .await;
    for (round, shown) in [(1, 40_000_000), (2, 1_000)] {
        rig.open(60_000).await.unwrap();
        wall.store(shown, Ordering::SeqCst);
        seconds.fetch_add(61, Ordering::SeqCst);
        rig.consensus
            .pump(until(|| rig.merger.stats().expired_sessions == round))
            .await;
        rig.run(rig.count(round))
            .await
            .expect("the one-hour session survives");
        assert_eq!(
            rig.consensus.engine.applied().wall_time_micros,
            shown * 1_000_000
        );
    }
}

#[tokio::test]
async fn a_full_session_still_runs_the_sequence_that_the_others_have_overtaken() {
    let limits = SessionLimits {
        stored_bytes: 1,
        ..SessionLimits::default()
    };
    let rig = SessionRig::with(MergerOptions {
        sessions: limits,
        ..options()
    })
    .await;
    rig.run(rig.count(2)).await.unwrap();
    is(
        &rig.run(rig.count(3)).await.unwrap_err(),
        Outcome::NotCommitted,
        reason::SESSION_FULL,
    );
    assert_eq!(added(&rig.run(rig.count(1)).await.unwrap()), 2);
}
