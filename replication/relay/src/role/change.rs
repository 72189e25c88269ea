//! Changes a node's role between two of its starts.
//!
//! A running node only writes the file `next-role`, and restarts. Every start then repeats all
//! steps before it serves anything, and removes that file last. So no peer sees a half-done change,
//! and each step need only be safe to repeat.
//!
//! Each change draws a new raft id. To its former peers the old member is then dead, which Raft
//! tolerates, so none of its votes and acknowledgements binds the new one. The new id keeps the upper
//! half of the old one, by which a fence recognises the node in any role.
//!
//! A member that becomes a stand-by cuts its log after the applied entry. After a crash, that end
//! may hold acknowledged writes. In a planned switch the voters have them. In every other case the
//! node saves them first.
//!
//! The copy of a named database changes its role in the same way, between two of its openings.

use std::collections::BTreeMap;

use calamus_engine::backup::Promotion;
use calamus_engine::replica::{
    Engine, FailPoints, Frame, FrameKind, LogId, LogIndex, Payload, RaftId, Term, Vote,
};
use calamus_engine::{StorageError, small_file};
use calamus_proto::relay::v1 as wire;
use calamus_proto::v1::Standby;
use calamus_proto::{RAFT_ID_LINEAGE, TERMS_PER_ERA, era_of};
use calamus_replication::cluster::membership;
use calamus_replication::layer::PublicTrees;
use calamus_replication::leader::merger::WallClock;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{ChangeError, Directory, Memory, Role, lost};
use crate::disk_work::READ_BYTES;
use crate::history::{self, Fork};
use crate::registry::{self, Records};

/// The name of the file with the [`Change`].
pub const NEXT_ROLE_FILE: &str = "next-role";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "kebab-case")]
pub enum Change {
    /// A stand-by becomes a node that waits to be added. Its log is a committed part of the
    /// cluster's, so the leader continues it like that of any follower.
    Join,
    /// A member becomes a stand-by.
    StandBy {
        sources: Vec<String>,
        /// The promotion that has deposed it, if that continues its own timeline.
        fork: Option<Fork>,
        /// Whether a planned switch has ordered it.
        #[serde(default)]
        is_planned: bool,
    },
    /// The node becomes the only member, on a new timeline. The first attempt fixes `promotion`.
    Promote {
        ordered_at_micros: u64,
        promotion: Option<Promotion>,
    },
}

impl Change {
    /// How a former member stands by for a group that has these `forks` and this `timeline`. `None`
    /// if the group does not descend from its history, so that only its whole database shows what
    /// is lost. It blocks.
    ///
    /// A planned change saves nothing: the caller must know that the group has all of its writes.
    pub fn stand_by_under(engine: &Engine, forks: &[wire::Fork], timeline: u64) -> Option<Change> {
        let mut own = history::of(engine);
        if history::has_stored_promotion(engine) {
            own.timeline = history::stored_timeline(engine)?;
        }
        let era = history::era(engine.log_state().last);
        let mut fork = None;
        if own.timeline != timeline {
            let missed = forks.iter().find(|fork| fork.era > era)?;
            if !history::may_precede(&own, missed) {
                return None;
            }
            fork = Some(Fork::from(*missed));
        }
        Some(Change::StandBy {
            sources: Vec::new(),
            is_planned: fork.is_none(),
            fork,
        })
    }
}

/// What changes its role.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Node,
    /// The copy of a named database. The fence of `default` stops its former members too.
    Copy,
}

impl Directory {
    /// # Errors
    /// If the file is unreadable or damaged.
    pub fn next_role(&self) -> Result<Option<Change>, StorageError> {
        small_file::read_json(&*self.disk, &self.path, NEXT_ROLE_FILE)
    }

    pub(crate) fn set_next_role(&self, change: &Change) -> Result<(), StorageError> {
        small_file::write_json(&*self.disk, &self.path, NEXT_ROLE_FILE, change)
    }

    /// Carries out the change in `next-role`, on an engine that nothing else uses yet. It blocks.
    ///
    /// # Errors
    /// If the disk fails or is damaged.
    pub fn complete(
        &self,
        change: Change,
        engine: &Engine,
        public: &PublicTrees,
    ) -> Result<(), ChangeError> {
        self.carry_out(Subject::Node, change, engine, public)
    }

