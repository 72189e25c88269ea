//! Commits the attempts of a client and its clones in one session.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Code;

use super::Setback;
use crate::api::client::Client;
use crate::api::session::Session;
use crate::api::txn::Txn;
use crate::model::outcome::{Failure, TxnError};

/// A program may end without closing its session, so the session must end soon by itself.
const TTL: Duration = Duration::from_secs(60);

/// The session, and when it was last used.
#[derive(Debug, Default)]
pub(crate) struct SharedSession(Mutex<Option<(Session, Instant)>>);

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
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move { session.close().await });
        }
    }
}

impl SharedSession {
    pub(super) async fn commit(&self, client: &Client, txn: Txn) -> Result<(), Setback> {
        let unsent = |failure| Setback::Final(TxnError::NotCommitted(failure));
        let session = self.get(client).await.map_err(unsent)?;
        let pending = session.begin(txn).await.map_err(Setback::Final)?;
        let _sequence = Sequence(&session, pending.sequence());
        match pending.run().await {
            Ok(_) => Ok(()),
            Err(TxnError::NotCommitted(failure)) if failure.reason == "conflict" => {
                Err(Setback::Again(failure))
            }
            Err(TxnError::Unknown(failure)) if failure.reason == "no_such_session" => {
                self.0
                    .lock()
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
        let Ok(mut kept) = timeout(client.options().deadline, self.0.lock()).await else {
            let text = "no node has opened a session in time; nothing was changed";
            return Err(Failure::new("timeout", text, Code::DeadlineExceeded));
        };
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
