//! Counters.
//!
//! An add or a reset must not run twice, so it goes through the session of [`Client::run`]. A merge
//! may run any number of times. A drop is not repeated after an unknown outcome, because its late
//! copy could remove what is counted after the call has returned.

use calamus_proto::v1::{self, extension::Kind as Extension};
use prost::Message;

use super::calls::bad_answer;
use crate::api::client::Client;
use crate::api::txn::{Op, Txn};
use crate::model::committed::Committed;
use crate::model::options::ReadAs;
use crate::model::outcome::{ReadError, TxnError};
use crate::model::position::Position;
use crate::retries::call::{IfUnknown, rpc};

/// The most counters of a page, and of one request to merge.
const PAGE_COUNTERS: u32 = 1_000;
/// The size at which a request to merge takes no further counter.
const MERGE_BYTES: usize = 1 << 20;

/// A collection of counters, which separate clusters change alone and merge later in any order.
/// Created by [`Client::counters`].
#[derive(Clone, Debug)]
pub struct Counters {
    client: Client,
    collection: String,
    read: ReadAs,
}

/// A counter, with what each cluster has added to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counter {
    /// Its name.
    pub name: String,
    /// The sum of `total - reset_total` over all cells.
    pub value: i128,
    /// One for each site that has added to it.
    pub cells: Vec<CounterCell>,
}

/// What one cluster, a *site*, has added to a counter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CounterCell {
    /// The site.
    pub site: String,
    /// Rises with each add of that site.
    pub sequence: u64,
    /// The sum of its adds.
    pub total: i128,
    /// The sequence that the latest reset has seen.
    pub reset_sequence: u64,
    /// The total that the latest reset has seen.
    pub reset_total: i128,
}

/// A part of a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CounterPage {
    /// By name.
    pub counters: Vec<Counter>,
    /// The name after which the next page begins; `None` after the last page.
    pub next_after: Option<String>,
}

fn number(text: &str) -> Result<i128, ReadError> {
    text.parse().map_err(|_| ReadError(bad_answer("counter")))
}

#[doc(hidden)]
impl TryFrom<v1::Counter> for Counter {
    type Error = ReadError;

    fn try_from(counter: v1::Counter) -> Result<Counter, ReadError> {
        let mut cells = Vec::new();
        for cell in counter.cells {
            cells.push(CounterCell {
                site: cell.site,
                sequence: cell.sequence,
                total: number(&cell.total)?,
                reset_sequence: cell.reset_sequence,
                reset_total: number(&cell.reset_total)?,
            });
        }
        Ok(Counter {
            name: counter.name,
            value: number(&counter.value)?,
            cells,
        })
    }
}

#[doc(hidden)]
impl From<&Counter> for v1::Counter {
    fn from(counter: &Counter) -> v1::Counter {
        let mut message = v1::Counter::default();
        message.name = counter.name.clone();
        message.value = counter.value.to_string();
        for cell in &counter.cells {
            let mut sent = v1::CounterCell::default();
            sent.site = cell.site.clone();
            sent.sequence = cell.sequence;
            sent.total = cell.total.to_string();
            sent.reset_sequence = cell.reset_sequence;
            sent.reset_total = cell.reset_total.to_string();
            message.cells.push(sent);
        }
        message
    }
}

fn counter_name(collection: impl Into<String>, name: impl Into<String>) -> v1::CounterName {
    let mut message = v1::CounterName::default();
    message.collection = collection.into();
    message.name = name.into();
    message
}

impl Client {
    /// Returns a handle to a collection of counters, without contacting the cluster. The first add
    /// creates it.
    pub fn counters(&self, collection: impl Into<String>) -> Counters {
        Counters {
            client: self.clone(),
            collection: collection.into(),
            read: ReadAs::linearizable(),
        }
    }

    /// Lists the names of the collections of counters.
    ///
    /// # Errors
    /// If no node responds within the deadline.
    pub async fn list_counter_collections(&self) -> Result<Vec<String>, ReadError> {
        let request = v1::ListCounterCollectionsRequest::default();
        let call = rpc!(counters.list_collections, request);
        Ok(self.layer_read(call).await?.collections)
    }
}

impl Counters {
    /// As [`crate::Tree::local`].
    #[must_use]
    pub fn local(&self, at_least: Option<Position>) -> Counters {
        Counters {
            read: ReadAs::local_from(at_least),
            ..self.clone()
        }
    }

    /// Adds exactly once, also through a failover, and returns the new value.
    ///
    /// # Errors
    /// [`TxnError::NotCommitted`] if the add is refused. [`TxnError::Unknown`] if the cluster is
    /// lost during the call, and stays so until the deadline.
    pub async fn add(&self, name: impl Into<String>, amount: i64) -> Result<i128, TxnError> {
        self.change(Op::add_to_counter(&self.collection, name, amount))
            .await
    }

    /// Sets a counter to 0 exactly once, and returns its value before. What other sites have added
    /// since the last merge survives.
    ///
    /// # Errors
    /// As [`Counters::add`].
    pub async fn reset(&self, name: impl Into<String>) -> Result<i128, TxnError> {
        self.change(Op::reset_counter(&self.collection, name)).await
    }

    async fn change(&self, operation: Op) -> Result<i128, TxnError> {
        let done = self.client.txn_once(Txn::new().then(operation)).await?;
        done.counter_value(0)
            .ok_or_else(|| TxnError::Unknown(bad_answer("counter")))
    }

