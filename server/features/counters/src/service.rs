//! `calamus.v1.Counters`. A collection is granted like a tree, and a counter like a key of it.

use calamus_engine::ReadTxn;
use calamus_host::access::Caller;
use calamus_host::access::rights::{Action, Rights, Verdict, quote};
use calamus_host::service::layers::LayerCalls;
use calamus_host::service::{Reply, reply, require, require_range};
use calamus_proto::v1::counters_server::Counters;
use calamus_proto::v1::{
    AddToCounterRequest, ChangeCounterResponse, Counter, DropCountersRequest, DropCountersResponse,
    GetCounterRequest, GetCounterResponse, ListCounterCollectionsRequest,
    ListCounterCollectionsResponse, ListCountersRequest, ListCountersResponse,
    MergeCountersRequest, MergeCountersResponse, Range, ResetCounterRequest, SeenTxn, TxnSession,
};
use calamus_replication::error::TxnError;
use tonic::Request;

use crate::collection::Collection;
use crate::layer::{self, Change, CounterLayer};
use crate::read;

pub struct CounterService(pub LayerCalls);

#[calamus_proto::service]
impl Counters for CounterService {
    async fn add(&self, request: Request<AddToCounterRequest>) -> Reply<ChangeCounterResponse> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let change = Change::Add(request.add.unwrap_or_default());
        let done = self.change(&caller, change, request.session).await;
        reply(done.map(changed_counter))
    }

    async fn reset(&self, request: Request<ResetCounterRequest>) -> Reply<ChangeCounterResponse> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let change = Change::Reset(request.counter.unwrap_or_default());
        let done = self.change(&caller, change, request.session).await;
        reply(done.map(changed_counter))
    }

    async fn merge(&self, request: Request<MergeCountersRequest>) -> Reply<MergeCountersResponse> {
        let caller = Caller::of(&request);
        let change = Change::Merge(request.into_inner());
        let done = self.change(&caller, change, None).await;
        reply(done.map(|(merged, txn)| {
            let mut response = MergeCountersResponse::default();
            response.changed = merged.counters;
            response.txn = Some(txn);
            response
        }))
    }

    async fn drop(&self, request: Request<DropCountersRequest>) -> Reply<DropCountersResponse> {
        let caller = Caller::of(&request);
        let change = Change::Drop(request.into_inner().collection);
        let done = self.change(&caller, change, None).await;
        reply(done.map(|(dropped, txn)| {
            let mut response = DropCountersResponse::default();
            response.dropped = dropped.counters;
            response.txn = Some(txn);
            response
        }))
    }

    async fn get(&self, mut request: Request<GetCounterRequest>) -> Reply<GetCounterResponse> {
        let counter = request.get_mut().counter.take().unwrap_or_default();
        require(&request, || {
            let collection = counter.collection.clone();
            let name = counter.name.clone();
            move |rights: &Rights| rights.key(Action::Read, &collection, name.as_bytes())
        })?;
        let answer = move |_: &GetCounterRequest, state: &ReadTxn, point| {
            let mut response = GetCounterResponse::default();
            response.counter = Some(read::get(state, &counter.collection, &counter.name)?);
            response.read_point = Some(point);
            Ok(response)
        };
        let freshness = |get: &GetCounterRequest| (get.consistency, get.at_least);
        reply(self.0.query(request, freshness, answer).await)
    }

    async fn list(&self, request: Request<ListCountersRequest>) -> Reply<ListCountersResponse> {
        let names = Range {
            prefix: request.get_ref().prefix.clone().into(),
            ..Range::default()
        };
        require_range(&request, &request.get_ref().collection, Some(&names))?;
        let answer = |list: &ListCountersRequest, state: &ReadTxn, point| {
            let mut page = read::list(state, list)?;
            page.read_point = Some(point);
            Ok(page)
        };
        let freshness = |list: &ListCountersRequest| (list.consistency, list.at_least);
        reply(self.0.query(request, freshness, answer).await)
    }

    async fn list_collections(
        &self,
        request: Request<ListCounterCollectionsRequest>,
    ) -> Reply<ListCounterCollectionsResponse> {
        require(&request, || |_: &Rights| Ok(()))?;
        let caller = Caller::of(&request);
        let answer = move |_: &ListCounterCollectionsRequest, state: &ReadTxn, point| {
            let mut all = Collection::all(state)?;
            caller.with_user(|user| {
                if let Some((_, rights)) = user {
                    all.retain(|(name, _)| rights.knows_tree(name));
                }
            })?;
            let mut response = ListCounterCollectionsResponse::default();
            response.collections = all.into_iter().map(|(name, _)| name).collect();
            response.read_point = Some(point);
            Ok(response)
        };
        let freshness = |list: &ListCounterCollectionsRequest| (list.consistency, list.at_least);
        reply(self.0.query(request, freshness, answer).await)
    }
}

impl CounterService {
    async fn change(
        &self,
        caller: &Caller,
        change: Change,
        session: Option<TxnSession>,
    ) -> Result<(layer::Response, SeenTxn), TxnError> {
        let request = layer::Request::from(change);
        let change = request.change.as_ref().expect("it was just set");
        // The answer to each change tells something about the counters.
        let is_allowed = |rights: &Rights| {
            permits(rights, Action::Write, change)?;
            permits(rights, Action::Read, change)
        };
        let describe = || audit_line(change);
        self.0
            .change::<CounterLayer>(caller, &request, session, is_allowed, describe)
            .await
    }
}

fn permits(rights: &Rights, action: Action, change: &Change) -> Verdict {
    let counter = |collection, name: &str| rights.key(action, collection, name.as_bytes());
    match change {
        Change::Add(add) => counter(&add.collection, &add.name),
        Change::Reset(reset) => counter(&reset.collection, &reset.name),
        Change::Merge(merge) if rights.knows_tree(&merge.collection) => {
            let mut all = merge.counters.iter();
            all.try_for_each(|one| counter(&merge.collection, &one.name))
        }
        Change::Merge(MergeCountersRequest { collection, .. }) | Change::Drop(collection) => {
            rights.range(action, collection, None)
        }
        Change::Sweep(()) => unreachable!("no call asks for a chore"),
    }
}

fn audit_line(change: &Change) -> String {
    let (verb, collection, name) = match change {
        Change::Add(add) => ("add_to_counter", &add.collection, Some(&add.name)),
        Change::Reset(reset) => ("reset_counter", &reset.collection, Some(&reset.name)),
        Change::Merge(merge) => ("merge_counters", &merge.collection, None),
        Change::Drop(collection) => ("drop_counters", collection, None),
        Change::Sweep(()) => unreachable!("no call asks for a chore"),
    };
    let collection = quote(collection.as_bytes());
    match name {
        Some(name) => format!("{verb} {collection} {}", quote(name.as_bytes())),
        None => format!("{verb} {collection}"),
    }
}

fn changed_counter((changed, txn): (layer::Response, SeenTxn)) -> ChangeCounterResponse {
    let mut counter = Counter::default();
    counter.name = changed.name;
    counter.value = changed.value;
    let mut response = ChangeCounterResponse::default();
    response.counter = Some(counter);
    response.txn = Some(txn);
    response
}
