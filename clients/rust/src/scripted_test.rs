//! A scripted node on a real socket. It has its own runtime, so that stopping it breaks its
//! connections as `kill -9` does.

use std::collections::VecDeque;
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use calamus_harness::ports::free_address;
use calamus_proto::v1::cluster_server::{Cluster, ClusterServer};
use calamus_proto::v1::error_detail::OutcomeClass;
use calamus_proto::v1::kv_server::{Kv, KvServer};
use calamus_proto::v1::watch_server::{Watch, WatchServer};
use calamus_proto::v1::*;
use calamus_proto::{ERROR_DETAIL_METADATA, MAX_MESSAGE_BYTES};
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

/// What the node does with the next call.
#[derive(Clone, Debug)]
pub enum Answer {
    /// Succeeds.
    Ok,
    /// An error with a detail.
    Refuse {
        unknown: bool,
        reason: &'static str,
        leader: String,
        retryable: bool,
    },
    /// The process dies after it received the call.
    Die,
    /// Never responds.
    Hang,
    /// Succeeds after this delay.
    Late(Duration),
    /// The guards do not hold.
    GuardsFail,
    /// An empty response.
    Empty,
    /// A scan that breaks after this many chunks.
    BreakAfter(usize),
    /// An endless scan with 1 MiB per chunk.
    Endless,
}

pub fn refuse(unknown: bool, reason: &'static str, leader: &str, retryable: bool) -> Answer {
    Answer::Refuse {
        unknown,
        reason,
        leader: leader.to_owned(),
        retryable,
    }
}

#[derive(Debug, Default)]
pub struct Script {
    pub answers: VecDeque<Answer>,
    /// Whether status calls take their outcome from `answers` too.
    pub scripts_statuses: bool,
    pub txns: Vec<TxnRequest>,
    /// The cluster id sent with each transaction.
    pub cluster_ids: Vec<String>,
    pub resolves: Vec<ResolveRequest>,
    /// The response that `Resolve` reports as committed.
    pub resolved: Option<TxnResponse>,
    pub reads: usize,
    /// How many chunks each endless scan has handed to its connection.
    pub endless_chunks: Vec<usize>,
    /// The number of calls in each message of `TxnStream`; `None` for a node without that call.
    pub streamed: Option<Vec<usize>>,
    /// The messages that each of the next watches sends before it breaks.
    pub watches: VecDeque<Vec<WatchResponse>>,
    pub watch_requests: Vec<WatchRequest>,
    /// A watch stays open and silent after its messages, instead of breaking.
    pub watches_hang: bool,
    /// The number of status calls that have arrived.
    pub statuses: usize,
    /// How long a status call takes.
    pub status_delay: Duration,
    /// How much longer it takes with the list of members.
    pub members_delay: Duration,
    /// Whether a status call can wait for an election. That of an older release cannot.
    pub holds_statuses: bool,
    pub status: NodeStatus,
    pub members: Vec<NodeStatus>,
    pub quorum: Option<Quorum>,
}

