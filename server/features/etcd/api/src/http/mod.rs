//! etcd over HTTP/1.1: the JSON gateway, the v2 keys API, and the pages for probes.
//!
//! Both APIs are clients of the gRPC services, inside the process. So their calls pass the host's
//! admission like any other, with the same rights, limits, metrics and audit log.
//!
//! A page of another site could send these requests from a visitor's browser, because they need no
//! special content type. Browsers name the site in `Origin` or `Sec-Fetch-Site`, and such requests
//! are refused.

pub mod closed;
mod debug;
mod gateway;
mod probes;
mod v2;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::header::{CACHE_CONTROL, CONTENT_TYPE, ORIGIN, X_CONTENT_TYPE_OPTIONS};
use tonic::codegen::http::{HeaderMap, Request, Response, StatusCode};
use tonic::{Extensions, Status};
use tower::util::BoxCloneSyncService;

pub use self::gateway::error_page;
pub use self::probes::Probe;
use crate::front::Etcd;

/// The host's gRPC services, behind its admission.
pub type Grpc = BoxCloneSyncService<Request<Body>, Response<Body>, !>;

/// What a node serves over HTTP.
#[derive(Clone)]
pub struct Http {
    etcd: Etcd,
    grpc: Grpc,
    has_v2: bool,
}

impl Http {
    /// With `has_v2`, it also serves the part of the v2 API that Patroni needs.
    #[must_use]
    pub fn new(etcd: Etcd, grpc: Grpc, has_v2: bool) -> Http {
        Http { etcd, grpc, has_v2 }
    }

    /// Whether a path is one of etcd's. That leaves out `/livez` and `/readyz`, which the host
    /// shares: see [`Probe`].
    #[must_use]
    pub fn serves(path: &str) -> bool {
        matches!(path, "/version" | "/health")
            || ["/v3/", "/v3beta/", "/v2/", "/debug/"]
                .iter()
                .any(|start| path.starts_with(start))
    }

    /// Answers a request. Its extensions are passed on to the gRPC calls that it makes.
    pub async fn answer(self, request: Request<Body>) -> Response<Body> {
        if let Some(probe) = Probe::of(request.uri()) {
            let method = request.method().clone();
            return probe.answer(&self.etcd, &method, None).await.map(whole);
        }
        let path = request.uri().path();
        if let Some(refusal) = refusal_of_web_page(request.headers()) {
            return refusal;
        }
        if path.starts_with("/debug/") {
            return self
                .debug(request)
                .await
                .unwrap_or_else(|status| error_page(&status));
        }
        if !path.starts_with("/v2/") {
            return self
                .gateway(request)
                .await
                .unwrap_or_else(|status| error_page(&status));
        }
        if self.has_v2 {
            return self.v2(request).await;
        }
        json_page(
            StatusCode::NOT_IMPLEMENTED,
            &json!({"message": "the v2 API is off; use v3, or serve --etcd-v2"}),
        )
    }

    /// Reads a body, in which values take up to three times their size.
    async fn body_of(&self, body: Body) -> Result<Bytes, Status> {
        let most_bytes = 3 * self.etcd.options().max_request_bytes + (64 << 10);
        let limited = Limited::new(body, most_bytes);
        let patience = std::time::Duration::from_secs(30);
        let Ok(collected) = tokio::time::timeout(patience, limited.collect()).await else {
            return Err(Status::deadline_exceeded(
                "the request's body has not ended within 30 s",
            ));
        };
        match collected {
            Ok(whole) => Ok(whole.to_bytes()),
            Err(error) if error.is::<http_body_util::LengthLimitError>() => {
                Err(crate::Refusal::TOO_LARGE.into())
            }
            Err(error) if error.is::<Status>() => Err(Status::from_error(error)),
            Err(error) => Err(Status::invalid_argument(format!(
                "the request's body cannot be read: {error}"
            ))),
        }
    }
}

/// What the gRPC calls take over from their HTTP request.
#[derive(Clone)]
struct Origin {
    metadata: tonic::metadata::MetadataMap,
    extensions: Extensions,
}

impl Origin {
    fn request<T>(&self, message: T) -> tonic::Request<T> {
        tonic::Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }
}

/// The refusal of a request, if a web page has made it.
fn refusal_of_web_page(headers: &HeaderMap) -> Option<Response<Body>> {
    let site = headers.get("sec-fetch-site");
    let is_from_page = headers.contains_key(ORIGIN) || site.is_some_and(|site| site != "none");
    if !is_from_page {
        return None;
    }
    let status = Status::permission_denied("a web page may not call etcd's API");
    Some(error_page(&status))
}

fn page<B>(status: StatusCode, content_type: &'static str, body: B) -> Response<B> {
    let response = Response::builder()
        .status(status)
        .header(CONTENT_TYPE, content_type);
    response
        .header(X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(CACHE_CONTROL, "no-store")
        .body(body)
        .expect("the headers are valid")
}

fn whole(content: impl Into<Bytes>) -> Body {
    Body::new(Full::new(content.into()))
}

fn json_page(status: StatusCode, value: &Value) -> Response<Body> {
    page(status, "application/json", whole(value.to_string()))
}
