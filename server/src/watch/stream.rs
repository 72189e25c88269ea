//! The task of one watcher: it catches up from the journal, then follows the tip.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::TxnId;
use calamus_engine::replica::feed::{FeedError, FeedPlace, FrameChanges};
use calamus_engine::replica::{Engine, Timeline};
use calamus_proto::v1::watch_request::Start;
use calamus_proto::v1::watch_response::Event;
use calamus_proto::v1::{
    Consistency, WatchBegin, WatchEnd, WatchNotHeld, WatchOtherTimeline, WatchPosition, WatchProgress, WatchRequest,
    WatchResponse, watch_end,
};
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::execute::range::KeyRange;
use calamus_replication::leader::execute::validate;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tracing::warn;

use super::READ_BYTES;
use super::filter::Filter;
use super::tip::{RingLookup, SharedTip, Tip, TipEnded, TipPosition};
use crate::services::status::of_txn_error;

/// The default interval between progress messages on an idle stream.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// The shortest interval that a client can request.
const MIN_HEARTBEAT: Duration = Duration::from_millis(50);
/// Frames up to this size are converted to messages on the worker thread; larger frames on a blocking thread.
const INLINE_BYTES: usize = 256 << 10;

/// The response stream of a watch.
pub type WatchStream = ReceiverStream<Result<WatchResponse, Status>>;

/// The watches of a node.
#[derive(Clone)]
pub struct Watches {
    node: Node,
    tip: SharedTip,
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
        Watches { node, tip: SharedTip::default() }
    }

    /// Starts a watch. An unusable start position is reported within the stream.
    ///
    /// # Errors
    /// If the request is invalid, or if it starts at "now" and the linearizable read fails.
    pub async fn start(&self, request: WatchRequest) -> Result<WatchStream, TxnError> {
        let filter = filter_of(&request)?;
        let start = match request.start {
            Some(Start::Now(_)) => {
                let (snapshot, _) = self.node.read(Consistency::Linearizable).await?;
                Start::After(WatchPosition { txn_id: snapshot.txn_id().0, ..WatchPosition::default() })
            }
            Some(start) => start,
            None => {
                return Err(TxnError::invalid(reason::BAD_OPERATION, "a watch needs a start: now, after or oldest"));
            }
        };
        // Hold the tip before resolving the position, so that the tip sees every later commit.
        let engine = self.node.engine();
        let tip = self.tip.hold(engine).map_err(|error| {
            TxnError::not_committed(reason::OVERLOADED, format!("no thread can be started for watches: {error}"))
        })?;
        let heartbeat = match request.heartbeat_ms {
            0 => HEARTBEAT,
            millis => Duration::from_millis(millis.into()).max(MIN_HEARTBEAT),
        };
        let (sender, receiver) = mpsc::channel(1);
        let watcher = Watcher { node: self.node.clone(), filter: Arc::new(filter), tip, heartbeat, sender };
        tokio::spawn(watcher.run(start));
        Ok(ReceiverStream::new(receiver))
    }
}

fn filter_of(request: &WatchRequest) -> Result<Filter, TxnError> {
    let tree = Some(request.tree.clone()).filter(|tree| !tree.is_empty());
    if let Some(name) = tree.as_deref().filter(|name| !(request.include_system && name.starts_with('$'))) {
        validate::check_tree(name).map_err(|(word, text)| TxnError::invalid(word, text))?;
    }
    let range = KeyRange::from_message(request.range.as_ref())
        .map_err(|(word, text)| TxnError::invalid(word, format!("the range to watch: {text}")))?;
    Ok(Filter { tree, range, keys_only: request.keys_only, include_system: request.include_system })
}

