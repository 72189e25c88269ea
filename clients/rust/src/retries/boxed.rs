//! The retry loop for this crate's own calls, compiled once.
//!
//! The loop is generic in its call, and an `async fn` is compiled again in each crate that awaits
//! it. So these functions box each attempt and its answer, and enter the loop through functions that
//! are neither generic nor `async`. Only [`Client::call_read`](crate::Client::call_read) and its
//! siblings use the generic loop, because their futures need not be `Send`.

use std::any::Any;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tonic::Status;

use crate::model::outcome::{ReadError, TxnError};
use crate::retries::Retrier;
use crate::retries::call::{Attempt, Done, IfUnknown, txn_error};
use crate::transport::connections::Connection;

type Answer = Box<dyn Any + Send>;
type BoxAttempt<'a> = BoxFuture<'a, Result<Answer, Status>>;
type BoxCall<'a> = Box<dyn Fn(Connection, Duration) -> BoxAttempt<'a> + Send + Sync + 'a>;

/// A closure that makes one attempt, from a connection and the attempt's time limit.
pub(crate) trait Call<T>:
    Fn(Connection, Duration) -> <Self as Call<T>>::Attempt + Send + Sync
{
    type Attempt: Attempt<T> + Send;
}

impl<T, F, C> Call<T> for C
where
    C: Fn(Connection, Duration) -> F + Send + Sync,
    F: Attempt<T> + Send,
{
    type Attempt = F;
}

fn box_call<'a, T: Send + 'static>(call: impl Call<T> + 'a) -> BoxCall<'a> {
    Box::new(move |node, limit| {
        let attempt = call(node, limit);
        attempt.map_ok(|answer| Box::new(answer) as Answer).boxed()
    })
}

fn unbox<T: 'static>(answer: Answer) -> T {
    *answer.downcast().expect("the call has boxed this type")
}

impl Retrier {
    /// Runs a read that should be quick, and hedges it if it is slow.
    pub(crate) async fn read<T: Send + 'static>(&self, call: impl Call<T>) -> Result<T, ReadError> {
        self.read_boxed(box_call(call)).await.map(unbox)
    }

    /// Runs a read that may legitimately take long.
    pub(crate) async fn read_unhedged<T: Send + 'static>(
        &self,
        call: impl Call<T>,
    ) -> Result<T, ReadError> {
        self.read_unhedged_boxed(box_call(call)).await.map(unbox)
    }

    /// Runs a write within the client's default deadline.
    pub(crate) async fn write<T: Send + 'static>(
        &self,
        if_unknown: IfUnknown,
        call: impl Call<T>,
    ) -> Result<T, TxnError> {
        let done = self.run(if_unknown, self.options.deadline, call).await;
        let (value, _) = done.map_err(txn_error)?;
        Ok(value)
    }

    /// Retries a write until it succeeds, fails permanently, is unsafe to repeat, or reaches the
    /// deadline.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        if_unknown: IfUnknown,
        deadline: Duration,
        call: impl Call<T>,
    ) -> Done<T> {
        let (answer, tries) = self.run_boxed(if_unknown, deadline, box_call(call)).await?;
        Ok((unbox(answer), tries))
    }

    fn read_boxed<'a>(&'a self, call: BoxCall<'a>) -> BoxFuture<'a, Result<Answer, ReadError>> {
        self.retry_hedged_read(call).boxed()
    }

    fn read_unhedged_boxed<'a>(
        &'a self,
        call: BoxCall<'a>,
    ) -> BoxFuture<'a, Result<Answer, ReadError>> {
        self.retry_read(call).boxed()
    }

    fn run_boxed<'a>(
        &'a self,
        if_unknown: IfUnknown,
        deadline: Duration,
        call: BoxCall<'a>,
    ) -> BoxFuture<'a, Done<Answer>> {
        self.retry_write(if_unknown, deadline, call).boxed()
    }
}
