//! Transactions that retry.
//!
//! | file | job |
//! | --- | --- |
//! | `transaction` | what the closure calls |
//! | `snapshot` | its reads on a node, and their checks |
//! | `writes` | its writes, and how they show in its reads |
//! | `commit` | sends both exactly once |
//! | `patience` | how long the commit waits for work that the closure has left |

mod commit;
mod patience;
mod snapshot;
mod transaction;
mod writes;

use std::time::Duration;

use tokio::time::{Instant, sleep};

pub(crate) use self::commit::SharedSession;
use self::patience::Patience;
pub use self::transaction::{Transaction, TransactionScan};
use crate::api::client::Client;
use crate::model::options::MAX_TIMEOUT;
use crate::model::outcome::{Failure, TxnError};

/// A longer pause would leave a client that has lost often with too few attempts.
const LONGEST_PAUSE: Duration = Duration::from_millis(100);

/// Why an attempt has not committed.
#[derive(Clone, Debug)]
enum Setback {
    /// It has changed nothing, and another may succeed.
    Again(Failure),
    Final(TxnError),
}

impl Setback {
    fn into_error(self) -> TxnError {
        match self {
            Setback::Again(failure) => TxnError::NotCommitted(failure),
            Setback::Final(error) => error,
        }
    }
}

impl Client {
    /// Runs `work` as a serializable transaction, and returns its result.
    ///
    /// It reads from one snapshot, and sees its own writes. These commit together and exactly once,
    /// if all that it has read is unchanged. Otherwise it runs again, so it should have no other
    /// effects. If it fails or writes nothing, nothing is committed.
    ///
    /// ```no_run
    /// # use calamus_client::{Client, TxnError};
    /// # async fn example(client: Client) -> Result<(), TxnError> {
    /// let has_seat = client
    ///     .run(|txn| async move {
    ///         let is_free = txn.count("guests", ..).await? < 10;
    ///         if is_free {
    ///             txn.put("guests", "ada", "");
    ///         }
    ///         Ok::<_, TxnError>(is_free)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - The error of `work`.
    /// - [`TxnError::NotCommitted`] with the reason `conflict`, which names the key, if no attempt
    ///   has succeeded by [`Options::deadline`](crate::Options::deadline). Also for any other refusal.
    /// - [`TxnError::Unknown`] if the cluster is lost during the commit, and stays so for as long.
    /// - Either of these with the reason `unawaited_work`, if a task uses the [`Transaction`] after
    ///   `work` has returned.
    #[track_caller]
    pub fn run<T, E, F>(
        &self,
        work: impl FnMut(Transaction) -> F,
    ) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TxnError>,
    {
        self.run_within(self.options().deadline, work)
    }

    /// As [`Client::run`], but begins no further attempt after `deadline`.
    ///
    /// # Errors
    /// As [`Client::run`].
    #[track_caller]
    pub fn run_within<T, E, F>(
        &self,
        deadline: Duration,
        work: impl FnMut(Transaction) -> F,
    ) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TxnError>,
    {
        self.run_attempts(Patience::of_caller(), deadline, work)
    }

    async fn run_attempts<T, E, F>(
        &self,
        patience: Patience,
        deadline: Duration,
        mut work: impl FnMut(Transaction) -> F,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TxnError>,
    {
        let mut end = Instant::now() + deadline.min(MAX_TIMEOUT);
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut transaction = Transaction::begin(self, patience);
            let result = work(transaction.clone()).await;
            // A failed read counts even if `work` has ignored it, or has changed its error.
            let setback = match (transaction.end().await, result) {
                (Ok(_) | Err(Setback::Final(_)), Err(error)) => return Err(error),
                (Err(setback), _) => setback,
                (Ok(txn), Ok(value)) => {
                    // The wait may cause a conflict, so it must leave time for another attempt.
                    end += transaction.wait_for_clones().await?;
                    let Some(txn) = txn else {
                        return Ok(value);
                    };
                    let Err(setback) = self.shared_session.commit(self, txn).await else {
                        transaction.check_commit_is_whole()?;
                        return Ok(value);
                    };
                    setback
                }
            };
            let failure = match setback {
                Setback::Again(failure) => failure,
                Setback::Final(error) => return Err(error.into()),
            };

            let bound = Duration::from_millis(1 << attempts.min(10)).min(LONGEST_PAUSE);
            sleep(bound.mul_f32(rand::random())).await;
            if Instant::now() >= end {
                return Err(TxnError::NotCommitted(Failure {
                    attempts,
                    ..failure
                })
                .into());
            }
        }
    }
}
