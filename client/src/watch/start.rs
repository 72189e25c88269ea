//! Where a watch begins that is to show what is committed behind the call.
//!
//! The call returns at once, and a task asks how far the cluster is. What this client changes meanwhile would be before that
//! place or behind it, by chance: so its changes wait until the place is known, which takes about one round trip.
//!
//! If the caller blocks its thread after the call, the task may not run. Then a thread asks in its place.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::Position;
use crate::client::{Client, Options};
use crate::outcome::{Failure, ReadError};
use crate::raw::ReadAs;
use crate::retry::TIMEOUT;

/// Changes wait no longer than this: where no place can be read in this time, none of them is committed either.
const MOST: Duration = Duration::from_secs(5);
/// The wait before the cluster is asked again, after a read that ran to its deadline.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// A task that has not run for so long is blocked.
const BLOCKED: Duration = Duration::from_millis(10);
/// Bounds the threads that stand by for such tasks.
static STAND_INS: Semaphore = Semaphore::const_new(64);

/// The watches of a client whose place is being found out.
#[derive(Debug, Default)]
pub(crate) struct Beginnings {
    running: AtomicUsize,
    ended: Notify,
}

/// One of them.
struct Beginning(Arc<Beginnings>);

impl Drop for Beginning {
    fn drop(&mut self) {
        if self.0.running.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.ended.notify_waiters();
        }
    }
}

impl Beginnings {
    fn begin(self: &Arc<Self>) -> Beginning {
        self.running.fetch_add(1, Ordering::SeqCst);
        Beginning(self.clone())
    }

    /// Waits until all places are known, but only for a part of the time that a change has.
    pub async fn over(&self, deadline: Duration) {
        if self.running.load(Ordering::SeqCst) == 0 {
            return;
        }
        let over = async {
            loop {
                let ended = self.ended.notified();
                tokio::pin!(ended);
                // Registered before looking, so that it cannot be missed.
                ended.as_mut().enable();
                if self.running.load(Ordering::SeqCst) == 0 {
                    return;
                }
                ended.await;
            }
        };
        let _ = timeout(MOST.min(deadline / 3), over).await;
    }
}

/// The task that asks for the place, until it knows it.
pub(super) struct Begin {
    place: JoinHandle<Position>,
    failure: Arc<Mutex<Option<Failure>>>,
}

/// Why a place is not known.
pub(super) enum NotBegun {
    /// It is still asked for.
    NotYet(Failure),
    /// The runtime in which the watch was called has ended.
    Over(Failure),
}

impl Begin {
    /// Begins now; `None` where no runtime is.
    pub fn now(client: &Client) -> Option<Begin> {
        let runtime = Handle::try_current().ok()?;
        let (client, failure) = (client.clone(), Arc::new(Mutex::new(None)));
        let mut beginning = Some(client.discovery().beginnings.begin());
        let last = failure.clone();
        let (not_running, mut found) = stand_in(&client);
        let place = runtime.spawn(async move {
            drop(not_running);
            if let Ok(position) = found.try_recv() {
                return position;
            }
            loop {
                let refused = match newest(&client).await {
                    Ok(position) => {
                        drop(beginning);
                        return position;
                    }
                    Err(ReadError(refused)) => refused,
                };
                *last.lock().unwrap_or_else(PoisonError::into_inner) = Some(refused);
                beginning = None;
                sleep(ASK_AGAIN).await;
            }
        });
        Some(Begin { place, failure })
    }

    /// The place, once it is known. A call that is dropped loses nothing.
    pub async fn wait(&mut self, deadline: Duration) -> Result<Position, NotBegun> {
        match timeout(deadline, &mut self.place).await {
            Ok(Ok(position)) => Ok(position),
            Ok(Err(_)) => {
                let message = "the runtime in which the watch was called has ended";
                Err(NotBegun::Over(Failure::new("stopping", message, Code::Cancelled)))
            }
            Err(_) => {
                let known = self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone();
                Err(NotBegun::NotYet(known.unwrap_or_else(|| {
                    let waited = deadline.as_millis();
                    let message = format!("no node has said within {waited} ms how far the cluster is");
                    Failure::new(TIMEOUT, message, Code::DeadlineExceeded)
                })))
            }
        }
    }
}

async fn newest(client: &Client) -> Result<Position, ReadError> {
    let point = client.trees(ReadAs::linearizable(), false).await?.read_point.unwrap_or_default();
    Ok(Position { database_id: String::new(), timeline: point.timeline, txn_id: point.txn_id })
}

/// Starts a thread that asks for the place, unless the sender is dropped within [`BLOCKED`]. It needs connections of its own:
/// those of `client` belong to the blocked runtime. If anything fails, the task asks when it runs.
fn stand_in(client: &Client) -> (mpsc::Sender<()>, oneshot::Receiver<Position>) {
    let ((not_running, runs), (tell, found)) = (mpsc::channel(), oneshot::channel());
    let (addresses, cluster) = {
        let known = client.discovery().known();
        (known.addresses(true), known.topology.cluster_id.clone())
    };
    let ask = async move {
        let own = Client::connect(addresses, Options { deadline: MOST, ..Options::default() }).await.ok()?;
        tell.send(newest(&own).await.ok().filter(|_| own.topology().cluster_id == cluster)?).ok()
    };
    if let Ok(permit) = STAND_INS.try_acquire() {
        let _ = std::thread::Builder::new().name("calamus-watch".to_owned()).spawn(move || {
            if runs.recv_timeout(BLOCKED) == Err(RecvTimeoutError::Timeout)
                && let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build()
            {
                runtime.block_on(ask);
            }
            drop(permit);
        });
    }
    (not_running, found)
}

impl Drop for Begin {
    fn drop(&mut self) {
        self.place.abort();
    }
}
