//! The changes of counters, as the leader runs them. Calls and the operations of transactions both
//! arrive here, so each request is validated here.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_engine::replica::DatabaseId;
use calamus_engine::{Batch, ReadTxn};
use calamus_host::access::rights::quote;
use calamus_proto::v1::{CounterAdd, CounterName, MergeCountersRequest};
use calamus_replication::error::reason;
use calamus_replication::layer::{Agenda, Layer, LayerError, LayerTxn, State};
use calamus_replication::version::Capability;
use prost::{Message, Oneof};

use crate::cells::Cells;
use crate::collection::{self, Collection};
use crate::rules::{PAGE_COUNTERS, check_collection, check_name, refusal};

#[derive(Message)]
pub struct Request {
    #[prost(oneof = "Change", tags = "9, 10, 100, 101, 102")]
    pub change: Option<Change>,
}

/// The tags below 100 are those of an `Extension`. No transaction of a client reaches the others.
#[derive(Oneof)]
pub enum Change {
    #[prost(message, tag = "9")]
    Add(CounterAdd),
    #[prost(message, tag = "10")]
    Reset(CounterName),
    #[prost(message, tag = "100")]
    Merge(MergeCountersRequest),
    #[prost(string, tag = "101")]
    Drop(String),
    #[prost(message, tag = "102")]
    Sweep(()),
}

impl From<Change> for Request {
    fn from(change: Change) -> Request {
        let change = Some(change);
        Request { change }
    }
}

/// A client decodes it as a `Counter`.
#[derive(Message)]
pub struct Response {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub value: String,
    /// The counters that a merge has changed, or a drop has removed.
    #[prost(uint64, tag = "100")]
    pub counters: u64,
}

pub struct CounterLayer {
    database: DatabaseId,
    /// A cache of the catalog, which spares an add its second get.
    collections: BTreeMap<String, Collection>,
}

impl Layer for CounterLayer {
    const NAME: &str = "counters";
    type Request = Request;
    type Response = Response;

    fn run(&mut self, txn: &mut LayerTxn<'_>, request: Request) -> Result<Response, LayerError> {
        if let Some(Change::Add(_) | Change::Reset(_) | Change::Merge(_)) = request.change {
            txn.require(Capability::Counters)?;
        }
        let mut response = Response::default();
        match request.change {
            Some(Change::Add(add)) => {
                response.value = self.add(txn, &add)?.to_string();
                response.name = add.name;
            }
            Some(Change::Reset(counter)) => {
                response.value = reset(txn, &counter)?.to_string();
                response.name = counter.name;
            }
            Some(Change::Merge(merge)) => response.counters = self.merge(txn, &merge)?,
            Some(Change::Drop(name)) => {
                check_collection(&name)?;
                self.collections.remove(&name);
                response.counters = Collection::remove(txn, &name)?;
            }
            Some(Change::Sweep(())) => collection::sweep(txn)?,
            None => {
                let text = "the leader does not know this change of counters; upgrade the nodes";
                return Err(refusal(reason::BAD_OPERATION, text));
            }
        }
        Ok(response)
    }

    fn read_ahead(state: &Batch, request: Request) {
        if let Some(Change::Add(add)) = request.change
            && let Ok(Some(collection)) = Collection::find(state, &add.collection)
        {
            let _ = state.get(&collection.tree, add.name.as_bytes());
        }
    }

    fn forget(&mut self) {
        self.collections.clear();
    }

    fn agenda(&self) -> Option<Agenda> {
        Some(Agenda::open_while(|state| {
            Ok(collection::next_to_sweep(state)?.is_some())
        }))
    }

    fn chores(&mut self, state: &ReadTxn, _: Duration) -> Result<Vec<Request>, LayerError> {
        match collection::next_to_sweep(state)? {
            Some(_) => Ok(vec![Change::Sweep(()).into()]),
            None => Ok(Vec::new()),
        }
    }
}

