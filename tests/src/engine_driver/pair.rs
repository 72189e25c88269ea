//! A leader and a follower. An imaginary third voter can complete any quorum, so an entry may
//! commit without the follower, and the leader may change while entries are in flight.

use std::sync::Arc;

use calamus_disk::ids::{LogIndex, RaftId, Term};
use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::journal::FrameKind;
use calamus_engine::replica::Vote;
use calamus_engine::replica::seed::{SeedChunk, VerifiedSeed};

use super::node::Node;
use super::promise::PermittedLog;
use super::{Failure, failed, wrong};
use crate::oracle::{Entry, common};

/// Far more than a seeding of these small databases needs.
const MAX_RESUMPTIONS: u32 = 10_000;

/// Two nodes and the committed log.
pub struct Pair {
    /// The nodes.
    pub nodes: [Node; 2],
    /// The index of the leader.
    pub leader: usize,
    /// Its term.
    pub term: u64,
    /// The committed entries.
    pub committed_log: Vec<Arc<Entry>>,
}

impl Pair {
    /// Two new nodes; the first leads term 1.
    #[must_use]
    pub fn new(nodes: [Node; 2]) -> Self {
        Self {
            nodes,
            leader: 0,
            term: 1,
            committed_log: Vec::new(),
        }
    }

    /// Creates the node under test at `index`, and a partner without faults or fail points.
    pub fn around(tested: Node, index: usize) -> Result<Self, Failure> {
        let mut options = tested.options;
        options.fail_points = Default::default();
        let tested = tested.create(index as u64 + 1)?;
        let partner = Node::new(&SimDisk::new(12), options).create(2 - index as u64)?;
        Ok(Self::new(if index == 0 {
            [tested, partner]
        } else {
            [partner, tested]
        }))
    }

    /// Appends, commits and applies all staged batches on the leader.
    pub fn settle(&mut self) -> Result<(), Failure> {
        self.send(true)?;
        self.commit(usize::MAX);
        self.apply(self.leader, usize::MAX)
    }

    /// The leader.
    pub fn leader(&mut self) -> &mut Node {
        &mut self.nodes[self.leader]
    }

    /// The follower.
    pub fn follower(&mut self) -> &mut Node {
        &mut self.nodes[1 - self.leader]
    }

    /// Appends the staged batches on the leader: together, or one by one.
    pub fn send(&mut self, together: bool) -> Result<(), Failure> {
        let term = self.term;
        let committed = self.committed_log.len();
        let entries = self.leader().frames(term, committed);
        if together && !entries.is_empty() {
            return self.leader().append(&entries);
        }
        entries
            .iter()
            .try_for_each(|entry| self.leader().append(std::slice::from_ref(entry)))
    }

    /// Appends a blank or membership entry on the leader, after the unsent batches.
    pub fn send_other(&mut self, kind: FrameKind, bytes: Vec<u8>) -> Result<(), Failure> {
        self.send(true)?;
        let term = self.term;
        let committed = self.committed_log.len();
        let entry = self.leader().other_frame(kind, term, committed, bytes);
        self.leader().append(&[entry])
    }

    /// Sends up to `most` entries to the follower, which first truncates conflicting entries.
    pub fn replicate(&mut self, most: usize) -> Result<(), Failure> {
        let leader = self.leader;
        let log = &self.nodes[leader].log;
        let follower_log = &self.nodes[1 - leader].log;
        let shared = common(log, follower_log);
        let wanted = log[shared..log.len().min(shared.saturating_add(most))].to_vec();
        let conflict = follower_log.len() > shared && !wanted.is_empty();
        if let Some(first) = wanted.first() {
            let index = first.frame.log_id().index;
            let purged = self.nodes[leader].engine().log_state().last_purged;
            if purged.is_some_and(|purged| purged.index >= index) {
                return self.seed(u32::MAX, &mut |_, _| Ok(()));
            }
            self.check_sent(&wanted)?;
        }
        if conflict {
            self.follower().truncate(shared)?;
        }
        if wanted.is_empty() {
            Ok(())
        } else {
            self.follower().append(&wanted)
        }
    }

