//! Words errors so that etcd's Go client continues after a condition that passes.
//!
//! That client decides by an error's code and exact text. `wording_test.rs` has its rules, and a
//! table of all errors.
//!
//! - It ends a watch for good on any code but UNAVAILABLE and INTERNAL.
//! - It signs in for each new stream. If that fails with one of etcd's own texts, the watch ends
//!   whatever the code is.
//! - It sends a write again only after an error with the text [`NO_CONNECTION`].

use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

use crate::error::Refusal;

/// The Go client takes this text as proof that a call has changed nothing.
const NO_CONNECTION: &str = "there is no connection available";
/// Only the Go client sends this metadata.
const GO_CLIENT_METADATA: &str = "client-api-version";
/// The calls that a client repeats by itself, to keep a watch or a lease.
const RESUMED_CALLS: [&str; 3] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Auth/Authenticate",
];

/// How the errors of one call of etcd's API are worded. The host applies it to every error, also to
/// its own refusals.
#[derive(Clone, Copy, Debug)]
pub struct Wording {
    is_resumed: bool,
    is_go_client: bool,
    requires_leader: bool,
}

impl Wording {
    /// The wording for the request with this path and these headers.
    #[must_use]
    pub fn of(path: &str, headers: &HeaderMap) -> Wording {
        Wording {
            is_resumed: RESUMED_CALLS.contains(&path),
            is_go_client: headers.contains_key(GO_CLIENT_METADATA),
            requires_leader: headers
                .get("hasleader")
                .is_some_and(|value| value == "true"),
        }
    }

    /// Whether [`Self::apply`] may change an error.
    #[must_use]
    pub fn has_effect(self) -> bool {
        self.is_resumed || self.is_go_client
    }

    /// Whether the host must end the call when [`crate::Etcd::dismissal`] resolves.
    #[must_use]
    pub fn can_be_dismissed(self) -> bool {
        self.is_resumed && self.is_go_client && self.requires_leader
    }

    /// The error as the client must get it.
    #[must_use]
    pub fn apply(self, status: Status) -> Status {
        // A call that is refused with this error has changed nothing.
        if self.is_go_client && Refusal::STOPPED.is(&status) {
            return Status::unavailable(NO_CONNECTION);
        }
        let passes = matches!(status.code(), Code::Unavailable | Code::ResourceExhausted);
        // The caller has asked for the error "no leader".
        if !self.is_resumed || !passes || Refusal::NO_LEADER.is(&status) {
            return status;
        }
        if has_etcds_text(&status) {
            return Status::unavailable(format!("{}; try again", status.message()));
        }
        Status::with_metadata(
            Code::Unavailable,
            status.message(),
            status.metadata().clone(),
        )
    }
}

/// Whether the Go client may take an error for one of etcd's own. That client goes by the text
/// alone, so this does too.
fn has_etcds_text(status: &Status) -> bool {
    status.message().starts_with("etcdserver: ")
}

#[cfg(test)]
#[path = "wording_test.rs"]
mod wording_test;
