//! Streams a range from one snapshot of one node, chunk by chunk.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use calamus_proto::SCAN_VALUES_METADATA;
use calamus_proto::v1::{Entry, Range, ReadPoint, ScanRequest, ScanResponse};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status, Streaming};

use crate::api::client::Client;
use crate::model::entries::{KeyValue, ReadInfo};
use crate::model::key_range::KeyRange;
use crate::model::options::ReadAs;
use crate::model::outcome::{Failure, ReadError};
use crate::transport::attempt_error::AttemptError;
use crate::transport::connections::{Connection, RunningScan};

/// A scan that has not started. Created by [`crate::Tree::scan`]. Awaiting it retries and fails as
/// [`crate::Tree::get`] does.
#[derive(Clone, Debug)]
#[must_use = "a scan starts only when it is awaited"]
pub struct Scan {
    pub(crate) client: Client,
    pub(crate) tree: String,
    pub(crate) options: ScanOptions,
    pub(crate) limit: Option<u64>,
}

impl Scan {
    /// Returns at most this many entries.
    pub fn limit(self, limit: u64) -> Scan {
        Scan {
            limit: Some(limit),
            ..self
        }
    }

    /// Returns the entries in descending key order.
    pub fn reverse(self) -> Scan {
        Scan {
            options: ScanOptions {
                reverse: true,
                ..self.options
            },
            ..self
        }
    }

    /// Omits the values.
    pub fn keys_only(self) -> Scan {
        Scan {
            options: ScanOptions {
                keys_only: true,
                ..self.options
            },
            ..self
        }
    }
}

impl IntoFuture for Scan {
    type Output = Result<Entries, ReadError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        match self.limit {
            // In the protocol, 0 means "no limit".
            Some(0) => self.options.range = KeyRange::from(.."").0,
            limit => self.options.limit = limit.unwrap_or(0),
        }
        Box::pin(async move {
            let stream = self.client.scan(self.tree, self.options).await?;
            Ok(Entries {
                stream,
                error: None,
            })
        })
    }
}

/// The entries of a running scan, all from one snapshot. Also a [`Stream`].
#[derive(Debug)]
pub struct Entries {
    stream: ScanStream,
    /// Why the scan has broken off.
    error: Option<ReadError>,
}

impl Entries {
    /// Returns the next entry, or `None` at the end of the range.
    ///
    /// # Errors
    /// If the connection breaks or stalls. The client does not retry, because a retry would read
    /// another snapshot. Every later call fails too.
    pub async fn next_entry(&mut self) -> Result<Option<KeyValue>, ReadError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        let next = self.try_next().await;
        next.inspect_err(|error| self.error = Some(error.clone()))
    }

    /// The state that the scan reads.
    pub fn info(&self) -> ReadInfo {
        self.stream.read_point.clone().into()
    }
}

impl Stream for Entries {
    type Item = Result<KeyValue, ReadError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.stream.poll_next_unpin(context).map_ok(KeyValue::from)
    }
}

/// The low-level form of [`Scan`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScanOptions {
    pub range: Range,
    /// 0 for no limit.
    pub limit: u64,
    pub reverse: bool,
    pub keys_only: bool,
    pub read: ReadAs,
}

/// The low-level form of [`Entries`].
pub struct ScanStream {
    read_point: ReadPoint,
    _running: RunningScan,
    entries: BoxStream<'static, Result<Entry, ReadError>>,
}

impl ScanStream {
    pub fn read_point(&self) -> &ReadPoint {
        &self.read_point
    }
}

impl std::fmt::Debug for ScanStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ScanStream")
            .field("read_point", &self.read_point)
            .finish_non_exhaustive()
    }
}

impl Stream for ScanStream {
    type Item = Result<Entry, ReadError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.entries.poll_next_unpin(context)
    }
}

impl Client {
    #[doc(hidden)]
    pub async fn scan(
        &self,
        tree: impl Into<String>,
        options: ScanOptions,
    ) -> Result<ScanStream, ReadError> {
        self.start_scan(tree.into(), options, false).await
    }

    /// Reads a multi-value tree from one snapshot, with an entry for each value. `limit` counts
    /// values.
    ///
    /// # Errors
    /// As [`Self::scan`], and with `reverse` or `keys_only`. The reason is `tree_kind` for a plain
    /// tree, and on a node of a version that lacks this scan.
    pub async fn scan_values(
        &self,
        tree: impl Into<String>,
        options: ScanOptions,
    ) -> Result<ScanStream, ReadError> {
        self.start_scan(tree.into(), options, true).await
    }

    async fn start_scan(
        &self,
        tree: String,
        options: ScanOptions,
        of_values: bool,
    ) -> Result<ScanStream, ReadError> {
        let ScanOptions {
            range,
            limit,
            reverse,
            keys_only,
            read,
        } = options;
        let consistency = read.consistency.into();
        let at_least = Some(read.at_least);
        let request = ScanRequest {
            tree,
            range: Some(range),
            limit,
            reverse,
            consistency,
            keys_only,
            at_least,
        };

        let begin = |node: Connection, _| {
            let request = request.clone();
            let discovery = self.discovery().clone();
            async move {
                let connected = discovery.pool.for_scan(&node).await;
                let (mut kv, running) =
                    connected.map_err(|error| Status::unavailable(error.failure.message))?;
                let mut request = node.request(request);
                if of_values {
                    request
                        .metadata_mut()
                        .insert(SCAN_VALUES_METADATA, MetadataValue::from_static("1"));
                }
                let mut chunks = kv.scan(request).await?.into_inner();
                let first = chunks.message().await?;
                let first = first
                    .ok_or_else(|| Status::unavailable("the scan ended before its first chunk"))?;
                Ok((node.address().to_owned(), first, chunks, running))
            }
        };
        let (address, first, chunks, running) = self
            .retrier
            .read_recent(begin, |(address, first, ..)| {
                (address, first.read_point.as_ref())
            })
            .await?;

        let read_point = first.read_point.clone().unwrap_or_default();
        let gap = self.options().attempt_timeout;
        let first = stream::iter(first.entries.into_iter().map(Ok));
        let entries = first.chain(rest(address, chunks, gap)).boxed();
        Ok(ScanStream {
            read_point,
            _running: running,
            entries,
        })
    }
}

/// The entries of the chunks after the first.
fn rest(
    address: String,
    chunks: Streaming<ScanResponse>,
    gap: Duration,
) -> impl Stream<Item = Result<Entry, ReadError>> + Send + 'static {
    let next = move |(address, mut chunks): (String, Streaming<ScanResponse>)| async move {
        let chunk = match tokio::time::timeout(gap, chunks.message()).await {
            Ok(chunk) => {
                chunk.map_err(|status| broken(AttemptError::of(&status, &address).failure))?
            }
            Err(_) => return Err(broken(AttemptError::silent(&address, gap).failure)),
        };
        Ok(chunk.map(|chunk| {
            let entries = stream::iter(chunk.entries.into_iter().map(Ok));
            (entries, (address, chunks))
        }))
    };
    stream::try_unfold((address, chunks), next).try_flatten()
}

fn broken(failure: Failure) -> ReadError {
    let message = format!(
        "the scan broke off: {}; start a new scan after the last key received",
        failure.message
    );
    let code = if failure.code == Code::Ok {
        Code::Unavailable
    } else {
        failure.code
    };
    ReadError(Failure {
        message,
        code,
        ..failure
    })
}
