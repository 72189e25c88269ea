//! Keeps a cancelled call from breaking all later calls to a core that has ended.
//!
//! The first call that finds the core gone joins its task, and stores the result for the others. If
//! that call is dropped while it waits, every later one panics. The end of the core itself cancels
//! the calls of background tasks, so those are finished in a task of their own.

use futures::future::BoxFuture;
use tokio::runtime::Handle;

/// Runs `call`. If the returned future is dropped while `must_finish` holds, the call continues in a
/// task.
pub(crate) async fn finish_if<T: Send + 'static>(
    must_finish: impl Fn() -> bool,
    call: impl Future<Output = T> + Send + 'static,
) -> T {
    let mut unfinished = Unfinished {
        call: None,
        must_finish,
    };
    let result = unfinished.call.insert(Box::pin(call)).await;
    unfinished.call = None;
    result
}

struct Unfinished<T: Send + 'static, F: Fn() -> bool> {
    call: Option<BoxFuture<'static, T>>,
    must_finish: F,
}

impl<T: Send + 'static, F: Fn() -> bool> Drop for Unfinished<T, F> {
    fn drop(&mut self) {
        if let Some(call) = self.call.take()
            && !std::thread::panicking()
            && (self.must_finish)()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(call);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_dropped_call_continues_only_if_it_must() {
        for must_finish in [true, false] {
            let (finish, finished) = oneshot::channel();
            let call = async move {
                tokio::task::yield_now().await;
                finish.send(())
            };
            assert!(finish_if(|| must_finish, call).now_or_never().is_none());
            assert_eq!(finished.await.is_ok(), must_finish);
        }
    }
}
