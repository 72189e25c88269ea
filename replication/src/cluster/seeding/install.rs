//! Carries out a leader's instruction to seed this node.
//!
//! One instruction runs at a time, for as long as its leader stays connected and is not outvoted.
//! Received data is kept for the next instruction. Verification and installation cannot be
//! interrupted, so another leader gets `UNAVAILABLE` meanwhile and backs off. Until the generation
//! is passed to the core, the live data is untouched. After that, the core completes the switch on
//! its own.
//!
//! Sources are tried in order. If one fails after making progress, the next pass starts from the
//! first source again. This terminates because every such pass adds data. If all sources report
//! that they cannot resume, the data is dropped and the seeding restarts, at most once per
//! instruction. An unresponsive source postpones that restart for a few instructions.
//!
//! A disk may hold the database only once. The seeding then never fits, so the node stops its
//! consensus with [`NO_SPACE_FOR_TWO_COPIES`]. It cannot remove its files itself: its votes and
//! acknowledgements rely on them.
//!
//! The leader receives progress reports during both the transfer and the verification, and times
//! out without them.

#[cfg(test)]
mod install_test;

use std::ops::ControlFlow;
use std::sync::Arc;

use calamus_disk::ids::{LogId, RaftId};
use calamus_engine::replica::Engine;
use calamus_engine::replica::seed::{SeedChunk, SeedResume};
use calamus_proto::raft::v1 as wire;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::type_config::alias::SnapshotOf;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::archive::SeedArchive;
use super::filling::{Filling, SeedMonitor};
use super::order::{Origin, SeedFrom, origins};
use super::patience::Patience;
use super::state::{Running, Seeding};
use super::{NO_SPACE_FOR_TWO_COPIES, SeedingError};
use crate::consensus::StopCause;
use crate::raft::core::Core;
use crate::raft::state_machine::{Seeded, Ticket};
use crate::types::{self, RaftVote, TypeConfig};

/// The number of received bytes between two progress reports.
const REPORT_BYTES: u64 = 8 << 20;
/// The minimum number of reports per stall limit while there is progress, so that the leader does
/// not time out.
const REPORTS: u32 = 4;
/// After this many consecutive instructions that could not resume, unresponsive sources no longer
/// postpone a restart.
const REFUSALS: u64 = 3;
/// The number of backup chunks buffered for the receiver.
const CHUNKS_WAITING: usize = 1;

pub(crate) fn start(
    engine: &Engine,
    core: &Core,
    seeding: &Arc<Seeding>,
    from: RaftId,
    vote: RaftVote,
    message: &wire::InstallSnapshotRequest,
) -> Result<BoxStream<'static, Result<wire::InstallSnapshotResponse, Status>>, Status> {
    let at_least = message
        .at_least
        .ok_or_else(|| Status::invalid_argument("the instruction has no log id"))?;
    let at_least = types::plain_log_id_from_wire(at_least);
    if message.sources.is_empty() {
        return Err(Status::invalid_argument("the instruction has no sources"));
    }
    let running = Running::begin(seeding)
        .ok_or_else(|| Status::unavailable("this node is being seeded already"))?;
    let (sender, receiver) = mpsc::channel(4);
    // The lost member that this node replaces may be listed with this node's address.
    let own = engine.identity().advertise;
    let sources = message
        .sources
        .iter()
        .filter(|source| source.address != own)
        .cloned()
        .collect();
    let engine = engine.clone();
    let core = core.clone();
    let seeding = Arc::clone(seeding);
    let report = Report {
        sender,
        last: Mutex::new((0, Instant::now())),
    };
    let job = Job {
        engine,
        core,
        seeding,
        from,
        vote,
        at_least,
        sources,
        running,
        report,
    };
    // A separate task, so that a disconnecting leader cannot cancel it in a critical step.
    tokio::spawn(job.carry_out());
    Ok(ReceiverStream::new(receiver).boxed())
}

/// Sends progress reports to the leader.
struct Report {
    sender: mpsc::Sender<Result<wire::InstallSnapshotResponse, Status>>,
    last: Mutex<(u64, Instant)>,
}

