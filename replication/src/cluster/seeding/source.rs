//! Serves a seed stream. A blocking thread reads it, as fast as the receiver and the rate limit
//! allow.
//!
//! The rate limit leaves bandwidth for writes. So a leader ignores it while its writes wait for the
//! receiver.
//!
//! Each receiver costs the memory of two chunks plus the transport's window.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::ids::{LogId, LogIndex, RaftId};
use calamus_engine::limits::tuned;
use calamus_engine::replica::seed::{SeedError, SeedSource};
use calamus_engine::replica::{Engine, Pin};
use calamus_proto::raft::v1 as wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::pace::Pace;
use super::wire::{resume_from_wire, to_wire};
use crate::raft::core::Core;
use crate::raft::rounds::is_quorum;
use crate::types::plain_log_id_from_wire;

/// The default size of a chunk, in bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// The number of chunks buffered between the disk and the network.
const CHUNKS_WAITING: usize = 1;
/// A source whose checkpoint lags by more than this many bytes runs one before a new stream.
const MOST_LAG_BYTES: u64 = 4 << 20;
/// How long a lagging source waits to apply the requested entry.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(2);
/// How often a throttled source checks that its receiver is still connected.
const POLL: Duration = Duration::from_millis(200);
/// A commit that has waited this long is taken to need the receiver.
const LATE_COMMIT: Duration = Duration::from_millis(400);

/// The rate limit of one stream.
struct Throttle {
    pace: Arc<Pace>,
    is_lifted: Box<dyn Fn() -> bool + Send>,
}

impl Throttle {
    /// How long a chunk of this size must wait.
    fn delay(&self, bytes: u64) -> Duration {
        if (self.is_lifted)() {
            return Duration::ZERO;
        }
        self.pace.wait(bytes, Instant::now())
    }
}

/// Starts the stream for a request.
///
/// # Errors
/// If this node does not apply the required entry in time.
pub(crate) async fn stream(
    engine: Engine,
    core: &Core,
    pace: Arc<Pace>,
    request: wire::SeedRequest,
) -> Result<ReceiverStream<Result<wire::SeedChunk, Status>>, Status> {
    let resume = request.resume.as_ref();
    let needed = [
        request.at_least,
        resume.and_then(|resume| resume.target),
        resume.and_then(|resume| resume.last),
    ];
    let needed = needed.into_iter().flatten().map(plain_log_id_from_wire);
    if let Some(needed) = needed.max_by_key(|at| at.index) {
        reach(core, needed).await?;
    }

    let hold_bytes = core.config.seed_hold_bytes;
    let peers = Arc::clone(&core.peers);
    let envelope = request.envelope.as_ref();
    let receiver = RaftId(envelope.map_or(0, |envelope| envelope.from));
    let count = move |chunk: &wire::SeedChunk| peers.links.sent(receiver, chunk);
    let waiting = WaitingWrites {
        core: core.clone(),
        receiver,
        seen: Cell::default(),
    };
    let throttle = Throttle {
        pace,
        is_lifted: Box::new(move || waiting.need_the_receiver()),
    };
    Ok(start(engine, throttle, hold_bytes, request, count, drop))
}

/// Finds out whether this node leads, and has entries that cannot commit without a receiver.
struct WaitingWrites {
    core: Core,
    receiver: RaftId,
    /// The first entry that was last seen waiting, and since when it has been seen.
    seen: Cell<Option<(LogIndex, Instant)>>,
}

impl WaitingWrites {
    fn need_the_receiver(&self) -> bool {
        let core = &self.core;
        let Some(waiting) = core.first_waiting_entry().map(LogIndex) else {
            return false;
        };
        if !core.is_elected() {
            return false;
        }
        // A voter with a full or hung disk still answers.
        let is_late = self.age_of(waiting) >= LATE_COMMIT;
        let lags = |id| is_late && core.progress(id).matched < Some(waiting);
        let membership = core.membership();
        let voter_sets = membership.membership().get_joint_config();
        let this = core.peers.this().0;
        let receiver = self.receiver.0;
        let acknowledges =
            |id| id == this || (id != receiver && core.is_responsive(id) && !lags(id));
        let with_receiver = |id| id == receiver || acknowledges(id);
        !is_quorum(voter_sets, acknowledges) && is_quorum(voter_sets, with_receiver)
    }

    fn age_of(&self, waiting: LogIndex) -> Duration {
        match self.seen.get() {
            Some((index, since)) if index == waiting => since.elapsed(),
            _ => {
                self.seen.set(Some((waiting, Instant::now())));
                Duration::ZERO
            }
        }
    }
}

/// Starts the stream from what `engine` has applied, and shows each chunk to `on_chunk`.
pub fn stream_now(
    engine: Engine,
    pace: Arc<Pace>,
    hold_bytes: u64,
    request: wire::SeedRequest,
    on_chunk: impl Fn(&wire::SeedChunk) + Send + 'static,
) -> ReceiverStream<Result<wire::SeedChunk, Status>> {
    stream_and_hold(engine, pace, hold_bytes, request, on_chunk, drop)
}

