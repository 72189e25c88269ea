//! The caller of a call of etcd's API. Its permissions are grants on the tree `$etcd`.
//!
//! Users are checked if access control is on, or if etcd's own switch is. That one also works
//! without TLS, as it does in etcd, and then guards only this API. A node with `--certs` serves no
//! key to a caller without a certificate or a token, whatever the switches say.
//!
//! Admission refuses no such call for its token, because etcd's clients send old tokens with calls
//! that need none.

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use calamus_etcd::{KEYS, Refusal, Span, Visitor, status_of};
use calamus_host::access::caller::foreign_token_of;
use calamus_host::access::policy::{Policy, StoredUser};
use calamus_host::access::rights::{Action, Rights};
use calamus_host::access::who::Who;
use calamus_host::access::{Access, Caller};
use calamus_proto::v1::{Privilege, Range};
use calamus_replication::error::{TxnError, reason};
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

use crate::tokens::Tokens;

pub struct Visit {
    pub access: Arc<Access>,
    pub caller: Caller,
    pub from: IpAddr,
    tokens: Arc<Tokens>,
    /// The call came with a token that is malformed or has expired. A stream outlives a token that
    /// was good.
    has_bad_token: AtomicBool,
}

impl Visit {
    pub fn new(
        access: &Arc<Access>,
        tokens: &Arc<Tokens>,
        caller: &Caller,
        from: IpAddr,
        headers: &HeaderMap,
    ) -> Arc<Visit> {
        let visit = Visit {
            access: access.clone(),
            caller: caller.clone(),
            from,
            tokens: tokens.clone(),
            has_bad_token: AtomicBool::new(foreign_token_of(headers).is_some()),
        };
        visit.use_token();
        Arc::new(visit)
    }

    /// The arrival of a call is a use, even if it then waits for a leader. So is each message that
    /// the client sends on a stream.
    fn use_token(&self) {
        if let Who::Token(token) = self.caller.who()
            && self.tokens.note_use(token, self.access.now_micros())
        {
            self.has_bad_token.store(false, Ordering::Relaxed);
        }
    }

    fn has_bad_token(&self) -> bool {
        self.has_bad_token.load(Ordering::Relaxed)
    }

    /// Whether users are checked, and etcd's rules have let in a certificate that names none. As in
    /// etcd, it may make the calls that need no right. Health checks rely on that.
    pub fn is_stranger(&self, policy: &Policy) -> bool {
        let Who::Certificate(name) = self.caller.who() else {
            return false;
        };
        let is_let_in = self.caller.is_trusted_by_port() && !self.has_bad_token();
        is_let_in && policy.guards_foreign_api() && policy.user(name).is_none()
    }

    /// The caller's user, or `None` if it may do anything.
    pub fn user<'a>(
        &self,
        policy: &'a Policy,
    ) -> Result<Option<(&'a StoredUser, &'a Rights)>, Status> {
        if self.has_bad_token() {
            // A node that lags may have learnt of other uses meanwhile.
            self.use_token();
        }
        let is_on = policy.guards_foreign_api();
        let user = match self.caller.who() {
            Who::Node(_) => return Ok(None),
            Who::Replica(_) => Err((reason::PERMISSION_DENIED, Refusal::DENIED)),
            _ if !is_on && self.caller.is_trusted_by_port() => return Ok(None),
            Who::Certificate(_) if !is_on => return Ok(None),
            _ if self.has_bad_token() => Err((reason::BAD_TOKEN, Refusal::INVALID_TOKEN)),
            Who::Anonymous => Err((reason::NOT_SIGNED_IN, Refusal::USER_EMPTY)),
            Who::Certificate(name) => policy
                .user(name)
                .ok_or((reason::UNKNOWN_USER, Refusal::DENIED)),
            Who::Token(token) if self.is_retired(policy, &token.public_key)? => {
                Err((reason::BAD_TOKEN, Refusal::INVALID_TOKEN))
            }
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

    /// Whether `auth disable` has ended the tokens of this key.
    pub fn is_retired(&self, policy: &Policy, public_key: &[u8]) -> Result<bool, Status> {
        let node = self.access.node();
        let found = self.tokens.retired.has(node, policy, public_key);
        found.map_err(status_of)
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
        if self.is_stranger(&policy) {
            let stranger = Stranger(Cell::new(Refusal::DENIED));
            if allows(&stranger) {
                return Ok(policy.version());
            }
            return Err(self.refuse(reason::UNKNOWN_USER, stranger.0.get()));
        }
        match self.user(&policy)? {
            Some((_, rights)) if !allows(&Permissions(rights)) => {
                Err(self.refuse(reason::PERMISSION_DENIED, Refusal::DENIED))
            }
            _ => Ok(policy.version()),
        }
    }

    fn require_user(&self) -> Result<(), Status> {
        let policy = self.access.policy().map_err(status_of)?;
        if policy.guards_foreign_api() {
            self.check(&|_| true)?;
        }
        Ok(())
    }

    fn note_message(&self) {
        self.use_token();
    }

    fn is_anonymous(&self) -> bool {
        let has_no_name = matches!(self.caller.who(), Who::Anonymous) && !self.has_bad_token();
        has_no_name && self.caller.is_trusted_by_port()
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

/// The rights of a name that is no user. It holds etcd's error for what has been asked of it.
struct Stranger(Cell<Refusal>);

impl calamus_etcd::Rights for Stranger {
    fn reads(&self, _: &Span) -> bool {
        false
    }

    fn writes(&self, _: &Span) -> bool {
        false
    }

    fn compacts(&self) -> bool {
        self.0.set(Refusal::USER_NOT_FOUND);
        false
    }

    fn has(&self, _: Privilege) -> bool {
        self.0.set(Refusal::USER_NOT_FOUND);
        false
    }
}