impl Report {
    /// Reports progress. If the leader reads slowly, the report is dropped.
    fn progress(&self, bytes_done: u64) {
        *self.last.lock() = (bytes_done, Instant::now());
        let report = wire::InstallSnapshotResponse {
            vote: None,
            installed: None,
            bytes_done,
        };
        let _ = self.sender.try_send(Ok(report));
    }

    /// Reports progress if enough bytes or time have passed.
    fn sometimes(&self, bytes_done: u64, limit: std::time::Duration) {
        let (last_bytes, last) = *self.last.lock();
        if bytes_done >= last_bytes + REPORT_BYTES || last.elapsed() >= limit / REPORTS {
            self.progress(bytes_done);
        }
    }
}

struct Job {
    engine: Engine,
    core: Core,
    seeding: Arc<Seeding>,
    from: RaftId,
    vote: RaftVote,
    at_least: LogId,
    sources: Vec<wire::SeedSource>,
    running: Running,
    report: Report,
}

impl Job {
    async fn carry_out(self) {
        let result = self.run().await;
        // Release the slot first, because the leader may send the next instruction at once.
        let Self {
            running, report, ..
        } = self;
        drop(running);
        // The leader may have gone.
        let _ = report.sender.send(result).await;
    }

    async fn run(&self) -> Result<wire::InstallSnapshotResponse, Status> {
        let outvoted = self.outvoted();
        let applied = self.engine.applied().log_id;
        // There is nothing to do if the leader is outdated or this node has caught up.
        let has_caught_up = applied.is_some_and(|applied| applied.index >= self.at_least.index);
        if outvoted.is_some() || has_caught_up {
            return self.answer(&outvoted.unwrap_or(self.vote), applied, 0);
        }

        let mut filling = self.filling().await.map_err(types::unavailable)?;
        tracing::info!(
            from = %self.from,
            at_least = %self.at_least,
            received = filling.received(),
            "this node seeds itself"
        );
        let filled = self.fill(&mut filling).await;
        // A node that has applied nothing would rejoin with the same empty files, again and again.
        let has_data = applied.is_some();
        let was_dropped = filling.is_gone() && filling.total() > 0;
        if has_data && was_dropped && self.engine.fits_only_in_place(filling.total()) {
            let why = format!(
                "{NO_SPACE_FOR_TWO_COPIES}: this node lags too far and must be seeded with {} \
                 MiB. Its own files are outdated; it rejoins without them once the other nodes \
                 have a quorum",
                filling.total() >> 20
            );
            self.core
                .shutdown_with_cause(StopCause::Outdated, &why)
                .await;
            return Err(Status::unavailable(why));
        }

        let later = filling
            .term()
            .is_some_and(|term| term > self.vote.leader_id.term);
        if filled.is_err() || later || self.outvoted().is_some() || self.report.sender.is_closed() {
            self.running.keep(filling, self.core.config.seed_keep);
            let why = filled.err().unwrap_or(SeedingError::Unwanted);
            return Err(Status::unavailable(format!(
                "the seeding is not complete: {why}"
            )));
        }
        let seeded = filling.finish().map_err(types::unavailable)?;
        self.install(seeded).await
    }

    async fn install(&self, seeded: Seeded) -> Result<wire::InstallSnapshotResponse, Status> {
        let bytes = seeded.bytes;
        let last = seeded.meta.last_log_id;
        let end = last.as_ref().map(types::to_log_id);
        assert!(
            end.is_some_and(|end| end.index >= self.at_least.index),
            "a generation that ends at {end:?} is installed only if it reaches {}",
            self.at_least
        );
        assert!(
            end.is_some_and(|end| end.term.0 <= self.vote.leader_id.term),
            "a generation that ends at {end:?} is not installed for the earlier leader {}",
            self.vote
        );
        let snapshot: SnapshotOf<TypeConfig, Ticket> = openraft::Snapshot {
            meta: seeded.meta.clone(),
            snapshot: Ticket::Seeded(Box::new(seeded)),
        };
        let installed = self
            .core
            .raft
            .install_full_snapshot(self.vote, snapshot)
            .await;
        let response = installed
            .map_err(|error| Status::unavailable(format!("the consensus stopped: {error}")))?;
        let applied = self.engine.applied().log_id;
        // A later leader's vote may have come first: then nothing was switched in.
        let wanted = last.map(|last| last.index());
        if response.vote == self.vote && applied.map(|applied| applied.index.0) >= wanted {
            tracing::info!(bytes, ?last, "seeded");
            self.seeding.installed();
        }
        self.answer(&response.vote, applied, bytes)
    }

