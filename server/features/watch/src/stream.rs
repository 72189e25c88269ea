//! The task of one watcher: it catches up from the journal, then follows the tip.

use std::sync::Arc;
use std::time::Duration;

use calamus_engine::TxnId;
use calamus_engine::limits::tuned;
use calamus_engine::replica::feed::{FeedError, FeedPosition, FrameChanges};
use calamus_engine::replica::{Engine, Timeline};
use calamus_host::status::of_txn_error;
use calamus_memory::{Account, Reservation};
use calamus_proto::era_of;
use calamus_proto::v1::watch_batches_response::Content;
use calamus_proto::v1::watch_request::Start;
use calamus_proto::v1::watch_response::Event;
use calamus_proto::v1::{
    Consistency, WatchBatchList, WatchBatchesRequest, WatchBatchesResponse, WatchBegin, WatchEnd,
    WatchNotHeld, WatchOtherTimeline, WatchPosition, WatchProgress, WatchRequest, WatchResponse,
    watch_end,
};
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::layer::PublicTrees;
use calamus_replication::leader::execute::range::KeyRange;
use calamus_replication::leader::execute::validate;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tracing::{Instrument, Span, warn};

use crate::READ_BYTES;
use crate::filter::Filter;
use crate::memory::{self, memory_of};
use crate::pace::Pace;
use crate::positions::{Passed, Positions};
use crate::shared::SharedFrame;
use crate::tip::{RingLookup, SharedTip, Tip, TipEnded, TipPosition};

/// The default interval between progress messages on an idle stream.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// The shortest interval that a client can request.
const MIN_HEARTBEAT: Duration = Duration::from_millis(50);
/// Frames up to this size are converted to messages on the worker thread; larger frames on a
/// blocking thread.
const INLINE_BYTES: usize = 256 << 10;
/// A larger batch is sent as single transactions, which can be split. A list is sent once it has
/// [`READ_BYTES`], so it stays well below the limit of a message.
const MAX_BATCH_BYTES: usize = 8 << 20;

/// The response stream of a watch.
pub type WatchStream = ReceiverStream<Result<WatchResponse, Status>>;

/// The watches of a node.
#[derive(Clone)]
pub struct Watches {
    node: Node,
    tip: SharedTip,
    pace: Arc<Pace>,
    /// The turns of lagging watchers to read the journal.
    reads: Arc<Semaphore>,
    positions: Arc<Positions>,
    clips: bool,
}

/// Where a watcher's messages go.
enum Outlet {
    Single(mpsc::Sender<Result<WatchResponse, Status>>),
    Batched(BatchSender),
}

type BatchSender = mpsc::Sender<Result<WatchBatchesResponse, Status>>;

impl Outlet {
    async fn send(&self, event: Result<Event, Status>) -> Result<(), StreamEnd> {
        let message = event.map(|event| WatchResponse { event: Some(event) });
        match self {
            Outlet::Single(sender) => sender
                .send(message)
                .await
                .map_err(|_| StreamEnd::Disconnected),
            Outlet::Batched(sender) => send_content(sender, message.map(Content::Single)).await,
        }
    }

    /// Waits until the last message has left the channel.
    async fn emptied(&self) -> Result<(), StreamEnd> {
        let emptied = match self {
            Outlet::Single(sender) => sender.reserve().await.map(drop),
            Outlet::Batched(sender) => sender.reserve().await.map(drop),
        };
        emptied.map_err(|_| StreamEnd::Disconnected)
    }

    async fn closed(&self) {
        match self {
            Outlet::Single(sender) => sender.closed().await,
            Outlet::Batched(sender) => sender.closed().await,
        }
    }
}

async fn send_content(
    sender: &BatchSender,
    content: Result<Content, Status>,
) -> Result<(), StreamEnd> {
    let message = content.map(|content| WatchBatchesResponse {
        content: Some(content),
    });
    sender
        .send(message)
        .await
        .map_err(|_| StreamEnd::Disconnected)
}

/// Why a stream ends.
enum StreamEnd {
    /// The client has disconnected.
    Disconnected,
    /// This node cannot serve the position. The last message gives the reason.
    Rejected(watch_end::Why),
    Failed(TxnError),
}

impl Watches {
    /// Creates the watch service for `node`.
    pub fn new(node: Node) -> Watches {
        Watches {
            node,
            tip: SharedTip::default(),
            pace: Arc::default(),
            reads: Arc::new(Semaphore::new(memory::READS_AT_ONCE)),
            positions: Arc::default(),
            clips: false,
        }
    }

