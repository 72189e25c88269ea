//! What a host needs to judge and answer etcd's clients while their database is closed.

use calamus_proto::v1::SignInRequest;
use calamus_replication::error::{TxnError, reason};
use serde_json::Value;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};

use super::{Http, error_page, probes, refusal_of_web_page, v2, whole};
use crate::error::{Refusal, status_of};

/// The name and the password in the headers of a request of v2, or in the JSON of a sign-in.
#[must_use]
pub fn password_in(path: &str, headers: &HeaderMap, body: &[u8]) -> Option<SignInRequest> {
    if path.starts_with("/v2/") {
        let text = v2::basic_credentials(headers)?;
        let (user, password) = text.split_once(':')?;
        return Some(SignInRequest {
            user: user.to_owned(),
            password: password.to_owned(),
        });
    }
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let message: Value = serde_json::from_slice(body).ok()?;
    let field = |name: &str| message[name].as_str().unwrap_or_default().to_owned();
    Some(SignInRequest {
        user: field("name"),
        password: field("password"),
    })
}

/// Answers `/version` and `/health` for the node. `not_ready` is empty if the node is ready.
///
/// Refuses all other requests of web pages: only named databases close, and they allow no site.
#[must_use]
pub fn page(path: &str, headers: &HeaderMap, not_ready: &str) -> Option<Response<Body>> {
    match path {
        "/version" => Some(probes::version_page().map(whole)),
        "/health" => Some(probes::health_page(not_ready).map(whole)),
        _ if Http::serves(path) => refusal_of_web_page(headers),
        _ => None,
    }
}

/// Refuses the call or the page at `path` with etcd's words, after which its clients sign in again.
#[must_use]
pub fn refusal(path: &str, error: TxnError) -> Response<Body> {
    let status = match error.reason {
        reason::BAD_TOKEN => Refusal::INVALID_TOKEN.into(),
        reason::NOT_SIGNED_IN => Refusal::USER_EMPTY.into(),
        // The Go client would end its watches at etcd's "too many requests".
        reason::OVERLOADED | reason::CLIENT_LIMIT => tonic::Status::unavailable(error.message),
        _ => status_of(error),
    };
    if path.starts_with("/v2/") {
        return v2::error_page(status);
    }
    if Http::serves(path) {
        return error_page(&status);
    }
    status.into_http()
}