    /// Checks that the leader's journal returns the frames that were appended.
    fn check_sent(&mut self, wanted: &[Arc<Entry>]) -> Result<(), Failure> {
        let mut at = wanted[0].frame.log_id().index;
        let end = LogIndex(at.0 + wanted.len() as u64);
        let mut entries = wanted.iter();
        while at < end {
            for frame in self
                .leader()
                .engine()
                .read_frames(at, end, 64 << 10)
                .map_err(failed("read frames"))?
            {
                if entries.next().is_none_or(|entry| entry.frame != frame) {
                    return Err(wrong(format!(
                        "frame {} differs from the appended frame",
                        frame.log_id()
                    )));
                }
                at = at.next();
            }
        }
        Ok(())
    }

    /// Commits the first `upto` entries of the leader's log.
    pub fn commit(&mut self, upto: usize) {
        let log = &self.nodes[self.leader].log;
        let upto = upto.min(log.len());
        if upto > self.committed_log.len() {
            self.committed_log
                .extend_from_slice(&log[self.committed_log.len()..upto]);
        }
        for node in &self.nodes {
            node.promise
                .lock()
                .committed_log
                .clone_from(&self.committed_log);
        }
    }

    /// The number of committed entries in a node's log.
    #[must_use]
    pub fn committed_on(&self, node: usize) -> usize {
        common(&self.committed_log, &self.nodes[node].log)
    }

    /// Applies up to `most` more committed entries on a node.
    pub fn apply(&mut self, node: usize, most: usize) -> Result<(), Failure> {
        let upto = self
            .committed_on(node)
            .min(self.nodes[node].applied.saturating_add(most));
        self.nodes[node].apply(upto)
    }

    /// Whether a node has all committed entries, and so may be elected.
    #[must_use]
    pub fn may_lead(&self, node: usize) -> bool {
        self.committed_on(node) == self.committed_log.len()
    }

    /// Makes a node the leader of a new term, which starts with a blank entry. The node may still
    /// have unapplied entries.
    pub fn elect(&mut self, node: usize) -> Result<(), Failure> {
        assert!(self.may_lead(node));
        self.nodes.iter_mut().for_each(Node::drop_staged);
        self.leader = node;
        self.term += 1;
        let vote = Vote {
            term: Term(self.term),
            node: Some(RaftId(node as u64 + 1)),
            committed: true,
        };
        self.leader().vote(vote)?;
        // A node saves a vote for a term before it appends frames of that term.
        self.follower().vote(vote)?;
        self.send_other(FrameKind::Blank, Vec::new())
    }

