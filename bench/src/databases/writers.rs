//! The load on one database. Each put has a number and a key of its own, and is repeated until it is
//! acknowledged. So the database must end with exactly these keys, and no later put hides a lost one.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use calamus_harness::LIMIT;
use futures::future::try_join_all;

use super::store::Store;
use crate::layers::load::{Load, Work};
use crate::report::Figures;
use crate::workload::{PUTS, WorkloadResult, values};

const RETRY_PAUSE: Duration = Duration::from_millis(50);
pub const RATE: &str = "puts a second";
pub const P50: &str = "p50 ms";
pub const P99: &str = "p99 ms";

/// The numbered entries of one database.
pub struct Entries {
    /// Each key begins with it, which reveals a put that has reached another database.
    name: String,
    values: Arc<Vec<Bytes>>,
}

impl Entries {
    pub fn of(name: &str) -> Entries {
        Entries {
            name: name.to_owned(),
            values: values(PUTS.value_bytes),
        }
    }

    /// Reversing the bits scatters consecutive puts over the whole tree.
    fn key(&self, number: u64) -> Bytes {
        let suffix = number.reverse_bits().to_be_bytes();
        [self.name.as_bytes(), &suffix].concat().into()
    }

    fn number_in(&self, key: &[u8]) -> Option<u64> {
        let suffix = key.strip_prefix(self.name.as_bytes())?;
        Some(u64::from_be_bytes(suffix.try_into().ok()?).reverse_bits())
    }

    fn value(&self, number: u64) -> Bytes {
        self.values[number as usize % self.values.len()].clone()
    }

    fn is_among_first(&self, count: u64, key: &[u8], value: &[u8]) -> bool {
        self.number_in(key)
            .is_some_and(|number| number < count && self.value(number) == value)
    }

    pub async fn put(&self, store: &Store, number: u64) -> Result<()> {
        let done = store.put(self.key(number), self.value(number)).await;
        done.with_context(|| format!("cannot write to {}", self.name))
    }

    /// Fails unless the store holds exactly the first `count` entries.
    pub async fn verify(&self, store: &Store, count: u64) -> Result<()> {
        let name = &self.name;
        let mut found = 0;
        let reading = store.read_all(|key, value| {
            let is_expected = self.is_among_first(count, key, value);
            ensure!(is_expected, "no put wrote the entry {}", key.escape_ascii());
            found += 1;
            Ok(())
        });
        reading
            .await
            .with_context(|| format!("cannot verify {name}"))?;
        ensure!(
            found == count,
            "{name} holds {found} of {count} acknowledged puts"
        );
        Ok(())
    }
}

/// What the callers of one database have seen since some moment.
pub struct Window {
    began: Instant,
    last_answer: Instant,
    /// The first answer to a put that was also sent within the window.
    first_fresh_answer: Option<Instant>,
    /// The longest time without an acknowledged put.
    pub longest_pause: Duration,
    pub puts: WorkloadResult,
}

impl Window {
    fn new(began: Instant) -> Window {
        Window {
            began,
            last_answer: began,
            first_fresh_answer: None,
            longest_pause: Duration::ZERO,
            puts: WorkloadResult::new(),
        }
    }

    fn record(&mut self, sent: Instant, answered: Instant) {
        self.puts.record(answered - sent);
        self.longest_pause = self.longest_pause.max(answered - self.last_answer);
        self.last_answer = answered;
        if sent >= self.began {
            self.first_fresh_answer.get_or_insert(answered);
        }
    }

    /// Returns this window as it ends `now`, and begins the next.
    fn cut(&mut self, now: Instant) -> Window {
        self.longest_pause = self.longest_pause.max(now - self.last_answer);
        self.puts.seconds = (now - self.began).as_secs_f64();
        std::mem::replace(self, Window::new(now))
    }
}

struct Puts {
    store: Store,
    entries: Entries,
    window: Mutex<Window>,
}

