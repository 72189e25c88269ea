//! Clients that call in a closed loop. The calls have consecutive numbers, so that a case can tell
//! afterwards what must have been stored. A failed call fails the case.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::task::JoinSet;

use super::options::LayersArgs;
use crate::report::Figures;

/// The same load runs for this long before each round.
pub const WARM_UP: Duration = Duration::from_secs(1);
pub const ENDLESS: Range<u64> = 0..u64::MAX;

pub trait Work: Send + Sync + 'static {
    /// `client` selects the connection.
    fn call(&self, client: usize, number: u64) -> impl Future<Output = Result<()>> + Send;
}

#[derive(Default)]
struct Progress {
    begun: AtomicU64,
    answered: AtomicU64,
    is_stopped: AtomicBool,
}

/// The running clients. Dropping it cancels them.
pub struct Load {
    clients: JoinSet<Result<()>>,
    progress: Arc<Progress>,
}

impl Load {
    pub fn start(work: &Arc<impl Work>, clients: u16, numbers: Range<u64>) -> Load {
        let mut load = Load {
            clients: JoinSet::new(),
            progress: Arc::default(),
        };
        for client in 0..usize::from(clients) {
            let work = Arc::clone(work);
            let progress = Arc::clone(&load.progress);
            load.clients.spawn(async move {
                while !progress.is_stopped.load(Relaxed) {
                    let number = numbers.start + progress.begun.fetch_add(1, Relaxed);
                    if number >= numbers.end {
                        break;
                    }
                    work.call(client, number).await?;
                    progress.answered.fetch_add(1, Relaxed);
                }
                Ok(())
            });
        }
        load
    }

    /// The answers a second while `event` runs.
    pub async fn rate_during<T>(&mut self, event: impl Future<Output = Result<T>>) -> Result<f64> {
        let began = Instant::now();
        let before = self.progress.answered.load(Relaxed);
        tokio::select! {
            ended = event => drop(ended?),
            Err(error) = self.join() => return Err(error),
        }
        let answered = self.progress.answered.load(Relaxed) - before;
        Ok(answered as f64 / began.elapsed().as_secs_f64())
    }

    /// The answers a second from now on.
    pub async fn rate_for(&mut self, length: Duration) -> Result<f64> {
        let pause = async {
            tokio::time::sleep(length).await;
            Ok(())
        };
        self.rate_during(pause).await
    }

    /// Waits until the numbers are used up. Returns how many calls were made.
    pub async fn join(&mut self) -> Result<u64> {
        while let Some(ended) = self.clients.join_next().await {
            ended??;
        }
        Ok(self.progress.answered.load(Relaxed))
    }

    /// Waits for the calls in flight. Returns how many calls were made.
    pub async fn stop(mut self) -> Result<u64> {
        self.progress.is_stopped.store(true, Relaxed);
        self.join().await
    }
}

/// Measures one round. Also returns the number of calls, with those of the warm-up.
pub async fn take_turn(work: &Arc<impl Work>, args: &LayersArgs) -> Result<(Figures, u64)> {
    let mut load = Load::start(work, args.clients, ENDLESS);
    load.rate_for(WARM_UP).await?;
    let rate = load.rate_for(args.round_length()).await?;
    let calls = load.stop().await?;
    Ok(([("calls a second", rate)].into(), calls))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sums the numbers, and fails at 1,000.
    impl Work for AtomicU64 {
        async fn call(&self, _: usize, number: u64) -> Result<()> {
            tokio::task::yield_now().await;
            anyhow::ensure!(number != 1000, "refused");
            self.fetch_add(number, Relaxed);
            Ok(())
        }
    }

    #[tokio::test]
    async fn the_clients_share_the_numbers() {
        let sum = Arc::new(AtomicU64::new(0));
        assert_eq!(Load::start(&sum, 7, 10..110).join().await.unwrap(), 100);
        assert_eq!(sum.load(Relaxed), (10..110).sum::<u64>());
    }

    #[tokio::test]
    async fn one_failed_call_ends_the_measurement() {
        let mut load = Load::start(&Arc::new(AtomicU64::new(0)), 7, ENDLESS);
        let error = load.rate_for(calamus_harness::LIMIT).await.unwrap_err();
        assert_eq!(error.to_string(), "refused");
    }
}
