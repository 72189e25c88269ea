//! `calamus.v1.Kv` and `Ranges`: transactions and reads, on any node.

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::ReadError;
use calamus_proto::v1::kv_server::Kv;
use calamus_proto::v1::ranges_server::Ranges;
use calamus_proto::v1::{
    CloseSessionRequest, CloseSessionResponse, Consistency, Entry, GetRequest, GetResponse, ListTreesRequest,
    ListTreesResponse, OpenSessionRequest, OpenSessionResponse, ResolveRequest, ResolveResponse, ScanRequest,
    SplitRequest, SplitResponse, TreeInfo, TxnRequest, TxnResponse,
};
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::execute::range::KeyRange;
use tonic::{Request, Response, Status};

use super::{read_pool, scan};
use crate::services::status::of_txn_error;

#[derive(Clone)]
pub struct KvService {
    pub node: Node,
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
        reply(self.get_one(request.into_inner()).await)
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

/// The largest value that is copied on the worker thread of the call. Larger values may need disk reads and go to the
/// read pool, because the workers also run the consensus, whose heartbeats must not wait for the disk.
pub const INLINE_BYTES: usize = 64 << 10;

/// The result of a lookup that copies the value only if it is small.
enum Lookup {
    Missing,
    Small(Entry),
    Large,
}

fn find(txn: &ReadTxn, tree: &str, key: &Bytes, max_bytes: usize) -> Result<Lookup, ReadError> {
    let Some(found) = txn.get(tree, key)? else { return Ok(Lookup::Missing) };
    if found.value.len() > max_bytes {
        return Ok(Lookup::Large);
    }
    Ok(Lookup::Small(Entry { key: key.clone(), value: found.value.to_vec()?.into(), version: found.version.0 }))
}

/// Copies a large entry in the read pool, and drops the snapshot there.
async fn copy_large(txn: ReadTxn, tree: String, key: Bytes) -> Result<Option<Entry>, TxnError> {
    match read_pool::run(move || find(&txn, &tree, &key, usize::MAX)).await?.map_err(scan::read_failed)? {
        Lookup::Small(entry) => Ok(Some(entry)),
        Lookup::Missing | Lookup::Large => unreachable!("the snapshot contains the entry, and there is no size limit"),
    }
}

impl KvService {
    async fn get_one(&self, request: GetRequest) -> Result<GetResponse, TxnError> {
        let consistency = consistency(request.consistency)?;
        scan::check_tree_name(&request.tree)?;
        scan::check_key(&request.key)?;
        let (txn, read_point) = self.node.read_at_least(consistency, request.at_least.unwrap_or_default()).await?;
        let found = find(&txn, &request.tree, &request.key, INLINE_BYTES);
        let entry = match found.map_err(scan::read_failed)? {
            Lookup::Small(entry) => Some(entry),
            Lookup::Large => copy_large(txn, request.tree, request.key).await?,
            Lookup::Missing => scan::check_tree_exists(&txn, &request.tree).map(|()| None)?,
        };
        Ok(GetResponse { entry, read_point: Some(read_point) })
    }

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

#[cfg(test)]
mod tests {
    use calamus_engine::Database;

    use super::*;

    #[tokio::test]
    async fn a_large_value_is_detected_before_it_is_copied() {
        let temp = tempfile::tempdir().unwrap();
        let database = Database::open(temp.path()).unwrap();
        let put_both = |txn: &mut calamus_engine::Batch| {
            txn.create_tree("t")?;
            txn.put("t", b"small", &vec![1; INLINE_BYTES])?;
            txn.put("t", b"large", &vec![2; INLINE_BYTES + 1])
        };
        database.write(put_both).unwrap();
        let lookup = |key: &'static str| find(&database.read(), "t", &Bytes::from(key), INLINE_BYTES).unwrap();
        assert!(matches!(lookup("small"), Lookup::Small(entry) if entry.value.len() == INLINE_BYTES));
        assert!(matches!(lookup("none"), Lookup::Missing));
        assert!(matches!(lookup("large"), Lookup::Large));
        let copied = copy_large(database.read(), "t".to_owned(), "large".into()).await.unwrap().unwrap();
        assert!(copied.value == vec![2; INLINE_BYTES + 1] && copied.version == 1);
    }
}
