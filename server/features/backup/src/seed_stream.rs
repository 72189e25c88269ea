//! `Backup.Stream`: streams this node's data to an external program.
//!
//! Without `from_index`, this is a seed stream ([`calamus_engine::replica::seed`]): pages of mixed
//! versions, then the frames that make them consistent. With `from_index`, it is the frames from
//! that index to the last applied one, and optionally all future frames. The journal is pinned up
//! to a limit, so a slow client gets an error instead of filling the node's disk.
//!
//! A blocking thread reads one message ahead, and the channel holds one more.

use std::time::{Duration, Instant};

use bytes::Bytes;
use calamus_engine::backup::BackupError;
use calamus_engine::replica::seed::SeedChunk;
use calamus_engine::replica::{Engine, Frame, LogId, LogIndex, RateLimiter, TailNext};
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_host::backups::describe::log_id;
use calamus_host::backups::error::RunError;
use calamus_host::status::of_run_error;
use calamus_proto::v1::backup_stream_chunk::Chunk;
use calamus_proto::v1::{
    BackupFrames, BackupPages, BackupPagesDone, BackupStreamBegin, BackupStreamChunk,
    BackupStreamEnd, BackupStreamRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The approximate size of a message. Frames are never split.
const CHUNK_BYTES: usize = 1 << 20;
/// The most journal that a stream may pin.
const HOLD_BYTES: u64 = 8 << 30;
/// How often an idle stream checks whether its client is still connected.
const DISCONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The response stream.
pub type SeedStream = ReceiverStream<Result<BackupStreamChunk, Status>>;

/// Starts a stream.
///
/// # Errors
/// If the request sets `follow` without `from_index`.
pub fn start(engine: Engine, request: BackupStreamRequest) -> Result<SeedStream, RunError> {
    if request.follow && request.from_index.is_none() {
        let why =
            "follow requires from_index, for example the first_index of an earlier stream of pages";
        return Err(RunError::Invalid(why.to_owned()));
    }
    let (sender, receiver) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let mut out = ChunkSender {
            sender,
            limiter: RateLimiter::new(request.bytes_per_second),
            began: Instant::now(),
        };
        let ended = match request.from_index {
            None => pages_and_frames(&engine, &mut out),
            Some(from) => frames(&engine, LogIndex(from), request.follow, &mut out),
        };
        if let Err(StreamAbort::Failed(error)) = ended {
            let _ = out.sender.blocking_send(Err(of_run_error(&error)));
        }
    });
    Ok(ReceiverStream::new(receiver))
}

/// Why a stream ended early.
enum StreamAbort {
    /// The client has disconnected.
    Disconnected,
    Failed(RunError),
}

impl<E: Into<BackupError>> From<E> for StreamAbort {
    fn from(error: E) -> Self {
        StreamAbort::Failed(RunError::Backup(error.into()))
    }
}

/// The rate-limited channel to the client.
struct ChunkSender {
    sender: mpsc::Sender<Result<BackupStreamChunk, Status>>,
    limiter: RateLimiter,
    began: Instant,
}

impl ChunkSender {
    /// Waits until the rate limit allows `bytes`, then sends the message.
    fn send(&mut self, chunk: Chunk, bytes: usize) -> Result<(), StreamAbort> {
        let pause = self.limiter.reserve(bytes as u64, self.began.elapsed());
        std::thread::sleep(pause);
        let message = Ok(BackupStreamChunk { chunk: Some(chunk) });
        self.sender
            .blocking_send(message)
            .map_err(|_| StreamAbort::Disconnected)
    }

    fn frames(&mut self, frames: &[Frame]) -> Result<(), StreamAbort> {
        let Some(first) = frames.first() else {
            return Ok(());
        };
        let first_index = first.log_id().index.0;
        let encode =
            |frame: &Frame| Bytes::from([&frame.header()[..], frame.payload().bytes()].concat());
        let frames: Vec<_> = frames.iter().map(encode).collect();
        let bytes = frames.iter().map(Bytes::len).sum();
        let message = BackupFrames {
            first_index,
            frames,
        };
        self.send(Chunk::Frames(message), bytes)
    }

