//! Repairs damaged pages and frames with copies from peers.
//!
//! The engine tracks the damage and verifies every copy by its checksum, so a peer need not be
//! trusted or be at the same entry. This task asks each member in turn for the frame, or for all
//! versions of the page in its memory and data file. A member that is ahead may no longer have the
//! required version. The task retries later, because this node advances too. Once it has replaced the
//! page in memory, the task runs a checkpoint, since an idle cluster would never reach the next one.
//!
//! Until the repair, reads of a damaged page fail. Applying an entry that changes the page, or
//! sending a damaged frame, waits up to `REPAIR_TIMEOUT`. Then the consensus stops, and the server
//! reseeds the node. It stops earlier, after [`STALLED`], if apply is blocked and no other member
//! has the page, because the others only move further ahead.
//!
//! A leader also stops after [`STALLED`] if a quorum has never received its damaged frame. It can
//! neither commit nor hand over, and its longer log would win each election. The frame is not
//! committed, so that quorum continues without it. If too few voters answer to show that, the leader
//! only steps aside (`election::progress`), until `REPAIR_TIMEOUT` has passed.
//!
//! A wrong digest and damaged journal blocks other than frames cannot be repaired. The log explains
//! what to do.

#[cfg(test)]
mod repair_test;

use std::time::Duration;

use bytes::Bytes;
use calamus_disk::ids::{LogId, LogIndex, PageNumber, RaftId};
use calamus_engine::engine::scrub::RepairError;
use calamus_engine::replica::Engine;
use calamus_engine::store::damage::{DamagedPart, FoundBy};
use calamus_proto::raft::v1 as wire;
use tokio::time::Instant;
use tonic::Status;

use crate::consensus::StopCause;
use crate::raft::core::Core;
use crate::raft::log_store::REPAIR_POLL;
use crate::raft::peers::{Lane, Peers};
use crate::raft::rounds::is_quorum;
use crate::types;

/// How long apply may be blocked by a damaged part that no member can supply.
const STALLED: Duration = Duration::from_secs(2);
/// The poll interval doubles up to this limit while no member can help.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the core stops.
pub(crate) async fn run(engine: Engine, core: Core) {
    let mut wait = REPAIR_POLL;
    let mut round = 0_usize;
    // The applied entry, and the time since which a part has been unobtainable at that entry.
    let mut stalled: Option<(Option<LogId>, Instant)> = None;
    let mut tick = core.ticks(REPAIR_POLL);
    while core.runs_after(tick.tick()).await {
        if engine.damage_counts().open == 0 {
            wait = REPAIR_POLL;
            stalled = None;
            continue;
        }
        round = round.wrapping_add(1);
        let Attempt {
            repaired,
            undecided,
            gone,
            unsent,
        } = repair_all(&engine, &core, round).await;
        wait = if repaired {
            REPAIR_POLL
        } else {
            (wait * 2).min(MAX_BACKOFF)
        };
        let applied = engine.applied().log_id;
        let is_stuck =
            !repaired && !undecided && applied < engine.log_state().last && !core.leads_a_quorum();
        let obstacle = match (gone, unsent) {
            (Some(number), _) if is_stuck => Some(format!(
                "page {number} is damaged, and no other node has that version of it any more"
            )),
            (_, Some(frame)) => Some(format!(
                "frame {frame} is damaged, and a quorum has never received it"
            )),
            _ => None,
        };
        match (obstacle, stalled) {
            (None, _) => stalled = None,
            (Some(why), Some((at, since))) if at == applied => {
                if since.elapsed() >= STALLED {
                    return core.shutdown_with_cause(StopCause::Damage, &why).await;
                }
            }
            (Some(_), _) => {
                wait = REPAIR_POLL;
                stalled = Some((applied, Instant::now()));
            }
        }
        tick.reset_after(wait);
    }
}

/// The result of one attempt at all damaged parts.
#[derive(Default)]
struct Attempt {
    /// Whether any part was repaired.
    repaired: bool,
    /// Whether a page may still be repaired later.
    undecided: bool,
    /// A page that no member can supply, if seeding could replace it.
    gone: Option<PageNumber>,
    /// A frame that keeps this leader from committing.
    unsent: Option<LogId>,
}

