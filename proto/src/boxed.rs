//! Boxes that keep large values from being copied on their way.

use std::pin::Pin;

use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::tokio_stream::Stream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::codec::FittedCodec;
use crate::raft::v1::raft_client::RaftClient;
use crate::raft::v1::{AppendRequest, AppendResponse};

/// Like `Box::pin(make())`, but builds the future in its box.
///
/// A future has space for all that it will ever hold. `Box::pin` copies all of it from the stack,
/// although only the arguments are set.
pub fn pin_in_place<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    /// The optimiser lets a call return into the box, but builds an inlined value on the stack.
    #[inline(never)]
    fn call<F>(make: impl FnOnce() -> F) -> F {
        make()
    }

    let place = Box::new_uninit();
    Box::into_pin(Box::write(place, call(make)))
}

impl RaftClient<Channel> {
    /// Like [`Self::append`], for boxed requests.
    #[doc(hidden)]
    pub async fn append_boxed(
        &mut self,
        requests: impl Stream<Item = Box<AppendRequest>> + Send + 'static,
    ) -> Result<Response<Streaming<AppendResponse>>, Status> {
        if let Err(error) = self.inner.ready().await {
            return Err(Status::unknown(format!("the channel is closed: {error}")));
        }
        let request = Request::new(requests);
        let path = PathAndQuery::from_static("/calamus.raft.v1.Raft/Append");
        let codec = FittedCodec::<Box<AppendRequest>, AppendResponse>::default();
        self.inner.streaming(request, path, codec).await
    }
}
