//! A session's final answers stay final, and each use of a session counts for its idle time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_engine::replica::SpaceLevel;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::session_operation::Kind as SessionKind;
use calamus_proto::v1::{LayerOperation, ResolveRequest, TxnSession};
use prost::Message;

use super::session_rig_test::{SessionRig, added, is, options};
use super::{MergerOptions, WallClock};
use crate::error::{Outcome, TxnError, reason};
use crate::leader::sessions::SessionLimits;
use crate::leader::sessions::oversight::{Request, Response};
use crate::test_requests::{add, op, put, txn, until};

impl SessionRig {
    /// The leader doubts its leadership, and confirms it again in the same term.
    async fn lead_same_term_again(&self) {
        self.doubt().await;
        self.consensus.confirm();
    }

    async fn resolve_with_floor(&self, sequence: u64, floor: u64) -> Result<(), TxnError> {
        let transaction = Some(TxnSession {
            id: self.session,
            sequence,
            lowest_unanswered: floor,
        });
        let resolve = SessionKind::Resolve(ResolveRequest { transaction });
        self.system(resolve).await.map(drop)
    }

    async fn oversee(&self, request: Request) -> Response {
        let request = txn(vec![op(Kind::Layer(LayerOperation {
            layer: "sessions".to_owned(),
            request: request.encode_to_vec().into(),
        }))]);
        let answer = self.merger.submit_system(request, None);
        let mut answer = self.consensus.pump(answer).await.unwrap();
        let Some(ResultKind::Layer(result)) = answer.results.remove(0).kind else {
            panic!("not the result of a layer");
        };
        Response::decode(result.response).unwrap()
    }

    /// Runs the expiry, and returns the idle time of the session unless it has ended.
    async fn idle_millis(&self) -> Option<u64> {
        self.oversee(Request::default()).await;
        let list = Request {
            list_after: Some(0),
            ..Request::default()
        };
        let sessions = self.oversee(list).await.page.unwrap().sessions;
        let own = sessions.iter().find(|one| one.id == self.session)?;
        Some(own.idle_millis)
    }
}

/// A duplicate may arrive after the cause of the rejection is gone.
#[tokio::test]
async fn each_final_rejection_is_repeated_for_the_rest_of_its_term() {
    for cause in ["a failed guard", "an error", "a full disk"] {
        let rig = SessionRig::new().await;
        rig.run(txn(vec![put("t", "text", "no number")]))
            .await
            .unwrap();
        let request = match cause {
            "a failed guard" => rig.gated(1),
            "an error" => rig.of(1, 1, txn(vec![add("t", "text", 1), put("t", "k", "1")])),
            _ => {
                rig.consensus.space.lock().level = SpaceLevel::Full;
                rig.of(1, 1, txn(vec![put("t", "k", "1")]))
            }
        };
        let rejection = rig.run(request.clone()).await;
        assert!(!rejection.as_ref().is_err_and(|error| error.retryable));

        rig.consensus.space.lock().level = SpaceLevel::Normal;
        let cure = vec![
            put("t", "gate", "1"),
            crate::test_requests::delete("t", "text"),
        ];
        rig.run(txn(cure)).await.unwrap();
        assert_eq!(rig.run(request.clone()).await, rejection, "{cause}");
        rig.run(rig.count(2)).await.unwrap();
        assert_eq!(rig.run(request.clone()).await, rejection, "{cause}");
        rig.lead_same_term_again().await;
        assert_eq!(rig.run(request).await, rejection, "{cause}");
        assert_eq!(rig.value("k").await, None, "{cause}");
    }
}

#[tokio::test]
async fn a_leader_that_begins_again_in_its_term_waits_for_its_batch_in_flight() {
    let rig = SessionRig::new().await;
    let proposals = rig.consensus.proposals_so_far();
    let first = rig.client(rig.count(1), None);
    rig.consensus.proposals(proposals + 1).await;
    rig.lead_same_term_again().await;

    let retry = rig.client(rig.count(1), None);
    until(|| rig.merger.stats().queued == 1).await;
    assert_eq!(rig.consensus.proposals_so_far(), proposals + 1);
    let retry = rig.consensus.pump(retry).await.unwrap().unwrap();
    assert_eq!(retry, first.await.unwrap().unwrap());
    assert_eq!(rig.counted().await, 1);
}