async fn repair_all(engine: &Engine, core: &Core, round: usize) -> Attempt {
    let mut attempt = Attempt::default();
    for damage in engine.damaged() {
        let mut members: Vec<RaftId> = core
            .membership()
            .nodes()
            .map(|(id, _)| RaftId(*id))
            .collect();
        members.retain(|id| *id != core.peers.this());
        let first = round % members.len().max(1);
        members.rotate_left(first);
        let donors = Donors {
            engine,
            peers: &core.peers,
            members,
            round,
        };

        match damage.part {
            DamagedPart::Page(number) => match donors.page(number).await {
                Fetched::Repaired => {
                    attempt.repaired = true;
                    if damage.found_by == FoundBy::Read {
                        // Damage rarely affects just one page, and peers keep the required versions
                        // only briefly.
                        engine.hurry_scrub();
                    }
                }
                // Pages with unknown checksums can only be verified together, so another page may
                // be the wrong one.
                Fetched::NotYet => attempt.undecided = true,
                // Reseeding this node requires a quorum of at least two other members.
                Fetched::Gone if donors.members.len() >= 2 => attempt.gone = Some(number),
                Fetched::Gone => {}
            },
            DamagedPart::Frame(log_id) => match donors.frame(log_id).await {
                Ok(()) => attempt.repaired = true,
                Err(lacking) => {
                    if blocks_commits(engine, core, log_id, &lacking) {
                        attempt.unsent = Some(log_id);
                    }
                }
            },
            _ => {}
        }
    }
    if engine.has_outdated_damage() {
        overwrite_damage(engine).await;
    }
    attempt
}

/// Whether this node is elected, and has yet to send `frame` to a quorum of the other voters. The
/// members in `lacking` have answered that they do not have it.
fn blocks_commits(engine: &Engine, core: &Core, frame: LogId, lacking: &[RaftId]) -> bool {
    if !core.is_elected() || engine.applied().log_id >= Some(frame) {
        return false;
    }
    // A voter that has purged the frame lacks it too, but does not need it.
    let needs_frame =
        |id: u64| lacking.contains(&RaftId(id)) && core.progress(id).matched < Some(frame.index);
    let membership = core.membership();
    is_quorum(membership.membership().get_joint_config(), needs_frame)
}

/// Runs one step of a repair on a blocking thread. Returns `None` if it panics, so that other damage
/// is still repaired.
async fn run_step<T: Send + 'static>(
    engine: &Engine,
    step: impl FnOnce(&Engine) -> T + Send + 'static,
) -> Option<T> {
    let engine = engine.clone();
    match tokio::task::spawn_blocking(move || step(&engine)).await {
        Ok(result) => Some(result),
        Err(panic) => {
            tracing::error!(%panic, "a repair panicked");
            None
        }
    }
}

async fn overwrite_damage(engine: &Engine) {
    if let Some(Err(error)) = run_step(engine, Engine::checkpoint).await {
        tracing::warn!(%error, "cannot overwrite a damaged page");
    }
}

/// The result of asking all members for a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fetched {
    Repaired,
    /// A member did not respond, or a copy cannot be verified yet.
    NotYet,
    /// All members responded, and none has the required version.
    Gone,
}

/// The members to fetch copies from.
struct Donors<'a> {
    engine: &'a Engine,
    peers: &'a Peers,
    members: Vec<RaftId>,
    round: usize,
}

