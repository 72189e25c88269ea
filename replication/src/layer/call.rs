//! The options of a layer's request.

use std::time::Duration;

use calamus_proto::v1::TxnSession;

/// How [`Node::call_with`](crate::Node::call_with) sends a request. The default has no session, and
/// uses the node's default timeout.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CallOptions {
    pub(crate) session: Option<TxnSession>,
    pub(crate) owner: Option<u64>,
    pub(crate) timeout: Option<Duration>,
}

impl CallOptions {
    /// Runs the request in a session, so that it can be repeated safely. Takes the tag as a client
    /// sends it in a `TxnRequest`, with or without its `Option`.
    #[must_use]
    pub fn session(mut self, session: impl Into<Option<TxnSession>>) -> Self {
        self.session = session.into();
        self
    }

    /// Refuses the request unless its session was
    /// [opened for](crate::Node::open_session_for) this owner; 0 matches only a session without an
    /// owner. It has no effect on a request without a session.
    ///
    /// Session ids can be guessed, and a session holds responses. So a service that takes the tag
    /// from a user must set the owner, or check it itself.
    #[must_use]
    pub fn owner(mut self, owner: u64) -> Self {
        self.owner = Some(owner);
        self
    }

    /// Limits the wait for the leader's answer, as `timeout_ms` does in a `TxnRequest`. It is
    /// rounded up to whole milliseconds, and is at least one.
    ///
    /// The check of the owner has the same limit, separately. A node that knows no leader first
    /// waits for an election, as it does for any transaction.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// The timeout as a `TxnRequest` carries it, where 0 selects the default.
    pub(crate) fn timeout_ms(&self) -> u32 {
        let Some(timeout) = self.timeout else {
            return 0;
        };
        let millis = timeout.as_nanos().div_ceil(1_000_000).max(1);
        u32::try_from(millis).unwrap_or(u32::MAX)
    }
}
