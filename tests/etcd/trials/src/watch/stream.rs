//! One watch stream. A task reads it, so that responses arrive while the trial does something else.

use std::time::Duration;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

use crate::api::watch_client::WatchClient;
use crate::api::watch_request::RequestUnion;
use crate::api::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};

/// Dropping it closes the stream.
pub struct Stream {
    requests: UnboundedSender<WatchRequest>,
    responses: UnboundedReceiver<Result<WatchResponse, Status>>,
    _reader: JoinSet<()>,
}

impl Stream {
    /// With `needs_leader`, a node without a leader ends the stream.
    pub fn open(channel: Channel, needs_leader: bool) -> Stream {
        let (requests, outgoing) = unbounded_channel();
        let (incoming, responses) = unbounded_channel();
        let mut request = tonic::Request::new(UnboundedReceiverStream::new(outgoing));
        if needs_leader {
            request
                .metadata_mut()
                .insert("hasleader", MetadataValue::from_static("true"));
        }
        let mut reader = JoinSet::new();
        reader.spawn(async move {
            let read = async {
                let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
                let mut stream = client.watch(request).await?.into_inner();
                while let Some(response) = stream.message().await? {
                    let _ = incoming.send(Ok(response));
                }
                Err(Status::unavailable("the server closed the watch stream"))
            };
            let _ = incoming.send(read.await);
        });
        Stream {
            requests,
            responses,
            _reader: reader,
        }
    }

    /// A broken stream shows in [`Stream::next`].
    fn send(&self, request: RequestUnion) {
        let _ = self.requests.send(WatchRequest {
            request_union: Some(request),
        });
    }

    pub fn create(&self, request: WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(request));
    }

    pub fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    pub fn ask_for_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    /// The next response, or `None` if none arrives within `patience`.
    pub async fn next(&mut self, patience: Duration) -> Option<Result<WatchResponse, Status>> {
        if patience.is_zero() {
            return self.responses.try_recv().ok();
        }
        let received = tokio::time::timeout(patience, self.responses.recv())
            .await
            .ok()?;
        Some(received.unwrap_or_else(|| Err(Status::unavailable("the watch stream has ended"))))
    }
}
