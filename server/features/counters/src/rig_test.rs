//! A site for the tests of this crate.

use calamus_engine::replica::DatabaseId;
use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::{
    Counter, CounterAdd, CounterName, ListCountersRequest, MergeCountersRequest, Operation,
    TxnRequest,
};
use calamus_replication::error::TxnError;
use calamus_replication::layer::Layers;
use calamus_replication::leader::rig::Rig;
use prost::Message;

use crate::layer::{Change, CounterLayer};
use crate::read;

pub const COLLECTION: &str = "views";

pub fn add_to(collection: &str, name: &str, amount: i64) -> CounterAdd {
    let mut add = CounterAdd::default();
    add.collection = collection.to_owned();
    add.name = name.to_owned();
    add.amount = amount;
    add
}

pub fn add(name: &str, amount: i64) -> Operation {
    let kind = Some(Extension::AddToCounter(add_to(COLLECTION, name, amount)).into());
    Operation { kind }
}

pub fn reset(name: &str) -> Operation {
    let mut counter = CounterName::default();
    counter.collection = COLLECTION.to_owned();
    counter.name = name.to_owned();
    let kind = Some(Extension::ResetCounter(counter).into());
    Operation { kind }
}

fn layers(database: DatabaseId) -> Layers {
    Layers::default().with(CounterLayer::new(database))
}

pub struct Site {
    pub rig: Rig,
    database: DatabaseId,
    _directory: tempfile::TempDir,
}

impl Site {
    pub fn new() -> Site {
        let directory = tempfile::tempdir().unwrap();
        let database = DatabaseId(rand::random());
        Site {
            rig: Rig::new(&directory.path().join("n1"), layers(database)),
            database,
            _directory: directory,
        }
    }

    pub fn change_leader(&mut self) {
        self.rig.change_leader(layers(self.database));
    }

    /// Runs a client's transaction, and returns the values of its results.
    pub fn run(&mut self, operations: Vec<Operation>) -> Result<Vec<i128>, TxnError> {
        let executed = self.rig.txn(&TxnRequest {
            operations,
            ..TxnRequest::default()
        })?;
        let mut values = Vec::new();
        for result in executed.results {
            if let Some(ResultKind::Layer(result)) = result.kind {
                let counter = Counter::decode(result.response).unwrap();
                values.push(counter.value.parse().unwrap());
            }
        }
        Ok(values)
    }

    pub fn call(&mut self, change: Change) -> Result<u64, TxnError> {
        Ok(self.rig.call::<CounterLayer>(&change.into())?.counters)
    }

    pub fn merge(&mut self, counters: &[Counter]) -> Result<u64, TxnError> {
        let mut merge = MergeCountersRequest::default();
        merge.collection = COLLECTION.to_owned();
        merge.counters = counters.to_vec();
        self.call(Change::Merge(merge))
    }

    pub fn drop_collection(&mut self) -> u64 {
        self.call(Change::Drop(COLLECTION.to_owned())).unwrap()
    }

    pub fn get(&self, name: &str) -> Counter {
        read::get(&self.rig.read(), COLLECTION, name).unwrap()
    }

    pub fn pages(&self, prefix: &str, limit: u32) -> Vec<Vec<Counter>> {
        let mut request = ListCountersRequest::default();
        request.collection = COLLECTION.to_owned();
        request.prefix = prefix.to_owned();
        request.limit = limit;
        let mut pages = Vec::new();
        loop {
            let page = read::list(&self.rig.read(), &request).unwrap();
            pages.push(page.counters.clone());
            if !page.more {
                return pages;
            }
            request.after = page.counters.last().unwrap().name.clone();
        }
    }

    pub fn list(&self, prefix: &str) -> Vec<Counter> {
        self.pages(prefix, 2).concat()
    }
}
