//! Opens a node's stream: with batches if the node has them.

use calamus_proto::v1::watch_batches_response::Content;
use calamus_proto::v1::{WatchBatchesRequest, WatchBatchesResponse, WatchRequest, WatchResponse};
use tonic::{Code, Status, Streaming};

use crate::transport::attempt_error::AttemptError;
use crate::transport::connections::Pool;

/// The messages of a watch.
pub(super) enum WatchMessages {
    Batched(Streaming<WatchBatchesResponse>),
    /// From a node of version 0.1.0.
    Single(Streaming<WatchResponse>),
}

impl WatchMessages {
    pub(super) async fn open(
        pool: &Pool,
        address: &str,
        request: WatchRequest,
        previous: bool,
    ) -> Result<Self, AttemptError> {
        let mut node = pool.for_watch(address).await?;
        let batches = WatchBatchesRequest {
            watch: Some(request.clone()),
            previous,
        };
        let opened = match node.watch_batches(pool.request(batches)).await {
            Err(status) if status.code() == Code::Unimplemented => node
                .watch(pool.request(request))
                .await
                .map(|response| Self::Single(response.into_inner())),
            answered => answered.map(|response| Self::Batched(response.into_inner())),
        };
        opened.map_err(|status| pool.forget_bad_token(AttemptError::of(&status, address)))
    }

    /// Waits for a message; `None` at the end of the stream. Cancel safe.
    pub(super) async fn message(&mut self) -> Result<Option<WatchBatchesResponse>, Status> {
        match self {
            Self::Batched(stream) => stream.message().await,
            Self::Single(stream) => {
                Ok(stream.message().await?.map(|single| WatchBatchesResponse {
                    content: Some(Content::Single(single)),
                }))
            }
        }
    }
}
