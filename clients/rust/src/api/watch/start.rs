//! Finds the start position of a watch from [`super::WatchFrom::Now`].
//!
//! Creating the watch returns immediately, and a task fetches the cluster's position. The client's
//! own writes would race with that fetch, so they wait for it, which takes about one round trip.
//!
//! If the caller blocks its thread, the task may not run. A fallback thread then fetches the
//! position.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::api::client::Client;
use crate::model::entries::ReadInfo;
use crate::model::options::{Options, ReadAs};
use crate::model::outcome::{Failure, ReadError};
use crate::model::position::Position;
use crate::retries::starting_watches::MAX_WAIT;
use crate::transport::attempt_error::{NO_SUCH_DATABASE, OTHER_CLUSTER, TIMEOUT};

/// The delay before a failed fetch is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A task that has not started within this time counts as blocked.
const BLOCKED: Duration = Duration::from_millis(10);
/// Limits the number of fallback threads.
static FALLBACK_THREADS: Semaphore = Semaphore::const_new(64);

/// The task that fetches the start position, and its last failure.
pub(super) struct StartTask {
    task: JoinHandle<Result<Position, Failure>>,
    failure: Arc<Mutex<Option<Failure>>>,
}

/// Why the start position is unknown.
pub(super) enum StartError {
    /// The task is still retrying.
    NotYet(Failure),
    /// The runtime in which the watch was created has ended.
    RuntimeEnded(Failure),
    /// The client's database was dropped.
    Dropped(Failure),
}

impl StartTask {
    /// Starts the task, or returns `None` outside a runtime.
    pub fn now(client: &Client) -> Option<StartTask> {
        let runtime = Handle::try_current().ok()?;
        let client = client.with_max_age_ms(None);
        let failure = Arc::new(Mutex::new(None));
        let mut guard = Some(client.retrier.starting_watches.begin());
        let last = failure.clone();
        let (not_running, mut found) = spawn_fallback(&client);
        let task = runtime.spawn(async move {
            drop(not_running);
            if let Ok(position) = found.try_recv() {
                return Ok(position);
            }
            loop {
                let refused = match newest(&client).await {
                    Ok(position) => {
                        drop(guard);
                        return Ok(position);
                    }
                    Err(ReadError(refused)) => refused,
                };
                let is_gone = matches!(refused.reason.as_str(), NO_SUCH_DATABASE | OTHER_CLUSTER);
                if is_gone && client.discovery().is_of_named_database() {
                    return Err(refused);
                }
                *last.lock().unwrap_or_else(PoisonError::into_inner) = Some(refused);
                guard = None;
                sleep(RETRY_DELAY).await;
            }
        });
        Some(StartTask { task, failure })
    }

    /// Waits for the position. Cancel safe.
    pub async fn wait(&mut self, deadline: Duration) -> Result<Position, StartError> {
        match timeout(deadline, &mut self.task).await {
            Ok(Ok(found)) => found.map_err(StartError::Dropped),
            Ok(Err(_)) => {
                let message = "the runtime in which the watch was created has ended";
                Err(StartError::RuntimeEnded(Failure::new(
                    "stopping",
                    message,
                    Code::Cancelled,
                )))
            }
            Err(_) => {
                let last = self
                    .failure
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .clone();
                let failure = last.unwrap_or_else(|| {
                    let waited = deadline.as_millis();
                    let message =
                        format!("no node reported the cluster's position within {waited} ms");
                    Failure::new(TIMEOUT, message, Code::DeadlineExceeded)
                });
                Err(StartError::NotYet(failure))
            }
        }
    }
}

async fn newest(client: &Client) -> Result<Position, ReadError> {
    let response = client.trees(ReadAs::linearizable(), false).await?;
    let point = response.read_point.unwrap_or_default();
    Ok(ReadInfo::from(point).position)
}

/// Starts a thread that fetches the position, unless the returned sender is dropped within
/// [`BLOCKED`]. The thread needs its own connections, because those of `client` belong to the
/// blocked runtime. If it fails, the task fetches when it runs.
fn spawn_fallback(client: &Client) -> (mpsc::Sender<()>, oneshot::Receiver<Position>) {
    let (not_running, runs) = mpsc::channel();
    let (sender, found) = oneshot::channel();
    let (addresses, cluster) = {
        let routing = client.discovery().routing();
        (routing.addresses(true), routing.topology.cluster_id.clone())
    };
    let credentials = client.discovery().pool.credentials().clone();
    let ask = async move {
        let options = Options {
            deadline: MAX_WAIT,
            ..Options::default()
        };
        let Ok(own) = Client::connect_as(addresses, options, credentials).await else {
            return;
        };
        if let Ok(position) = newest(&own).await
            && own.topology().cluster_id == cluster
        {
            let _ = sender.send(position);
        }
    };

    if let Ok(permit) = FALLBACK_THREADS.try_acquire() {
        let thread = std::thread::Builder::new().name("calamus-watch".to_owned());
        let _ = thread.spawn(move || {
            let is_blocked = runs.recv_timeout(BLOCKED) == Err(RecvTimeoutError::Timeout);
            if is_blocked {
                run_on_own_runtime(ask);
            }
            drop(permit);
        });
    }
    (not_running, found)
}

fn run_on_own_runtime(work: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    if let Ok(runtime) = runtime {
        runtime.block_on(work);
    }
}

impl Drop for StartTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}
