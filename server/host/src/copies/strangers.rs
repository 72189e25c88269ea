//! Keeps callers who have not signed in from opening databases, and from keeping them open.
//!
//! Only a database can check its passwords and tokens. In the catalog, their verifiers would reach
//! each backup of `default`, and a cache would refuse a new password. So a caller who claims to be a
//! user gets a *trial*: a short opening, of which a node has only a few at a time.
//!
//! | the caller | a closed copy | an open copy |
//! | --- | --- | --- |
//! | has a certificate, or its port trusts every caller | opens | stays open |
//! | signs in, shows a token, or is a guest by etcd's rules | opens for a trial | stays open if it knows the caller |
//! | has nothing | stays closed | closes as if there was no call |
//!
//! This grants nothing: the database's admission still judges each call. A node that forwards leaves
//! all of it to the holder.

use std::sync::Arc;
use std::time::Duration;

use calamus_replication::error::{TxnError, reason};
use hyper::{HeaderMap, Request};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;
use tonic::body::Body;

use super::Copies;
use super::copy::{GRACE, LocalCopy, Open};
use crate::access::Event;
use crate::access::caller::{foreign_token_of, not_signed_in};
use crate::access::proof::Proof;
use crate::catalog::Entry;
use crate::port::admission::Port;
use crate::port::handshake::Origin;

/// How long a trial wishes its database open.
const TRIAL_TIME: Duration = Duration::from_secs(2);
/// How long a caller waits for a trial. It outlasts the trials that have begun.
const QUEUE_LIMIT: Duration = Duration::from_secs(4);
/// A node has one trial for so many of its places.
const PLACES_PER_TRIAL: usize = 8;

/// The ends of the paths that take a password.
const SIGN_INS: [&str; 3] = ["/SignIn", "/Authenticate", "/auth/authenticate"];
/// etcd's pages that need no user, and that its clients read before they sign in.
const FOREIGN_PAGES: [&str; 2] = ["/health", "/version"];
/// The beginnings of the paths that ask whether a node works.
const PROBES: [&str; 3] = ["/grpc.health.", "/livez", "/readyz"];

/// What a node can tell about a caller without the database.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Credit {
    Trusted,
    Unchecked,
    Nothing,
}

/// One permit for each trial that may run.
pub(super) fn trials_for(open_databases: u32) -> Arc<Semaphore> {
    let trials = open_databases as usize / PLACES_PER_TRIAL;
    Arc::new(Semaphore::new(trials.max(1)))
}

impl Copies {
    pub(super) fn credit_of(&self, proof: &Proof, request: &Request<Body>) -> Credit {
        if proof.checked().is_some() {
            return Credit::Trusted;
        }
        if matches!(proof, Proof::Client { .. }) {
            return Credit::Unchecked;
        }
        if self.default.access.allows_plain() {
            return Credit::Trusted;
        }
        let path = request.uri().path();
        let signs_in = SIGN_INS.iter().any(|end| path.ends_with(end));
        let has_token = foreign_token_of(request.headers()).is_some();
        if signs_in || has_token || FOREIGN_PAGES.contains(&path) {
            return Credit::Unchecked;
        }
        Credit::Nothing
    }

    /// Whether the node answers for a closed database: a probe, or a file of the console, which
    /// must load before its user signs in.
    pub(super) fn needs_no_database(&self, origin: &Origin, path: &str) -> bool {
        if PROBES.iter().any(|start| path.starts_with(start)) {
            return true;
        }
        origin.entrance.port == Port::Own && self.default.console.file(path).is_some()
    }

    /// The refusal that the open database would give, with its line in the audit log.
    pub(super) fn refuse_stranger(&self, entry: &Entry, origin: &Origin, path: &str) -> TxnError {
        let refusal = not_signed_in();
        if let Some(call) = self.default.calls.table.find(path) {
            let audit = self.default.access.audit().for_database(&entry.name);
            audit.record(Event {
                who: "",
                by: "nothing",
                from: origin.address,
                call: &call.name(),
                what: "",
                outcome: "refused",
                reason: refusal.reason,
            });
        }
        refusal
    }

    /// Makes sure that the copy is wished open for long enough to check a caller.
    pub(super) async fn begin_trial(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        proof: &Proof,
        headers: &HeaderMap,
    ) -> Result<(), TxnError> {
        let is_wished = || copy.facts.lock().time_left() > GRACE;
        if is_wished() {
            return Ok(());
        }
        if let Some(open) = copy.open()
            && self.keep_open_if_known(copy, &open, proof, headers)
        {
            return Ok(());
        }

        let permit = timeout(QUEUE_LIMIT, self.trials.clone().acquire_owned()).await;
        if is_wished() {
            return Ok(());
        }
        let Ok(Ok(permit)) = permit else {
            let text = "too many databases are opening for callers who have not signed in; nothing \
                        was changed; try again, or use a certificate";
            return Err(TxnError::not_committed(reason::OVERLOADED, text));
        };
        let (trial, passed) = oneshot::channel();
        copy.facts.lock().trial = Some(trial);
        self.wish(copy, TRIAL_TIME);
        tokio::spawn(async move {
            let _ = timeout(TRIAL_TIME + GRACE, passed).await;
            drop(permit);
        });
        Ok(())
    }

    /// Returns whether the database knows the caller. If so, its trial is over.
    pub(super) fn keep_open_if_known(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        open: &Open,
        proof: &Proof,
        headers: &HeaderMap,
    ) -> bool {
        let is_known = open.database.access.knows(proof, headers);
        if is_known {
            copy.facts.lock().trial = None;
            self.wish(copy, self.idle_time());
        }
        is_known
    }
}
