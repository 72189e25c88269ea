//! An in-process fake node backed by a map. Tests can inject failures into its next transactions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use calamus_proto::v1::cluster_server::{Cluster, ClusterServer};
use calamus_proto::v1::error_detail::OutcomeClass;
use calamus_proto::v1::kv_server::{Kv, KvServer};
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::*;
use calamus_proto::{ERROR_DETAIL_METADATA, MAX_MESSAGE_BYTES};
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::Notify;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

/// An injected failure of a transaction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum InjectedFault {
    Refused {
        retryable: bool,
    },
    /// The transaction commits, but the response reports an unknown outcome.
    UnknownButDone,
    UnknownAndNotDone,
}

type Map = BTreeMap<(String, Bytes), (Bytes, u64)>;

#[derive(Default)]
pub struct FakeState {
    pub map: Map,
    pub txns: u64,
    pub faults: VecDeque<Option<InjectedFault>>,
    /// After this many calls, all transactions are rejected permanently.
    pub refuse_after: Option<u64>,
    pub sessions: u64,
    /// The number of keys per part of a split range.
    pub range_part: usize,
    /// The stored responses of session transactions, which are never dropped.
    pub answers: BTreeMap<(u64, u64), TxnResponse>,
    /// Sessions up to this id have expired.
    pub expired: u64,
    /// Transactions larger than this many bytes are delayed.
    pub slow_above: Option<usize>,
    /// Each of the next scans breaks after this many entries.
    pub broken_scans: VecDeque<usize>,
    /// The number of entries that scans have sent.
    pub scanned: usize,
}

impl FakeState {
    fn keys_in(&self, name: &str, range: &Range) -> Vec<(String, Bytes)> {
        let inside = |(tree, key): &&(String, Bytes)| {
            let below_end = range.end.is_empty() || key < &range.end;
            tree == name && key.starts_with(&range.prefix) && *key >= range.start && below_end
        };
        self.map.keys().filter(inside).cloned().collect()
    }
}

#[derive(Clone, Default)]
pub struct Fake {
    pub state: Arc<Mutex<FakeState>>,
    /// Notified after each executed transaction.
    pub answered: Arc<Notify>,
    pub address: String,
}

