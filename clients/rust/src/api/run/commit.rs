//! Commits the attempts of a client and its clones in one session.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::RwLock;
use tokio::time::{Instant, timeout};
use tonic::Code;

use super::Setback;
use crate::api::client::Client;
use crate::api::session::Session;
use crate::api::txn::Txn;
use crate::model::committed::Committed;
use crate::model::outcome::{Failure, TxnError};

/// A program may end without closing its session, so the session must end soon by itself.
const TTL: Duration = Duration::from_secs(60);
/// The time of the last use is only this exact, so that concurrent commits do not queue to set it.
const JUST_USED: Duration = Duration::from_secs(1);

/// The session, and when it was last used.
#[derive(Debug, Default)]
pub(crate) struct SharedSession(RwLock<Option<(Session, Instant)>>);

/// Frees a sequence also if its run is dropped. The cluster then refuses its late copies.
struct Sequence<'a>(&'a Session, u64);

impl Drop for Sequence<'_> {
    fn drop(&mut self) {
        self.0.answered(self.1);
    }
}

impl Drop for SharedSession {
    fn drop(&mut self) {
        if let Some((session, _)) = self.0.get_mut().take()
            && !session.is_inherited()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move { session.close().await });
        }
    }
}

impl Client {
    /// Runs a transaction without checks exactly once.
    pub(crate) async fn txn_once(&self, txn: Txn) -> Result<Committed, TxnError> {
        let end = Instant::now() + self.options().deadline;
        loop {
            match self.shared_session.commit(self, txn.clone()).await {
                // The session had expired. The next attempt opens another.
                Err(Setback::Again(_)) if Instant::now() < end => {}
                result => return result.map_err(Setback::into_error),
            }
        }
    }
}

impl SharedSession {
    pub(super) async fn commit(&self, client: &Client, txn: Txn) -> Result<Committed, Setback> {
        let unsent = |failure| Setback::Final(TxnError::NotCommitted(failure));
        let session = self.get(client).await.map_err(unsent)?;
        let pending = session.begin(txn).await.map_err(Setback::Final)?;
        let _sequence = Sequence(&session, pending.sequence());
        match pending.run().await {
            Ok(done) => Ok(done),
            Err(TxnError::NotCommitted(failure)) if failure.reason == "conflict" => {
                Err(Setback::Again(failure))
            }
            Err(TxnError::Unknown(failure)) if failure.reason == "no_such_session" => {
                self.0
                    .write()
                    .await
                    .take_if(|(kept, _)| kept.id() == session.id());
                if pending.has_sent_one_copy() {
                    return Err(Setback::Again(failure));
                }
                Err(Setback::Final(TxnError::Unknown(failure)))
            }
            Err(error) => Err(Setback::Final(error)),
        }
    }

    async fn get(&self, client: &Client) -> Result<Session, Failure> {
        if let Ok(kept) = self.0.try_read()
            && let Some((session, used_at)) = &*kept
            && used_at.elapsed() < JUST_USED
            && !session.is_inherited()
        {
            return Ok(session.clone());
        }
        let Ok(mut kept) = timeout(client.options().deadline, self.0.write()).await else {
            let text = "no node has opened a session in time; nothing was changed";
            return Err(Failure::new("timeout", text, Code::DeadlineExceeded));
        };
        kept.take_if(|(session, _)| session.is_inherited());
        let session = match kept.take() {
            Some((session, used_at)) if used_at.elapsed() < TTL / 2 => session,
            _ => {
                // The session holds a client, which must not keep this value alive.
                let own = Client {
                    shared_session: Arc::default(),
                    ..client.clone()
                };
                Box::pin(own.session_with(TTL))
                    .await
                    .map_err(|error| error.failure().clone())?
            }
        };
        *kept = Some((session.clone(), Instant::now()));
        Ok(session)
    }
}
