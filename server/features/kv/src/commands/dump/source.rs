//! Reads the entries of one snapshot with their lifetimes. An older node has only the entries.

use std::time::Duration;

use bytes::Bytes;
use calamus_client::{
    Client, Compare, Entry, Failure, Guard, Options, ReadAs, ReadError, ScanOptions, Txn, range,
};
use calamus_engine::tree::btree::TreeKind;
use calamus_host::status::txn_error_of;
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::tree_dumps_client::TreeDumpsClient;
use calamus_proto::v1::{
    Consistency, GetOperation, Lifetime, Operation, ReadPoint, TreeDumpChunk, TreeDumpRequest,
    TreeFacts, TxnRequest, operation_result,
};
use calamus_replication::error::reason;
use futures::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use prost::Message;
use tonic::{Code, Response, Status, Streaming};

use super::position::Job;

/// How long the question about the leader's clock may delay the dump.
const CLOCK_PATIENCE: Duration = Duration::from_secs(2);

/// An entry, and the milliseconds that it has left if it expires.
type Scanned = Result<(Entry, Option<u64>), ReadError>;

/// A running scan.
pub(super) struct Source {
    pub point: ReadPoint,
    pub kind: TreeKind,
    /// `None` if the node is too old to tell.
    pub facts: Option<TreeFacts>,
    pub entries: BoxStream<'static, Scanned>,
}

impl Source {
    /// Starts at `from_key`, or at the start of the job's range if that is empty.
    pub async fn open(
        client: &Client,
        read: ReadAs,
        job: &Job,
        from_key: &[u8],
    ) -> Result<Source, ReadError> {
        let mut request = TreeDumpRequest::default();
        request.tree.clone_from(&job.tree);
        request.range = Some(range::between(job.start.clone(), job.end.clone()));
        request.from_key = Bytes::copy_from_slice(from_key);
        request.consistency = read.consistency.into();
        let begin = |channel, request| async {
            let mut node =
                TreeDumpsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            let Some(mut chunks) = if_known(node.read(request).await)?.into_inner() else {
                return Ok(Response::new(None));
            };
            match chunks.message().await? {
                Some(first) => Ok(Response::new(Some((first, chunks)))),
                None => Err(Status::unavailable("the scan ended before its first chunk")),
            }
        };
        let Some((mut first, chunks)) = client.call_read(request, begin).await? else {
            return Source::of_older_node(client, read, job, from_key).await;
        };

        let facts = first.facts.unwrap_or_default();
        let rest = later_entries(chunks, Options::default().attempt_timeout);
        Ok(Source {
            point: first.read_point.take().unwrap_or_default(),
            kind: if facts.is_multi_value {
                TreeKind::Multi
            } else {
                TreeKind::Plain
            },
            facts: Some(facts),
            entries: entries_of(first).chain(rest).boxed(),
        })
    }

    async fn of_older_node(
        client: &Client,
        read: ReadAs,
        job: &Job,
        from_key: &[u8],
    ) -> Result<Source, ReadError> {
        let start = from_key.max(&job.start[..]);
        let options = ScanOptions {
            range: range::between(start.to_vec(), job.end.clone()),
            read,
            ..ScanOptions::default()
        };
        // Only a refused scan shows the kind of a tree.
        let (scan, kind) = match client.scan(&job.tree, options.clone()).await {
            Err(error) if error.0.reason == reason::TREE_KIND => (
                client.scan_values(&job.tree, options).await?,
                TreeKind::Multi,
            ),
            plain => (plain?, TreeKind::Plain),
        };
        Ok(Source {
            point: scan.read_point().clone(),
            kind,
            facts: None,
            entries: scan.map_ok(|entry| (entry, None)).boxed(),
        })
    }

    pub fn has_lifetimes(&self) -> bool {
        self.facts.is_some_and(|facts| facts.has_lifetimes)
    }
}