    /// Records and carries out the change of a named database's copy. After a crash, call it again
    /// with what [`Self::next_role`] returns. It blocks.
    ///
    /// # Errors
    /// If the disk fails or is damaged.
    pub fn change_copy(
        &self,
        change: Change,
        engine: &Engine,
        public: &PublicTrees,
    ) -> Result<(), ChangeError> {
        // A stand-by applies frames before they are durable, and the change relies on them.
        engine.sync_journal()?;
        self.set_next_role(&change)?;
        self.carry_out(Subject::Copy, change, engine, public)
    }

    fn carry_out(
        &self,
        subject: Subject,
        change: Change,
        engine: &Engine,
        public: &PublicTrees,
    ) -> Result<(), ChangeError> {
        let former_id = engine.identity().raft_id.0;
        let role = match change {
            Change::Join => {
                renew_raft_id(engine)?;
                vote_in_last_term(engine)?;
                Role::Member
            }
            Change::StandBy {
                sources,
                fork,
                is_planned,
            } => {
                let forgets_end = FailPoints::from_environment().is_set("relay.log_end_not_saved");
                if let Some(fork) = fork {
                    lost::save(self, engine, public, fork)?;
                } else if !is_planned && !forgets_end {
                    lost::save_unapplied(self, engine, public)?;
                }
                renew_raft_id(engine)?;
                engine.erase_vote(Box::new(drop))?;
                // A replica holds only committed frames.
                engine.cut_after(engine.applied().log_id, Box::new(drop))?;
                engine.sync_journal()?;
                Role::Replica(Memory {
                    cluster_id: engine.identity().cluster_id.to_string(),
                    roots: sources,
                    is_standby: true,
                    was_current: true,
                    fork: fork.unwrap_or_default(),
                    ..Memory::default()
                })
            }
            Change::Promote {
                ordered_at_micros,
                promotion,
            } => {
                let promotion = match promotion {
                    Some(promotion) => promotion,
                    None => self.fix_promotion(engine, ordered_at_micros)?,
                };
                promote(subject, engine, promotion)?;
                Role::Member
            }
        };
        check_outcome(&role, engine, former_id);
        self.set_role(&role)?;
        Ok(small_file::remove(&*self.disk, &self.path, NEXT_ROLE_FILE)?)
    }

    /// Records the new era and what is known to be committed, which the later steps would blur.
    fn fix_promotion(
        &self,
        engine: &Engine,
        ordered_at_micros: u64,
    ) -> Result<Promotion, ChangeError> {
        let mut era = history::era(engine.log_state().last);
        if let Some(vote) = engine.vote() {
            era = era.max(era_of(vote.term.0));
        }
        if let Some(Role::Replica(memory)) = self.role()? {
            era = era.max(memory.fork.last_era);
            apply_whole_log(engine)?;
        }
        let promotion = Promotion::of(engine, Term((era + 1) * TERMS_PER_ERA), ordered_at_micros);
        let last_term = engine.log_state().last.map(|last| last.term.0);
        let voted_term = engine.vote().map(|vote| vote.term.0);
        assert!(
            Some(promotion.term) > last_term.max(voted_term),
            "a promotion begins a term above all that this node knows"
        );
        self.set_next_role(&Change::Promote {
            ordered_at_micros,
            promotion: Some(promotion),
        })?;
        Ok(promotion)
    }
}