impl CounterLayer {
    pub fn new(database: DatabaseId) -> CounterLayer {
        CounterLayer {
            database,
            collections: BTreeMap::new(),
        }
    }

    fn open(&mut self, txn: &mut LayerTxn<'_>, name: &str) -> Result<&Collection, LayerError> {
        let cached = self.collections.get(name);
        if !cached.is_some_and(|collection| collection.counts_here(txn, self.database)) {
            let opened = Collection::open(txn, name, self.database)?;
            self.collections.insert(name.to_owned(), opened);
        }
        Ok(&self.collections[name])
    }

    /// Returns the value after the add.
    fn add(&mut self, txn: &mut LayerTxn<'_>, add: &CounterAdd) -> Result<i128, LayerError> {
        check_collection(&add.collection)?;
        check_name("name", &add.name)?;
        let Collection { tree, site, .. } = self.open(txn, &add.collection)?;
        let key = add.name.as_bytes();
        let stored = txn.state().value(tree, key)?;
        let mut cells = Cells::read(tree, stored.as_deref())?;
        cells.add(site, add.amount)?;
        txn.put(tree, key, &cells.encode())?;
        Ok(cells.value())
    }

    /// Returns the number of counters that had something new.
    fn merge(
        &mut self,
        txn: &mut LayerTxn<'_>,
        merge: &MergeCountersRequest,
    ) -> Result<u64, LayerError> {
        check_collection(&merge.collection)?;
        if merge.counters.len() > PAGE_COUNTERS {
            let text = format!("counters: a merge takes at most {PAGE_COUNTERS}; split it");
            return Err(refusal(reason::LIMIT_REACHED, text));
        }
        txn.may_take_long()?;

        let mut changed = 0;
        for (at, counter) in merge.counters.iter().enumerate() {
            check_name(format_args!("counters[{at}].name"), &counter.name)?;
            let theirs = Cells::parse(&counter.cells).map_err(|why| {
                let text = format!("counters[{at}].{why}; pass the cells as they were listed");
                refusal(reason::BAD_OPERATION, text)
            })?;
            if counter.cells.is_empty() {
                continue;
            }
            let collection = self.open(txn, &merge.collection)?;
            if merge_one(txn, collection, counter.name.as_bytes(), &theirs)? {
                changed += 1;
            }
        }
        Ok(changed)
    }
}

fn merge_one(
    txn: &mut LayerTxn<'_>,
    collection: &Collection,
    key: &[u8],
    theirs: &Cells<'_>,
) -> Result<bool, LayerError> {
    let Collection { tree, site, .. } = collection;
    let stored = txn.state().value(tree, key)?;
    let mut ours = Cells::read(tree, stored.as_deref())?;
    if theirs.added_by(site) > ours.added_by(site) {
        let text = format!(
            "cells: the counter {} has adds of this site, {site}, that this site does not know; \
             pass names and cells as they were listed, or run `calamus cluster recover` if this \
             cluster was started from a copy of a directory",
            quote(key)
        );
        return Err(refusal(reason::BAD_OPERATION, text));
    }
    let has_changed = ours.merge(theirs)?;
    if has_changed {
        txn.put(tree, key, &ours.encode())?;
    }
    Ok(has_changed)
}

/// Returns the value before the reset.
fn reset(txn: &mut LayerTxn<'_>, counter: &CounterName) -> Result<i128, LayerError> {
    check_collection(&counter.collection)?;
    check_name("name", &counter.name)?;
    let Some(Collection { tree, .. }) = Collection::find(txn.state(), &counter.collection)? else {
        return Ok(0);
    };
    let key = counter.name.as_bytes();
    let stored = txn.state().value(&tree, key)?;
    let mut cells = Cells::read(&tree, stored.as_deref())?;
    let before = cells.value();
    if cells.reset() {
        txn.put(&tree, key, &cells.encode())?;
    }
    Ok(before)
}