impl Fake {
    /// Serves until the test's runtime ends.
    pub async fn start() -> Fake {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let fake = Fake {
            address: listener.local_addr().unwrap().to_string(),
            ..Fake::default()
        };
        let kv = KvServer::new(fake.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let kv = kv.max_encoding_message_size(MAX_MESSAGE_BYTES);
        let server = tonic::transport::Server::builder()
            .add_service(kv)
            .add_service(ClusterServer::new(fake.clone()));
        let server = server.add_service(ranges_server::RangesServer::new(fake.clone()));
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        tokio::spawn(server.serve_with_incoming(incoming));
        fake
    }

    fn apply(state: &mut FakeState, txn: TxnRequest) -> TxnResponse {
        let txn_id = state.txns;
        let holds = |guard: &Guard| {
            let found = state.map.get(&(guard.tree.clone(), guard.key.clone()));
            match guard.condition.as_ref().unwrap() {
                guard::Condition::HasValue(_) | guard::Condition::LacksValue(_) => {
                    panic!("the fake node has no multi-value trees")
                }
                guard::Condition::Exists(exists) => found.is_some() == *exists,
                guard::Condition::ValueEquals(value) => {
                    found.is_some_and(|(found, _)| found == value)
                }
                guard::Condition::Version(_) => panic!("the fake node does not compare versions"),
            }
        };
        let guards_held = txn.guards.iter().all(holds);
        let operations = if guards_held {
            txn.operations
        } else {
            txn.otherwise
        };
        let one = |operation: Operation| {
            let kind = match operation.kind.unwrap() {
                Kind::Put(put) => {
                    let previous = state.map.insert((put.tree, put.key), (put.value, txn_id));
                    ResultKind::Put(PutResult {
                        previous_version: previous.map_or(0, |(_, version)| version),
                    })
                }
                Kind::Delete(del) => {
                    let previous = state.map.remove(&(del.tree, del.key));
                    ResultKind::Delete(DeleteResult {
                        previous_version: previous.map_or(0, |(_, version)| version),
                    })
                }
                Kind::Get(get) => {
                    let found = state.map.get(&(get.tree, get.key.clone()));
                    let entry = |(value, version): &(Bytes, u64)| Entry {
                        key: get.key.clone(),
                        value: value.clone(),
                        version: *version,
                    };
                    ResultKind::Get(GetResult {
                        entry: found.map(entry),
                    })
                }
                Kind::DeleteRange(delete) => {
                    let keys = state.keys_in(&delete.tree, delete.range.as_ref().unwrap());
                    keys.iter().for_each(|key| drop(state.map.remove(key)));
                    ResultKind::DeleteRange(DeleteRangeResult {
                        deleted: keys.len() as u64,
                    })
                }
                other => panic!("the fake node does not support {other:?}"),
            };
            OperationResult { kind: Some(kind) }
        };
        let results: Vec<_> = operations.into_iter().map(one).collect();
        // As on a node, a delete that finds nothing has no txn id.
        let found_nothing = [OperationResult {
            kind: Some(ResultKind::Delete(DeleteResult::default())),
        }];
        let txn_id = if results == found_nothing { 0 } else { txn_id };
        let outcome = Outcome::Committed.into();
        TxnResponse {
            outcome,
            guards_held,
            txn_id,
            results,
            timeline: 1,
            results_dropped: false,
        }
    }
}

fn status(unknown: bool, retryable: bool) -> Status {
    let outcome = if unknown {
        OutcomeClass::Unknown
    } else {
        OutcomeClass::NotCommitted
    }
    .into();
    let message = "injected by the test".to_owned();
    let reason = "test".to_owned();
    let detail = ErrorDetail {
        outcome,
        message,
        reason,
        leader: String::new(),
        retryable,
    };
    let mut status = Status::new(Code::Unavailable, "test");
    status.metadata_mut().insert_bin(
        ERROR_DETAIL_METADATA,
        MetadataValue::from_bytes(&detail.encode_to_vec()),
    );
    status
}

fn gone() -> Status {
    let reason = "no_such_session".to_owned();
    let message = "injected by the test".to_owned();
    let outcome = OutcomeClass::Unknown.into();
    let detail = ErrorDetail {
        outcome,
        message,
        reason,
        leader: String::new(),
        retryable: false,
    };
    let mut status = Status::new(Code::NotFound, "test");
    status.metadata_mut().insert_bin(
        ERROR_DETAIL_METADATA,
        MetadataValue::from_bytes(&detail.encode_to_vec()),
    );
    status
}

#[calamus_proto::service]
impl Kv for Fake {
    type ScanStream = BoxStream<'static, Result<ScanResponse, Status>>;

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let slow_above = self.state.lock().unwrap().slow_above;
        if slow_above.is_some_and(|bytes| request.get_ref().encoded_len() > bytes) {
            tokio::time::sleep(std::time::Duration::from_millis(30)).await;
        }
        let mut state = self.state.lock().unwrap();
        state.txns += 1;
        if state.refuse_after.is_some_and(|after| state.txns > after) {
            return Err(status(false, false));
        }
        let end = state.faults.pop_front().flatten();
        if matches!(end, None | Some(InjectedFault::UnknownButDone)) {
            let request = request.into_inner();
            let named = request
                .session
                .map(|session| (session.id, session.sequence));
            if named.is_some_and(|(id, _)| id <= state.expired) {
                return Err(gone());
            }
            let kept = named.and_then(|named| state.answers.get(&named).cloned());
            let response = kept.unwrap_or_else(|| Fake::apply(&mut state, request));
            state
                .answers
                .extend(named.map(|named| (named, response.clone())));
            self.answered.notify_one();
            return if end.is_none() {
                Ok(Response::new(response))
            } else {
                Err(status(true, false))
            };
        }
        match end {
            Some(InjectedFault::Refused { retryable }) => Err(status(false, retryable)),
            _ => Err(status(true, false)),
        }
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        let mut state = self.state.lock().unwrap();
        state.sessions += 1;
        Ok(Response::new(OpenSessionResponse {
            session_id: state.sessions,
            ttl_ms: request.into_inner().ttl_ms,
        }))
    }

    async fn close_session(
        &self,
        request: Request<CloseSessionRequest>,
    ) -> Result<Response<CloseSessionResponse>, Status> {
        let mut state = self.state.lock().unwrap();
        let id = request.into_inner().session_id;
        let closed = id > state.expired;
        state.expired = state.expired.max(id);
        Ok(Response::new(CloseSessionResponse { closed }))
    }

