//! Sends the responses of one watch stream, at its client's pace.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use calamus_engine::limits::tuned;
use calamus_memory::{Account, FREE_BYTES, OwnBody, Piece, Reservation, Shortage, message_header};
use calamus_proto::etcd::etcdserverpb::WatchResponse;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use super::batch::{Batch, Fragment, reserve_cache};
use super::mailbox::{MAIL_LIFE, Mailbox};
use crate::figures::Counted;
use crate::front::Etcd;
use crate::services::status_of_shortage;
use crate::store::memory_of;

/// The most bytes that wait for the transport. That is all that a stalled client holds.
const WINDOW_BYTES: usize = 64 << 10;
const PIECE_BYTES: usize = WINDOW_BYTES / 2;
/// What a piece takes of the window at least.
const LEAST_PIECE_BYTES: usize = 128;
/// A cache is dropped if the client holds it up for longer.
const CACHE_LIFE: Duration = Duration::from_millis(250);

fn window_bytes() -> usize {
    tuned("etcd.window_bytes", WINDOW_BYTES)
}

/// Where the responses go.
#[derive(Clone)]
pub(super) enum Way {
    /// For this crate's own use, and for a host without a budget.
    Whole(mpsc::Sender<Result<WatchResponse, Status>>),
    /// Each piece holds a part of the window, which bounds the channel.
    Paced {
        pieces: mpsc::UnboundedSender<Result<Piece, Status>>,
        window: Arc<Semaphore>,
    },
}

impl Way {
    pub fn paced() -> (Way, OwnBody) {
        let (pieces, receiver) = mpsc::unbounded_channel();
        let way = Way::Paced {
            pieces,
            window: Arc::new(Semaphore::new(window_bytes())),
        };
        (
            way,
            OwnBody::of_pieces(UnboundedReceiverStream::new(receiver)),
        )
    }

    pub async fn closed(&self) {
        match self {
            Way::Whole(responses) => responses.closed().await,
            Way::Paced { pieces, .. } => pieces.closed().await,
        }
    }

    /// Ends the stream. If a response is incomplete, the client drops it, and resumes after the one
    /// before.
    pub async fn fail(&self, status: Status) {
        match self {
            Way::Whole(responses) => drop(responses.send(Err(status)).await),
            Way::Paced { pieces, .. } => drop(pieces.send(Err(status))),
        }
    }
}

pub(super) struct Outlet {
    pub etcd: Etcd,
    pub account: Account,
    pub way: Way,
    pub mailbox: Arc<Mailbox>,
}

/// A batch while it is sent.
struct Sending {
    batch: Batch,
    cache_expires: Instant,
    /// The client has let a cache expire, so further ones are small.
    is_slow: bool,
}

impl Outlet {
    pub fn new(etcd: &Etcd, account: Account, way: Way) -> Outlet {
        Outlet {
            etcd: etcd.clone(),
            account,
            way,
            mailbox: Arc::default(),
        }
    }

    /// Sends a response without events.
    pub async fn send(&self, response: WatchResponse) -> Result<(), Status> {
        match &self.way {
            Way::Whole(responses) => responses.send(Ok(response)).await.map_err(|_| gone()),
            Way::Paced { pieces, window } => {
                self.etcd.proposals().add(Counted::WatchResponses, 1);
                let piece = begin_message(&response, 0)?;
                let permit = self.wait_for_window(window, piece.len(), None).await;
                pieces
                    .send(Ok(Piece::new(piece, permit)))
                    .map_err(|_| gone())
            }
        }
    }

    /// Sends the events of a batch. Each of its responses is `head` with some of them.
    pub async fn send_batch(
        &self,
        mut head: WatchResponse,
        mut batch: Batch,
    ) -> Result<(), Status> {
        let unsent = &self.mailbox.unsent;
        unsent.fetch_add(batch.events(), Relaxed);
        let fragments = std::mem::take(&mut batch.fragments);
        let last = batch.last;
        let mut sending = Sending {
            batch,
            cache_expires: Instant::now() + CACHE_LIFE,
            is_slow: false,
        };
        head.fragment = true;
        for fragment in fragments {
            self.send_fragment(&head, fragment, &mut sending).await?;
            unsent.fetch_sub(fragment.events, Relaxed);
        }
        head.fragment = false;
        self.send_fragment(&head, last, &mut sending).await?;
        unsent.fetch_sub(last.events, Relaxed);
        debug_assert!(
            sending.batch.is_sent(),
            "a batch that is read again has the same events"
        );
        Ok(())
    }