    /// The result of the instruction. With the leader's own `vote`, it acknowledges all entries up to
    /// `at_least`. A node applies committed entries before its sync, so `applied` is not enough.
    fn answer(
        &self,
        vote: &RaftVote,
        applied: Option<LogId>,
        bytes_done: u64,
    ) -> Result<wire::InstallSnapshotResponse, Status> {
        let durable = self.engine.log_state().durable;
        let is_durable = durable.is_some_and(|durable| durable.index >= self.at_least.index);
        if *vote == self.vote && !is_durable {
            let why = "this node has not synced the entries yet; try again";
            return Err(Status::unavailable(why));
        }
        Ok(wire::InstallSnapshotResponse {
            vote: Some(types::vote_to_wire(vote)),
            installed: applied.map(types::plain_log_id_to_wire),
            bytes_done,
        })
    }

    /// Takes the data of an earlier instruction, or begins a new generation.
    async fn filling(&self) -> Result<Filling, SeedingError> {
        match self.running.take_kept() {
            Some(kept) => Ok(kept),
            None => Filling::begin(&self.engine).await,
        }
    }

    /// Receives and verifies data until it reaches `at_least`.
    async fn fill(&self, filling: &mut Filling) -> Result<(), SeedingError> {
        let limit = self.core.config.seed_stall_limit;
        let progress = |bytes: u64, total: u64| {
            self.running.received(bytes, total);
            self.report.sometimes(bytes, limit);
        };
        // Time out before the leader does, whose timer started earlier.
        let watch = SeedMonitor {
            at_least: self.at_least,
            stall_limit: limit / 2,
            progress: &progress,
        };
        let mut restarted = false;
        while !filling.reaches(self.at_least) {
            let error = match self.ask_all(filling, &watch, !restarted).await {
                Ok(()) => match filling.verify(&watch).await {
                    Ok(()) => continue,
                    Err(error) => {
                        // Any of the sources may have sent the bad data.
                        for source in filling.sources() {
                            self.running.mark_failed(source);
                        }
                        error
                    }
                },
                Err(error) => error,
            };
            let was_dropped = filling.is_gone() && filling.received() > 0;
            // A manifest counts as no data, but it fixes the frame from which a source must resume.
            let is_outdated = matches!(error, SeedingError::CannotResume(_));
            let is_useless = was_dropped || is_outdated;
            if !is_useless || restarted {
                return Err(error);
            }
            restarted = true;
            tracing::warn!(why = %error, "the received data is unusable; restarting the seeding");
            let unusable = std::mem::replace(filling, Filling::gone());
            *filling = self.restart(unusable).await?;
        }
        Ok(())
    }

    /// Drops the received data, which frees the engine's receiver, and begins a new generation.
    async fn restart(&self, filling: Filling) -> Result<Filling, SeedingError> {
        drop(tokio::task::spawn_blocking(move || drop(filling)).await);
        Filling::begin(&self.engine).await
    }

