//! `calamus.v1.Kv` and `Ranges`: transactions and reads, on any node.

use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::kv_server::{Kv, KvServer};
use calamus_proto::v1::ranges_server::Ranges;
use calamus_proto::v1::{
    CloseSessionRequest, CloseSessionResponse, Consistency, GetRequest, GetResponse, ListTreesRequest,
    ListTreesResponse, OpenSessionRequest, OpenSessionResponse, ResolveRequest, ResolveResponse, ScanRequest,
    SplitRequest, SplitResponse, TreeInfo, TxnRequest, TxnResponse, TxnStreamRequest, TxnStreamResponse,
};
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::execute::range::KeyRange;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::{get, read_pool, scan, txn_stream};
use crate::config::faults;
use crate::services::status::of_txn_error;

pub const PATH_PREFIX: &str = "/calamus.v1.Kv/";

#[derive(Clone)]
pub struct KvService {
    pub node: Node,
}

/// The `Kv` service of `node`, unless an injected fault hides it.
pub fn server(node: &Node) -> Option<KvServer<KvService>> {
    let server = KvServer::new(KvService { node: node.clone() }).max_decoding_message_size(MAX_MESSAGE_BYTES);
    (!faults::kv_is_shut()).then(|| server.max_encoding_message_size(MAX_MESSAGE_BYTES))
}

/// Decodes the consistency level of a request.
pub fn consistency(number: i32) -> Result<Consistency, TxnError> {
    let message = || format!("there is no consistency number {number}; 0 is linearizable, 1 is local");
    Consistency::try_from(number).map_err(|_| TxnError::invalid(reason::BAD_OPERATION, message()))
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn txn(&self, request: Request<TxnRequest>) -> Reply<TxnResponse> {
        reply(self.node.txn(request.into_inner()).await)
    }

    async fn txn_stream(&self, request: Request<Streaming<TxnStreamRequest>>) -> Reply<BoxStream<TxnStreamResponse>> {
        reply(Ok(txn_stream::start(self.node.clone(), request.into_inner())))
    }

    async fn open_session(&self, request: Request<OpenSessionRequest>) -> Reply<OpenSessionResponse> {
        reply(self.node.open_session(request.into_inner()).await)
    }

    async fn close_session(&self, request: Request<CloseSessionRequest>) -> Reply<CloseSessionResponse> {
        reply(self.node.close_session(request.into_inner()).await)
    }

    async fn resolve(&self, request: Request<ResolveRequest>) -> Reply<ResolveResponse> {
        reply(self.node.resolve(request.into_inner()).await)
    }

    async fn get(&self, request: Request<GetRequest>) -> Reply<GetResponse> {
        reply(get::run(&self.node, request.into_inner(), std::future::ready(())).await)
    }

    type ScanStream = scan::ScanStream;

    async fn scan(&self, request: Request<ScanRequest>) -> Reply<Self::ScanStream> {
        reply(scan::start(&self.node, request.into_inner()).await)
    }

    async fn list_trees(&self, request: Request<ListTreesRequest>) -> Reply<ListTreesResponse> {
        reply(self.trees(request.into_inner()).await)
    }
}

#[tonic::async_trait]
impl Ranges for KvService {
    async fn split(&self, request: Request<SplitRequest>) -> Reply<SplitResponse> {
        reply(self.first_part(request.into_inner()).await)
    }
}

type Reply<T> = Result<Response<T>, Status>;

fn reply<T>(result: Result<T, TxnError>) -> Reply<T> {
    result.map(Response::new).map_err(|error| of_txn_error(&error))
}

impl KvService {
    async fn first_part(&self, SplitRequest { tree, range }: SplitRequest) -> Result<SplitResponse, TxnError> {
        scan::check_tree_name(&tree)?;
        let whole = KeyRange::from_message(range.as_ref())
            .map_err(|(word, text)| TxnError::invalid(word, format!("the range is malformed: {text}")))?;
        let (txn, _) = self.node.read(Consistency::Linearizable).await?;
        let bounds = whole.clone();
        let part = read_pool::run(move || txn.read_part_ahead(&tree, bounds.start(), bounds.end(), false)).await;
        let (_, next) = part?.map_err(scan::read_failed)?;
        let (first, rest) = next.map(|key| whole.split_at(key.into())).unzip();
        Ok(SplitResponse { first: Some(first.or(range).unwrap_or_default()), rest })
    }

    async fn trees(&self, request: ListTreesRequest) -> Result<ListTreesResponse, TxnError> {
        let seen = request.at_least.unwrap_or_default();
        let (txn, read_point) = self.node.read_at_least(consistency(request.consistency)?, seen).await?;
        // The number of trees is unbounded, so list them in the read pool.
        let listed = read_pool::run(move || txn.trees()).await?;
        let trees = listed
            .map_err(scan::read_failed)?
            .into_iter()
            .filter(|(name, _)| request.include_system || !name.starts_with('$'))
            .map(|(name, state)| TreeInfo { name, entries: state.entries, pages: state.pages })
            .collect();
        Ok(ListTreesResponse { trees, read_point: Some(read_point) })
    }
}
