//! The stream from the parent.

use std::sync::Arc;
use std::time::Duration;

use boot_time::Instant;
use calamus_proto::relay::v1::{
    Beacon, Down, Mark, Refusal, Roots, Survey, SurveyAnswer, Up, Welcome, Wish as FeedRequest,
    down, up,
};
use calamus_replication::types::frame_from_wire;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::LAG_LIMIT;
use super::catch_up::CatchUp;
use super::driver::Driver;
use super::freshness::Marks;
use super::intake::Trouble;
use crate::disk_work::blocking;
use crate::history::entries;
use crate::links::Links;
use crate::tree::{addresses, texts};

/// A parent that leaves this many messages unread is given up.
const WAITING_MESSAGES: usize = 256;
/// The slowest link on which a large message does not count as silence.
const LEAST_BYTES_PER_MS: u64 = 128;
const LONGEST_SURVEY: Duration = Duration::from_secs(10);

pub(super) struct ParentStream {
    down: Streaming<Down>,
    up: mpsc::Sender<Up>,
    /// The times in its reports count from here.
    opened_at: Instant,
    marks: Marks,
    /// How long the announced frames may take.
    coming: Duration,
    surveys: JoinSet<()>,
}

pub(super) enum Answer {
    Welcome(Welcome, Box<ParentStream>),
    Refusal(Refusal),
}

/// Asks a node to be the parent.
pub(super) async fn ask(
    links: &Links,
    address: &str,
    request: FeedRequest,
) -> Result<Answer, Status> {
    let (up, messages) = mpsc::channel(WAITING_MESSAGES);
    up.try_send(Up {
        kind: Some(up::Kind::Wish(request)),
    })
    .expect("the channel is new");
    let mut client = links.connect(address).await?;
    let mut down = client
        .follow(ReceiverStream::new(messages))
        .await?
        .into_inner();
    match down.message().await?.and_then(|message| message.kind) {
        Some(down::Kind::Welcome(welcome)) => {
            let stream = ParentStream {
                down,
                up,
                opened_at: Instant::now(),
                marks: Marks::default(),
                coming: Duration::ZERO,
                surveys: JoinSet::new(),
            };
            Ok(Answer::Welcome(welcome, Box::new(stream)))
        }
        Some(down::Kind::Refusal(refusal)) => Ok(Answer::Refusal(refusal)),
        _ => Err(Status::unavailable("it has ended the stream")),
    }
}

/// The parent's next message. Without a parent, this waits for ever.
pub(super) async fn next(parent: &mut Option<ParentStream>) -> Result<Down, Trouble> {
    let Some(parent) = parent else {
        std::future::pending::<!>().await;
    };
    match parent.down.message().await {
        Ok(Some(message)) => Ok(message),
        Ok(None) => Err(Trouble::Parent("it has ended the stream".to_owned())),
        Err(status) => Err(Trouble::Parent(status.message().to_owned())),
    }
}

impl Driver {
    /// Begins to follow a new parent.
    pub(super) fn adopt(&mut self, stream: ParentStream) -> Result<(), Trouble> {
        self.parent = Some(stream);
        self.catch_up = CatchUp::default();
        self.follower.progress.lock().parent_changes += 1;
        self.follower.questions.repeat();
        self.send_report()
    }

    fn stream(&mut self) -> &mut ParentStream {
        self.parent.as_mut().expect("it has sent a message")
    }

    pub(super) async fn hear_parent(
        &mut self,
        message: Result<Down, Trouble>,
    ) -> Result<(), Trouble> {
        self.note_parent_alive();
        match message?.kind {
            Some(down::Kind::Frames(frames)) => {
                self.stream().coming = Duration::ZERO;
                let checked: Result<_, _> =
                    frames.frames.into_iter().map(frame_from_wire).collect();
                let frames = checked
                    .map_err(|error| Trouble::Parent(format!("a frame is damaged: {error}")))?;
                self.intake.take(frames).await?;
            }
            Some(down::Kind::ComingBytes(bytes)) => {
                let bytes = bytes.min(calamus_proto::MAX_MESSAGE_BYTES as u64);
                self.stream().coming = Duration::from_millis(bytes / LEAST_BYTES_PER_MS);
            }
            Some(down::Kind::Beacon(beacon)) => Box::pin(self.hear_beacon(beacon)).await?,
            Some(down::Kind::Confirmation(answer)) => {
                if let Some(asked_at) = self.follower.questions.answer(answer)
                    && let Some(mark) = answer.mark
                {
                    self.note_mark(mark, asked_at);
                }
            }
            Some(down::Kind::Survey(survey)) => self.answer_survey(survey),
            Some(down::Kind::Welcome(_) | down::Kind::Refusal(_)) | None => {}
        }
        self.reach_marks().await?;
        // The time that this replica has spent on the message is no silence of the parent.
        self.note_parent_alive();
        Ok(())
    }

    fn note_parent_alive(&mut self) {
        let coming = self.stream().coming;
        self.overlay.hear_parent(self.now(), coming);
    }

    async fn hear_beacon(&mut self, beacon: Beacon) -> Result<(), Trouble> {
        if let Some(mark) = beacon.mark
            && let Some(current_at) = self.moment_of(&beacon)
        {
            self.note_mark(mark, current_at);
        }
        if let Some(roots) = beacon.roots {
            self.hear_roots(roots).await?;
            self.note_parent_alive();
        }
        let standing = beacon.standing.unwrap_or_default();
        let is_recent = self
            .follower
            .age_of_journal()
            .is_some_and(|age| age < LAG_LIMIT);
        if !standing.is_rooted {
            self.follower.show("cut off: its parent reaches no leader");
        } else if !is_recent && !self.is_refused {
            self.follower.show("catching up");
        }
        self.overlay.hear_beacon(standing.into(), self.now());
        self.beat().await
    }

