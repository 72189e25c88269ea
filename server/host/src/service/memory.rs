//! What calls need of the memory budget: errors, sizes, and the bodies of streams.

use calamus_memory::{Account, Lane, OwnBody, Shortage};
use calamus_replication::error::{TxnError, reason};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

/// What an entry of an answer takes beyond its bytes.
const ENTRY_BYTES: usize = 128;

/// The error for a call that gets no memory.
pub fn error_of(shortage: Shortage) -> TxnError {
    match shortage {
        Shortage::TooLarge {
            lane: Lane::Requests,
            ..
        } => TxnError::invalid(reason::TXN_TOO_LARGE, shortage.to_string()),
        Shortage::TooLarge { .. } => {
            TxnError::invalid(reason::RESULT_TOO_LARGE, shortage.to_string())
        }
        _ => TxnError::not_committed(reason::OVERLOADED, shortage.to_string()),
    }
}

/// The memory of so many entries of `bytes` in all, together with their encoded copy.
pub fn memory_of(entries: usize, bytes: usize) -> usize {
    2 * bytes + entries * ENTRY_BYTES
}

/// The response for a stream whose messages may be large. See [`OwnBody`].
pub fn respond<M: Message + 'static>(
    account: &Account,
    messages: ReceiverStream<Result<M, Status>>,
) -> Response<ReceiverStream<Result<M, Status>>> {
    if !account.is_limited() {
        return Response::new(messages);
    }
    let (_, closed) = mpsc::channel(1);
    OwnBody::of_messages(messages).respond(ReceiverStream::new(closed))
}
