//! The caller of a call of etcd's API. Its permissions are grants on the tree `$etcd`.
//!
//! Users are checked if access control is on, or if etcd's own switch is. That one also works
//! without TLS, as it does in etcd, and then guards only this API. A node with `--certs` serves no
//! key to a caller without a certificate or a token, whatever the switches say.
//!
//! Admission refuses no such call for its token, because etcd's clients send old tokens with calls
//! that need none.

use std::net::IpAddr;
use std::sync::Arc;

use calamus_etcd::{KEYS, Refusal, Span, Visitor, status_of};
use calamus_host::access::caller::{Who, foreign_token_of};
use calamus_host::access::policy::{Policy, StoredUser};
use calamus_host::access::rights::{Action, Rights};
use calamus_host::access::{Access, Caller};
use calamus_proto::v1::{Privilege, Range};
use calamus_replication::error::{TxnError, reason};
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

pub struct Visit {
    pub access: Arc<Access>,
    pub caller: Caller,
    pub from: IpAddr,
    /// The call came with a token that is malformed or has expired. A stream outlives a token that
    /// was good.
    has_bad_token: bool,
}

impl Visit {
    pub fn new(
        access: &Arc<Access>,
        caller: &Caller,
        from: IpAddr,
        headers: &HeaderMap,
    ) -> Arc<Visit> {
        let has_bad_token = match caller.who() {
            Who::Token(token) => token.claims.expires_micros <= access.now_micros(),
            _ => foreign_token_of(headers).is_some(),
        };
        Arc::new(Visit {
            access: access.clone(),
            caller: caller.clone(),
            from,
            has_bad_token,
        })
    }

    /// The caller's user, or `None` if it may do anything.
    pub fn user<'a>(
        &self,
        policy: &'a Policy,
    ) -> Result<Option<(&'a StoredUser, &'a Rights)>, Status> {
        let is_on = policy.guards_etcd();
        let user = match self.caller.who() {
            Who::Node(_) => return Ok(None),
            Who::Replica(_) => Err((reason::PERMISSION_DENIED, Refusal::DENIED)),
            _ if !is_on && self.caller.is_trusted_by_port() => return Ok(None),
            Who::Certificate(_) if !is_on => return Ok(None),
            _ if self.has_bad_token => Err((reason::BAD_TOKEN, Refusal::INVALID_TOKEN)),
            Who::Anonymous => Err((reason::NOT_SIGNED_IN, Refusal::USER_EMPTY)),
            Who::Certificate(name) => policy
                .user(name)
                .ok_or((reason::UNKNOWN_USER, Refusal::DENIED)),
            Who::Token(token) => policy
                .holder_of(token)
                .ok_or((reason::BAD_TOKEN, Refusal::INVALID_TOKEN)),
        };
        match user {
            Ok(user) if is_on => Ok(Some(user)),
            Ok(_) => Ok(None),
            Err((reason, refusal)) => Err(self.refuse(reason, refusal)),
        }
    }

    /// Records a refusal in the audit log.
    pub fn refuse(&self, reason: &'static str, refusal: Refusal) -> Status {
        let status = Status::from(refusal);
        self.caller
            .refuse(TxnError::invalid(reason, status.message()));
        status
    }
}

impl Visitor for Visit {
    fn check(&self, allows: &dyn Fn(&dyn calamus_etcd::Rights) -> bool) -> Result<u64, Status> {
        if !self.caller.is_node() {
            self.access.check_caught_up().map_err(status_of)?;
        }
        let policy = self.access.policy().map_err(status_of)?;
        match self.user(&policy)? {
            Some((_, rights)) if !allows(&Permissions(rights)) => {
                Err(self.refuse(reason::PERMISSION_DENIED, Refusal::DENIED))
            }
            _ => Ok(policy.version()),
        }
    }

    fn audits_writes(&self) -> bool {
        self.caller.audits_writes()
    }

    fn record(&self, what: &str, outcome: Result<(), &Status>) {
        let outcome = outcome.map_err(|status| match status.code() {
            Code::Cancelled | Code::Unavailable => TxnError::unknown(reason::OTHER, ""),
            _ => TxnError::invalid(reason::OTHER, ""),
        });
        self.caller.record(what, outcome.as_ref().copied());
    }
}

/// The keys of a span that is not empty.
pub fn range_of(span: &Span) -> Range {
    Range {
        start: span.start.clone(),
        end: span.end.clone().unwrap_or_default(),
        ..Range::default()
    }
}

/// A user's grants, as etcd's permissions.
pub struct Permissions<'a>(pub &'a Rights);

impl Permissions<'_> {
    fn covers(&self, action: Action, span: &Span) -> bool {
        // No key is below the zero byte, which is how etcd's clients say "all keys".
        let start = if span.start.is_empty() {
            bytes::Bytes::from_static(&[0])
        } else {
            span.start.clone()
        };
        if span.is_empty() || span.range_end().is_empty() {
            return self.0.key(action, KEYS, &start).is_ok();
        }
        let range = Range {
            start,
            ..range_of(span)
        };
        self.0.range(action, KEYS, Some(&range)).is_ok()
    }
}

impl calamus_etcd::Rights for Permissions<'_> {
    fn reads(&self, span: &Span) -> bool {
        self.covers(Action::Read, span)
    }

    fn writes(&self, span: &Span) -> bool {
        self.covers(Action::Write, span)
    }

    fn has(&self, privilege: Privilege) -> bool {
        self.0.has(privilege).is_ok()
    }
}
