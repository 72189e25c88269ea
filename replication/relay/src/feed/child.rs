//! The stream to one child.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use boot_time::Instant;
use calamus_disk::clock::slew_margin;
use calamus_engine::replica::Frame;
use calamus_proto::raft::v1::SeedFrames;
use calamus_proto::relay::v1::{
    Beacon, Confirmation, Down, Report, Roots, Survey, Up, Welcome, Wish as FeedRequest, down, up,
};
use calamus_proto::v1::ReplicaStatus;
use calamus_proto::v1::replica_status::Kind;
use calamus_replication::types::frame_to_wire;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::ChildSlot;
use crate::disk_work::read_frames;
use crate::history::entries;
use crate::tree::{ChildKind, Standing};

/// A child that sends no report for this long loses its slot.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);
/// A larger message is announced, so that a slow link does not look like a silent parent.
const LARGE_BYTES: usize = 64 << 10;

pub(crate) type Outlet = mpsc::Sender<Result<Down, Status>>;
type Ended = Result<!, Status>;

pub(crate) struct Child {
    pub request: FeedRequest,
    pub kind: ChildKind,
    /// Whether this stand-by has been in the registry since it came.
    pub was_recorded: AtomicBool,
    /// Whether the registry has had this stream's address while the stand-by was not fenced.
    pub was_listed_unfenced: AtomicBool,
    outlet: Outlet,
    /// The last report, and when it arrived.
    report: Mutex<(Report, Instant)>,
    surveys: Mutex<BTreeMap<u64, oneshot::Sender<Vec<ReplicaStatus>>>>,
}

impl Child {
    pub(super) fn new(request: FeedRequest, outlet: Outlet) -> Child {
        let kind = match request {
            FeedRequest {
                is_standby: true, ..
            } => ChildKind::Standby,
            FeedRequest { feeds: true, .. } => ChildKind::Branch,
            _ => ChildKind::Leaf,
        };
        Child {
            request,
            kind,
            was_recorded: AtomicBool::new(false),
            was_listed_unfenced: AtomicBool::new(false),
            outlet,
            report: Mutex::new((Report::default(), Instant::now())),
            surveys: Mutex::default(),
        }
    }

    pub(super) fn note_report(&self, report: Report) {
        *self.report.lock() = (report, Instant::now());
    }

    pub fn last_report(&self) -> Report {
        self.report.lock().0
    }

    /// The status of its subtree, or a line that says that it is silent.
    pub(super) async fn survey(
        &self,
        number: u64,
        within: Duration,
        parent: &Standing,
    ) -> Vec<ReplicaStatus> {
        let (sender, answer) = oneshot::channel();
        {
            let mut surveys = self.surveys.lock();
            surveys.retain(|_, waiting| !waiting.is_closed());
            surveys.insert(number, sender);
        }
        let ask = async {
            let within_ms = within.as_millis() as u32;
            self.send(down::Kind::Survey(Survey { number, within_ms }))
                .await
                .ok()?;
            answer.await.ok()
        };
        if let Ok(Some(subtree)) = timeout(within, ask).await {
            return subtree;
        }
        let mut silent = ReplicaStatus::default();
        silent.name = self.request.name.clone();
        silent.address = self.request.address.clone();
        if self.request.is_standby {
            silent.set_kind(Kind::Standby);
        }
        silent.parent = parent
            .path
            .last()
            .map(ToString::to_string)
            .unwrap_or_default();
        silent.depth = parent.path.len() as u32;
        silent.state = "does not answer".to_owned();
        vec![silent]
    }

    async fn send(&self, kind: down::Kind) -> Result<(), Status> {
        let sent = self.outlet.send(Ok(Down { kind: Some(kind) })).await;
        sent.map_err(|_| gone())
    }
}

fn gone() -> Status {
    Status::unavailable("the stream has ended")
}

async fn next_message(messages: &mut Streaming<Up>) -> Result<Option<up::Kind>, Status> {
    let Ok(message) = timeout(SILENCE_LIMIT, messages.message()).await else {
        return Err(Status::deadline_exceeded("this replica has sent no report"));
    };
    Ok(message?.ok_or_else(gone)?.kind)
}

impl ChildSlot {
    /// Feeds the child until either side ends the stream.
    pub async fn feed(self, messages: Streaming<Up>) {
        let Err(status) = self.run(messages).await;
        tracing::debug!(
            replica = self.child.request.name,
            why = status.message(),
            "a replica has left"
        );
        // A frozen child takes no message. Its stream then just ends.
        let _ = self.child.outlet.try_send(Err(status));
    }

