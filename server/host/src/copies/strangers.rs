//! Keeps callers who have not signed in from opening databases, and from keeping them open.
//!
//! A caller with a certificate, or at a port that trusts every caller, opens its database. While no
//! node needs the database open, any other caller is judged by the [roster](super::rosters):
//!
//! | the caller | the copy |
//! | --- | --- |
//! | is an anonymous client of etcd's API, and the database has no access control | opens |
//! | asks for a probe or a file of the console | stays closed, and the node answers |
//! | has a right password or token | opens |
//! | has nothing, or a current roster refuses it | stays closed |
//! | is refused by the roster, and no majority answers | stays closed |
//! | is refused by a roster that may be outdated, or there is no roster | opens to catch up |
//!
//! The last row keeps a new password working: only consensus can tell which entries are committed.
//! It also takes an anonymous client's probe if there is no roster, so that the node does not
//! report a broken copy as healthy. One opening of all copies ends that state. But while the quorum
//! is missing, or a copy with sound files fails to open, strangers can repeat it. So a node has
//! only a few such openings at a time.
//!
//! This grants nothing: the database's admission still judges each call. A node that forwards leaves
//! all of it to the holder.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_proto::v1::SignInRequest;
use calamus_replication::error::{TxnError, reason};
use hyper::{HeaderMap, Request, Response};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::body::Body;

use super::Copies;
use super::copy::{LocalCopy, Phase};
use super::passwords::password_in;
use super::rosters::Freshness;
use super::state::GRACE;
use crate::access::caller::{client_address, not_signed_in};
use crate::access::calls::ForeignApi;
use crate::access::proof::Proof;
use crate::access::{Caller, Event, Roster, bad_token, token_in};
use crate::catalog::Entry;
use crate::port::admission::origin_of;
use crate::port::entrance::{Origin, Port};
use crate::port::limits::CallKind;
use crate::port::{ResponseBody, text_page};
use crate::status::of_txn_error;

/// How long a copy is kept open to catch up.
const REFRESH_TIME: Duration = Duration::from_secs(2);
/// How long a caller waits for a roster, for a turn, and for the copy to catch up.
const WAIT_LIMIT: Duration = Duration::from_secs(4);
/// A node has one refresh for so many of its slots for open copies.
const SLOTS_PER_REFRESH: usize = 8;

/// The beginnings of the paths that ask whether a node works.
const PROBES: [&str; 3] = ["/grpc.health.", "/livez", "/readyz"];

/// Who answers a caller without a certificate.
pub(super) enum Answerer {
    Database,
    /// The database in the node's directory itself.
    Root,
    Given(Box<Response<ResponseBody>>),
}

/// The openings of copies whose rosters may be outdated.
pub(super) struct Refreshes {
    turns: Arc<Semaphore>,
    pub count: AtomicU64,
}

impl Refreshes {
    pub fn new(open_databases: u32) -> Refreshes {
        let turns = open_databases as usize / SLOTS_PER_REFRESH;
        Refreshes {
            turns: Arc::new(Semaphore::new(turns.max(1))),
            count: AtomicU64::new(0),
        }
    }
}

/// What a caller without a certificate presents.
struct Stranger<'a> {
    origin: &'a Origin,
    /// The API of its request, if that is foreign.
    api: Option<&'static ForeignApi>,
    token: Option<Vec<u8>>,
    password: Option<SignInRequest>,
}

impl Stranger<'_> {
    fn is_anonymous(&self) -> bool {
        matches!(self.origin.proof, Proof::Client { .. })
    }

    async fn check(&self, roster: &Roster) -> Result<(), TxnError> {
        if self.is_anonymous() && !roster.is_guarded {
            return Ok(());
        }
        // etcd's clients send their old token with a sign-in.
        if let Some(password) = self.password.clone() {
            let from = client_address(self.origin.address);
            return roster.check_password(password, from, self.api).await;
        }
        match &self.token {
            Some(token) if roster.has_issued(token) => Ok(()),
            Some(_) => Err(bad_token()),
            None => Err(not_signed_in()),
        }
    }
}

impl Copies {
    /// Whether a connection opens a database whatever it calls.
    pub(super) fn trusts(&self, proof: &Proof) -> bool {
        let is_anonymous = matches!(proof, Proof::Client { .. });
        proof.checked().is_some() || (self.default.access.allows_plain() && !is_anonymous)
    }

    /// Follows the table above. If the database answers, it is kept open.
    pub(super) async fn meet_stranger(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
        origin: &Origin,
        request: &mut Request<Body>,
    ) -> Result<Answerer, TxnError> {
        let path = request.uri().path().to_owned();
        let mut stranger = Stranger {
            origin,
            api: self.foreign_api_at(&path),
            token: token_in(request.headers()).map(<[u8]>::to_vec),
            password: None,
        };
        if let Some(answerer) = self.without_database(&stranger, &path, request.headers()) {
            if !stranger.is_anonymous() {
                return Ok(answerer);
            }
            let Some(roster) = self.roster_of(copy, WAIT_LIMIT).await else {
                self.begin_refresh(copy).await?;
                return Ok(Answerer::Database);
            };
            if roster.is_guarded {
                return Ok(answerer);
            }
            self.keep_open(copy, self.idle_time());
            return Ok(Answerer::Database);
        }
        let Err(refusal) = self.open_for(&mut stranger, copy, entry, request).await else {
            return Ok(Answerer::Database);
        };

        self.record_refusal(&stranger, entry, &path, &refusal);
        let response = if let Some(api) = stranger.api {
            (api.while_closed.refusal)(&path, refusal.clone()).map(ResponseBody::from)
        } else if let Some((_, post)) = self.default.calls.table.posted_at(&path) {
            let status = (post.status_of)(&of_txn_error(&refusal));
            text_page(status, &refusal.message)
        } else {
            return Err(refusal);
        };
        // The switch counts only the refusals that it gets as errors.
        self.count_refusal(&refusal);
        Ok(Answerer::Given(Box::new(response)))
    }

