//! The response to a request for an HTTP page, with the headers that all pages have.

use bytes::Bytes;
use hyper::{Response, StatusCode, header};

pub type Page = Response<Bytes>;

/// The console loads nothing from elsewhere, runs no text as code, and is shown in no other page.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src \
                      'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors \
                      'none'; require-trusted-types-for 'script'";

pub fn text(status: StatusCode, line: &str) -> Page {
    page(status, "text/plain; charset=utf-8", format!("{line}\n"))
}

pub fn page(status: StatusCode, content_type: &'static str, content: impl Into<Bytes>) -> Page {
    Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, content_type)
        .header(header::CONTENT_SECURITY_POLICY, POLICY)
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CACHE_CONTROL, "no-store")
        .body(content.into())
        .expect("the headers are valid")
}