    /// Tries the sources until one completes the stream. `backups` is `false` after a restart.
    async fn ask_all(
        &self,
        filling: &mut Filling,
        watch: &SeedMonitor<'_>,
        backups: bool,
    ) -> Result<(), SeedingError> {
        let mut preferred = self.seeding.preferred();
        // Only once, in case the leader cannot continue the stream.
        let mut may_turn_to_leader = true;
        loop {
            let mut last = None;
            let mut refused = None;
            let mut again = false;
            let preference = preferred.borrow_and_update().clone();
            let mut origins = origins(&self.sources, self.from, &preference);
            self.put_best_first(&mut origins);
            if !backups {
                origins.retain(|origin| matches!(origin, Origin::Node(_)));
            }

            for origin in &origins {
                let before = filling.received();
                // Reset the leader's timer, because connecting may be slow.
                self.report.progress(before);
                let is_chosen =
                    matches!(&preference, SeedFrom::Node(name) if *name == origin.name());
                let turns_to_leader =
                    may_turn_to_leader && !is_chosen && self.is_leader_faster_than(origin);
                let interrupted = self.interrupted(&mut preferred, turns_to_leader);
                let error = match self.ask(filling, origin, watch, interrupted).await {
                    Ok(true) => return Ok(()),
                    // The backups are exhausted. A node supplies the rest.
                    Ok(false) => continue,
                    Err(error) => error,
                };
                if filling.is_gone() || matches!(error, SeedingError::Unwanted) {
                    return Err(error);
                }
                tracing::warn!(source = origin.name(), %error, "seeding was interrupted");
                if let Some(source) = origin.raft_id() {
                    self.note_failure(source, &error);
                }
                let is_rerouted = matches!(error, SeedingError::Rerouted);
                if is_rerouted && self.seeding.do_writes_wait() {
                    may_turn_to_leader = false;
                }
                again = filling.received() > before || is_rerouted;
                match error {
                    SeedingError::CannotResume(_) => refused = Some(error),
                    error => last = Some(error),
                }
                if again {
                    break;
                }
            }
            if !again {
                let none = || SeedingError::Unusable("no node was named as a source".to_owned());
                let refusals = self.running.refused(refused.is_some());
                let all_refuse = last.is_none() || refusals >= REFUSALS;
                let error = if all_refuse { refused.or(last) } else { last };
                return Err(error.unwrap_or_else(none));
            }
            self.running.refused(false);
        }
    }

    /// Moves the sources that have failed to the end. While writes wait, the leader comes before the
    /// other nodes, because only it then ignores its rate limit.
    fn put_best_first(&self, origins: &mut [Origin]) {
        let do_writes_wait = self.seeding.do_writes_wait();
        origins.sort_by_key(|origin| {
            let Some(source) = origin.raft_id() else {
                return (false, 0, false);
            };
            let has_failed = self.running.has_failed(source);
            let is_slower = do_writes_wait && source != self.from.0;
            (has_failed, self.running.stalls(source), is_slower)
        });
    }

    /// Whether the leader would be a better source than `origin`, if writes waited.
    fn is_leader_faster_than(&self, origin: &Origin) -> bool {
        let leader = self.from.0;
        let is_follower = origin.raft_id().is_some_and(|source| source != leader);
        let is_offered = self.sources.iter().any(|source| source.raft_id == leader);
        is_follower && is_offered && !self.running.has_failed(leader)
    }

    /// Records `error` if `source` is to blame for it.
    fn note_failure(&self, source: u64, error: &SeedingError) {
        let has_stalled = matches!(error, SeedingError::Stalled(_));
        if has_stalled {
            self.running.count_stall(source);
        }
        if has_stalled || matches!(error, SeedingError::Source(_)) {
            self.running.mark_failed(source);
        }
    }

    /// Streams from one source. Returns whether the seed is complete.
    async fn ask(
        &self,
        filling: &mut Filling,
        origin: &Origin,
        watch: &SeedMonitor<'_>,
        interrupted: impl Future<Output = SeedingError>,
    ) -> Result<bool, SeedingError> {
        self.running.from(&origin.name());
        let resume = filling.resume().await?;
        match origin {
            Origin::Node(source) => {
                let mut interrupted = std::pin::pin!(interrupted);
                let stream = tokio::select! {
                    opened = self.open(source, resume.as_ref()) => opened?,
                    why = &mut interrupted => return Err(why),
                };
                // Reset the leader's timer for the first chunk.
                self.report.progress(filling.received());
                filling.fed_by(source.raft_id);
                match &resume {
                    Some(_) => self.running.resumes(),
                    None => self.running.begins(),
                }
                let is_complete = filling.feed(stream, watch, interrupted).await?;
                if is_complete {
                    return Ok(true);
                }
                let ended = Status::aborted("the stream ended before it was done");
                Err(SeedingError::Source(Box::new(ended)))
            }
            Origin::Archive(archive) => {
                let pieces = pieces_of(Arc::clone(archive), resume);
                filling.feed(pieces, watch, interrupted).await
            }
        }
    }