    pub(crate) fn public_trees(&self) -> &PublicTrees {
        self.node.public_trees()
    }

    /// With `clips`, its watches see of a range delete only the part within their own range.
    pub(crate) fn clipping(&self, clips: bool) -> Watches {
        Watches {
            clips,
            ..self.clone()
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.positions.count()
    }

    /// The number of applied transactions that the slowest watcher has not passed.
    pub(crate) fn largest_lag(&self) -> u64 {
        let Some(oldest) = self.positions.oldest() else {
            return 0;
        };
        self.node.engine().applied().txn_id.0.saturating_sub(oldest)
    }

    /// Starts a watch. An unusable start position is reported within the stream.
    ///
    /// # Errors
    /// If the request is invalid, or if it starts at "now" and the linearizable read fails.
    pub async fn start(&self, request: WatchRequest) -> Result<WatchStream, TxnError> {
        self.start_within(&Account::default(), request).await
    }

    /// As [`Self::start`], within the memory of `account`.
    pub(crate) async fn start_within(
        &self,
        account: &Account,
        request: WatchRequest,
    ) -> Result<WatchStream, TxnError> {
        let (sender, receiver) = mpsc::channel(1);
        self.spawn(account, request, false, Outlet::Single(sender))
            .await?;
        Ok(ReceiverStream::new(receiver))
    }

    /// As [`Self::start`], with many transactions in one message.
    pub(crate) async fn start_batched(
        &self,
        account: &Account,
        request: WatchBatchesRequest,
    ) -> Result<ReceiverStream<Result<WatchBatchesResponse, Status>>, TxnError> {
        let (sender, receiver) = mpsc::channel(1);
        let watch = request.watch.unwrap_or_default();
        self.spawn(account, watch, request.previous, Outlet::Batched(sender))
            .await?;
        Ok(ReceiverStream::new(receiver))
    }

    async fn spawn(
        &self,
        account: &Account,
        request: WatchRequest,
        previous: bool,
        outlet: Outlet,
    ) -> Result<(), TxnError> {
        let filter = Filter {
            clips: self.clips,
            ..filter_of(&request, previous, self.public_trees())?
        };
        let start = match request.start {
            Some(Start::Now(_)) => {
                let (snapshot, _) = self.node.read(Consistency::Linearizable).await?;
                Start::After(WatchPosition {
                    txn_id: snapshot.txn_id().0,
                    ..WatchPosition::default()
                })
            }
            Some(start) => start,
            None => {
                return Err(TxnError::invalid(
                    reason::BAD_OPERATION,
                    "a watch needs a start: now, after or oldest",
                ));
            }
        };

        // Hold the tip before resolving the position, so that the tip sees every later commit.
        let engine = self.node.engine();
        let tip = self.tip.hold(engine).map_err(|error| {
            TxnError::not_committed(
                reason::OVERLOADED,
                format!("no thread can be started for watches: {error}"),
            )
        })?;
        let heartbeat = match request.heartbeat_ms {
            0 => HEARTBEAT,
            millis => Duration::from_millis(millis.into()).max(MIN_HEARTBEAT),
        };
        let watcher = Watcher {
            node: self.node.clone(),
            account: account.clone(),
            filter: Arc::new(filter),
            tip,
            pace: self.pace.clone(),
            reads: self.reads.clone(),
            passed: self.positions.register(),
            heartbeat,
            outlet,
        };
        tokio::spawn(watcher.run(start).in_current_span());
        Ok(())
    }
}

fn filter_of(
    request: &WatchRequest,
    previous: bool,
    public: &PublicTrees,
) -> Result<Filter, TxnError> {
    let name = request.tree.as_str();
    let is_all_trees = name.is_empty();
    let is_system_tree = request.include_system && name.starts_with('$');
    if !is_all_trees && !is_system_tree && !public.contains(name) {
        validate::check_tree(name).map_err(|(word, text)| TxnError::invalid(word, text))?;
    }
    let range = KeyRange::from_message(request.range.as_ref())
        .map_err(|(word, text)| TxnError::invalid(word, format!("the range to watch: {text}")))?;
    Ok(Filter {
        tree: (!is_all_trees).then(|| name.to_owned()),
        range,
        keys_only: request.keys_only,
        include_system: request.include_system,
        previous,
        clips: false,
        public: public.clone(),
    })
}

struct Watcher {
    node: Node,
    account: Account,
    filter: Arc<Filter>,
    tip: Arc<Tip>,
    pace: Arc<Pace>,
    /// The turns of lagging watchers to read the journal.
    reads: Arc<Semaphore>,
    passed: Passed,
    heartbeat: Duration,
    outlet: Outlet,
}

impl Watcher {
    async fn run(self, start: Start) {
        let Err(ended) = self.follow(start).await;
        let last = match ended {
            StreamEnd::Disconnected => return,
            StreamEnd::Rejected(mut why) => {
                if let watch_end::Why::NotHeld(not_held) = &mut why {
                    // Other members may still hold the position.
                    let this = self.node.engine().identity().raft_id.0;
                    let others = self.node.members().into_iter();
                    not_held.members = others.filter(|member| member.raft_id != this).collect();
                }
                Ok(Event::End(WatchEnd { why: Some(why) }))
            }
            StreamEnd::Failed(error) => Err(of_txn_error(&error)),
        };
        // The client may have disconnected by now.
        let _ = self.outlet.send(last).await;
    }