struct Watcher {
    node: Node,
    filter: Arc<Filter>,
    tip: Arc<Tip>,
    heartbeat: Duration,
    sender: mpsc::Sender<Result<WatchResponse, Status>>,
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
                    not_held.members =
                        self.node.members().into_iter().filter(|member| member.raft_id != this).collect();
                }
                Ok(message(Event::End(WatchEnd { why: Some(why) })))
            }
            StreamEnd::Failed(error) => Err(of_txn_error(&error)),
        };
        // The client may have disconnected by now.
        let _ = self.sender.send(last).await;
    }

    async fn follow(&self, start: Start) -> Result<Infallible, StreamEnd> {
        let mut place = self.blocking(move |engine| resolve_start(engine, &start)).await??;
        let mut reached = self.tip.reached();
        let begin = WatchBegin {
            position: Some(position(self.node.engine(), place.through())),
            node: self.node.engine().identity().name,
            applied_txn: self.node.engine().applied().txn_id.0,
        };
        let mut last_sent = place.through().0;
        self.send(Event::Begin(begin)).await?;
        let mut beat = Instant::now() + self.heartbeat;
        loop {
            for frame in self.next_frames(&mut place, &mut reached, beat).await? {
                if self.send_frame(&mut place, frame, &mut last_sent).await? {
                    beat = Instant::now() + self.heartbeat;
                }
            }
            if Instant::now() >= beat {
                last_sent = place.through().0;
                let progress = WatchProgress { txn_id: last_sent, read_point: Some(self.node.local_point()) };
                self.send(Event::Progress(progress)).await?;
                beat = Instant::now() + self.heartbeat;
            }
        }
    }

    /// Returns the next frames from the tip or the journal. If there are none yet, waits for a commit or for `beat` and
    /// returns an empty list.
    async fn next_frames(
        &self,
        place: &mut FeedPlace,
        reached: &mut watch::Receiver<TipPosition>,
        beat: Instant,
    ) -> Result<Vec<Arc<FrameChanges>>, StreamEnd> {
        let ended = reached.borrow_and_update().ended.clone();
        if ended == Some(TipEnded::Closed) {
            return Err(stopping());
        }
        match self.tip.lookup(place.next(), READ_BYTES) {
            RingLookup::Frames(frames) => Ok(frames),
            RingLookup::Older => {
                let from = place.clone();
                let frames = self.blocking(move |engine| read(engine, &from)).await??;
                // Frames before the tip are always readable unless the journal is closed.
                if frames.is_empty() { Err(stopping()) } else { Ok(frames) }
            }
            RingLookup::Pending => {
                if let Some(TipEnded::Failed(why)) = ended {
                    return Err(unreadable(&why));
                }
                tokio::select! {
                    // This cannot fail: the watcher keeps the tip, and so the sender, alive.
                    _ = reached.changed() => {}
                    () = tokio::time::sleep_until(beat) => {}
                    () = self.sender.closed() => return Err(StreamEnd::Disconnected),
                }
                Ok(Vec::new())
            }
        }
    }

    /// Sends the matching changes of a frame, and returns whether there were any. Updates `last_sent`, the client's
    /// position.
    async fn send_frame(
        &self,
        place: &mut FeedPlace,
        frame: Arc<FrameChanges>,
        last_sent: &mut u64,
    ) -> Result<bool, StreamEnd> {
        let new = place.take(&frame).map_err(ended)?.len();
        if new == 0 {
            return Ok(false);
        }
        let (filter, follows) = (self.filter.clone(), *last_sent);
        let bytes = frame.frame().frame_bytes();
        let make = move || filter.messages(&frame, frame.last(new), follows);
        let messages = if bytes <= INLINE_BYTES { make() } else { self.blocking(move |_| make()).await? };
        let any = !messages.is_empty();
        for transaction in messages {
            *last_sent = transaction.txn_id;
            self.send(Event::Transaction(transaction)).await?;
        }
        Ok(any)
    }

    async fn send(&self, event: Event) -> Result<(), StreamEnd> {
        self.sender.send(Ok(message(event))).await.map_err(|_| StreamEnd::Disconnected)
    }

    /// Runs work that may wait for the disk on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Engine) -> T + Send + 'static,
    ) -> Result<T, StreamEnd> {
        let engine = self.node.engine().clone();
        tokio::task::spawn_blocking(move || work(&engine)).await.map_err(|_| {
            let what = "the watch failed inside the node; see its log, and watch on another node";
            StreamEnd::Failed(TxnError::not_committed(reason::STORAGE, what))
        })
    }
}

fn stopping() -> StreamEnd {
    let text = "this node is shutting down; watch on another node, from the last position";
    StreamEnd::Failed(TxnError::not_committed(reason::STOPPING, text))
}

fn unreadable(why: &dyn std::fmt::Display) -> StreamEnd {
    let text = format!("this node cannot read its journal: {why}; watch on another node, from the last position");
    StreamEnd::Failed(TxnError::not_committed(reason::STORAGE, text))
}

fn message(event: Event) -> WatchResponse {
    WatchResponse { event: Some(event) }
}

fn position(engine: &Engine, txn_id: TxnId) -> WatchPosition {
    let database_id = engine.database_id().to_string();
    WatchPosition { database_id, timeline: engine.timeline().0, txn_id: txn_id.0 }
}

/// Resolves the start position in this node's journal.
fn resolve_start(engine: &Engine, start: &Start) -> Result<FeedPlace, StreamEnd> {
    let Start::After(after) = start else { return engine.feed_oldest().map_err(|error| of_feed(engine, error)) };
    let timeline = engine.timeline();
    let same_database = after.database_id.is_empty() || after.database_id == engine.database_id().to_string();
    if same_database && (after.timeline == 0 || after.timeline == timeline.0) {
        return engine.feed_after(TxnId(after.txn_id)).map_err(|error| of_feed(engine, error));
    }
    let forked = if same_database { engine.forked_from(Timeline(after.timeline)) } else { Ok(None) };
    let forked = forked.map_err(|error| {
        StreamEnd::Failed(TxnError::not_committed(reason::STORAGE, format!("the timelines cannot be read: {error}")))
    })?;
    Err(StreamEnd::Rejected(watch_end::Why::OtherTimeline(WatchOtherTimeline {
        database_id: engine.database_id().to_string(),
        timeline: timeline.0,
        forked_at_txn: forked.map(|txn_id| txn_id.0),
        applied_txn: engine.applied().txn_id.0,
    })))
}

/// Reads and decodes frames from the journal.
fn read(engine: &Engine, from: &FeedPlace) -> Result<Vec<Arc<FrameChanges>>, StreamEnd> {
    let frames = engine.committed_frames(from, READ_BYTES).map_err(|error| of_feed(engine, error))?;
    let decoded = frames.into_iter().map(|frame| FrameChanges::decode(frame).map(Arc::new));
    decoded.collect::<Result<_, _>>().map_err(|error| {
        warn!(%error, "a frame cannot be read as changes");
        unreadable(&error)
    })
}

fn of_feed(engine: &Engine, error: FeedError) -> StreamEnd {
    match error {
        FeedError::NotHeld { oldest, .. } => {
            let oldest = Some(position(engine, oldest));
            StreamEnd::Rejected(watch_end::Why::NotHeld(WatchNotHeld { oldest, members: Vec::new() }))
        }
        // Seeding may have replaced the log. The client restarts from its position, which is then validated again.
        other => ended(other),
    }
}

fn ended(error: FeedError) -> StreamEnd {
    let text = format!("{error}; watch again from the last position, here or on another node");
    StreamEnd::Failed(TxnError::not_committed(reason::STORAGE, text))
}
