//! Ends calls in such a way that their clients resume them on another node.
//!
//! This layer surrounds the admission, so it sees every error, also of calls from the JSON gateway.
//!
//! - Watches, keep-alives and waits for a lock never finish. They end when the node
//!   [drains](super::drain).
//! - `Kv.TxnStream` is not ended, because its calls in flight would get no outcome. It refuses new
//!   calls instead.
//! - A node without a leader [dismisses](Etcd::dismissal) the streams of etcd's Go client.
//! - Errors of etcd's API get the [`Wording`] after which that client continues.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use calamus_etcd::{Etcd, Wording, status_of};
use futures::future::{BoxFuture, Either};
use futures::{FutureExt, TryFutureExt};
use http_body::{Body as HttpBody, Frame};
use hyper::{HeaderMap, Request, Response};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::bodies::ResponseBody;
use super::drain::{Drain, shutting_down};
use super::status::of_txn_error;
use crate::access::calls::{Call, Need};

const TXN_STREAM: &str = "/calamus.v1.Kv/TxnStream";

#[derive(Clone)]
pub struct Resumable<S> {
    inner: S,
    causes: Arc<Causes>,
}

/// What may end a call.
struct Causes {
    drain: Drain,
    etcd: Option<Etcd>,
}

impl<S> Resumable<S> {
    pub fn new(inner: S, drain: Drain, etcd: Option<Etcd>) -> Self {
        Resumable {
            inner,
            causes: Arc::new(Causes { drain, etcd }),
        }
    }
}

type Answer = Result<Response<ResponseBody>, Infallible>;

impl<S> Service<Request<Body>> for Resumable<S>
where
    S: Service<
            Request<Body>,
            Response = Response<ResponseBody>,
            Error = Infallible,
            Future: Send + 'static,
        >,
{
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Answer>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(call) = Call::find(request.uri().path()).filter(|call| call.need != Need::Node)
        else {
            return Either::Left(self.inner.call(request));
        };
        if call.path == TXN_STREAM {
            request.extensions_mut().insert(self.causes.drain.clone());
            return Either::Left(self.inner.call(request));
        }
        let wording = (call.need == Need::Etcd).then(|| Wording::of(call.path, request.headers()));
        let answer = self.inner.call(request);
        if call.stays_open || wording.is_some_and(Wording::can_be_dismissed) {
            let end = self.causes.clone().end_of(call, wording).boxed();
            return Either::Right(answer_until(end, answer, wording).boxed());
        }
        if !wording.is_some_and(Wording::has_effect) {
            return Either::Left(answer);
        }
        let reworded = answer.map_ok(move |mut response| {
            reword(response.headers_mut(), wording);
            response
        });
        Either::Right(reworded.boxed())
    }
}

impl Causes {
    /// Resolves to the error that ends the call.
    async fn end_of(self: Arc<Self>, call: &'static Call, wording: Option<Wording>) -> Status {
        let dismissal = async {
            match &self.etcd {
                Some(etcd) if wording.is_some_and(Wording::can_be_dismissed) => {
                    etcd.dismissal().await
                }
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            status = dismissal => status,
            () = self.drain.begun(), if call.stays_open => match call.need {
                Need::Etcd => status_of(shutting_down()),
                _ => of_txn_error(&shutting_down()),
            },
        }
    }
}

async fn answer_until(
    mut end: BoxFuture<'static, Status>,
    answer: impl Future<Output = Answer>,
    wording: Option<Wording>,
) -> Answer {
    let mut response = tokio::select! {
        biased;
        status = &mut end => status.into_http(),
        answer = answer => answer?,
    };
    if response.headers().contains_key(Status::GRPC_STATUS) {
        reword(response.headers_mut(), wording);
        return Ok(response);
    }
    Ok(response.map(|body| {
        let ending = EndingBody {
            open: Some((body, end)),
            wording,
        };
        ResponseBody::from(Body::new(ending))
    }))
}

/// Changes the error in these headers or trailers, if they have one.
fn reword(headers: &mut HeaderMap, wording: Option<Wording>) {
    let Some(wording) = wording else { return };
    let has_error = headers
        .get(Status::GRPC_STATUS)
        .is_some_and(|code| code != "0");
    if !has_error {
        return;
    }
    if let Some(status) = Status::from_header_map(headers) {
        // This fails only for a text that no header can hold. The first error then stays.
        let _ = wording.apply(status).add_header(headers);
    }
}

/// The body of a call that may be ended from outside.
struct EndingBody {
    /// `None` after the trailers.
    open: Option<(ResponseBody, BoxFuture<'static, Status>)>,
    wording: Option<Wording>,
}

impl HttpBody for EndingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some((body, end)) = &mut self.open else {
            return Poll::Ready(None);
        };
        let mut trailers = match Pin::new(body).poll_frame(cx)? {
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Ready(Some(frame)) => match frame.into_trailers() {
                Ok(trailers) => trailers,
                Err(messages) => return Poll::Ready(Some(Ok(messages))),
            },
            // This may cut a message that is sent in pieces. After gRPC's INTERNAL, etcd's client
            // resumes too.
            Poll::Pending => {
                let status = std::task::ready!(end.poll_unpin(cx));
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers)?;
                trailers
            }
        };
        self.open = None;
        reword(&mut trailers, self.wording);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