#[tokio::test]
async fn a_dropped_outcome_is_unknown_to_later_leaders_whatever_has_dropped_it() {
    for is_by_resolve in [false, true] {
        let sessions = SessionLimits {
            drop_every: 1,
            ..SessionLimits::default()
        };
        let rig = SessionRig::with(MergerOptions {
            sessions,
            ..options()
        })
        .await;
        for sequence in 1..=3 {
            rig.run(rig.count(sequence)).await.unwrap();
        }
        if is_by_resolve {
            rig.resolve_with_floor(5, 3).await.unwrap();
        } else {
            let write = txn(vec![put("t", "k", "1")]);
            rig.run(rig.of(5, 3, write)).await.unwrap();
        }
        assert_eq!(rig.stored(), [3, 5]);

        for _ in 0..2 {
            let late = rig.run(rig.count(2)).await.unwrap_err();
            is(&late, Outcome::Unknown, reason::SEQUENCE_ANSWERED);
            let late = rig.resolve(2).await.unwrap_err();
            is(&late, Outcome::Unknown, reason::SEQUENCE_ANSWERED);
            assert_eq!(added(&rig.resolve(3).await.unwrap().unwrap()), 3);
            assert_eq!(added(&rig.run(rig.count(3)).await.unwrap()), 3);
            rig.other_leader(|_| {});
        }
        assert_eq!(added(&rig.run(rig.count(4)).await.unwrap()), 4);
    }
}

#[tokio::test]
async fn each_kind_of_use_restores_the_full_time_under_this_leader_and_the_next() {
    const TTL_MILLIS: u64 = 10_000;
    for kind in ["write", "failed guard", "repeat", "resolve", "late resolve"] {
        for fails_over in [false, true] {
            let millis = Arc::<AtomicU64>::default();
            let shown = millis.clone();
            let uptime = WallClock(Arc::new(move || shown.load(Ordering::SeqCst) * 1_000));
            let mut rig = SessionRig::with(MergerOptions {
                uptime: Some(uptime),
                expiry_interval: Duration::from_millis(1),
                ..options()
            })
            .await;
            rig.session = rig.open(TTL_MILLIS).await.unwrap();
            rig.run(rig.count(1)).await.unwrap();

            // One leader marks the session as idle, and the next one inherits that time.
            rig.other_leader(|_| {});
            assert_eq!(rig.idle_millis().await, Some(0));
            millis.fetch_add(500, Ordering::SeqCst);
            let is_marked = || {
                let state = rig.consensus.engine.read();
                let mark = state.get("$sessions.idle", &rig.session.to_be_bytes());
                mark.unwrap().is_some()
            };
            rig.consensus.pump(until(is_marked)).await;
            rig.other_leader(|_| {});
            assert_eq!(rig.idle_millis().await, Some(500));

            millis.fetch_add(100, Ordering::SeqCst);
            match kind {
                "write" => drop(rig.run(rig.count(2)).await.unwrap()),
                "failed guard" => drop(rig.run(rig.gated(2)).await.unwrap()),
                "repeat" => drop(rig.run(rig.count(1)).await.unwrap()),
                "resolve" => drop(rig.resolve(2).await.unwrap()),
                _ => drop(rig.resolve(1).await.unwrap()),
            }
            if fails_over {
                rig.other_leader(|_| {});
            }
            assert_eq!(rig.idle_millis().await, Some(0), "{kind}");
            millis.fetch_add(TTL_MILLIS - 1, Ordering::SeqCst);
            assert_eq!(rig.idle_millis().await, Some(TTL_MILLIS - 1), "{kind}");
            millis.fetch_add(2, Ordering::SeqCst);
            assert_eq!(rig.idle_millis().await, None, "{kind}");
        }
    }
}

#[tokio::test]
async fn a_session_makes_room_only_a_full_hour_after_its_last_use() {
    let seconds = Arc::<AtomicU64>::default();
    let shown = seconds.clone();
    let uptime = WallClock(Arc::new(move || shown.load(Ordering::SeqCst) * 1_000_000));
    let sessions = SessionLimits {
        sessions: 1,
        default_ttl: Duration::from_secs(86_400),
        ..SessionLimits::default()
    };
    let rig = SessionRig::with(MergerOptions {
        uptime: Some(uptime),
        sessions,
        ..options()
    })
    .await;
    for sequence in 1..=2 {
        rig.run(rig.count(sequence)).await.unwrap();
        seconds.fetch_add(3_599, Ordering::SeqCst);
        assert_eq!(rig.idle_millis().await, Some(3_599_000));
    }
    seconds.fetch_add(2, Ordering::SeqCst);
    assert_eq!(rig.idle_millis().await, None);
}
