//! Keeps a stalled or stopped group from holding what others need.
//!
//! Unread requests count against the HTTP/2 window of their connection. A few groups with a hung
//! disk would use it up, and stop all others. So a follower always reads its append stream, and a
//! leader sends nothing before the follower has accepted that stream. The leader's limit of
//! unacknowledged bytes bounds what piles up.

use std::sync::Arc;

use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::raft::v1 as wire;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tonic::Status;

use super::AbortOnDrop;

type Inbound = Result<wire::AppendRequest, Status>;

/// Reads `inbound` whether or not the result is read. Ends with an error once more waits than
/// `limit_bytes` and one message of the largest size.
pub(crate) fn read_ahead(
    mut inbound: impl Stream<Item = Inbound> + Send + Unpin + 'static,
    limit_bytes: usize,
) -> BoxStream<'static, Inbound> {
    let (queue, queued) = mpsc::unbounded_channel();
    let capacity = Arc::new(Semaphore::new(limit_bytes + MAX_MESSAGE_BYTES));
    let reserve = move |request: wire::AppendRequest| {
        let bytes = size_of_val(&request) + request.encoded_len();
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        match Arc::clone(&capacity).try_acquire_many_owned(bytes) {
            Ok(reserved) => Ok((request, reserved)),
            Err(_) => Err(Status::unavailable("too many frames wait for this copy")),
        }
    };
    let reading = AbortOnDrop(tokio::spawn(async move {
        while let Some(next) = inbound.next().await {
            let next = next.and_then(&reserve);
            let has_failed = next.is_err();
            if queue.send(next).is_err() || has_failed {
                return;
            }
        }
    }));
    let requests = UnboundedReceiverStream::new(queued).map(move |next| {
        let _ends_with_the_stream = &reading;
        next.map(|(request, _reserved)| request)
    });
    requests.boxed()
}

/// Drops `source` when `stopped` resolves, even if the peer has stopped reading.
pub(crate) fn until_stopped<T: Send + 'static>(
    stopped: impl Future<Output = ()> + Send + 'static,
    mut source: ReceiverStream<T>,
) -> ReceiverStream<T> {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let passing = async {
            while let Ok(permit) = sender.reserve().await
                && let Some(item) = source.next().await
            {
                permit.send(item);
            }
        };
        tokio::select! {
            () = passing => {}
            () = stopped => {}
        }
    });
    ReceiverStream::new(receiver)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_requests::within;

    #[tokio::test]
    async fn a_stalled_stream_is_read_up_to_its_limit() {
        let frame = wire::RawFrame {
            payload: vec![0; MAX_MESSAGE_BYTES / 4].into(),
            ..Default::default()
        };
        let request = wire::AppendRequest {
            frames: vec![frame],
            ..Default::default()
        };
        let (sender, inbound) = mpsc::channel(1);
        let stalled = read_ahead(ReceiverStream::new(inbound), 4096);
        for _ in 0..5 {
            within(sender.send(Ok(request.clone()))).await.unwrap();
        }
        within(sender.closed()).await;
        let taken: Vec<bool> = stalled.map(|next| next.is_ok()).collect().await;
        assert_eq!(taken, [true, true, true, true, false]);
    }
}
