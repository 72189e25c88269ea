//! `calamus.v1.TreeDumps`: a scan that also has the lifetimes of its keys, from the same snapshot.
//!
//! It needs only the right to read the range. It names no lease, no owner and no index.

use calamus_engine::{ReadTxn, TreeKind};
use calamus_host::service::{Reply, consistency, limit_age, memory, require_range};
use calamus_host::status::of_txn_error;
use calamus_memory::Account;
use calamus_proto::v1::tree_dumps_server::TreeDumps;
use calamus_proto::v1::{ScanRequest, ScanResponse, TreeDumpChunk, TreeDumpRequest, TreeFacts};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::layer::{LayerError, index_count};
use calamus_replication::leader::attached::{HeldKeys, Lifetimes};
use calamus_replication::leader::execute::range::KeyRange;
use calamus_replication::leader::previous;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

use crate::kv::KvService;
use crate::reads;
use crate::scan::{self, Scan};
use crate::value_scan::ValueScan;

/// The most lifetimes, and the most keys of leases, that are visited before the first chunk.
const MAX_VISITS: usize = 500_000;

type Chunks = ReceiverStream<Result<TreeDumpChunk, Status>>;

#[calamus_proto::service]
impl TreeDumps for KvService {
    type ReadStream = Chunks;

    async fn read(&self, mut request: Request<TreeDumpRequest>) -> Reply<Self::ReadStream> {
        limit_age(&self.node, &mut request, |read| &mut read.consistency).await?;
        let TreeDumpRequest { tree, range, .. } = request.get_ref();
        require_range(&request, tree, range.as_ref())?;
        let account = Account::of(&request);
        let started = start(self, account.clone(), request.into_inner()).await;
        let chunks = started.map_err(|error| of_txn_error(&error))?;
        Ok(memory::respond(&account, chunks))
    }
}

async fn start(
    KvService { node, reads }: &KvService,
    account: Account,
    request: TreeDumpRequest,
) -> Result<Chunks, TxnError> {
    reads::check_tree_name(node, &request.tree)?;
    let range = reads::check_range(request.range.as_ref(), "the range to dump")?;
    let mut scan = scan_of(&request, &range)?;
    scan.public = node.public_trees().clone();
    let (state, read_point) = node.read(consistency(request.consistency)?).await?;

    let snapshot = state.clone();
    let tree = request.tree.clone();
    let read = move || {
        reads::check_tree_exists(&snapshot, &tree)?;
        facts(&snapshot, &tree, &range).map_err(TxnError::from)
    };
    let facts = reads.run(read).await??;
    scan.values = facts.is_multi_value.then(ValueScan::default);

    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(scan::produce(
        reads.clone(),
        scan,
        state,
        Some(read_point),
        account,
        sender,
        move |state, scanned| chunk(state, &request.tree, facts, scanned),
    ));
    Ok(ReceiverStream::new(receiver))
}

/// The scan of the entries that are still to be sent.
fn scan_of(request: &TreeDumpRequest, range: &KeyRange) -> Result<Scan, TxnError> {
    let mut rest = range.to_message();
    if !request.from_key.is_empty() {
        // The caller's rights are checked only for the range.
        if !range.contains(&request.from_key) {
            let text = "`from_key` is outside the range to dump; give a key of that range, or none";
            return Err(TxnError::invalid(reason::BAD_RANGE, text));
        }
        rest.start = request.from_key.clone();
    }
    Scan::new(ScanRequest {
        tree: request.tree.clone(),
        range: Some(rest),
        ..ScanRequest::default()
    })
}

fn facts(state: &ReadTxn, tree: &str, range: &KeyRange) -> Result<TreeFacts, LayerError> {
    let kind = state.tree_info(tree)?.map(|info| info.kind);
    let mut facts = TreeFacts::default();
    facts.is_multi_value = kind == Some(TreeKind::Multi);
    facts.keeps_previous = previous::are_kept(state, tree)?;
    if facts.is_multi_value {
        return Ok(facts);
    }
    let held = HeldKeys::count(state, tree, range, MAX_VISITS)?;
    facts.leased_keys = held.found;
    facts.may_have_more_leased_keys = held.may_be_more;
    facts.has_lifetimes = Lifetimes::of(state, tree)?.any_in(range, MAX_VISITS)?;
    facts.indexes = index_count(state, tree)? as u32;
    Ok(facts)
}

fn chunk(
    state: &ReadTxn,
    tree: &str,
    facts: TreeFacts,
    scanned: ScanResponse,
) -> Result<TreeDumpChunk, TxnError> {
    let mut chunk = TreeDumpChunk::default();
    if facts.has_lifetimes {
        let lifetimes = Lifetimes::of(state, tree)?;
        for entry in &scanned.entries {
            let remaining = lifetimes.remaining_millis(&entry.key, entry.version)?;
            chunk.remaining_ms.push(remaining.unwrap_or(0));
        }
    }
    chunk.entries = scanned.entries;
    chunk.facts = scanned.read_point.is_some().then_some(facts);
    chunk.read_point = scanned.read_point;
    Ok(chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dump_cannot_resume_outside_its_range() {
        let range = KeyRange::from_message(Some(&calamus_client::range::prefix("m"))).unwrap();
        for (from_key, is_allowed) in [("", true), ("m7", true), ("a", false), ("n", false)] {
            let mut request = TreeDumpRequest::default();
            request.from_key = from_key.into();
            assert_eq!(scan_of(&request, &range).is_ok(), is_allowed, "{from_key}");
        }
    }
}