/// What the file `role` may rely on, once a change has ended.
fn check_outcome(role: &Role, engine: &Engine, former_id: u64) {
    let own = engine.identity().raft_id;
    let log = engine.log_state();
    assert_eq!(
        own.0 & RAFT_ID_LINEAGE,
        former_id & RAFT_ID_LINEAGE,
        "a fence recognises a node in any role"
    );
    debug_assert!(
        history::entries(log.durable) >= history::entries(log.last),
        "the log is durable before its role is"
    );
    match role {
        Role::Member => {
            let last_term = log.last.unwrap_or_default().term;
            assert!(
                engine
                    .vote()
                    .is_some_and(|vote| vote.term >= last_term && !vote.committed),
                "a new member has a vote that is not older than its log, and no leader"
            );
        }
        Role::Replica(_) => {
            assert!(
                own.0 != former_id && engine.vote().is_none(),
                "a former member keeps neither its raft id nor its vote"
            );
            debug_assert_eq!(
                history::entries(log.last),
                history::entries(engine.applied().log_id),
                "a replica holds only committed frames"
            );
        }
    }
}
/// Appends the first record of the new timeline, and then a membership of this node alone.
fn promote(subject: Subject, engine: &Engine, promotion: Promotion) -> Result<(), ChangeError> {
    let term = Term(promotion.term);
    // A member's last entries may have been acknowledged without its knowledge, so they are kept.
    apply_whole_log(engine)?;
    if engine.log_state().last.is_none_or(|last| last.term < term) {
        let others = nodes_to_fence(engine)?;
        let orphans_databases = registry::covers_named_databases(engine);
        let now = WallClock::system().micros();
        let record = engine.promotion_record(promotion, rand::random(), now, |batch| {
            if subject == Subject::Copy {
                return Ok(());
            }
            batch.create_tree(registry::TREE)?;
            if orphans_databases {
                batch.put(registry::TREE, registry::PROMOTED.as_bytes(), b"")?;
            }
            for (key, other) in &others {
                batch.put(registry::TREE, key.as_bytes(), &other.encode_to_vec())?;
            }
            Ok(())
        })?;
        commit(engine, term, FrameKind::Record, record)?;
    }
    if engine
        .applied()
        .membership
        .is_none_or(|(log_id, _)| log_id.term < term)
    {
        renew_raft_id(engine)?;
        let alone = membership::of_node_alone(&engine.identity());
        commit(engine, term, FrameKind::Membership, Payload::new(alone))?;
    }
    Ok(vote_in_last_term(engine)?)
}

/// The other members and stand-by nodes, by their keys in the registry. Each must hear of the
/// promotion. The records of nodes that have lost their names stay as they are.
fn nodes_to_fence(engine: &Engine) -> Result<BTreeMap<String, Standby>, ChangeError> {
    // The members come first, because an older release fences only one node of each name.
    let mut nodes = Vec::new();
    if let Some((_, encoded)) = engine.applied().membership {
        let decoded = membership::codec::decode(&encoded)
            .map_err(|error| ChangeError::Log(error.to_string()))?;
        for member in membership::members(&decoded) {
            let (name, address) = (&member.name, &member.address);
            nodes.push(registry::new_standby(engine, name, address, member.raft_id));
        }
    }
    nodes.extend(Records::read(engine)?.named().cloned());

    let own = engine.identity();
    let own = registry::new_standby(engine, &own.name, &own.advertise, own.raft_id.0);
    let mut others = BTreeMap::new();
    for mut node in nodes {
        let is_it = |other: &Standby| registry::is_same_node(other, &node);
        if is_it(&own) || others.values().any(is_it) {
            continue;
        }
        let mut key = registry::standby_key(&node.name);
        if others.contains_key(&key) {
            key = registry::unfenced_key(&node);
        }
        node.must_be_fenced = true;
        others.insert(key, node);
    }
    Ok(others)
}

/// Gives the node a raft id of its lineage. The rest is random, and not a count, so that two copies
/// of one directory get different ids.
fn renew_raft_id(engine: &Engine) -> Result<(), StorageError> {
    let former = engine.identity().raft_id.0;
    loop {
        let rest = rand::random_range(1..=!RAFT_ID_LINEAGE);
        let next = (former & RAFT_ID_LINEAGE) | rest;
        if next != former {
            return engine.set_raft_id(RaftId(next));
        }
    }
}

fn commit(
    engine: &Engine,
    term: Term,
    kind: FrameKind,
    payload: Payload,
) -> Result<(), ChangeError> {
    let end = history::end_of(engine);
    let log_id = LogId {
        term,
        index: end.next_index(),
    };
    let committed = end.previous.map(|last| last.index);
    let frame = Frame::encode(kind, log_id, committed, end.chain, payload);
    engine.append(vec![frame.clone()], Box::new(drop))?;
    engine.sync_journal()?;
    engine.apply(&frame)?;
    Ok(())
}

fn apply_whole_log(engine: &Engine) -> Result<(), ChangeError> {
    let end = history::end_of(engine).next_index();
    loop {
        let next = LogIndex(history::entries(engine.applied().log_id));
        if next == end {
            return Ok(());
        }
        for frame in engine.read_frames(next, end, READ_BYTES)? {
            engine.apply(&frame)?;
        }
    }
}

/// Raft requires a vote that is not older than the log.
fn vote_in_last_term(engine: &Engine) -> Result<(), StorageError> {
    let term = engine.log_state().last.unwrap_or_default().term;
    let vote = Vote {
        term,
        node: Some(engine.identity().raft_id),
        committed: false,
    };
    engine.save_vote(vote, Box::new(drop))?;
    engine.sync_journal()
}