    /// Reads a counter. A missing one has the value 0 and no cells.
    ///
    /// # Errors
    /// If a name is invalid, or no node responds within the deadline.
    pub async fn get(&self, name: impl Into<String>) -> Result<Counter, ReadError> {
        let mut request = v1::GetCounterRequest::default();
        request.counter = Some(counter_name(&self.collection, name));
        request.consistency = self.read.consistency.into();
        request.at_least = Some(self.read.at_least);
        let call = rpc!(counters.get, request.clone());
        let response = self.client.layer_read(call).await?;
        response.counter.unwrap_or_default().try_into()
    }

    /// Reads all counters whose names begin with `prefix` into memory, by name. Each page comes
    /// from a snapshot of its own.
    ///
    /// # Errors
    /// As [`Counters::get`].
    pub async fn list(&self, prefix: &str) -> Result<Vec<Counter>, ReadError> {
        let mut counters = Vec::new();
        let mut next_after = Some(String::new());
        while let Some(after) = next_after {
            let page = self.list_page(prefix, &after, PAGE_COUNTERS).await?;
            counters.extend(page.counters);
            next_after = page.next_after;
        }
        Ok(counters)
    }

    /// Reads up to `limit` of those counters, which is 1 to 1,000. `after` is empty for the first
    /// page, and then [`CounterPage::next_after`].
    ///
    /// # Errors
    /// As [`Counters::get`].
    pub async fn list_page(
        &self,
        prefix: &str,
        after: &str,
        limit: u32,
    ) -> Result<CounterPage, ReadError> {
        let mut request = v1::ListCountersRequest::default();
        request.collection = self.collection.clone();
        request.prefix = prefix.to_owned();
        request.after = after.to_owned();
        request.limit = limit;
        request.consistency = self.read.consistency.into();
        request.at_least = Some(self.read.at_least);
        let call = rpc!(counters.list, request.clone());
        let listed = self.client.layer_read(call).await?;

        let last = listed.counters.last().filter(|_| listed.more);
        let next_after = last.map(|counter| counter.name.clone());
        let counters = listed.counters.into_iter().map(Counter::try_from);
        Ok(CounterPage {
            counters: counters.collect::<Result<_, _>>()?,
            next_after,
        })
    }

    /// Takes in counters that another site has listed, and returns how many had something new.
    ///
    /// # Errors
    /// As [`Client::txn`]. Many counters are merged in parts, and the earlier parts stay. The call
    /// is always safe to repeat.
    pub async fn merge(&self, counters: &[Counter]) -> Result<u64, TxnError> {
        let mut changed = 0;
        let mut rest = counters;
        while !rest.is_empty() {
            let request = self.first_merge(rest);
            let call = rpc!(counters.merge, request.clone());
            let merged = self.client.layer_change(IfUnknown::Repeat, call).await?;
            self.client.note_change(merged.txn);
            changed += merged.changed;
            rest = &rest[request.counters.len()..];
        }
        Ok(changed)
    }

    /// A request with as many of the counters as fit, and at least one.
    fn first_merge(&self, counters: &[Counter]) -> v1::MergeCountersRequest {
        let mut request = v1::MergeCountersRequest::default();
        request.collection = self.collection.clone();
        let mut bytes = 0;
        for counter in counters.iter().take(PAGE_COUNTERS as usize) {
            let message = v1::Counter::from(counter);
            bytes += message.encoded_len();
            request.counters.push(message);
            if bytes >= MERGE_BYTES {
                break;
            }
        }
        request
    }

    /// Merges the whole collection of another cluster into this one, page by page. `other` stays
    /// as it is.
    ///
    /// # Errors
    /// As [`Counters::merge`], also if `other` cannot be read.
    pub async fn merge_from(&self, other: &Counters) -> Result<u64, TxnError> {
        let mut changed = 0;
        let mut next_after = Some(String::new());
        while let Some(after) = next_after {
            let page = other.list_page("", &after, PAGE_COUNTERS).await;
            let page = page.map_err(|error| TxnError::NotCommitted(error.0))?;
            changed += self.merge(&page.counters).await?;
            next_after = page.next_after;
        }
        Ok(changed)
    }

    /// Removes the collection from this site, and returns the number of its counters.
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn drop(&self) -> Result<u64, TxnError> {
        let mut request = v1::DropCountersRequest::default();
        request.collection = self.collection.clone();
        let call = rpc!(counters.drop, request.clone());
        let response = self.client.layer_change(IfUnknown::Stop, call).await?;
        self.client.note_change(response.txn);
        Ok(response.dropped)
    }
}

impl Op {
    /// Adds to a counter. [`Committed::counter_value`] has the new value.
    pub fn add_to_counter(
        collection: impl Into<String>,
        name: impl Into<String>,
        amount: i64,
    ) -> Op {
        let mut add = v1::CounterAdd::default();
        add.collection = collection.into();
        add.name = name.into();
        add.amount = amount;
        Op(Extension::AddToCounter(add).into())
    }

    /// Sets a counter to 0. [`Committed::counter_value`] has its value before.
    pub fn reset_counter(collection: impl Into<String>, name: impl Into<String>) -> Op {
        Op(Extension::ResetCounter(counter_name(collection, name)).into())
    }
}

impl Committed {
    /// The value after the [`Op::add_to_counter`] at this index, or before the
    /// [`Op::reset_counter`]; `None` if it has no result.
    pub fn counter_value(&self, operation: usize) -> Option<i128> {
        let counter: v1::Counter = self.layer_result(operation)?;
        counter.value.parse().ok()
    }
}
