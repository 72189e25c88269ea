//! `calamus.v1.Kv`: transactions and reads, on any node.

use calamus_host::access::Caller;
use calamus_host::access::rights::{Action, Rights};
use calamus_host::port::pass_on::Passage;
use calamus_host::service::read_pool::ReadPool;
use calamus_host::service::{Reply, consistency, limit_age, memory, reply, require, require_range};
use calamus_host::status::{of_txn_error, txn_error_of};
use calamus_memory::Account;
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::kv_server::Kv;
use calamus_proto::v1::{
    CloseSessionRequest, CloseSessionResponse, DescribeTreesRequest, DescribeTreesResponse,
    GetRequest, GetResponse, ListTreesRequest, ListTreesResponse, OpenSessionRequest,
    OpenSessionResponse, ResolveRequest, ResolveResponse, ScanRequest, TreeDescription, TreeInfo,
    TxnRequest, TxnResponse, TxnStreamRequest, TxnStreamResponse,
};
use calamus_replication::Node;
use calamus_replication::error::TxnError;
use prost::Message;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Streaming};

use crate::value_scan::ValueScan;
use crate::{get, permitted, reads, scan, txn_memory, txn_stream};

const PAGE: u64 = calamus_engine::tree::page::PAGE_BYTES as u64;

#[derive(Clone)]
pub struct KvService {
    pub node: Node,
    pub reads: ReadPool,
}

#[calamus_proto::service]
impl Kv for KvService {
    async fn txn(&self, request: Request<TxnRequest>) -> Reply<TxnResponse> {
        let caller = Caller::of(&request);
        let account = Account::of(&request);
        reply(run_txn(&self.node, &caller, &account, None, request.into_inner()).await)
    }

    async fn txn_stream(
        &self,
        request: Request<Streaming<TxnStreamRequest>>,
    ) -> Reply<BoxStream<TxnStreamResponse>> {
        let account = Account::of(&request);
        let answers = txn_stream::start(self.clone(), request);
        Ok(memory::respond(&account, answers).map(|answers| Box::pin(answers) as _))
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Reply<OpenSessionResponse> {
        let caller = Caller::of(&request);
        reply(permitted::open_session(&self.node, &caller, request.into_inner()).await)
    }

    async fn close_session(
        &self,
        request: Request<CloseSessionRequest>,
    ) -> Reply<CloseSessionResponse> {
        let caller = Caller::of(&request);
        reply(permitted::close_session(&self.node, &caller, request.into_inner()).await)
    }

    async fn resolve(&self, request: Request<ResolveRequest>) -> Reply<ResolveResponse> {
        let caller = Caller::of(&request);
        reply(permitted::resolve(&self.node, &caller, request.into_inner()).await)
    }

    async fn get(&self, mut request: Request<GetRequest>) -> Reply<GetResponse> {
        limit_age(&self.node, &mut request, |read| &mut read.consistency).await?;
        let GetRequest { tree, key, .. } = request.get_ref();
        require(&request, || {
            let tree = tree.clone();
            let key = key.clone();
            move |rights: &Rights| rights.key(Action::Read, &tree, &key)
        })?;

        let account = Account::of(&request);
        let at_once = std::future::ready(());
        reply(get::run(self, &account, request.into_inner(), at_once).await)
    }

    type ScanStream = scan::ScanStream;

    async fn scan(&self, mut request: Request<ScanRequest>) -> Reply<Self::ScanStream> {
        limit_age(&self.node, &mut request, |read| &mut read.consistency).await?;
        let ScanRequest { tree, range, .. } = request.get_ref();
        require_range(&request, tree, range.as_ref())?;
        let values = ValueScan::asked_by(&request).map_err(|error| of_txn_error(&error))?;
        let account = Account::of(&request);
        let started = scan::start(self, &account, request.into_inner(), values).await;
        started
            .map(|chunks| memory::respond(&account, chunks))
            .map_err(|error| of_txn_error(&error))
    }

    async fn list_trees(&self, mut request: Request<ListTreesRequest>) -> Reply<ListTreesResponse> {
        limit_age(&self.node, &mut request, |read| &mut read.consistency).await?;
        let caller = Caller::of(&request);
        let described = self.trees(&caller, request.into_inner()).await;
        let DescribeTreesResponse { trees, read_point } =
            described.map_err(|error| of_txn_error(&error))?;

        let info = |tree: TreeDescription| TreeInfo {
            name: tree.name,
            entries: tree.entries,
            pages: tree.bytes / PAGE,
        };
        let trees = trees.into_iter().map(info).collect();
        Ok(Response::new(ListTreesResponse { trees, read_point }))
    }

    async fn describe_trees(
        &self,
        mut request: Request<DescribeTreesRequest>,
    ) -> Reply<DescribeTreesResponse> {
        limit_age(&self.node, &mut request, |read| {
            &mut read.list.get_or_insert_default().consistency
        })
        .await?;
        let caller = Caller::of(&request);
        let list = request.into_inner().list.unwrap_or_default();
        reply(self.trees(&caller, list).await)
    }
}

/// Runs a transaction once there is memory for its answer.
pub async fn run_txn(
    node: &Node,
    caller: &Caller,
    account: &Account,
    passage: Option<&Passage>,
    txn: TxnRequest,
) -> Result<TxnResponse, TxnError> {
    let memory = txn_memory::reserve_for_txn(node, account, &txn).await?;
    let answer = match passage {
        Some(passage) => Box::pin(pass_on(passage.clone(), txn)).await?,
        None => permitted::txn(node, caller, txn).await?,
    };
    account.queue(memory, || answer.encoded_len());
    Ok(answer)
}

/// Sends one transaction of a replica's stream to a member.
async fn pass_on(passage: Passage, txn: TxnRequest) -> Result<TxnResponse, TxnError> {
    let mut member = KvClient::new(passage).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let answer = member.txn(txn).await;
    answer
        .map(Response::into_inner)
        .map_err(|status| txn_error_of(&status))
}

impl KvService {
    /// A user sees the trees that a grant concerns, and the sizes of those that it may read whole.
    async fn trees(
        &self,
        caller: &Caller,
        request: ListTreesRequest,
    ) -> Result<DescribeTreesResponse, TxnError> {
        let seen = request.at_least.unwrap_or_default();
        let consistency = consistency(request.consistency)?;
        let (txn, read_point) = self.node.read_at_least(consistency, seen).await?;
        // The number of trees is unbounded, so list them in the read pool.
        let listed = self.reads.run(move || txn.trees()).await?;
        let mut trees: Vec<_> = listed
            .map_err(reads::read_failed)?
            .into_iter()
            .filter(|(name, _)| request.include_system || !name.starts_with('$'))
            .map(|(name, state)| TreeDescription {
                name,
                entries: state.entries,
                bytes: state.pages * PAGE,
                depth: state.height.into(),
            })
            .collect();

        caller.with_user(|user| {
            let Some((_, rights)) = user else { return };
            trees.retain(|tree| rights.knows_tree(&tree.name));
            for tree in &mut trees {
                if rights.range(Action::Read, &tree.name, None).is_err() {
                    tree.entries = 0;
                    tree.bytes = 0;
                    tree.depth = 0;
                }
            }
        })?;
        Ok(DescribeTreesResponse {
            trees,
            read_point: Some(read_point),
        })
    }
}
