//! Which connections have a request under way.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use calamus_replication::error::{TxnError, reason};
use http_body::{Body, Frame, SizeHint};
use pin_project_lite::pin_project;
use tonic::Status;
use tonic::codegen::http::{Request as HttpRequest, Response};
use tower::Service;

use super::Connection;
use crate::services::status;

/// The services that clients use. What the other nodes and operators need is not refused for want of descriptors.
const OF_CLIENTS: [&str; 2] = ["/calamus.v1.Kv/", "/calamus.v1.Watch/"];
/// The service that only nodes use.
const OF_PEERS: &str = "/calamus.raft.v1.Raft/";

/// A request, from its arrival to the end of its answer.
pub(super) struct Request(Arc<Connection>);

impl Request {
    pub(super) fn begin(connection: &Arc<Connection>) -> Request {
        connection.requests.fetch_add(1, Ordering::AcqRel);
        Request(Arc::clone(connection))
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        if let Some(all) = self.0.all.upgrade() {
            self.0.used.store(all.now(), Ordering::Relaxed);
        }
        self.0.requests.fetch_sub(1, Ordering::AcqRel);
    }
}

/// All services of a node, with their requests counted by connection.
#[derive(Clone)]
pub struct Counted<S>(pub S);

impl<S, A, B> Service<HttpRequest<A>> for Counted<S>
where
    S: Service<HttpRequest<A>, Response = Response<B>>,
{
    type Response = Response<Answer<B>>;
    type Error = S::Error;
    type Future = Working<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: HttpRequest<A>) -> Working<S::Future> {
        let Some(connection) = request.extensions().get::<Arc<Connection>>() else {
            return Working { work: Some(self.0.call(request)), refusal: None, request: None };
        };
        let counted = Some(Request::begin(connection));
        let path = request.uri().path();
        if path.starts_with(OF_PEERS) {
            connection.is_peer.store(true, Ordering::Relaxed);
        } else if OF_CLIENTS.iter().any(|service| path.starts_with(service)) && connection.is_one_too_many() {
            return Working { work: None, refusal: Some(refusal()), request: counted };
        }
        Working { work: Some(self.0.call(request)), refusal: None, request: counted }
    }
}

fn refusal() -> Status {
    status::of_txn_error(&TxnError::not_committed(
        reason::OVERLOADED,
        "this node has too many connections for its limit of open files; nothing was changed, send it to another node, or \
         close connections that are not needed",
    ))
}

pin_project! {
    /// A request at work, or refused.
    pub struct Working<F> {
        #[pin]
        work: Option<F>,
        refusal: Option<Status>,
        request: Option<Request>,
    }
}

impl<F, B, E> Future for Working<F>
where
    F: Future<Output = Result<Response<B>, E>>,
{
    type Output = Result<Response<Answer<B>>, E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Some(work) = this.work.as_pin_mut() {
            let response = ready!(work.poll(cx))?;
            let request = this.request.take();
            return Poll::Ready(Ok(response.map(|body| Answer { body: Some(body), request })));
        }
        let refusal = this.refusal.take().expect("what is not at work is refused, once");
        Poll::Ready(Ok(refusal.into_http()))
    }
}

pin_project! {
    /// The body of an answer; the request has ended when it is dropped.
    pub struct Answer<B> {
        #[pin]
        body: Option<B>,
        request: Option<Request>,
    }
}

impl<B> Default for Answer<B> {
    fn default() -> Self {
        Answer { body: None, request: None }
    }
}

impl<B: Body<Data = Bytes>> Body for Answer<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        self.project().body.as_pin_mut().map_or(Poll::Ready(None), |body| body.poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}