    async fn follow(&self, start: Start) -> Result<!, StreamEnd> {
        self.check_readable().await?;
        let last_applied = self.node.engine().applied().log_id.unwrap_or_default();
        let era = era_of(last_applied.term.0);
        let mut cursor = self
            .blocking(move |engine| resolve_start(engine, &start))
            .await??;
        let mut reached = self.tip.reached();
        let begin = WatchBegin {
            position: Some(WatchPosition {
                timeline: cursor.timeline().0,
                ..position(self.node.engine(), cursor.through())
            }),
            node: self.node.engine().identity().name,
            applied_txn: self.node.engine().applied().txn_id.0,
        };
        let mut last_sent = cursor.through().0;
        let mut turn_start = last_sent;
        self.send(Event::Begin(begin)).await?;

        let mut beat = Instant::now() + self.heartbeat;
        loop {
            self.passed.set(cursor.through().0);
            let (frames, memory) = self.next_turn(&mut cursor, &mut reached, beat).await?;
            check_era(&frames, era)?;
            let before = last_sent;
            match &self.outlet {
                Outlet::Single(_) => {
                    for frame in frames {
                        let new = cursor.take(&frame.changes).map_err(ended)?.len();
                        self.send_singly(&frame, new, &mut last_sent).await?;
                    }
                    self.end_turn(memory).await?;
                }
                Outlet::Batched(_) if frames.is_empty() => {}
                Outlet::Batched(sender) => {
                    // A full read means that the turn is not over: more frames are probably
                    // waiting.
                    let read_bytes: usize = frames.iter().map(|frame| frame.bytes()).sum();
                    let full = read_bytes >= READ_BYTES;
                    self.send_batches(sender, &mut cursor, frames, &mut last_sent)
                        .await?;
                    self.end_turn(memory).await?;
                    if !full {
                        let txns = cursor.through().0 - turn_start;
                        turn_start = cursor.through().0;
                        let pause = self.pace.after_turn(txns, last_sent != before);
                        self.tip.pause(pause).await;
                    }
                }
            }

            if last_sent != before {
                beat = Instant::now() + self.heartbeat;
            }
            if Instant::now() >= beat {
                self.check_readable().await?;
                last_sent = cursor.through().0;
                let progress = WatchProgress {
                    txn_id: last_sent,
                    read_point: Some(self.node.local_point()),
                };
                self.send(Event::Progress(progress)).await?;
                beat = Instant::now() + self.heartbeat;
            }
        }
    }

    /// Fails on a replica that must not show its data.
    async fn check_readable(&self) -> Result<(), StreamEnd> {
        if self.node.is_replica() {
            let read = Box::pin(self.node.read(Consistency::Local)).await;
            read.map_err(StreamEnd::Failed)?;
        }
        Ok(())
    }

    /// Like [`Self::next_frames`], once the client has taken the earlier messages, and with the
    /// memory for the new ones.
    async fn next_turn(
        &self,
        cursor: &mut FeedPosition,
        reached: &mut watch::Receiver<TipPosition>,
        beat: Instant,
    ) -> Result<(Vec<Arc<SharedFrame>>, Reservation), StreamEnd> {
        self.account.taken().await;
        let mut memory = Reservation::default();
        loop {
            let frames = self.next_frames(cursor, reached, beat).await?;
            let bytes = memory_of(&frames, cursor).min(self.account.largest_answer());
            if self.account.try_cover(&mut memory, bytes) {
                memory.shrink(bytes);
                return Ok((frames, memory));
            }
            // The size of frames is known only once they are read. They are read again, so that a
            // waiter holds nothing.
            drop(frames);
            drop(memory);
            memory = tokio::select! {
                memory = self.account.wait_for(bytes) => memory,
                () = self.outlet.closed() => return Err(StreamEnd::Disconnected),
            };
        }
    }