    fn foreign_api_at(&self, path: &str) -> Option<&'static ForeignApi> {
        if !self.default.config.etcd.is_on_for_named() {
            return None;
        }
        let calls = &self.default.calls.table;
        match calls.foreign_api() {
            Some(api) if (api.while_closed.has_page)(path) => Some(api),
            _ => calls.find(path)?.api,
        }
    }

    /// The node answers a probe, and the console must load before its user signs in.
    fn without_database(
        &self,
        stranger: &Stranger<'_>,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<Answerer> {
        let is_probe = PROBES.iter().any(|start| path.starts_with(start));
        let is_own_port = stranger.origin.entrance.port == Port::Own;
        if is_probe || (is_own_port && self.default.console.file(path).is_some()) {
            return Some(Answerer::Root);
        }
        let not_ready = self.default.not_ready.lock().clone().unwrap_or_default();
        let page = (stranger.api?.while_closed.page)(path, headers, &not_ready)?;
        Some(Answerer::Given(Box::new(page.map(ResponseBody::from))))
    }

    /// Keeps the copy open, or fails with the refusal that the open database would give.
    async fn open_for(
        self: &Arc<Self>,
        stranger: &mut Stranger<'_>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
        request: &mut Request<Body>,
    ) -> Result<(), TxnError> {
        let connection = origin_of(request).0;
        let _ticket =
            self.limits_of_strangers
                .admit(connection, &Caller::default(), CallKind::Single)?;
        stranger.password = password_in(request, stranger.api).await?;
        if stranger.password.is_none() && stranger.token.is_none() && !stranger.is_anonymous() {
            return Err(not_signed_in());
        }
        let Some(roster) = self.roster_of(copy, WAIT_LIMIT).await else {
            return self.begin_refresh(copy).await;
        };
        let Err(refusal) = stranger.check(&roster).await else {
            self.keep_open(copy, self.idle_time());
            return Ok(());
        };
        match self.freshness(&roster, entry).await {
            Freshness::MayBeOutdated => self.refresh(copy).await,
            Freshness::NoMajority if stranger.api.is_some() => {
                let text = "this node's copy may lack the newest users, and no majority of the \
                            copies answers; nothing was changed; try again, or use another node";
                Err(TxnError::not_committed(reason::RECOVERING, text))
            }
            Freshness::Current | Freshness::NoMajority => Err(refusal),
        }
    }

    /// Opens the copy for a short time, and waits until it has the newest users.
    async fn refresh(self: &Arc<Self>, copy: &Arc<LocalCopy>) -> Result<(), TxnError> {
        self.begin_refresh(copy).await?;
        let phase = copy.phase_within(WAIT_LIMIT, Phase::has_opened_or_failed);
        if let Phase::Open(open) = phase.await {
            let mut readiness = open.is_ready.subscribe();
            let _ = timeout(WAIT_LIMIT, readiness.wait_for(|is_ready| *is_ready)).await;
        }
        Ok(())
    }

    async fn begin_refresh(self: &Arc<Self>, copy: &Arc<LocalCopy>) -> Result<(), TxnError> {
        if copy.is_kept_open() {
            return Ok(());
        }
        let turn = timeout(WAIT_LIMIT, self.refreshes.turns.clone().acquire_owned()).await;
        if copy.is_kept_open() {
            return Ok(());
        }
        let Ok(Ok(turn)) = turn else {
            let text = "this node's copy may lack the newest users, and too many others are catching \
                        up; nothing was changed; try again, or use a certificate";
            return Err(TxnError::not_committed(reason::OVERLOADED, text));
        };
        self.refreshes.count.fetch_add(1, Ordering::Relaxed);
        self.keep_open(copy, REFRESH_TIME);
        tokio::spawn(async move {
            tokio::time::sleep(REFRESH_TIME + GRACE).await;
            drop(turn);
        });
        Ok(())
    }

    fn record_refusal(
        &self,
        stranger: &Stranger<'_>,
        entry: &Entry,
        path: &str,
        refusal: &TxnError,
    ) {
        let calls = &self.default.calls.table;
        let posted = calls.posted_at(path).map(|(call, _)| call);
        let call = match calls.find(path).or(posted) {
            Some(call) => call.name(),
            None if stranger.api.is_some() => "page".to_owned(),
            None => return,
        };
        let (who, by) = match &stranger.password {
            Some(password) => (password.user.as_str(), "password"),
            None => ("", "nothing"),
        };
        let audit = self.default.access.audit().for_database(&entry.name);
        audit.record(Event {
            who,
            by,
            from: stranger.origin.address,
            call: &call,
            what: "",
            outcome: "refused",
            reason: refusal.reason,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copies::rig_test::Rig;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long"]
    async fn a_stranger_opens_no_copy_while_all_turns_are_taken() {
        let rig = Rig::start().await;
        let refreshes = &rig.copies.refreshes;
        let turns = refreshes.turns.available_permits() as u32;
        let _taken = refreshes.turns.try_acquire_many(turns).unwrap();

        let refusal = rig.copies.begin_refresh(&rig.copy).await.unwrap_err();
        assert_eq!(refusal.reason, reason::OVERLOADED);
        assert!(!rig.copy.is_kept_open());
        rig.stop().await;
    }
}
