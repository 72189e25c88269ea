//! Counts and times all gRPC calls by method and result, logs the slow ones, and knows those that are running.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use calamus_disk::histogram::Histogram;
use calamus_proto::v1::LongCall;
use calamus_replication::timings::{SlowLog, millis};
use parking_lot::Mutex;
use slab::Slab;
use tonic::Code;

use crate::access::caller::Who;
use crate::access::calls::{CALLS, Call, Need};

/// A call is long from this time on.
const LONG: Duration = Duration::from_secs(1);
const LONG_CALLS_LISTED: usize = 10;

/// How a call ended. These are fewer than gRPC's codes, so that every series can exist from the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Ok,
    /// The request is wrong.
    Invalid,
    /// The caller is unknown, or lacks the right.
    Denied,
    /// A limit is reached: of the client, the queue or the disk.
    Limited,
    /// The cluster could not do it, or does not know whether it did.
    Failed,
    /// The client left before the end.
    Cancelled,
}

impl Ending {
    /// The value of the label `result` for each variant.
    pub const LABELS: [&str; 6] = ["ok", "invalid", "denied", "limited", "failed", "cancelled"];

    pub fn of(code: Code) -> Ending {
        match code {
            Code::Ok => Ending::Ok,
            Code::InvalidArgument | Code::NotFound | Code::AlreadyExists | Code::FailedPrecondition => Ending::Invalid,
            Code::OutOfRange | Code::Unimplemented => Ending::Invalid,
            Code::Unauthenticated | Code::PermissionDenied => Ending::Denied,
            Code::ResourceExhausted => Ending::Limited,
            Code::Unavailable | Code::Aborted | Code::DeadlineExceeded => Ending::Failed,
            Code::Unknown | Code::Internal | Code::DataLoss => Ending::Failed,
            Code::Cancelled => Ending::Cancelled,
        }
    }
}

/// The figures of one method.
#[derive(Default)]
pub struct Figures {
    endings: [AtomicU64; Ending::LABELS.len()],
    /// In microseconds. Streams have none.
    pub times: Histogram,
}

impl Figures {
    /// The number of calls for each of [`Ending::LABELS`].
    pub fn endings(&self) -> [u64; Ending::LABELS.len()] {
        self.endings.each_ref().map(|count| count.load(Relaxed))
    }
}

pub struct Calls {
    pub is_on: AtomicBool,
    pub has_etcd: AtomicBool,
    pub slow: SlowLog,
    /// In the order of [`CALLS`].
    figures: Vec<Figures>,
    running: Mutex<Slab<Running>>,
}

/// A call that has begun.
#[derive(Clone)]
pub struct Running {
    pub call: &'static Call,
    pub who: Who,
    pub from: SocketAddr,
    pub began: Instant,
}

impl Default for Calls {
    fn default() -> Calls {
        let figures = CALLS.iter().map(|_| Figures::default()).collect();
        Calls {
            is_on: AtomicBool::new(true),
            has_etcd: AtomicBool::new(false),
            slow: SlowLog::default(),
            figures,
            running: Mutex::default(),
        }
    }
}

impl Calls {
    pub fn all(&self) -> impl Iterator<Item = (&'static Call, &Figures)> + Clone {
        let has_etcd = self.has_etcd.load(Relaxed);
        CALLS.iter().zip(&self.figures).take_while(move |(call, _)| has_etcd || call.need != Need::Etcd)
    }

    pub fn of(&self, call: &Call) -> &Figures {
        &self.figures[call.number()]
    }

    /// Starts to measure a call, unless metrics are off.
    pub fn begin(self: &Arc<Self>, call: &'static Call, who: &Who, from: SocketAddr) -> Option<CallTimer> {
        let running = Running { call, who: who.clone(), from, began: self.now()? };
        Some(CallTimer { calls: self.clone(), key: self.running.lock().insert(running), ending: Ending::Cancelled })
    }

    /// The time, unless metrics are off.
    pub fn now(&self) -> Option<Instant> {
        self.is_on.load(Relaxed).then(Instant::now)
    }

    /// Counts a call without timing it.
    pub fn count(&self, call: &Call, ending: Ending) {
        self.of(call).endings[ending as usize].fetch_add(1, Relaxed);
    }

    /// Counts and times a call that has just ended.
    pub fn end(&self, call: &Call, (who, from): (&Who, SocketAddr), began: Instant, ending: Ending) {
        self.count(call, ending);
        if call.is_stream {
            return;
        }
        let took = began.elapsed();
        self.of(call).times.record_time(took);
        // The other calls wait by design, for elections or for members.
        if let Some(left_out) = call.is_data().then(|| self.slow.admit(took)).flatten() {
            let (user, result) =
                (Some(who.describe().0).filter(|name| !name.is_empty()), Ending::LABELS[ending as usize]);
            tracing::warn!(call = call.name(), took_ms = millis(took), result, user, %from, left_out, "slow call");
        }
    }

    /// The number of running calls of each method, in the order of [`Self::all`].
    pub fn count_running(&self) -> Vec<u64> {
        let mut counts = vec![0; CALLS.len()];
        self.running.lock().iter().for_each(|(_, running)| counts[running.call.number()] += 1);
        counts
    }

    /// The calls that have run longest.
    pub fn long(&self) -> Vec<LongCall> {
        let now = Instant::now();
        let is_long = |running: &&Running| !running.call.stays_open && now - running.began >= LONG;
        let mut long: Vec<_> =
            self.running.lock().iter().map(|(_, running)| running).filter(is_long).cloned().collect();
        long.sort_by_key(|running| running.began);
        let describe = |Running { call, who, from, began }| LongCall {
            call: call.name(),
            who: who.describe().0.to_owned(),
            from: from.to_string(),
            seconds: (now - began).as_secs_f64(),
        };
        long.into_iter().take(LONG_CALLS_LISTED).map(describe).collect()
    }
}

/// Measures a call until it is dropped.
pub struct CallTimer {
    calls: Arc<Calls>,
    key: usize,
    pub ending: Ending,
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        let Running { call, who, from, began } = self.calls.running.lock().remove(self.key);
        self.calls.end(call, (&who, from), began, self.ending);
    }
}

/// Measures the calls inside one `Kv.TxnStream`, which count as `Kv.Txn` and `Kv.Get`.
#[derive(Clone)]
pub struct StreamMeter {
    pub calls: Arc<Calls>,
    pub from: SocketAddr,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_running_until_its_timer_is_dropped_and_a_watch_is_never_long() {
        let (calls, from) = (Arc::<Calls>::default(), "127.0.0.1:1".parse().unwrap());
        let [get, watch] = ["Kv/Get", "Watch/Watch"].map(|name| Call::find(&format!("/calamus.v1.{name}")).unwrap());
        let mut timers =
            [get, get, watch].map(|call| calls.begin(call, &Who::Certificate("ann".into()), from).unwrap());
        assert_eq!((calls.count_running()[get.number()], calls.long()), (2, vec![]));
        calls.running.lock().iter_mut().for_each(|(_, running)| running.began -= LONG);
        let long: Vec<_> = calls.long().into_iter().map(|long| format!("{} {}", long.who, long.call)).collect();
        assert_eq!(long, ["ann Kv.Get"; 2]);
        timers[0].ending = Ending::of(Code::NotFound);
        drop(timers);
        assert_eq!((calls.of(get).endings(), calls.count_running()[get.number()]), ([0, 1, 0, 0, 0, 1], 0));
        assert_eq!([get, watch].map(|call| calls.of(call).times.read().count()), [2, 0]);
    }
}