    /// Seeds the follower from the leader, and calls `between` after each chunk with content.
    ///
    /// Unless `pieces` is [`u32::MAX`], the stream is interrupted and resumed after every `pieces`
    /// chunks. It then resumes once more after verification, with a newly committed entry.
    pub fn seed(
        &mut self,
        pieces: u32,
        between: &mut dyn FnMut(&mut Self, u32) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        // The first chunk of a resumed stream may only repeat that the pages are complete.
        assert!(pieces > 1);
        let interrupts = pieces < u32::MAX;
        let leader = self.leader;
        // The seed must not be older than the follower's applied state.
        self.apply(leader, usize::MAX)?;
        self.leader().readers.clear();
        self.leader().checkpoint()?;
        let mut source = self
            .leader()
            .engine()
            .seed_source(u64::MAX)
            .map_err(failed("seed source"))?;
        let mut receiver = self
            .follower()
            .engine()
            .seed_receiver()
            .map_err(failed("seed receiver"))?;
        let mut chunks = 0;
        let mut count = 0;
        self.follower().set_activity("seed");
        let mut again = interrupts;
        let mut resumptions = 0;
        loop {
            let mut is_done = false;
            source = if interrupts {
                source.frames_beside()
            } else {
                source
            };
            while let Some(chunk) = source.next(32 << 10).map_err(failed("seed source"))? {
                if let SeedChunk::Done { last, .. } = &chunk {
                    count = last.map_or(0, |last| last.index.0 as usize + 1);
                    is_done = true;
                }
                let is_keep_alive = matches!(&chunk, SeedChunk::Frames(sent) if sent.is_empty());
                receiver.feed(chunk).map_err(failed("seed"))?;
                if is_keep_alive {
                    // It stands for free pages, and does not move the position for a resumption.
                    continue;
                }
                between(self, chunks)?;
                chunks += 1;
                if interrupts && chunks.is_multiple_of(pieces) {
                    break;
                }
            }
            if is_done {
                if !std::mem::take(&mut again) {
                    break;
                }
                receiver = receiver
                    .verify()
                    .and_then(VerifiedSeed::reopen)
                    .map_err(failed("reopen"))?;
                self.send_other(FrameKind::Blank, Vec::new())?;
                self.commit(usize::MAX);
                self.apply(leader, usize::MAX)?;
            }
            drop(source);
            let resume = receiver
                .resume()
                .ok_or_else(|| wrong("nothing was received".to_owned()))?;
            resumptions += 1;
            if resumptions > MAX_RESUMPTIONS {
                return Err(wrong(format!("the seeding does not get past {resume:?}")));
            }
            source = self
                .leader()
                .engine()
                .resume_seed_source(resume, u64::MAX)
                .map_err(failed("resume"))?;
        }
        drop(source);
        let old = self.follower().log.clone();
        let mut log = self.nodes[leader].log[..count].to_vec();
        if common(&log, &old) == count {
            log.extend_from_slice(&old[count..]);
        }
        let new = PermittedLog {
            at_least: log.len(),
            log: log.clone(),
            checkpointed: 0,
            applied: count,
        };
        {
            let mut promise = self.follower().promise.lock();
            promise.permitted.push(new.clone());
            promise.purged = promise.purged.max(count);
        }
        let applied = receiver.finish().map_err(failed("finish seeding"))?;
        if applied.log_id.map_or(0, |id| id.index.0 as usize + 1) != count {
            return Err(wrong(format!(
                "seeded up to {:?}, not {count}",
                applied.log_id
            )));
        }
        self.follower().promise.lock().permitted = vec![new];
        self.follower().reset_model(log, count);
        self.follower().check()
    }

    /// Cuts a node's power and recovers it. With `again`, the power also fails after that many
    /// operations of recovery.
    pub fn power_cut(
        &mut self,
        node: usize,
        choice: CrashChoice,
        again: Option<u64>,
    ) -> Result<(), Failure> {
        let node = &mut self.nodes[node];
        node.power_cut(choice);
        if let Some(operations) = again {
            node.power_ends_after(operations);
            match node.open() {
                Ok(()) if !node.power_is_gone() => {}
                Ok(()) => node.power_cut(choice),
                Err(_) if node.power_is_gone() => {
                    node.power_cut(choice);
                    node.open()?;
                }
                Err(failure) => return Err(failure),
            }
            node.power_cut(choice);
        }
        node.open()
    }

    /// Commits, replicates and applies everything, then checks that the nodes and their data files
    /// are identical.
    pub fn finish(&mut self) -> Result<(), Failure> {
        self.send(true)?;
        let all = self.leader().log.len();
        self.commit(all);
        for _ in 0..3 {
            self.replicate(usize::MAX)?;
        }
        for node in 0..2 {
            self.apply(node, usize::MAX)?;
            self.nodes[node].drop_staged();
            self.nodes[node].readers.clear();
            self.nodes[node].check()?;
            self.nodes[node].checkpoint()?;
            // This time the pages come from the data file.
            self.nodes[node]
                .check()
                .map_err(|failure| failure.context("after a checkpoint"))?;
        }
        let [one, other] = &self.nodes;
        if one.applied != all || one.engine().applied() != other.engine().applied() {
            return Err(wrong(format!(
                "{:?} and {:?}",
                one.engine().applied(),
                other.engine().applied()
            )));
        }
        if one.data_file()? != other.data_file()? {
            return Err(wrong("the data files differ"));
        }
        for node in &mut self.nodes {
            // Both have the whole log, so no torn write is in doubt any more.
            node.engine()
                .erase_log_ceiling(Box::new(drop))
                .map_err(failed("erase the ceiling"))?;
            node.close();
            let report =
                calamus_engine::offline::check_directory(&node.disk, &node.directory, &mut |_| {})
                    .map_err(failed("check the directory"))?;
            if !report.is_clean() {
                return Err(wrong(format!("the directory is not clean: {report:?}")));
            }
        }
        Ok(())
    }
}
