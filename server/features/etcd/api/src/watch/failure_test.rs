//! A stream ends with an error if its client can resume, and waits if only memory is short.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use calamus_memory::{Account, Link, Reservation};
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use calamus_proto::etcd::importpb::import_step::Step;
use futures::{FutureExt, StreamExt};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Code, Status};

use super::batch::Batch;
use super::event::SharedChange;
use super::outlet::{Outlet, Way};
use super::subscription::Subscription;
use crate::error::Refusal;
use crate::host::{Rights, Visitor};
use crate::rig::{Rig, delete_prefix, import, imported_key, put};
use crate::span::Span;
use crate::store::{Budget, Position};
use crate::{Options, Permit};

/// A caller who may do anything, until its checks fail.
#[derive(Default)]
struct Caller {
    failure: Mutex<Option<Status>>,
}

impl Visitor for Caller {
    fn check(&self, _: &dyn Fn(&dyn Rights) -> bool) -> Result<u64, Status> {
        self.failure.lock().clone().map_or(Ok(0), Err)
    }

    fn audits_writes(&self) -> bool {
        false
    }

    fn record(&self, _: &str, _: Result<(), &Status>) {}
}

struct LastingLink;

impl Link for LastingLink {
    fn cut(&self) -> bool {
        false
    }
}

/// All events so far, none of which is cached.
fn uncached_batch(rig: &Rig) -> Batch {
    let snapshot = rig.etcd.applied().unwrap();
    let mut batch = Batch::new(Arc::new(Subscription::new(0, Span::ALL)), 0);
    batch.through = snapshot.state.revision;
    let add = |change| {
        batch.add(&Arc::new(SharedChange::new(change)), 0);
        Ok(ControlFlow::Continue(()))
    };
    let budget = Budget::unlimited();
    let view = snapshot.view(&budget);
    view.changes(Position::default(), |_| true, add).unwrap();
    batch
}

#[tokio::test]
async fn unreadable_rights_end_the_stream_and_only_a_denial_cancels_the_watcher() {
    let rig = Rig::start(Options::default(), false).await;
    let response_after = async |failure: Status| {
        let caller = Arc::<Caller>::default();
        let create = WatchCreateRequest {
            key: "a".into(),
            ..WatchCreateRequest::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        let requests = futures::stream::iter([Ok(WatchRequest { request_union })]);
        let permit = Permit::new(caller.clone());
        let mut responses = super::start(&rig.etcd, permit, false, requests.boxed());
        assert!(responses.next().await.unwrap().unwrap().created);
        *caller.failure.lock() = Some(failure);
        rig.call(put(&["a"], 1)).await.unwrap();
        responses.next().await.unwrap()
    };
    rig.run(async {
        let unreadable = Status::unavailable("the users cannot be read");
        let ended = response_after(unreadable).await.unwrap_err();
        assert_eq!(ended.code(), Code::Unavailable);
        assert_eq!(ended.message(), "the users cannot be read");

        let denied = response_after(Refusal::DENIED.into()).await.unwrap();
        assert!(denied.canceled && denied.events.is_empty());
    })
    .await;
}

#[tokio::test]
async fn an_import_ends_the_readers_of_the_earlier_history_with_an_error() {
    let rig = Rig::start(Options::default(), false).await;
    rig.run(async {
        rig.call(put(&["a"], 1)).await.unwrap();
        let batch = uncached_batch(&rig);
        rig.call(delete_prefix("a")).await.unwrap();
        let begin = import(Step::Begin(Default::default()));
        rig.call(begin).await.unwrap();
        // The log now has another change at the position of the batch.
        rig.call(imported_key("b", 2)).await.unwrap();

        let (sender, mut responses) = mpsc::channel(1);
        let outlet = Outlet::new(&rig.etcd, Account::default(), Way::Whole(sender));
        let sent = outlet.send_batch(WatchResponse::default(), batch).await;
        let ended = sent.unwrap_err();
        assert_eq!(ended.code(), Code::Unavailable);
        assert!(ended.message().ends_with("watch again"), "{ended}");
        assert!(responses.try_recv().is_err());

        let mut changes = pin!(super::changes_of(&rig.etcd, &Span::ALL, 2));
        let ended = changes.next().await.unwrap().unwrap_err();
        assert!(Refusal::IMPORTING.is(&ended), "{ended}");
    })
    .await;
}

#[tokio::test]
async fn a_response_in_json_waits_for_its_memory_longer_than_a_call_would() {
    const VALUE_BYTES: usize = 100_000;
    let rig = Rig::start(Options::default(), false).await;
    rig.run(async {
        rig.call(put(&["a"], VALUE_BYTES)).await.unwrap();
        let budget = calamus_memory::Budget::new(320 << 20, 160 << 20, 2);
        let account = Account::translated(budget.client(), Arc::new(LastingLink));
        let reserve = || {
            let mut memory = Reservation::default();
            let fits = account.try_cover(&mut memory, 2 * VALUE_BYTES);
            fits.then_some(memory)
        };
        let all_memory: Vec<_> = std::iter::from_fn(reserve).collect();

        let (way, body) = Way::paced();
        let outlet = Outlet::new(&rig.etcd, account, way);
        let batch = uncached_batch(&rig);
        let mut sending = pin!(async move {
            let sent = outlet.send_batch(WatchResponse::default(), batch).await;
            sent.unwrap();
        });
        tokio::time::pause();
        for _ in 0..3 {
            assert!(sending.as_mut().now_or_never().is_none());
            tokio::time::advance(Duration::from_secs(30)).await;
        }
        tokio::time::resume();
        drop(all_memory);

        let mut received = Vec::new();
        let receiving = async {
            let mut body = body.into_body();
            while let Some(frame) = body.frame().await {
                received.extend(frame.unwrap().into_data().unwrap_or_default());
            }
        };
        tokio::join!(sending, receiving);
        let response = WatchResponse::decode(&received[5..]).unwrap();
        let pair = response.events[0].kv.as_ref().unwrap();
        assert_eq!(pair.value.len(), VALUE_BYTES);
    })
    .await;
}
