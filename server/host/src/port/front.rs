//! Tells gRPC, gRPC-Web, posted calls, the pages of a foreign API and the node's own pages apart.
//!
//! The console has no API of its own. Its calls pass the same admission as any client's, so rights,
//! limits and the audit log apply to it alike.
//!
//! # Why another site's page cannot call a node
//!
//! A browser reaches loopback and private networks, and may hold a user's certificate.
//! - A call must have a gRPC content type. A page may send that to another origin only after a
//!   preflight, and the node grants none.
//! - A site can point its own name at a node's address, and so become its origin. With TLS, the
//!   node's certificate does not fit that name. Without TLS, a gRPC-Web call must name an IP
//!   address, `localhost` or the node's own host.
//! - A browser speaks HTTP/2 only over TLS, and plain gRPC needs HTTP/2.
//! - [`post`] refuses every request of a browser.

use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use futures::{FutureExt, TryFutureExt};
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::http::uri::Authority;
use hyper::{Request, Response, StatusCode, Version};
use tonic::body::Body;
use tonic_web::GrpcWebLayer;
use tower::{Layer, Service};

use super::admission::origin_of;
use super::bodies::ResponseBody;
use super::gateway::Gateway;
use super::{page_response, pages, post};
use crate::access::caller::Proof;
use crate::database::Database;

/// The layer in front of the admission.
#[derive(Clone)]
pub struct Front<S> {
    pub database: Arc<Database>,
    pub grpc: S,
    pub gateway: Option<Arc<Gateway>>,
}

type Answer = Result<Response<ResponseBody>, !>;

impl<S> Service<Request<Body>> for Front<S>
where
    S: Service<Request<Body>, Response = Response<ResponseBody>, Error = !, Future: Send + 'static>
        + Clone
        + Send
        + 'static,
{
    type Response = Response<ResponseBody>;
    type Error = !;
    type Future = Either<S::Future, BoxFuture<'static, Answer>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.grpc.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let content_type = request
            .headers()
            .get(CONTENT_TYPE)
            .map_or(&[][..], |value| value.as_bytes());
        let is_web = content_type.starts_with(b"application/grpc-web");
        let is_grpc = !is_web && content_type.starts_with(b"application/grpc");
        if is_grpc && request.version() == Version::HTTP_2 {
            return Either::Left(self.grpc.call(request));
        }

        let answer = if let Proof::Barred(refusal) = &origin_of(&request).1.proof {
            forbidden(&refusal.message)
        } else if let Some((call, post)) = self.database.calls.table.posted_at(request.uri().path())
        {
            post::answer(call, post, request, self.grpc.clone())
                .map(Ok)
                .boxed()
        } else if let Some(gateway) = &self.gateway
            && gateway.serves(request.uri().path())
        {
            gateway.answer(request).map(Ok).boxed()
        } else if !is_web {
            let database = self.database.clone();
            let request = request.map(drop);
            async move { Ok(pages::on_own_port(&database, &request).await.map(full)) }.boxed()
        } else if is_called_by_own_name(&self.database, &request) {
            GrpcWebLayer::new()
                .layer(self.grpc.clone())
                .call(request)
                .boxed()
        } else {
            let why = "without TLS, a browser must name this node by its IP address, its \
                       advertised host or localhost";
            forbidden(why)
        };
        let answer = answer.map_ok(|response| response.map(ResponseBody::from));
        Either::Right(answer.boxed())
    }
}

fn forbidden(why: &str) -> BoxFuture<'static, Result<Response<Body>, !>> {
    let page = page_response::text(StatusCode::FORBIDDEN, why);
    std::future::ready(Ok(page.map(full))).boxed()
}

fn full(content: Bytes) -> Body {
    Body::new(Full::new(content))
}

pub(crate) fn text_page(status: StatusCode, line: &str) -> Response<ResponseBody> {
    page_response::text(status, line).map(|content| full(content).into())
}

pub(crate) fn is_called_by_own_name(database: &Database, request: &Request<Body>) -> bool {
    if origin_of(request).1.proof.has_tls() {
        return true;
    }

    let address = match request.headers().get(HOST) {
        Some(host) => Some(host.as_bytes()),
        None => request
            .uri()
            .authority()
            .map(|authority| authority.as_str().as_bytes()),
    };
    let Some(host) = address.and_then(host_of) else {
        return false;
    };
    let is_ip_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();

    let identity = database.node.engine().identity();
    let own = [identity.advertise.as_str(), &identity.listen, "localhost"]
        .map(|address| host_of(address.as_bytes()));
    is_ip_address || own.contains(&Some(host))
}

/// The host of an address, in lower case.
fn host_of(address: &[u8]) -> Option<String> {
    let authority = Authority::try_from(address).ok()?;
    Some(authority.host().to_ascii_lowercase())
}