pub struct Fake {
    pub address: String,
    pub script: Arc<Mutex<Script>>,
    kill: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Fake {
    /// The port stays reserved after the node has ended, so that no other test answers there.
    pub fn start() -> Fake {
        Fake::start_at(&free_address().unwrap())
    }

    pub fn start_at(address: &str) -> Fake {
        let listener = TcpListener::bind(address).unwrap();
        let address: SocketAddr = listener.local_addr().unwrap();
        listener.set_nonblocking(true).unwrap();
        let (kill, killed) = channel();
        let script = Arc::new(Mutex::new(Script::default()));
        let service = Service {
            script: script.clone(),
            kill: kill.clone(),
        };
        let thread = Some(std::thread::spawn(move || {
            serve(listener, service, &killed)
        }));
        Fake {
            address: address.to_string(),
            script,
            kill,
            thread,
        }
    }

    pub fn answer(&self, answers: impl IntoIterator<Item = Answer>) {
        self.script.lock().unwrap().answers.extend(answers);
    }

    pub fn txns(&self) -> usize {
        self.script.lock().unwrap().txns.len()
    }

    pub fn reads(&self) -> usize {
        self.script.lock().unwrap().reads
    }

    pub fn end(&mut self) {
        let _ = self.kill.send(());
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.end();
    }
}

/// Starts `count` nodes. The first leads in term 1.
pub fn cluster(count: usize) -> Vec<Fake> {
    let fakes: Vec<Fake> = (0..count).map(|_| Fake::start()).collect();
    lead(&fakes, 0, 1, "cluster-1");
    fakes
}

/// Makes all nodes report this leader.
pub fn lead(fakes: &[Fake], leader: usize, term: u64, cluster_id: &str) {
    let status = |(n, fake): (usize, &Fake)| NodeStatus {
        name: format!("n{}", n + 1),
        address: fake.address.clone(),
        role: if n == leader {
            Role::Leader.into()
        } else {
            Role::Follower.into()
        },
        term,
        leader: format!("n{}", leader + 1),
        leader_address: fakes[leader].address.clone(),
        cluster_id: cluster_id.to_owned(),
        voter: true,
        ..NodeStatus::default()
    };
    let members: Vec<NodeStatus> = fakes.iter().enumerate().map(status).collect();
    for (fake, own) in fakes.iter().zip(&members) {
        let mut script = fake.script.lock().unwrap();
        script.status = own.clone();
        script.members = members.clone();
    }
}

fn serve(listener: TcpListener, service: Service, killed: &Receiver<()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    runtime.spawn(async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        let kv = KvServer::new(service.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let watch = WatchServer::new(service.clone());
        let cluster = ClusterServer::new(service);
        tonic::transport::Server::builder()
            .add_service(kv)
            .add_service(watch)
            .add_service(cluster)
            .serve_with_incoming(incoming)
            .await
            .unwrap();
    });
    let _ = killed.recv();
    // Wait until the listener is closed, so that later connections are refused.
    runtime.shutdown_timeout(Duration::from_secs(10));
}

#[derive(Clone)]
struct Service {
    script: Arc<Mutex<Script>>,
    kill: Sender<()>,
}

impl Service {
    async fn next(&self) -> Result<Answer, Status> {
        let answer = self
            .script
            .lock()
            .unwrap()
            .answers
            .pop_front()
            .unwrap_or(Answer::Ok);
        match answer {
            Answer::Die => {
                self.kill.send(()).unwrap();
                std::future::pending().await
            }
            Answer::Hang => std::future::pending().await,
            Answer::Late(time) => {
                tokio::time::sleep(time).await;
                Ok(Answer::Ok)
            }
            Answer::Refuse {
                unknown,
                reason,
                leader,
                retryable,
            } => {
                let outcome = if unknown {
                    OutcomeClass::Unknown
                } else {
                    OutcomeClass::NotCommitted
                }
                .into();
                let (reason, message) = (reason.to_owned(), format!("scripted: {reason}"));
                let detail = ErrorDetail {
                    outcome,
                    message,
                    reason,
                    leader,
                    retryable,
                };
                let mut status = Status::new(Code::FailedPrecondition, "scripted");
                let value = MetadataValue::from_bytes(&detail.encode_to_vec());
                status
                    .metadata_mut()
                    .insert_bin(ERROR_DETAIL_METADATA, value);
                Err(status)
            }
            other => Ok(other),
        }
    }

    fn read_point(&self) -> Option<ReadPoint> {
        let mut script = self.script.lock().unwrap();
        script.reads += 1;
        Some(ReadPoint {
            txn_id: 7,
            age_micros: 0,
            node: script.status.name.clone(),
            timeline: 1,
        })
    }
}

#[calamus_proto::service]
impl Kv for Service {
    type ScanStream = BoxStream<'static, Result<ScanResponse, Status>>;

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let txn_id = {
            let mut script = self.script.lock().unwrap();
            let cluster_ids = request
                .metadata()
                .get("calamus-cluster")
                .map_or("", |value| value.to_str().unwrap());
            script.cluster_ids.push(cluster_ids.to_owned());
            script.txns.push(request.into_inner());
            script.txns.len() as u64
        };
        let outcome = Outcome::Committed.into();
        let done = TxnResponse {
            outcome,
            guards_held: true,
            txn_id,
            timeline: 1,
            ..TxnResponse::default()
        };
        Ok(Response::new(match self.next().await? {
            Answer::GuardsFail => TxnResponse {
                guards_held: false,
                txn_id: 0,
                ..done
            },
            Answer::Empty => TxnResponse::default(),
            _ => done,
        }))
    }

