//! The rules of another system's API, at the places where the host must follow them.

use std::net::IpAddr;

use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::{HeaderMap, Request, Response};
use tonic::Status;
use tonic::body::Body;
use tower::util::BoxCloneSyncService;

use crate::access::Caller;
use crate::access::calls::Call;

/// Makes a gRPC call on the port of a page, through that port's admission.
pub type Grpc = BoxCloneSyncService<Request<Body>, Response<Body>, !>;

/// Changes an error into one that a foreign client understands.
pub type Rewording = Box<dyn Fn(Status) -> Status + Send>;

/// How one call of a foreign API must end. The default changes nothing.
#[derive(Default)]
pub struct CallEnding {
    /// It is applied to any error of the call.
    pub rewording: Option<Rewording>,
    /// It ends the call with its status as soon as it resolves.
    pub dismissal: Option<BoxFuture<'static, Status>>,
}

/// What a feature must supply to serve a [`ForeignApi`](crate::access::calls::ForeignApi). A
/// database has at most one dialect.
#[tonic::async_trait]
pub trait Dialect: Send + Sync + 'static {
    /// Puts into an admitted request what its handler needs to check the caller.
    fn identify(&self, call: &Call, caller: &Caller, from: IpAddr, request: &mut Request<Body>);

    /// Decides how a call ends, before it is admitted.
    fn call_ending(&self, call: &Call, headers: &HeaderMap) -> CallEnding;

    /// Whether [`Self::page`] answers this path.
    fn has_page(&self, path: &str) -> bool;

    /// Whether that page is served without TLS, even by a node that requires it.
    fn is_open_page(&self, path: &str) -> bool;

    /// Answers a request over HTTP.
    async fn page(&self, request: Request<Body>, grpc: Grpc) -> Response<Body>;

    /// The answer to a request over HTTP that the host has refused.
    fn error_page(&self, status: &Status) -> Response<Body>;

    /// Answers a health check, or returns `None` if the host's answer applies. `not_ready` is the
    /// host's reason, if it has one.
    async fn probe(
        &self,
        request: &Request<()>,
        not_ready: Option<&str>,
    ) -> Option<Response<Bytes>>;

    /// A reason of its own why the node is not ready.
    fn why_not_ready(&self) -> Option<&'static str>;
}
