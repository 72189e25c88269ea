//! What etcd does with the requests that this load sends. Responses have no headers here.

use std::collections::BTreeMap;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::range_request::SortOrder;
use calamus_proto::etcd::etcdserverpb::request_op::Request;
use calamus_proto::etcd::etcdserverpb::response_op::Response;
use calamus_proto::etcd::etcdserverpb::{
    DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use calamus_proto::etcd::mvccpb::event::EventType;
use calamus_proto::etcd::mvccpb::{Event, KeyValue};

/// The keys at one revision, and the events that have led there.
#[derive(Clone, Default)]
pub struct Revision {
    number: i64,
    pub keys: BTreeMap<Bytes, KeyValue>,
    /// Each has its previous pair.
    pub events: Vec<Event>,
}

pub fn is_in_span(key: &[u8], first: &[u8], range_end: &[u8]) -> bool {
    if range_end.is_empty() {
        return key == first;
    }
    first <= key && key < range_end
}

pub fn pair_of(event: &Event) -> &KeyValue {
    event.kv.as_ref().expect("each event has its key")
}

impl Revision {
    pub fn first() -> Revision {
        Revision {
            number: super::FIRST_REVISION,
            ..Revision::default()
        }
    }

    fn next(&self) -> Revision {
        Revision {
            number: self.number + 1,
            keys: self.keys.clone(),
            events: Vec::new(),
        }
    }

    /// The next revision. It has no events if the operations change nothing.
    pub fn after_write(&self, operations: &[Request]) -> (Revision, Vec<Response>) {
        let mut next = self.next();
        let responses = operations.iter().map(|one| next.run(one)).collect();
        (next, responses)
    }

    pub fn after_end_of_lease(&self, lease: i64) -> Revision {
        let mut next = self.next();
        next.delete(|pair| pair.lease == lease);
        next
    }

    fn run(&mut self, operation: &Request) -> Response {
        match operation {
            Request::RequestRange(range) => Response::ResponseRange(self.range(range)),
            Request::RequestPut(put) => {
                let previous = self.put(put);
                Response::ResponsePut(PutResponse {
                    header: None,
                    prev_kv: previous.filter(|_| put.prev_kv),
                })
            }
            Request::RequestDeleteRange(delete) => {
                let gone =
                    self.delete(|pair| is_in_span(&pair.key, &delete.key, &delete.range_end));
                Response::ResponseDeleteRange(DeleteRangeResponse {
                    header: None,
                    deleted: gone.len() as i64,
                    prev_kvs: if delete.prev_kv { gone } else { Vec::new() },
                })
            }
            Request::RequestTxn(_) => unreachable!("the load nests no transactions"),
        }
    }

    /// Returns the previous pair.
    fn put(&mut self, put: &PutRequest) -> Option<KeyValue> {
        let previous = self.keys.get(&put.key);
        let pair = KeyValue {
            key: put.key.clone(),
            create_revision: previous.map_or(self.number, |pair| pair.create_revision),
            mod_revision: self.number,
            version: previous.map_or(0, |pair| pair.version) + 1,
            value: put.value.clone(),
            lease: put.lease,
        };
        let previous = self.keys.insert(put.key.clone(), pair.clone());
        self.events.push(Event {
            r#type: EventType::Put.into(),
            kv: Some(pair),
            prev_kv: previous.clone(),
        });
        previous
    }

    /// Returns the deleted pairs.
    fn delete(&mut self, is_chosen: impl Fn(&KeyValue) -> bool) -> Vec<KeyValue> {
        let mut gone = Vec::new();
        for (key, pair) in self.keys.extract_if(.., |_, pair| is_chosen(pair)) {
            self.events.push(Event {
                r#type: EventType::Delete.into(),
                kv: Some(KeyValue {
                    key,
                    mod_revision: self.number,
                    ..KeyValue::default()
                }),
                prev_kv: Some(pair.clone()),
            });
            gone.push(pair);
        }
        gone
    }

    /// Answers a range at this revision, whichever it names.
    pub fn range(&self, request: &RangeRequest) -> RangeResponse {
        let mut kvs: Vec<KeyValue> = self.keys.values().cloned().collect();
        kvs.retain(|pair| is_in_span(&pair.key, &request.key, &request.range_end));
        let count = kvs.len() as i64;
        kvs.retain(|pair| !request.count_only && pair.mod_revision >= request.min_mod_revision);
        if request.sort_order() == SortOrder::Descend {
            kvs.reverse();
        }
        let limit = request.limit as usize;
        let more = limit > 0 && kvs.len() > limit;
        if more {
            kvs.truncate(limit);
        }
        if request.keys_only {
            for pair in &mut kvs {
                pair.value = Bytes::new();
            }
        }
        RangeResponse {
            header: None,
            kvs,
            more,
            count,
        }
    }
}