    async fn send_fragment(
        &self,
        head: &WatchResponse,
        fragment: Fragment,
        sending: &mut Sending,
    ) -> Result<(), Status> {
        self.etcd.proposals().add(Counted::Events, fragment.events);
        let (pieces, window) = match &self.way {
            Way::Paced { pieces, window } => (pieces, window),
            Way::Whole(responses) => {
                let mut response = head.clone();
                while response.events.len() < fragment.events {
                    match sending.batch.pop() {
                        Some(event) => response.events.push(event),
                        None => Box::pin(self.refill(sending)).await?,
                    }
                }
                return responses.send(Ok(response)).await.map_err(|_| gone());
            }
        };
        if self.account.is_translated() {
            Box::pin(self.reserve_translation(fragment, sending)).await?;
        }
        self.etcd.proposals().add(Counted::WatchResponses, 1);
        let mut piece = begin_message(head, fragment.encoded_bytes)?;
        let mut left_bytes = piece.len() + fragment.encoded_bytes;
        while left_bytes > 0 {
            let length = left_bytes.min(window_bytes() / 2);
            let permit = self.wait_for_window(window, length, Some(sending)).await;
            piece.reserve_exact(length - piece.len());
            sending.batch.fill(&mut piece, length);
            while piece.len() < length {
                Box::pin(self.refill(sending)).await?;
                sending.batch.fill(&mut piece, length);
            }
            left_bytes -= length;
            let full = Piece::new(std::mem::take(&mut piece), permit);
            pieces.send(Ok(full)).map_err(|_| gone())?;
        }
        Ok(())
    }

    /// Waits until the window has space for a piece.
    async fn wait_for_window(
        &self,
        window: &Arc<Semaphore>,
        bytes: usize,
        sending: Option<&mut Sending>,
    ) -> OwnedSemaphorePermit {
        let permits = bytes.clamp(LEAST_PIECE_BYTES, window_bytes()) as u32;
        if let Ok(permit) = window.clone().try_acquire_many_owned(permits) {
            return permit;
        }
        let acquired =
            Box::pin(self.wait_lightly(window.clone().acquire_many_owned(permits), sending));
        acquired.await.expect("the semaphore is never closed")
    }

    /// Awaits `future`, and meanwhile gives up the changes that can be read again.
    async fn wait_lightly<T>(
        &self,
        future: impl Future<Output = T>,
        sending: Option<&mut Sending>,
    ) -> T {
        let mut future = std::pin::pin!(future);
        if let Some(sending) = sending {
            if let Ok(done) = timeout_at(sending.cache_expires, &mut future).await {
                return done;
            }
            sending.is_slow = true;
            sending.batch.drop_cache();
        }
        loop {
            if let Ok(done) = timeout_at(Instant::now() + MAIL_LIFE, &mut future).await {
                return done;
            }
            let now = std::time::Instant::now();
            self.etcd.hub().set_aside_stale(&self.mailbox, now);
        }
    }

    /// The JSON gateway holds a response whole, in several forms.
    async fn reserve_translation(
        &self,
        fragment: Fragment,
        sending: &mut Sending,
    ) -> Result<(), Status> {
        let bytes = memory_of(2 * fragment.events, fragment.encoded_bytes);
        let turn = async {
            self.account.taken().await;
            loop {
                match self.account.reserve(bytes).await {
                    Err(Shortage::Busy) => {}
                    reserved => return reserved,
                }
            }
        };
        let memory = self
            .wait_lightly(turn, Some(sending))
            .await
            .map_err(|shortage| status_of_shortage(shortage, true))?;
        self.account.queue(memory, || fragment.encoded_bytes);
        Ok(())
    }

    /// Reads the next changes of a batch from the log.
    async fn refill(&self, sending: &mut Sending) -> Result<(), Status> {
        sending.batch.drop_cache();
        let mut memory = Reservation::default();
        let mut limit_bytes = if sending.is_slow {
            FREE_BYTES
        } else {
            reserve_cache(&self.account, &mut memory)
        };
        loop {
            let snapshot = self.etcd.load_applied().await?;
            if snapshot.is_being_replaced() {
                return Err(compacted());
            }
            let reader = sending.batch.reader(limit_bytes);
            let cache = self.etcd.read(snapshot, reader).await?;
            let cache = cache.ok_or_else(compacted)?;
            if !cache.is_empty() {
                sending.batch.set_cache(cache, memory);
                sending.cache_expires = Instant::now() + CACHE_LIFE;
                return Ok(());
            }
            limit_bytes = cache.missing_bytes.ok_or_else(compacted)?;
            drop(memory);
            memory = if self.account.is_translated() {
                Reservation::default()
            } else {
                self.wait_lightly(self.account.wait_for(limit_bytes), None)
                    .await
            };
        }
    }
}

/// The start of a message: its header, and all fields but `event_bytes` of events.
fn begin_message(head: &WatchResponse, event_bytes: usize) -> Result<Vec<u8>, Status> {
    let length = head.encoded_len() + event_bytes;
    let too_large = || {
        Status::resource_exhausted("the events of one revision exceed 4 GiB; watch with fragments")
    };
    let header = message_header(length).ok_or_else(too_large)?;
    let mut piece = Vec::with_capacity(PIECE_BYTES.min(header.len() + length));
    piece.extend_from_slice(&header);
    head.encode(&mut piece).expect("a vector grows");
    Ok(piece)
}

fn gone() -> Status {
    Status::cancelled("the client has gone")
}

/// etcd's client resumes after this error, and then learns of the compaction in the usual way.
fn compacted() -> Status {
    Status::unavailable(
        "the events of a response were compacted while its client did not read; watch again",
    )
}