/// Like [`stream_now`]. After the last chunk, `on_done` gets the pin of the frames that follow.
pub fn stream_and_hold(
    engine: Engine,
    pace: Arc<Pace>,
    hold_bytes: u64,
    request: wire::SeedRequest,
    on_chunk: impl Fn(&wire::SeedChunk) + Send + 'static,
    on_done: impl FnOnce(Pin) + Send + 'static,
) -> ReceiverStream<Result<wire::SeedChunk, Status>> {
    let throttle = Throttle {
        pace,
        is_lifted: Box::new(|| false),
    };
    start(engine, throttle, hold_bytes, request, on_chunk, on_done)
}

fn start(
    engine: Engine,
    throttle: Throttle,
    hold_bytes: u64,
    request: wire::SeedRequest,
    on_chunk: impl Fn(&wire::SeedChunk) + Send + 'static,
    on_done: impl FnOnce(Pin) + Send + 'static,
) -> ReceiverStream<Result<wire::SeedChunk, Status>> {
    let (sender, receiver) = mpsc::channel(CHUNKS_WAITING);
    tokio::task::spawn_blocking(move || {
        let source = begin(&engine, hold_bytes, &request);
        let pumped = source
            .and_then(|source| pump(source, &throttle, &on_chunk, on_done, &request, &sender));
        if let Err(error) = pumped {
            tracing::warn!(%error, "seeding another node ended");
            // The receiver may have disconnected.
            let _ = sender.blocking_send(Err(error));
        }
    });
    ReceiverStream::new(receiver)
}

/// Waits until this node has applied an entry.
async fn reach(core: &Core, needed: LogId) -> Result<(), Status> {
    core.wait_applied_within(needed, CATCH_UP_LIMIT)
        .await
        .map_err(|error| {
            Status::unavailable(format!(
                "this node has not applied {needed}, which the seeding needs: {error}"
            ))
        })
}

/// Converts an error for the receiver.
fn refusal(error: &SeedError) -> Status {
    match error {
        SeedError::CannotResume(why) => Status::out_of_range(why.clone()),
        error => Status::internal(error.to_string()),
    }
}

/// The receiver stores every frame after the checkpoint beside the pages. The checkpoint distance
/// of a large disk can exceed a small receiver's whole disk.
fn shorten_the_log(engine: &Engine) {
    if engine.status().checkpoint_lag_bytes > MOST_LAG_BYTES
        && let Err(error) = engine.checkpoint()
    {
        tracing::warn!(
            %error,
            "no checkpoint before seeding another node; the seed has more frames instead"
        );
    }
}

fn begin(
    engine: &Engine,
    hold_bytes: u64,
    request: &wire::SeedRequest,
) -> Result<SeedSource, Status> {
    let Some(resume) = &request.resume else {
        shorten_the_log(engine);
        let source = engine
            .seed_source(hold_bytes)
            .map_err(|error| refusal(&error))?;
        return Ok(source.frames_beside());
    };
    let resume = resume_from_wire(engine, resume).map_err(Status::invalid_argument)?;
    // The remaining pages must not be older than those already copied. Checkpoint if that helps;
    // otherwise the engine rejects the request.
    let old = engine.checkpointed().log_id < resume.checkpoint.log_id;
    let has_pages_left = resume.next_page.0 < resume.page_count;
    if old && has_pages_left && engine.applied().log_id >= resume.checkpoint.log_id {
        engine
            .checkpoint()
            .map_err(|error| Status::internal(error.to_string()))?;
    }
    let source = engine
        .resume_seed_source(resume, hold_bytes)
        .map_err(|error| refusal(&error))?;
    Ok(source.frames_beside())
}

fn pump(
    mut source: SeedSource,
    throttle: &Throttle,
    on_chunk: &dyn Fn(&wire::SeedChunk),
    on_done: impl FnOnce(Pin),
    request: &wire::SeedRequest,
    sender: &mpsc::Sender<Result<wire::SeedChunk, Status>>,
) -> Result<(), Status> {
    let chunk_bytes = match request.chunk_bytes as usize {
        0 => tuned("seeding.chunk_bytes", CHUNK_BYTES),
        preferred => preferred.clamp(64 << 10, 4 << 20),
    };
    throttle.pace.begins();
    while let Some(chunk) = source.next(chunk_bytes).map_err(|error| refusal(&error))? {
        let until = Instant::now() + throttle.delay(chunk.carried_bytes());
        loop {
            if sender.is_closed() {
                return Ok(()); // dropping `source` releases the pin
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() || (throttle.is_lifted)() {
                break;
            }
            std::thread::sleep(left.min(POLL));
        }
        let message = to_wire(chunk);
        on_chunk(&message);
        if sender.blocking_send(Ok(message)).is_err() {
            return Ok(());
        }
    }
    on_done(source.into_pin());
    Ok(())
}