/// Turns the refusal of an unknown call into `None`. After an error the client would avoid that
/// node, and a dump of a delayed replica must not continue on another.
pub(super) fn if_known<T>(
    answer: Result<Response<T>, Status>,
) -> Result<Response<Option<T>>, Status> {
    match answer {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
        answer => Ok(answer?.map(Some)),
    }
}

fn entries_of(chunk: TreeDumpChunk) -> impl Stream<Item = Scanned> {
    let mut lifetimes = chunk.remaining_ms.into_iter();
    let with_lifetime = move |entry| Ok((entry, lifetimes.next().filter(|millis| *millis > 0)));
    stream::iter(chunk.entries.into_iter().map(with_lifetime))
}

/// The entries after the first chunk. The node may be silent for `gap`.
fn later_entries(chunks: Streaming<TreeDumpChunk>, gap: Duration) -> impl Stream<Item = Scanned> {
    let next = move |mut chunks: Streaming<TreeDumpChunk>| async move {
        match tokio::time::timeout(gap, chunks.message()).await {
            Ok(Ok(chunk)) => Ok(chunk.map(|chunk| (entries_of(chunk), chunks))),
            Ok(Err(status)) => {
                let error = txn_error_of(&status);
                // A scan needs no leader, so this is a status without a detail.
                if error.reason == reason::LEADER_LOST {
                    return Err(broken("connection_lost", &error.message));
                }
                Err(broken(error.reason, &error.message))
            }
            Err(_) => {
                let why = format!("the node did not answer within {} ms", gap.as_millis());
                Err(broken("timeout", &why))
            }
        }
    };
    stream::try_unfold(chunks, next).try_flatten()
}

fn broken(reason: &str, why: &str) -> ReadError {
    ReadError(Failure {
        reason: reason.to_owned(),
        message: format!("the scan broke off: {why}"),
        code: Code::Unavailable,
        node: None,
        attempts: 1,
    })
}

/// Corrects the lifetimes of one snapshot.
///
/// They all count from the time that the leader has last stored, some seconds ago. So asking the
/// leader about one key tells by how much each is too long. Without an answer they stay too long.
pub(super) struct Clock<'a> {
    client: &'a Client,
    tree: String,
    /// `None` until the leader was asked.
    lag_ms: Option<u64>,
}

impl<'a> Clock<'a> {
    pub fn new(client: &'a Client, tree: &str, read: ReadAs) -> Clock<'a> {
        Clock {
            client,
            tree: tree.to_owned(),
            lag_ms: (read.consistency == Consistency::Local).then_some(0),
        }
    }

    pub async fn correct(&mut self, entry: &Entry, lifetime_ms: u64) -> u64 {
        if self.lag_ms.is_none() {
            let exact_ms = self.ask_leader(entry).await.unwrap_or(lifetime_ms);
            self.lag_ms = Some(lifetime_ms.saturating_sub(exact_ms));
        }
        lifetime_ms.saturating_sub(self.lag_ms.unwrap_or(0)).max(1)
    }

    /// The milliseconds that the entry has left, unless its key was written since.
    async fn ask_leader(&self, entry: &Entry) -> Option<u64> {
        let get = Extension::GetLifetime(GetOperation {
            tree: self.tree.clone(),
            key: entry.key.clone(),
        });
        let request = TxnRequest {
            operations: vec![Operation {
                kind: Some(get.into()),
            }],
            ..TxnRequest::default()
        };
        let unchanged = Guard::version(&self.tree, &entry.key, Compare::Equal, entry.version);
        let txn = Txn::from_request(request)
            .when(unchanged)
            .deadline(CLOCK_PATIENCE);
        let done = self.client.txn(txn).await.ok()?;
        let Some(operation_result::Kind::Layer(result)) = &done.results.first()?.kind else {
            return None;
        };
        // The leader rounds down.
        let remaining_ms = Lifetime::decode(&result.response[..]).ok()?.remaining_ms?;
        Some(remaining_ms + 1)
    }
}
