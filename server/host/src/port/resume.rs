//! Ends calls in such a way that their clients resume them on another node.
//!
//! This layer surrounds the admission, so it sees every error, also of calls from a JSON gateway.
//!
//! - Watches, keep-alives and waits for a lock never finish. They end when the node
//!   [drains](super::drain), and when it is removed from its cluster, after which it has no news.
//! - A stream that carries calls of its own is not ended, because those in flight would get no
//!   outcome. It refuses new calls instead.
//! - A search for the leader may wait for an election. It gets the drain, and answers early.
//! - The calls of a foreign API end as its clients need, which a [`CallEnding`] describes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use calamus_replication::error::{TxnError, reason};
use futures::future::{BoxFuture, Either};
use futures::{FutureExt, TryFutureExt};
use http_body::{Body as HttpBody, Frame};
use hyper::{HeaderMap, Request, Response};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::bodies::ResponseBody;
use super::drain::{Drain, shutting_down};
use crate::access::calls::{Call, Need};
use crate::database::{CallEnding, Database, Rewording};
use crate::status::of_txn_error;

#[derive(Clone)]
pub struct Resumable<S> {
    inner: S,
    causes: Arc<Causes>,
}

/// What may end a call.
struct Causes {
    drain: Drain,
    database: Arc<Database>,
}

impl<S> Resumable<S> {
    pub fn new(inner: S, drain: Drain, database: Arc<Database>) -> Self {
        Resumable {
            inner,
            causes: Arc::new(Causes { drain, database }),
        }
    }
}

type Answer = Result<Response<ResponseBody>, !>;

impl<S> Service<Request<Body>> for Resumable<S>
where
    S: Service<Request<Body>, Response = Response<ResponseBody>, Error = !, Future: Send + 'static>,
{
    type Response = Response<ResponseBody>;
    type Error = !;
    type Future = Either<S::Future, BoxFuture<'static, Answer>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Causes { drain, database } = &*self.causes;
        let call = match database.calls.table.find(request.uri().path()) {
            Some(call) if call.need != Need::Node => call,
            _ => return Either::Left(self.inner.call(request)),
        };
        if call.drains_itself || call.serves_routing {
            request.extensions_mut().insert(drain.clone());
            return Either::Left(self.inner.call(request));
        }

        let CallEnding {
            rewording,
            dismissal,
        } = match database.dialect() {
            Some(dialect) if call.need == Need::Foreign => {
                dialect.call_ending(call, request.headers())
            }
            _ => CallEnding::default(),
        };
        let answer = self.inner.call(request);
        if call.stays_open || dismissal.is_some() {
            let removed = database.node.removed();
            let end = end_of(call, drain.clone(), removed, dismissal).boxed();
            return Either::Right(answer_until(end, answer, rewording).boxed());
        }
        if rewording.is_none() {
            return Either::Left(answer);
        }
        let reworded = answer.map_ok(move |mut response| {
            reword(response.headers_mut(), rewording.as_ref());
            response
        });
        Either::Right(reworded.boxed())
    }
}

/// Resolves to the error that ends the call.
async fn end_of(
    call: &'static Call,
    drain: Drain,
    removed: impl Future<Output = ()>,
    dismissal: Option<BoxFuture<'static, Status>>,
) -> Status {
    let dismissal = async {
        match dismissal {
            Some(dismissal) => dismissal.await,
            None => std::future::pending().await,
        }
    };
    let error = tokio::select! {
        status = dismissal => return status,
        () = drain.begun(), if call.stays_open => shutting_down(),
        // A watch of the health still has something to report.
        () = removed, if call.stays_open && call.need != Need::Nothing => TxnError::not_committed(
            reason::STOPPING,
            "this node is no longer a member, and gets no changes; use another node",
        ),
    };
    match call.api {
        Some(api) => (api.status_of)(error),
        None => of_txn_error(&error),
    }
}

async fn answer_until(
    mut end: BoxFuture<'static, Status>,
    answer: impl Future<Output = Answer>,
    rewording: Option<Rewording>,
) -> Answer {
    let mut response = tokio::select! {
        biased;
        status = &mut end => status.into_http(),
        answer = answer => answer?,
    };
    if response.headers().contains_key(Status::GRPC_STATUS) {
        reword(response.headers_mut(), rewording.as_ref());
        return Ok(response);
    }
    Ok(response.map(|body| {
        let open = Some((body, end));
        Body::new(EndingBody { open, rewording }).into()
    }))
}

/// Changes the error in these headers or trailers, if they have one.
fn reword(headers: &mut HeaderMap, rewording: Option<&Rewording>) {
    let Some(rewording) = rewording else { return };
    if headers
        .get(Status::GRPC_STATUS)
        .is_none_or(|code| code == "0")
    {
        return;
    }
    if let Some(status) = Status::from_header_map(headers) {
        // This fails only for a text that no header can hold. The first error then stays.
        let _ = rewording(status).add_header(headers);
    }
}

/// The body of a call that may be ended from outside.
struct EndingBody {
    /// `None` after the trailers.
    open: Option<(ResponseBody, BoxFuture<'static, Status>)>,
    rewording: Option<Rewording>,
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
            // This may cut a message that is sent in pieces. After gRPC's INTERNAL, a foreign
            // client resumes too.
            Poll::Pending => {
                let status = ready!(end.poll_unpin(cx));
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers)?;
                trailers
            }
        };
        self.open = None;
        reword(&mut trailers, self.rewording.as_ref());
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
