//! Hands an admitted call to its service.
//!
//! tonic's router allocates about ten times for each call. So the services that a feature has
//! marked as frequent get their calls directly.
//!
//! A call of a named database runs in the span of its copy, so that its log lines name the
//! database. A service that logs from another task or thread must pass the current span on.

use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;
use tonic::service::Routes;
use tower::Service;
use tracing::{Instrument, Span};

use super::pass_on::Passage;

type Answer = BoxFuture<Response<Body>, !>;

/// A server of any type. Through it, the router is compiled once for all features.
pub struct BoxServer {
    /// `/SERVICE/`.
    prefix: String,
    call: Arc<dyn Fn(Request<Body>) -> Answer + Send + Sync>,
}

/// A server that tonic has generated for a service.
pub trait GrpcServer:
    Service<Request<Body>, Response = Response<Body>, Error = !, Future = Answer>
    + NamedService
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> GrpcServer for S where
    S: Service<Request<Body>, Response = Response<Body>, Error = !, Future = Answer>
        + NamedService
        + Clone
        + Send
        + Sync
        + 'static
{
}

impl BoxServer {
    pub fn new<S: GrpcServer>(server: S) -> BoxServer {
        BoxServer {
            prefix: format!("/{}/", S::NAME),
            // A generated server is a handle, so its clone allocates nothing.
            call: Arc::new(move |request| server.clone().call(request)),
        }
    }

    /// Routes all calls of the service to this server, as [`Routes::add_service`] does.
    pub fn add_to(self, routes: Routes) -> Routes {
        let BoxServer { prefix, call } = self;
        let pattern = prefix + "{*rest}";
        let service = tower::service_fn(move |request: Request<_>| call(request.map(Body::new)));
        let router = routes.into_axum_router();
        router.route_service(&pattern, service).into()
    }
}

#[derive(Clone)]
pub struct Router {
    shortcuts: Arc<[BoxServer]>,
    others: Routes,
    /// `default` has none.
    span: Span,
}

impl Router {
    /// The calls will run in the current span.
    pub fn new(shortcuts: Vec<BoxServer>, others: Routes) -> Router {
        Router {
            shortcuts: shortcuts.into(),
            others: others.prepare(),
            span: Span::current(),
        }
    }

    fn route(&mut self, request: Request<Body>) -> Answer {
        if let Some(passage) = request.extensions().get::<Passage>()
            && passage.call.is_passed_on
        {
            return passage.clone().call(request);
        }
        for shortcut in self.shortcuts.iter() {
            if request.uri().path().starts_with(&shortcut.prefix) {
                return (shortcut.call)(request);
            }
        }
        Box::pin(self.others.call(request))
    }
}

impl Service<Request<Body>> for Router {
    type Response = Response<Body>;
    type Error = !;
    type Future = Answer;

    /// Generated servers and tonic's router are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Answer {
        let answer = self.route(request);
        if self.span.is_none() {
            return answer;
        }
        Box::pin(answer.instrument(self.span.clone()))
    }
}
