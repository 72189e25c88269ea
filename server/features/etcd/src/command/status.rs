//! Tells what the error of a call to etcd's API means.
//!
//! etcd's codes do not tell its errors apart, so only their text does. No other file reads it.

use std::error::Error;

use calamus_host::peer;
use tonic::Status;

/// A status has a source only if this process made it, because the connection broke.
pub(super) fn is_transient(status: &Status) -> bool {
    peer::may_pass(status) || status.source().is_some()
}

/// Whether a token was missing or is out of date. The code of these errors differs between versions
/// of etcd.
pub(super) fn wants_token(status: &Status) -> bool {
    ["user name is empty", "invalid auth token", " is old"]
        .iter()
        .any(|text| status.message().ends_with(text))
}

/// Whether the server does not accept the caller, or the caller lacks a right.
pub(super) fn is_refusal(status: &Status) -> bool {
    let is_denied = ["authentication failed", "permission denied"]
        .iter()
        .any(|text| status.message().contains(text));
    peer::is_refusal(status) || wants_token(status) || is_denied
}

/// Whether signing in failed only because the server has no authentication.
pub(super) fn is_auth_off(status: &Status) -> bool {
    status.message().ends_with("authentication is not enabled")
}

/// Whether etcd itself sent the error, and not a proxy or another program.
pub(super) fn is_from_etcd(status: &Status) -> bool {
    status.message().starts_with("etcdserver: ")
}