    /// Resolves when the leader is gone, this node stops, or the preferred source changes. With
    /// `turns_to_leader`, waiting writes are such a change.
    async fn interrupted(
        &self,
        preferred: &mut watch::Receiver<SeedFrom>,
        turns_to_leader: bool,
    ) -> SeedingError {
        tokio::select! {
            () = self.report.sender.closed() => SeedingError::Unwanted,
            () = self.core.stopped() => SeedingError::Unwanted,
            () = self.until_outvoted() => SeedingError::Unwanted,
            // The sender lives as long as `self`.
            _ = preferred.changed() => SeedingError::Rerouted,
            () = self.seeding.until_writes_wait(), if turns_to_leader => SeedingError::Rerouted,
        }
    }

    /// This node's vote, if it is higher than the instructing leader's.
    fn outvoted(&self) -> Option<RaftVote> {
        let own = self.core.metrics().vote;
        if own > self.vote { Some(own) } else { None }
    }

    async fn until_outvoted(&self) {
        let core = &self.core;
        let mut seen = core.watch();
        while self.outvoted().is_none() {
            let is_running = core.changed(&mut seen).await;
            if !is_running {
                return;
            }
        }
    }

    async fn open(
        &self,
        source: &wire::SeedSource,
        resume: Option<&SeedResume>,
    ) -> Result<impl Stream<Item = Result<SeedChunk, SeedingError>> + use<>, SeedingError> {
        let config = &self.core.config;
        let address = config.reach.address(&source.name, &source.address);
        let mut client = self
            .core
            .peers
            .route
            .seeding_client(address)
            .map_err(SeedingError::Unusable)?;
        let request = wire::SeedRequest {
            envelope: self.core.peers.envelope(RaftId(source.raft_id)),
            chunk_bytes: 0,
            resume: resume.map(|resume| super::resume_to_wire(&self.engine, resume)),
            at_least: Some(types::plain_log_id_to_wire(self.at_least)),
        };
        let stalls = self.running.stalls(source.raft_id);
        let seeding = Arc::clone(&self.seeding);
        let is_leader = source.raft_id == self.from.0;
        let patience = Patience::new(self.core.clone(), seeding, address, stalls, is_leader);
        let opening = tokio::time::timeout(config.seed_stall_limit / 2, client.seed(request));
        let opened = patience.wait_for(opening).await?;
        let stream = opened
            .map_err(|_| SeedingError::Stalled(config.seed_stall_limit / 2))??
            .into_inner();
        let peers = Arc::clone(&self.core.peers);
        let from = RaftId(source.raft_id);
        let chunks = stream.map(move |chunk| {
            let chunk = chunk?;
            peers.links.received(from, &chunk);
            super::from_wire(chunk)
        });
        Ok(patience.guard(chunks.boxed()))
    }
}

/// Streams the chunks of a backup from a blocking thread, which ends when the stream is dropped.
fn pieces_of(
    archive: Arc<SeedArchive>,
    received: Option<SeedResume>,
) -> impl Stream<Item = Result<SeedChunk, SeedingError>> {
    let (sender, receiver) = mpsc::channel(CHUNKS_WAITING);
    tokio::task::spawn_blocking(move || {
        let mut on_piece = |piece| match sender.blocking_send(Ok(piece)) {
            Ok(()) => ControlFlow::Continue(()),
            // The stream was dropped.
            Err(_) => ControlFlow::Break(()),
        };
        if let Err(why) = archive.seed(received.as_ref(), &mut on_piece) {
            let _ = sender.blocking_send(Err(SeedingError::Archive(why.to_string())));
        }
    });
    ReceiverStream::new(receiver)
}