    /// Answers the calls of each message in reverse order. A scripted error ends the stream.
    async fn txn_stream(
        &self,
        request: Request<tonic::Streaming<TxnStreamRequest>>,
    ) -> Result<Response<BoxStream<'static, Result<TxnStreamResponse, Status>>>, Status> {
        self.script
            .lock()
            .unwrap()
            .streamed
            .as_ref()
            .ok_or(Status::unimplemented("scripted"))?;
        let messages = request
            .into_inner()
            .zip(futures::stream::repeat(self.clone()));
        let responses = messages.then(|(message, service)| async move {
            let calls = message?.calls;
            service
                .script
                .lock()
                .unwrap()
                .streamed
                .as_mut()
                .unwrap()
                .push(calls.len());
            let mut answers = Vec::new();
            for StreamCall { number, request } in calls.into_iter().rev() {
                let result = match request.unwrap() {
                    stream_call::Request::Txn(txn) => stream_answer::Result::Txn(
                        service.txn(Request::new(txn)).await?.into_inner(),
                    ),
                    stream_call::Request::Get(get) => stream_answer::Result::Get(
                        service.get(Request::new(get)).await?.into_inner(),
                    ),
                };
                answers.push(StreamAnswer {
                    number,
                    result: Some(result),
                });
            }
            Ok(TxnStreamResponse { answers })
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let read_point = self.read_point();
        self.next().await?;
        let entry = Entry {
            key: request.into_inner().key,
            value: "v".into(),
            version: 3,
        };
        Ok(Response::new(GetResponse {
            entry: Some(entry),
            read_point,
        }))
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        self.next().await?;
        Ok(Response::new(OpenSessionResponse {
            session_id: 7,
            ttl_ms: request.into_inner().ttl_ms,
        }))
    }

    async fn close_session(
        &self,
        _: Request<CloseSessionRequest>,
    ) -> Result<Response<CloseSessionResponse>, Status> {
        self.next().await?;
        Ok(Response::new(CloseSessionResponse { closed: true }))
    }

    async fn resolve(
        &self,
        request: Request<ResolveRequest>,
    ) -> Result<Response<ResolveResponse>, Status> {
        let committed = {
            let mut script = self.script.lock().unwrap();
            script.resolves.push(request.into_inner());
            script.resolved.clone()
        };
        self.next().await?;
        Ok(Response::new(ResolveResponse { committed }))
    }

    /// Three chunks of two entries each.
    async fn scan(&self, _: Request<ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let read_point = self.read_point();
        let whole = match self.next().await? {
            Answer::BreakAfter(chunks) => chunks,
            Answer::Endless => {
                let entry = Entry {
                    key: "k".into(),
                    value: vec![7; 1 << 20].into(),
                    version: 1,
                };
                let chunk = ScanResponse {
                    entries: vec![entry],
                    read_point,
                };
                let script = self.script.clone();
                let scan = {
                    let mut script = script.lock().unwrap();
                    script.endless_chunks.push(0);
                    script.endless_chunks.len() - 1
                };
                let chunks = futures::stream::repeat_with(move || {
                    script.lock().unwrap().endless_chunks[scan] += 1;
                    Ok(chunk.clone())
                });
                return Ok(Response::new(chunks.boxed()));
            }
            _ => 3,
        };
        let chunk = move |n: usize| {
            if n == whole {
                return Err(Status::unavailable("scripted break"));
            }
            let entry = |k: usize| Entry {
                key: format!("k{k}").into(),
                value: "v".into(),
                version: 1,
            };
            let read_point = read_point.clone().filter(|_| n == 0);
            Ok(ScanResponse {
                entries: vec![entry(2 * n), entry(2 * n + 1)],
                read_point,
            })
        };
        Ok(Response::new(
            futures::stream::iter((0..3).map(chunk)).boxed(),
        ))
    }

    async fn list_trees(
        &self,
        _: Request<ListTreesRequest>,
    ) -> Result<Response<ListTreesResponse>, Status> {
        self.next().await?;
        Ok(Response::new(ListTreesResponse {
            trees: Vec::new(),
            read_point: self.read_point(),
        }))
    }
}

#[calamus_proto::service]
impl Cluster for Service {
    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let is_scripted = self.script.lock().unwrap().scripts_statuses;
        if is_scripted {
            self.next().await?;
        }
        if let Some(term) = request.metadata().get(calamus_proto::AFTER_TERM_METADATA) {
            let term: u64 = term.to_str().unwrap().parse().unwrap();
            let began = std::time::Instant::now();
            let is_held = || {
                let script = self.script.lock().unwrap();
                script.holds_statuses && script.status.term <= term
            };
            while is_held() && began.elapsed() < calamus_proto::AFTER_TERM_WAIT {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        }
        let delay = {
            let mut script = self.script.lock().unwrap();
            script.statuses += 1;
            if request.get_ref().all_nodes {
                script.status_delay + script.members_delay
            } else {
                script.status_delay
            }
        };
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }

