//! What etcd 3.7 answers, computed in memory. The differential trial holds this model against a
//! real etcd.
//!
//! ```text
//! kv         ranges, puts, deletes and transactions
//! validate   the refusals that do not depend on the data
//! ```

mod kv;
mod validate;

use std::collections::BTreeMap;

use bytes::Bytes;
pub use kv::{Sorted, order};
use tonic::Code;
pub use validate::Writes;

use crate::api::*;

const MIN_TTL: i64 = 2;
pub const MAX_TTL: i64 = 9_000_000_000;

/// The whole history. Compaction only moves a mark.
#[derive(Default)]
pub struct Store {
    /// Oldest first. A delete has version 0.
    versions: BTreeMap<Bytes, Vec<KeyValue>>,
    /// The events of revision 2 and later, each with its previous pair.
    log: Vec<Vec<Event>>,
    /// In rising order.
    compactions: Vec<i64>,
    /// The granted times.
    leases: BTreeMap<i64, i64>,
}

/// The model's answer, and what is needed to judge an answer that differs.
pub struct Expected {
    pub answer: Answer,
    /// All errors that apply.
    pub refusals: Vec<Refusal>,
    /// In the order in which they ran.
    pub ranges: Vec<Sorted>,
}

impl From<Answer> for Expected {
    fn from(answer: Answer) -> Expected {
        Expected {
            answer,
            refusals: Vec::new(),
            ranges: Vec::new(),
        }
    }
}

impl Store {
    pub fn revision(&self) -> i64 {
        self.log.len() as i64 + 1
    }

    /// -1 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.compactions.last().copied().unwrap_or(-1)
    }

    pub fn was_compacted_at(&self, revision: i64) -> bool {
        self.compactions.binary_search(&revision).is_ok()
    }

    pub fn leases(&self) -> Vec<i64> {
        self.leases.keys().copied().collect()
    }

    /// The events of the revisions from `first` to `last`.
    pub fn events(&self, first: i64, last: i64) -> impl Iterator<Item = &Event> {
        (first.max(2)..=last.min(self.revision()))
            .flat_map(|revision| &self.log[revision as usize - 2])
    }

    /// The pairs of a span as of a revision, in key order.
    pub fn pairs(&self, span: &Span, revision: i64) -> impl Iterator<Item = &KeyValue> {
        let keys = self
            .versions
            .range(span.key.clone()..)
            .take_while(|(key, _)| span.contains(key));
        keys.filter_map(move |(_, versions)| {
            let known = versions.partition_point(|version| version.mod_revision <= revision);
            versions[..known].last().filter(|pair| pair.version > 0)
        })
    }

    pub fn pair(&self, key: &Bytes) -> Option<KeyValue> {
        self.pairs(&Span::new(key, &Bytes::new()), i64::MAX)
            .next()
            .cloned()
    }

    fn leased(&self, lease: i64) -> Vec<Bytes> {
        let newest = self
            .versions
            .values()
            .filter_map(|versions| versions.last());
        newest
            .filter(|pair| pair.lease == lease)
            .map(|pair| pair.key.clone())
            .collect()
    }

    /// Records a put, or a delete if the version is 0. Returns the previous pair.
    fn record(&mut self, pair: KeyValue) -> Option<KeyValue> {
        if pair.mod_revision > self.revision() {
            self.log.push(Vec::new());
        }
        let prev_kv = self.pair(&pair.key);
        let kind = if pair.version == 0 {
            EventType::Delete
        } else {
            EventType::Put
        };
        let event = Event {
            r#type: kind.into(),
            kv: Some(pair.clone()),
            prev_kv: prev_kv.clone(),
        };
        self.log[pair.mod_revision as usize - 2].push(event);
        self.versions
            .entry(pair.key.clone())
            .or_default()
            .push(pair);
        prev_kv
    }

    fn remove(&mut self, key: Bytes, mod_revision: i64) {
        self.record(KeyValue {
            key,
            mod_revision,
            ..KeyValue::default()
        });
    }

    pub fn apply(&mut self, request: &Request) -> Expected {
        self.apply_at(self.revision(), request)
    }

    /// Answers as a node at revision `head` does. Only a request that writes nothing may name an
    /// earlier revision.
    pub fn apply_at(&mut self, head: i64, request: &Request) -> Expected {
        let now = header(head);
        let answer = match request {
            Request::Range(range) => return self.execute(head, &Op::RequestRange(range.clone())),
            Request::Put(put) => return self.execute(head, &Op::RequestPut(put.clone())),
            Request::Delete(delete) => {
                return self.execute(head, &Op::RequestDeleteRange(delete.clone()));
            }
            Request::Txn(txn) => return self.execute(head, &Op::RequestTxn(txn.clone())),
            Request::Compact(compact) if compact.revision <= self.compacted() => {
                Answer::Refused(Refusal::compacted())
            }
            Request::Compact(compact) if compact.revision > head => {
                Answer::Refused(Refusal::future())
            }
            Request::Compact(compact) => {
                self.compactions.push(compact.revision);
                Answer::Compact(CompactionResponse { header: now })
            }
            Request::Grant(grant) => return self.grant(grant),
            Request::Revoke(id) if self.leases.remove(id).is_none() => {
                Answer::Refused(Refusal::no_lease())
            }
            Request::Revoke(id) => {
                self.leased(*id)
                    .into_iter()
                    .for_each(|key| self.remove(key, head + 1));
                Answer::Revoke(LeaseRevokeResponse {
                    header: header(self.revision()),
                })
            }
            &Request::KeepAlive(id) => {
                let ttl = self.leases.get(&id).copied().unwrap_or(0);
                Answer::KeepAlive(LeaseKeepAliveResponse {
                    header: now,
                    id,
                    ttl,
                })
            }
            &Request::TimeToLive(LeaseTimeToLiveRequest { id, keys }) => {
                let (ttl, granted_ttl) = self.leases.get(&id).map_or((-1, 0), |ttl| (*ttl, *ttl));
                let keys = if keys && ttl > 0 {
                    self.leased(id)
                } else {
                    Vec::new()
                };
                Answer::TimeToLive(LeaseTimeToLiveResponse {
                    header: now,
                    id,
                    ttl,
                    granted_ttl,
                    keys,
                })
            }
            Request::Leases => {
                let leases = self.leases.keys().map(|&id| LeaseStatus { id }).collect();
                Answer::Leases(LeaseLeasesResponse {
                    header: now,
                    leases,
                })
            }
        };
        answer.into()
    }

    /// The request must name an id: the model cannot know which one a server picks.
    fn grant(&mut self, &LeaseGrantRequest { id, ttl }: &LeaseGrantRequest) -> Expected {
        let too_long =
            (ttl > MAX_TTL).then(|| Refusal::new(Code::OutOfRange, "too large lease TTL"));
        let exists = self
            .leases
            .contains_key(&id)
            .then(|| Refusal::new(Code::FailedPrecondition, "lease already exists"));
        refused(too_long.into_iter().chain(exists).collect()).unwrap_or_else(|| {
            let ttl = ttl.max(MIN_TTL);
            self.leases.insert(id, ttl);
            Answer::Grant(LeaseGrantResponse {
                header: header(self.revision()),
                id,
                ttl,
                error: String::new(),
            })
            .into()
        })
    }
}

/// The answer to a request with these faults, if it has any.
fn refused(refusals: Vec<Refusal>) -> Option<Expected> {
    Some(Expected {
        answer: Answer::Refused(refusals.first()?.clone()),
        refusals,
        ranges: Vec::new(),
    })
}