    /// Returns the memory of a turn once its last message is encoded. The account counts the
    /// encoded bytes by itself.
    async fn end_turn(&self, memory: Reservation) -> Result<(), StreamEnd> {
        if memory.is_empty() {
            Ok(())
        } else {
            self.outlet.emptied().await
        }
    }

    /// Returns the next frames from the tip or the journal. If there are none yet, waits for a
    /// commit or for `beat` and returns an empty list.
    async fn next_frames(
        &self,
        cursor: &mut FeedPosition,
        reached: &mut watch::Receiver<TipPosition>,
        beat: Instant,
    ) -> Result<Vec<Arc<SharedFrame>>, StreamEnd> {
        let ended = reached.borrow_and_update().ended.clone();
        if ended == Some(TipEnded::Closed) {
            return Err(stopping());
        }
        match self.tip.lookup(cursor.next(), READ_BYTES) {
            RingLookup::Frames(frames) => Ok(frames),
            RingLookup::Older => {
                let from = cursor.clone();
                let _reading = self.reads.clone().acquire_owned().await;
                let frames = self.blocking(move |engine| read(engine, &from)).await??;
                // Frames before the tip are always readable unless the journal is closed.
                if frames.is_empty() {
                    Err(stopping())
                } else {
                    Ok(frames)
                }
            }
            RingLookup::Pending => {
                if let Some(TipEnded::Failed(why)) = ended {
                    return Err(unreadable(&why));
                }
                tokio::select! {
                    // This cannot fail: the watcher keeps the tip, and so the sender, alive.
                    _ = reached.changed() => {}
                    () = tokio::time::sleep_until(beat) => {}
                    () = self.outlet.closed() => return Err(StreamEnd::Disconnected),
                }
                Ok(Vec::new())
            }
        }
    }

    /// Sends the matching changes of `frames` in as few messages as possible. Updates `last_sent`,
    /// the client's position.
    async fn send_batches(
        &self,
        sender: &BatchSender,
        cursor: &mut FeedPosition,
        frames: Vec<Arc<SharedFrame>>,
        last_sent: &mut u64,
    ) -> Result<(), StreamEnd> {
        let mut frames = frames.into_iter();
        while frames.len() > 0 {
            let mut list = WatchBatchList {
                follows: *last_sent,
                batches: Vec::new(),
            };
            let mut bytes = 0;
            let mut too_large = None;
            while bytes < tuned("watch.list_bytes", READ_BYTES)
                && let Some(frame) = frames.next()
            {
                let new = cursor.take(&frame.changes).map_err(ended)?.len();
                let batch = self
                    .convert(&frame, move |frame, filter| frame.batch(filter, new))
                    .await?;
                let Some(batch) = batch else {
                    continue;
                };
                if batch.bytes.len() > tuned("watch.batch_bytes", MAX_BATCH_BYTES) {
                    too_large = Some((frame, new));
                    break;
                }
                *last_sent = batch.last_txn;
                bytes += batch.bytes.len();
                list.batches.push(batch.bytes);
            }
            if !list.batches.is_empty() {
                send_content(sender, Ok(Content::List(list))).await?;
            }
            if let Some((frame, new)) = too_large {
                self.send_singly(&frame, new, last_sent).await?;
            }
        }
        Ok(())
    }

    /// Sends a message for each matching transaction in the last `new` changes of a frame. Updates
    /// `last_sent`.
    async fn send_singly(
        &self,
        frame: &Arc<SharedFrame>,
        new: usize,
        last_sent: &mut u64,
    ) -> Result<(), StreamEnd> {
        let follows = *last_sent;
        let messages = self.convert(frame, move |frame, filter| {
            filter.messages(&frame.changes, frame.changes.last(new), follows)
        });
        for transaction in messages.await? {
            *last_sent = transaction.txn_id;
            self.send(Event::Transaction(transaction)).await?;
        }
        Ok(())
    }

    async fn send(&self, event: Event) -> Result<(), StreamEnd> {
        self.outlet.send(Ok(event)).await
    }

    /// Runs `work` on this thread, or on a blocking thread if the frame is large.
    async fn convert<T: Send + 'static>(
        &self,
        frame: &Arc<SharedFrame>,
        work: impl FnOnce(&SharedFrame, &Arc<Filter>) -> T + Send + 'static,
    ) -> Result<T, StreamEnd> {
        if frame.bytes() <= INLINE_BYTES {
            return Ok(work(frame, &self.filter));
        }
        let frame = frame.clone();
        let filter = self.filter.clone();
        self.blocking(move |_| work(&frame, &filter)).await
    }