        let script = self.script.lock().unwrap();
        let members = if request.into_inner().all_nodes {
            script.members.clone()
        } else {
            Vec::new()
        };
        let node = Some(script.status.clone());
        let quorum = script.quorum;
        Ok(Response::new(StatusResponse {
            node,
            members,
            quorum,
            ..StatusResponse::default()
        }))
    }

    async fn add(&self, _: Request<AddRequest>) -> Result<Response<AddResponse>, Status> {
        self.next().await?;
        Ok(Response::new(AddResponse {
            cluster_id: "cluster-1".into(),
            ..AddResponse::default()
        }))
    }

    async fn remove(&self, _: Request<RemoveRequest>) -> Result<Response<RemoveResponse>, Status> {
        self.next().await?;
        Ok(Response::new(RemoveResponse::default()))
    }

    async fn promote(
        &self,
        _: Request<PromoteRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        self.next().await?;
        Ok(Response::new(ChangeResponse::default()))
    }

    async fn observe(
        &self,
        _: Request<ObserveRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        self.next().await?;
        Ok(Response::new(ChangeResponse::default()))
    }

    async fn replace(
        &self,
        _: Request<ReplaceRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        self.next().await?;
        Ok(Response::new(ChangeResponse::default()))
    }

    async fn transfer(
        &self,
        request: Request<TransferRequest>,
    ) -> Result<Response<TransferResponse>, Status> {
        self.next().await?;
        Ok(Response::new(TransferResponse {
            leader: request.into_inner().to,
        }))
    }

    async fn freeze(&self, _: Request<FreezeRequest>) -> Result<Response<FreezeResponse>, Status> {
        self.next().await?;
        Ok(Response::new(FreezeResponse {
            last_log: Some(Position { term: 1, index: 9 }),
        }))
    }

    async fn seed_from(
        &self,
        _: Request<SeedFromRequest>,
    ) -> Result<Response<SeedFromResponse>, Status> {
        self.next().await?;
        Ok(Response::new(SeedFromResponse {}))
    }
}

#[calamus_proto::service]
impl Watch for Service {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let mut script = self.script.lock().unwrap();
        script.watch_requests.push(request.into_inner());
        let Some(messages) = script.watches.pop_front() else {
            return Err(Status::unavailable("scripted: nothing more"));
        };
        let messages = futures::stream::iter(messages.into_iter().map(Ok));
        if script.watches_hang {
            let endless = messages.chain(futures::stream::pending());
            return Ok(Response::new(endless.boxed()));
        }
        Ok(Response::new(messages.boxed()))
    }
}