    async fn resolve(
        &self,
        request: Request<ResolveRequest>,
    ) -> Result<Response<ResolveResponse>, Status> {
        let named = request.into_inner().transaction.unwrap();
        let committed = self
            .state
            .lock()
            .unwrap()
            .answers
            .get(&(named.id, named.sequence))
            .cloned();
        Ok(Response::new(ResolveResponse { committed }))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let GetRequest { tree, key, .. } = request.into_inner();
        let state = self.state.lock().unwrap();
        let found = state.map.get(&(tree, key.clone())).cloned();
        let entry = found.map(|(value, version)| Entry {
            key,
            value,
            version,
        });
        Ok(Response::new(GetResponse {
            entry,
            read_point: Some(ReadPoint::default()),
        }))
    }

    async fn scan(
        &self,
        request: Request<ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let request = request.into_inner();
        let mut state = self.state.lock().unwrap();
        let broken_after = state.broken_scans.pop_front();
        let entry = |place: (String, Bytes)| {
            let (value, version) = state.map[&place].clone();
            Entry {
                key: place.1,
                value,
                version,
            }
        };
        let keys = state.keys_in(&request.tree, &request.range.unwrap_or_default());
        let entries: Vec<Entry> = keys
            .into_iter()
            .take(broken_after.unwrap_or(usize::MAX))
            .map(entry)
            .collect();
        state.scanned += entries.len();
        let read_point = Some(ReadPoint {
            txn_id: state.txns,
            ..ReadPoint::default()
        });
        let failure = futures::stream::iter(broken_after).then(|_| async {
            // Lets the server send the chunk first.
            tokio::task::yield_now().await;
            Err(status(false, true))
        });
        Ok(Response::new(
            futures::stream::iter([Ok(ScanResponse {
                entries,
                read_point,
            })])
            .chain(failure)
            .boxed(),
        ))
    }

    async fn list_trees(
        &self,
        _: Request<ListTreesRequest>,
    ) -> Result<Response<ListTreesResponse>, Status> {
        let mut entries = BTreeMap::new();
        for (tree, _) in self.state.lock().unwrap().map.keys() {
            *entries.entry(tree.clone()).or_default() += 1;
        }
        let trees = entries
            .into_iter()
            .map(|(name, entries)| TreeInfo {
                name,
                entries,
                pages: 1,
            })
            .collect();
        Ok(Response::new(ListTreesResponse {
            trees,
            read_point: Some(ReadPoint::default()),
        }))
    }
}

#[calamus_proto::service]
impl Cluster for Fake {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let node = NodeStatus {
            name: "n1".into(),
            address: self.address.clone(),
            role: Role::Leader.into(),
            leader: "n1".into(),
            leader_address: self.address.clone(),
            cluster_id: "c1".into(),
            ..NodeStatus::default()
        };
        Ok(Response::new(StatusResponse {
            node: Some(node.clone()),
            members: vec![node],
            ..StatusResponse::default()
        }))
    }

    async fn add(&self, _: Request<AddRequest>) -> Result<Response<AddResponse>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn remove(&self, _: Request<RemoveRequest>) -> Result<Response<RemoveResponse>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn promote(
        &self,
        _: Request<PromoteRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn observe(
        &self,
        _: Request<ObserveRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn replace(
        &self,
        _: Request<ReplaceRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn transfer(
        &self,
        _: Request<TransferRequest>,
    ) -> Result<Response<TransferResponse>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn freeze(&self, _: Request<FreezeRequest>) -> Result<Response<FreezeResponse>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn seed_from(
        &self,
        _: Request<SeedFromRequest>,
    ) -> Result<Response<SeedFromResponse>, Status> {
        Err(Status::unimplemented("not needed here"))
    }
}

#[calamus_proto::service]
impl ranges_server::Ranges for Fake {
    async fn split(
        &self,
        request: Request<SplitRequest>,
    ) -> Result<Response<SplitResponse>, Status> {
        let state = self.state.lock().unwrap();
        let request = request.into_inner();
        if state.range_part == 0 {
            return Err(Status::unimplemented("as a node of version 0.1.0"));
        }
        let range = request.range.unwrap();
        let next = state
            .keys_in(&request.tree, &range)
            .into_iter()
            .nth(state.range_part)
            .map(|(_, key)| key);
        let rest = next.clone().map(|start| Range {
            start,
            ..range.clone()
        });
        Ok(Response::new(SplitResponse {
            first: Some(Range {
                end: next.unwrap_or(range.end),
                ..range
            }),
            rest,
            values: None,
        }))
    }

    async fn count(
        &self,
        _: Request<calamus_proto::v1::CountRequest>,
    ) -> Result<Response<calamus_proto::v1::CountResponse>, Status> {
        Err(Status::unimplemented("Count"))
    }
}