    /// Runs work that may wait for the disk on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Engine) -> T + Send + 'static,
    ) -> Result<T, StreamEnd> {
        let engine = self.node.engine().clone();
        let span = Span::current();
        tokio::task::spawn_blocking(move || span.in_scope(|| work(&engine)))
            .await
            .map_err(|_| {
                let what =
                    "the watch failed inside the node; see its log, and watch on another node";
                StreamEnd::Failed(TxnError::not_committed(reason::STORAGE, what))
            })
    }
}

/// Ends a watch before a promotion, because a client learns the timeline only when a watch begins.
fn check_era(frames: &[Arc<SharedFrame>], era: u64) -> Result<(), StreamEnd> {
    let last_term = frames
        .last()
        .map_or(0, |last| last.changes.frame().log_id().term.0);
    if era_of(last_term) <= era {
        return Ok(());
    }
    let text = "a stand-by was promoted; watch again from the last position";
    Err(StreamEnd::Failed(TxnError::not_committed(
        reason::LEADER_LOST,
        text,
    )))
}

fn stopping() -> StreamEnd {
    let text = "this node is shutting down; watch on another node, from the last position";
    StreamEnd::Failed(TxnError::not_committed(reason::STOPPING, text))
}

fn unreadable(why: &dyn std::fmt::Display) -> StreamEnd {
    let text = format!(
        "this node cannot read its journal: {why}; watch on another node, from the last position"
    );
    StreamEnd::Failed(TxnError::not_committed(reason::STORAGE, text))
}

fn position(engine: &Engine, txn_id: TxnId) -> WatchPosition {
    let database_id = engine.database_id().to_string();
    WatchPosition {
        database_id,
        timeline: engine.timeline().0,
        txn_id: txn_id.0,
    }
}

/// Resolves the start position in this node's journal.
fn resolve_start(engine: &Engine, start: &Start) -> Result<FeedPosition, StreamEnd> {
    let Start::After(after) = start else {
        return engine.feed_oldest().map_err(|error| of_feed(engine, error));
    };
    let timeline = engine.timeline();
    let same_database =
        after.database_id.is_empty() || after.database_id == engine.database_id().to_string();
    let same_timeline = after.timeline == 0 || after.timeline == timeline.0;
    let is_kept = || engine.has_kept(Timeline(after.timeline), TxnId(after.txn_id));
    if same_database && (same_timeline || is_kept()) {
        return engine
            .feed_after(TxnId(after.txn_id))
            .map_err(|error| of_feed(engine, error));
    }

    let forked = if same_database {
        engine.forked_from(Timeline(after.timeline))
    } else {
        Ok(None)
    };
    let forked = forked.map_err(|error| {
        StreamEnd::Failed(TxnError::not_committed(
            reason::STORAGE,
            format!("the timelines cannot be read: {error}"),
        ))
    })?;
    let other = WatchOtherTimeline {
        database_id: engine.database_id().to_string(),
        timeline: timeline.0,
        forked_at_txn: forked.map(|txn_id| txn_id.0),
        applied_txn: engine.applied().txn_id.0,
    };
    Err(StreamEnd::Rejected(watch_end::Why::OtherTimeline(other)))
}

/// Reads and decodes frames from the journal.
fn read(engine: &Engine, from: &FeedPosition) -> Result<Vec<Arc<SharedFrame>>, StreamEnd> {
    let frames = engine
        .committed_frames(from, tuned("watch.read_bytes", READ_BYTES))
        .map_err(|error| of_feed(engine, error))?;
    let decoded = frames
        .into_iter()
        .map(|frame| FrameChanges::decode(frame).map(SharedFrame::new));
    decoded.collect::<Result<_, _>>().map_err(|error| {
        warn!(%error, "a frame cannot be read as changes");
        unreadable(&error)
    })
}

fn of_feed(engine: &Engine, error: FeedError) -> StreamEnd {
    match error {
        FeedError::NotHeld { oldest, .. } => {
            let oldest = Some(position(engine, oldest));
            StreamEnd::Rejected(watch_end::Why::NotHeld(WatchNotHeld {
                oldest,
                members: Vec::new(),
            }))
        }
        // Seeding may have replaced the log. The client restarts from its position, which is then
        // validated again.
        other => ended(other),
    }
}

fn ended(error: FeedError) -> StreamEnd {
    let text = format!("{error}; watch again from the last position, here or on another node");
    StreamEnd::Failed(TxnError::not_committed(reason::STORAGE, text))
}