impl Puts {
    fn window(&self) -> MutexGuard<'_, Window> {
        self.window.lock().expect("the lock is not poisoned")
    }
}

impl Work for Puts {
    async fn call(&self, _: usize, number: u64) -> Result<()> {
        let sent = Instant::now();
        while let Err(error) = self.entries.put(&self.store, number).await {
            if sent.elapsed() > LIMIT {
                return Err(error);
            }
            self.window().puts.record_error(&error);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        self.window().record(sent, Instant::now());
        Ok(())
    }
}

/// The callers of one database. Dropping it cancels them.
pub struct Writers {
    puts: Arc<Puts>,
    load: Option<Load>,
    /// The puts up to the last stop.
    acknowledged: u64,
}

impl Writers {
    pub fn new(name: &str, store: Store) -> Writers {
        let puts = Puts {
            store,
            entries: Entries::of(name),
            window: Mutex::new(Window::new(Instant::now())),
        };
        Writers {
            puts: Arc::new(puts),
            load: None,
            acknowledged: 0,
        }
    }

    /// Starts the callers on the current runtime. Panics if they run already.
    pub fn start(&mut self, clients: u16) {
        assert!(self.load.is_none(), "the callers run already");
        self.load = Some(Load::start(
            &self.puts,
            clients,
            self.acknowledged..u64::MAX,
        ));
    }

    /// Waits for the puts in flight.
    pub async fn stop(&mut self) -> Result<()> {
        if let Some(load) = self.load.take() {
            self.acknowledged += load.stop().await?;
        }
        Ok(())
    }

    /// Returns what has happened since the last cut.
    pub fn cut(&self) -> Window {
        self.puts.window().cut(Instant::now())
    }

    /// When the first put that was sent after the last cut was acknowledged.
    pub fn first_fresh_answer(&self) -> Option<Instant> {
        self.puts.window().first_fresh_answer
    }
}

pub fn cut_all(all: &[Writers]) -> Vec<Window> {
    all.iter().map(Writers::cut).collect()
}

/// The puts of simultaneous windows together.
pub fn sum_of(windows: &[Window]) -> Figures {
    let mut sum = WorkloadResult::new();
    for window in windows {
        sum.add(&window.puts);
    }
    sum.seconds /= windows.len() as f64;
    if let Err(errors) = sum.ensure_no_errors() {
        println!("puts were repeated after {errors}");
    }
    Figures::from([
        (RATE, sum.operations_a_second()),
        (P50, sum.quantile(0.5)),
        (P99, sum.quantile(0.99)),
    ])
}

/// Stops the callers, and reads every acknowledged put back.
pub async fn stop_and_verify(all: &mut [Writers]) -> Result<()> {
    try_join_all(all.iter_mut().map(Writers::stop)).await?;
    let mut total = 0;
    for Writers {
        puts, acknowledged, ..
    } in all
    {
        puts.entries.verify(&puts.store, *acknowledged).await?;
        total += *acknowledged;
    }
    println!("all {total} acknowledged puts are there");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_put_into_this_database_passes() {
        let entries = Entries::of("one");
        let key = entries.key(7);
        let value = entries.value(7);
        assert!(entries.is_among_first(8, &key, &value));
        assert!(!entries.is_among_first(7, &key, &value));
        assert!(!entries.is_among_first(8, &key, &entries.value(6)));
        assert!(!Entries::of("two").is_among_first(8, &key, &value));
    }

    #[test]
    fn a_window_sees_through_old_answers_and_counts_its_last_pause() {
        let origin = Instant::now();
        let at = |seconds| origin + Duration::from_secs(seconds);
        let mut window = Window::new(at(1));
        window.record(at(0), at(2));
        window.record(at(2), at(5));
        window.record(at(5), at(6));
        assert_eq!(window.first_fresh_answer, Some(at(5)));
        assert_eq!(window.cut(at(7)).longest_pause.as_secs(), 3);
        assert_eq!(window.cut(at(9)).longest_pause.as_secs(), 2);
    }
}
