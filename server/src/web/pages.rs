//! `/metrics`, the console's files, and the way to the probes.

use std::sync::Arc;

use bytes::Bytes;
use calamus_replication::error::reason;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};

use super::probes;
use crate::access::Caller;
use crate::access::caller::Proof;
use crate::access::calls::SCRAPE;
use crate::monitor::Monitor;
use crate::monitor::exposition::Format;
use crate::services::admission::origin_of;

pub type Page = Response<Bytes>;

macro_rules! console_files {
    ($($module:literal)*) => {
        &[
            ("/", "text/html; charset=utf-8", include_bytes!("console/index.html")),
            ("/console/style.css", "text/css; charset=utf-8", include_bytes!("console/style.css")),
            ("/console/schema.pb", "application/x-protobuf", calamus_proto::FILE_DESCRIPTOR_SET),
            $((
                concat!("/console/", $module, ".js"),
                "text/javascript; charset=utf-8",
                include_bytes!(concat!("console/", $module, ".js")),
            ),)*
        ]
    };
}

/// The console: path, content type and content. A new module needs its name here.
const FILES: &[(&str, &str, &[u8])] = console_files! {
    "bytes" "charts" "cluster" "data" "dom" "entry" "format" "frames" "health" "json" "main"
    "paging" "protobuf" "rights" "rpc" "sign-in" "spans" "value" "values"
};

/// The console loads nothing from elsewhere, runs no text as code, and is shown in no other page.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src \
                      'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors \
                      'none'; require-trusted-types-for 'script'";

/// Answers a request on the node's own port. Past its address's limit, the answer has no content to
/// hold.
pub async fn on_own_port(monitor: &Arc<Monitor>, request: &Request<()>) -> Page {
    match origin_of(request).1.usage.begin_page() {
        Some(ticket) => permitted(monitor, request)
            .await
            .map(|content| ticket.send(content)),
        None => page(StatusCode::TOO_MANY_REQUESTS, "text/plain", ""),
    }
}

/// With TLS, the metrics need the same right as the status.
async fn permitted(monitor: &Arc<Monitor>, request: &Request<()>) -> Page {
    let origin = origin_of(request).1;
    let path = request.uri().path();
    if path == "/metrics"
        && let Err(refusal) = Caller::admit(
            &monitor.access,
            (origin.address, &origin.proof),
            &SCRAPE,
            request.headers(),
        )
    {
        let why = if refusal.reason == reason::TLS_REQUIRED {
            "this node requires TLS"
        } else {
            &refusal.message
        };
        return text(
            StatusCode::FORBIDDEN,
            &format!("{why}\nscrape with a user's certificate, or use --metrics-listen"),
        );
    }

    let file = FILES.iter().find(|(file, ..)| *file == path);
    let (content_type, content) = match file {
        Some(&(_, content_type, content)) if only_reads(request) => (content_type, content),
        _ => return for_machines(Some(monitor), request).await,
    };
    if matches!(origin.proof, Proof::Plain) && !monitor.access.allows_plain() {
        let why = "this node requires TLS: open the same address with https://";
        return text(StatusCode::FORBIDDEN, why);
    }
    page(StatusCode::OK, content_type, content)
}

/// Answers probes and scrapes. There is no monitor until the node has opened its directory.
pub async fn for_machines(monitor: Option<&Arc<Monitor>>, request: &Request<()>) -> Page {
    if let Some(answer) = probes::as_etcd(monitor, request).await {
        return answer;
    }
    if !only_reads(request) {
        let mut refusal = text(
            StatusCode::METHOD_NOT_ALLOWED,
            "pages take GET; a gRPC call needs its content type and HTTP/2",
        );
        refusal
            .headers_mut()
            .insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
        return refusal;
    }
    match (request.uri().path(), monitor) {
        // A node restarts itself when that helps. No restart from outside restores a quorum, or
        // shortens a recovery.
        ("/livez", _) => text(StatusCode::OK, "alive"),
        ("/readyz" | "/metrics", None) => probes::opening(),
        ("/readyz", Some(monitor)) => probes::readiness(monitor),
        ("/metrics", Some(monitor)) => metrics(monitor, request).await,
        _ => text(
            StatusCode::NOT_FOUND,
            "there is no such page; try /metrics, /livez or /readyz",
        ),
    }
}

fn only_reads(request: &Request<()>) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
}

async fn metrics(monitor: &Arc<Monitor>, request: &Request<()>) -> Page {
    if monitor.calls.now().is_none() {
        return text(StatusCode::NOT_FOUND, "this node runs with --no-metrics");
    }
    let accept = request
        .headers()
        .get(header::ACCEPT)
        .and_then(|accept| accept.to_str().ok());
    let format = Format::accepted_by(accept.unwrap_or_default());
    match monitor.read(move |monitor| monitor.metrics(format)).await {
        Some(metrics) => page(StatusCode::OK, format.content_type(), metrics),
        None => text(
            StatusCode::SERVICE_UNAVAILABLE,
            "the metrics cannot be read now; the node's log may say why",
        ),
    }
}

pub fn text(status: StatusCode, line: &str) -> Page {
    page(status, "text/plain; charset=utf-8", format!("{line}\n"))
}

fn page(status: StatusCode, content_type: &'static str, content: impl Into<Bytes>) -> Page {
    Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, content_type)
        .header(header::CONTENT_SECURITY_POLICY, POLICY)
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CACHE_CONTROL, "no-store")
        .body(content.into())
        .expect("the headers are valid")
}