    async fn run(&self, mut messages: Streaming<Up>) -> Ended {
        let welcome = Welcome {
            standing: Some((&self.feeder.standing()).into()),
            referrals: self.feeder.branches(),
        };
        self.child.send(down::Kind::Welcome(welcome)).await?;
        // The child may have asked several nodes. It reports only to the one that it takes.
        let Some(up::Kind::Report(first)) = next_message(&mut messages).await? else {
            return Err(Status::invalid_argument("a report must follow the welcome"));
        };
        self.child.note_report(first);

        let (asked, questions) = watch::channel(0);
        tokio::select! {
            biased;
            ended = self.send_beacons() => ended,
            ended = self.listen(messages, asked) => ended,
            ended = self.answer(questions) => ended,
            ended = self.send_frames(first.entries) => ended,
        }
    }

    async fn listen(&self, mut messages: Streaming<Up>, asked: watch::Sender<u64>) -> Ended {
        loop {
            match next_message(&mut messages).await? {
                Some(up::Kind::Report(report)) => self.child.note_report(report),
                Some(up::Kind::Question(number)) => {
                    asked.send_replace(number);
                }
                Some(up::Kind::Survey(answer)) => {
                    if let Some(waiting) = self.child.surveys.lock().remove(&answer.number) {
                        let _ = waiting.send(answer.replicas);
                    }
                }
                Some(up::Kind::Wish(_)) | None => {}
            }
        }
    }

    /// Each answer comes from a round that has begun after its question arrived.
    async fn answer(&self, mut questions: watch::Receiver<u64>) -> Ended {
        let mut mark = None;
        loop {
            questions.changed().await.map_err(|_| gone())?;
            let question = *questions.borrow_and_update();
            if mark.is_none() || !self.feeder.fail_points.is_set("relay.reused_answer") {
                mark = (self.feeder.confirm)().await;
            }
            self.child
                .send(down::Kind::Confirmation(Confirmation { question, mark }))
                .await?;
        }
    }

    async fn send_frames(&self, mut next: u64) -> Ended {
        let engine = &self.feeder.engine;
        let mut applied = self.feeder.applied.clone();
        loop {
            let mut until = entries(*applied.borrow_and_update());
            if self.feeder.fail_points.is_set("relay.ships_before_commit") {
                while entries(engine.log_state().last) <= next {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                until = entries(engine.log_state().last);
            }
            if until <= next {
                applied.changed().await.map_err(|_| gone())?;
                continue;
            }
            // This follows the choice of `until`, so nothing after a revocation is sent.
            self.check_allowed()?;
            let frames = match read_frames(engine, next, until).await {
                Ok(frames) => frames,
                Err(_) if next < entries(engine.log_state().last_purged) => Vec::new(),
                Err(error) => return Err(Status::unavailable(error.to_string())),
            };
            if frames.is_empty() {
                return Err(Status::out_of_range(
                    "it has purged this replica's next frame",
                ));
            }
            next += frames.len() as u64;
            assert_eq!(
                entries(frames.last().map(Frame::log_id)),
                next,
                "a child gets each frame once, without a gap"
            );
            self.send_together(&frames).await?;
        }
    }

    fn check_allowed(&self) -> Result<(), Status> {
        self.feeder
            .check_allowed(&self.child.request.name, self.must_be_chosen)
            .map_err(Status::permission_denied)
    }

    async fn send_together(&self, frames: &[Frame]) -> Result<(), Status> {
        let bytes: usize = frames.iter().map(Frame::frame_bytes).sum();
        self.feeder
            .sent_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
        if bytes > LARGE_BYTES {
            self.child
                .send(down::Kind::ComingBytes(bytes as u64))
                .await?;
        }
        let frames = frames.iter().map(frame_to_wire).collect();
        self.child
            .send(down::Kind::Frames(SeedFrames { frames }))
            .await
    }

    async fn send_beacons(&self) -> Ended {
        let mut outlooks = self.feeder.outlook.subscribe();
        let mut sent_roots = Arc::<Roots>::default();
        loop {
            self.check_allowed()?;
            let outlook = outlooks.borrow_and_update().clone();
            let mut beacon = Beacon {
                standing: Some((&self.feeder.standing()).into()),
                ..Beacon::default()
            };
            if outlook.roots != sent_roots {
                beacon.roots = Some(Roots::clone(&outlook.roots));
                sent_roots = outlook.roots;
            }
            if let Some((mark, fresh_at)) = outlook.fresh {
                let (report, arrived) = *self.child.report.lock();
                beacon.mark = Some(mark);
                beacon.sent_micros = report.sent_micros;
                beacon.offset_micros = offset_micros(arrived, fresh_at);
            }
            self.child.send(down::Kind::Beacon(beacon)).await?;
            outlooks.changed().await.map_err(|_| gone())?;
        }
    }
}

/// A lower bound of `to - from`, as the child's clock would measure it.
pub(super) fn offset_micros(from: Instant, to: Instant) -> i64 {
    let later = to.saturating_duration_since(from);
    let earlier = from.saturating_duration_since(to);
    let margin = slew_margin(later + earlier);
    later.as_micros() as i64 - (earlier + margin).as_micros() as i64 - 1
}