    /// When the beacon's mark was current, by this replica's clock.
    fn moment_of(&mut self, beacon: &Beacon) -> Option<Instant> {
        let sent_at = self
            .stream()
            .opened_at
            .checked_add(Duration::from_micros(beacon.sent_micros))?;
        let offset = Duration::from_micros(beacon.offset_micros.unsigned_abs());
        let moment = if beacon.offset_micros < 0 {
            sent_at.checked_sub(offset)?
        } else {
            sent_at.checked_add(offset)?
        };
        // A moment in the future shows that one of the clocks has jumped, and proves nothing.
        (moment <= Instant::now()).then_some(moment)
    }

    fn note_mark(&mut self, mark: Mark, current_at: Instant) {
        assert!(
            current_at <= Instant::now(),
            "no proof makes the data newer than the present"
        );
        self.stream().marks.add(mark, current_at);
        self.intake.cluster_time = Some((mark.wall_micros, Instant::now()));
        self.follower.progress.lock().newest_txn = mark.txn_id;
        // The children hear of it with the next beat.
        self.follower.feeder.outlook.send_if_modified(|outlook| {
            if outlook
                .fresh
                .is_none_or(|(_, earlier)| earlier < current_at)
            {
                outlook.fresh = Some((mark, current_at));
            }
            false
        });
    }

    async fn reach_marks(&mut self) -> Result<(), Trouble> {
        let follower = self.follower.clone();
        let last = if follower.is_delayed() {
            follower.engine.log_state().last
        } else {
            *follower.applied.borrow()
        };
        let reached = self.stream().marks.reach(&follower.engine, entries(last));
        let Some(fresh_at) = reached.map_err(Trouble::Waiting)? else {
            return Ok(());
        };
        if !follower.memory.borrow().was_current {
            Box::pin(self.note_first_current()).await?;
        }
        let is_rooted = follower.feeder.outlook.borrow().standing.is_rooted;
        let mut progress = follower.progress.lock();
        progress.fresh_at = progress.fresh_at.max(Some(fresh_at));
        if is_rooted && fresh_at.elapsed() < LAG_LIMIT {
            "following".clone_into(&mut progress.state);
            self.is_refused = false;
        }
        Ok(())
    }

    pub(super) async fn note_first_current(&mut self) -> Result<(), Trouble> {
        // A restart resumes at the checkpoint, which must not be older than the users and rights.
        let engine = self.follower.engine.clone();
        blocking(move || engine.checkpoint()).await?;
        Ok(self
            .follower
            .remember(|memory| memory.was_current = true)
            .await?)
    }

    async fn hear_roots(&mut self, roots: Roots) -> Result<(), Trouble> {
        let mut listed = roots.standby_addresses.clone();
        listed.extend(roots.members.iter().map(|member| member.address.clone()));
        let known = addresses(&listed);
        self.follower.feeder.outlook.send_if_modified(|outlook| {
            outlook.roots = Arc::new(roots);
            false
        });
        if !known.is_empty() {
            self.follower
                .remember(|memory| memory.roots = texts(&known))
                .await?;
            self.overlay.set_roots(known);
        }
        Ok(())
    }

    fn answer_survey(&mut self, survey: Survey) {
        let follower = self.follower.clone();
        let stream = self.stream();
        let up = stream.up.clone();
        while stream.surveys.try_join_next().is_some() {}
        stream.surveys.spawn(async move {
            let within = Duration::from_millis(survey.within_ms.into()).min(LONGEST_SURVEY);
            let mut replicas = vec![follower.status()];
            replicas.extend(follower.feeder.survey(within).await);
            let kind = up::Kind::Survey(SurveyAnswer {
                number: survey.number,
                replicas,
            });
            let _ = up.try_send(Up { kind: Some(kind) });
        });
    }

    pub(super) fn send_report(&self) -> Result<(), Trouble> {
        let Some(parent) = &self.parent else {
            return Ok(());
        };
        let age = self.follower.age_of_journal();
        let lags = age.is_none_or(|age| age >= LAG_LIMIT);
        let mut report = self.follower.feeder.below();
        report.sent_micros = parent.opened_at.elapsed().as_micros() as u64;
        report.entries = entries(self.follower.engine.log_state().last);
        report.replicas = report.replicas.saturating_add(1);
        report.lagging = report.lagging.saturating_add(lags.into());
        report.oldest_micros = report
            .oldest_micros
            .max(age.unwrap_or_default().as_micros() as u64);
        self.send_up(up::Kind::Report(report))
    }

    pub(super) fn send_question(&self) -> Result<(), Trouble> {
        if self.parent.is_some()
            && let Some(number) = self.follower.questions.next()
        {
            self.send_up(up::Kind::Question(number))?;
        }
        Ok(())
    }

    fn send_up(&self, kind: up::Kind) -> Result<(), Trouble> {
        let Some(parent) = &self.parent else {
            return Ok(());
        };
        let sent = parent.up.try_send(Up { kind: Some(kind) });
        sent.map_err(|_| Trouble::Parent("it reads no messages".to_owned()))
    }
}