impl Donors<'_> {
    async fn page(&self, number: PageNumber) -> Fetched {
        let mut otherwise = Fetched::Gone;
        for member in &self.members {
            let mut copies = match self.copies(*member, number).await {
                Ok(copies) => copies,
                Err(error) => {
                    tracing::warn!(
                        member = %member.0,
                        page = %number,
                        error = error.message(),
                        "cannot fetch a page from a peer"
                    );
                    otherwise = Fetched::NotYet;
                    continue;
                }
            };
            // Vary the order, so that pages that are verified together are tried in different
            // combinations. Every other round starts with the oldest copy, from the peer's data
            // file, which a lagging node needs.
            let count = copies.len().max(1);
            let first = if self.round % 2 == 1 {
                count - 1
            } else {
                rand::random_range(0..count)
            };
            copies.rotate_left(first);
            for copy in copies {
                let offer = move |engine: &Engine| engine.repair_page(number, &copy);
                let Some(offered) = run_step(self.engine, offer).await else {
                    continue;
                };
                match offered {
                    Ok(()) => {
                        tracing::warn!(
                            page = %number,
                            from = %member.0,
                            "a damaged page is repaired"
                        );
                        return Fetched::Repaired;
                    }
                    Err(RepairError::NotDamaged(_)) => return Fetched::Repaired,
                    Err(RepairError::NotKnownYet(_)) => {
                        self.scrub().await;
                        return Fetched::NotYet;
                    }
                    // The engine verifies this copy once the other pages have been offered.
                    Err(RepairError::Kept(_)) => return Fetched::NotYet,
                    Err(error) => {
                        tracing::info!(
                            page = %number,
                            from = %member.0,
                            %error,
                            "a copy of a page was rejected"
                        )
                    }
                }
            }
        }
        otherwise
    }

    /// Scrubs all pages at full speed, even if the background scrub is off. The digest then
    /// identifies the right copy.
    async fn scrub(&self) {
        if self.engine.scrub_status().expected_pass.is_some() {
            return self.engine.hurry_scrub();
        }
        if let Some(Err(error)) = run_step(self.engine, Engine::scrub_now).await {
            tracing::warn!(%error, "a scrub failed");
        }
    }

    async fn copies(&self, member: RaftId, number: PageNumber) -> Result<Vec<Bytes>, Status> {
        let mut client = self
            .peers
            .client(member, Lane::Data)
            .map_err(types::unavailable)?;
        let request = wire::FetchPageRequest {
            envelope: self.peers.envelope(member),
            page: number.0,
        };
        let response = in_time(client.fetch_page(request)).await?;
        Ok(response.into_inner().copies)
    }

    /// Repairs a frame. The error lists the members that have answered that they lack it.
    async fn frame(&self, log_id: LogId) -> Result<(), Vec<RaftId>> {
        let mut lacking = Vec::new();
        for member in &self.members {
            let raw = match self.raw_frame(*member, log_id).await {
                Ok(Some(raw)) => raw,
                Ok(None) => {
                    lacking.push(*member);
                    continue;
                }
                Err(error) => {
                    tracing::warn!(
                        member = %member.0,
                        frame = %log_id,
                        error = error.message(),
                        "cannot fetch a frame from a peer"
                    );
                    continue;
                }
            };
            let Ok(frame) = types::frame_from_wire(raw) else {
                continue;
            };
            let offer = move |engine: &Engine| engine.repair_frame(&frame);
            let Some(offered) = run_step(self.engine, offer).await else {
                continue;
            };
            match offered {
                Ok(()) => {
                    tracing::warn!(
                        frame = %log_id,
                        from = %member.0,
                        "a damaged frame is repaired"
                    );
                    return Ok(());
                }
                Err(RepairError::NotDamaged(_)) => return Ok(()),
                Err(error) => {
                    tracing::warn!(
                        frame = %log_id,
                        from = %member.0,
                        %error,
                        "a copy of a frame was rejected"
                    )
                }
            }
        }
        Err(lacking)
    }

    async fn raw_frame(
        &self,
        member: RaftId,
        log_id: LogId,
    ) -> Result<Option<wire::RawFrame>, Status> {
        let mut client = self
            .peers
            .client(member, Lane::Data)
            .map_err(types::unavailable)?;
        let log_id = Some(types::plain_log_id_to_wire(log_id));
        let request = wire::FetchFrameRequest {
            envelope: self.peers.envelope(member),
            log_id,
        };
        let response = in_time(client.fetch_frame(request)).await?;
        Ok(response.into_inner().frame)
    }
}

async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(FETCH_TIMEOUT, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
}

/// Returns all local versions of a page, for a peer's repair.
pub(crate) async fn copies_of_page(
    engine: Engine,
    number: PageNumber,
) -> Result<Vec<Bytes>, Status> {
    let copies = tokio::task::spawn_blocking(move || engine.copies_of_page(number)).await;
    let copies = copies.map_err(|panic| Status::internal(panic.to_string()))?;
    let copies = copies.map_err(types::unavailable)?;
    Ok(copies
        .iter()
        .map(|page| Bytes::copy_from_slice(page.bytes()))
        .collect())
}

/// Returns a frame for a peer's repair, or `None` if the journal does not hold it.
pub(crate) async fn frame(engine: Engine, log_id: LogId) -> Result<Option<wire::RawFrame>, Status> {
    if engine.log_id(log_id.index) != Some(log_id) {
        return Ok(None);
    }
    let read =
        move || engine.read_frames(log_id.index, LogIndex(log_id.index.0.saturating_add(1)), 1);
    let frames = tokio::task::spawn_blocking(read)
        .await
        .map_err(|panic| Status::internal(panic.to_string()))?;
    let frames = frames.map_err(types::unavailable)?;
    Ok(frames
        .first()
        .filter(|frame| frame.log_id() == log_id)
        .map(types::frame_to_wire))
}