    fn end(&mut self, last: Option<LogId>, chain: u64) -> Result<(), StreamAbort> {
        let end = BackupStreamEnd {
            last: log_id(last),
            chain: format!("{chain:016x}"),
        };
        self.send(Chunk::End(end), 0)
    }
}

fn begin(engine: &Engine, first_index: LogIndex) -> BackupStreamBegin {
    BackupStreamBegin {
        database_id: engine.database_id().to_string(),
        cluster_id: engine.identity().cluster_id.to_string(),
        timeline: engine.timeline().0,
        page_bytes: u32::try_from(PAGE_BYTES).expect("a page is small"),
        first_index: first_index.0,
        ..BackupStreamBegin::default()
    }
}

fn pages_and_frames(engine: &Engine, out: &mut ChunkSender) -> Result<(), StreamAbort> {
    let mut source = engine.seed_source(HOLD_BYTES)?.until_applied();
    let checkpoint = source.checkpoint();
    let begin = BackupStreamBegin {
        page_count: source.page_count().into(),
        checkpoint: log_id(checkpoint.log_id),
        checkpoint_txn: checkpoint.txn_id.0,
        ..begin(engine, checkpoint.log_end().next_index())
    };
    out.send(Chunk::Begin(begin), 0)?;
    while let Some(chunk) = source.next(CHUNK_BYTES)? {
        match chunk {
            SeedChunk::Manifest(_) => {}
            SeedChunk::Pages { first, bytes, .. } => {
                let length = bytes.len();
                let pages = BackupPages {
                    first: first.0.into(),
                    bytes,
                };
                out.send(Chunk::Pages(pages), length)?;
            }
            SeedChunk::PagesDone {
                target,
                target_txn,
                pages_sent,
            } => {
                let done = BackupPagesDone {
                    pages: pages_sent,
                    target: log_id(target),
                    target_txn: target_txn.0,
                };
                out.send(Chunk::PagesDone(done), 0)?;
            }
            SeedChunk::Frames(frames) => out.frames(&frames)?,
            SeedChunk::Done { last, chain } => out.end(last, chain)?,
        }
    }
    Ok(())
}

fn frames(
    engine: &Engine,
    from: LogIndex,
    follow: bool,
    out: &mut ChunkSender,
) -> Result<(), StreamAbort> {
    let pin = engine.pin("stream", from, HOLD_BYTES)?;
    // Without `follow`, the stream ends at the frame that is applied now.
    let until = engine.applied().log_end().next_index();
    let mut tail = engine.tail(from);
    out.send(Chunk::Begin(begin(engine, from)), 0)?;
    let mut buffered = Vec::new();
    let mut bytes = 0;
    let mut last = None;
    let mut chain = 0;
    loop {
        let timeout = if buffered.is_empty() {
            DISCONNECT_CHECK_INTERVAL
        } else {
            Duration::ZERO
        };
        let next = if follow || tail.position() < until {
            tail.next_within(timeout)?
        } else {
            TailNext::Closed
        };
        let idle = matches!(next, TailNext::TimedOut);
        let closed = matches!(next, TailNext::Closed);
        if let TailNext::Frame(frame) = next {
            last = Some(frame.log_id());
            chain = frame.chain();
            bytes += frame.frame_bytes();
            buffered.push(frame);
        }
        if idle || closed || bytes >= CHUNK_BYTES {
            out.frames(&buffered)?;
            buffered.clear();
            bytes = 0;
            pin.advance(tail.position())?;
        }
        if out.sender.is_closed() {
            return Err(StreamAbort::Disconnected);
        }
        if closed {
            return out.end(last, chain);
        }
    }
}
