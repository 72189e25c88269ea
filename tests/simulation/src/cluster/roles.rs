//! The roles and timelines that the nodes have reported, and what may change them.

use std::collections::BTreeMap;

use calamus_engine::replica::Engine;
use calamus_proto::era_of;
use calamus_proto::v1::{NodeStatus, Standby};
use calamus_replication::Node;
use parking_lot::Mutex;

use super::ledger::Ledger;
use super::{Member, cluster, fences};
use crate::kernel::{self, ProcessId};
use crate::trace::require;

/// What a node has last reported.
#[derive(Clone)]
pub struct Role {
    process: ProcessId,
    raft_id: u64,
    pub is_replica: bool,
    pub timeline: u64,
    /// The timelines from which that one descends.
    pub ancestors: Vec<u64>,
    /// For each timeline, the last txn id that the node has ever had both applied and durable.
    pub held: BTreeMap<u64, u64>,
    /// The nodes that a member must still fence.
    pub duties: Vec<Standby>,
}

static ROLES: Mutex<BTreeMap<String, Role>> = Mutex::new(BTreeMap::new());
/// By era and timeline.
static LEDGERS: Mutex<BTreeMap<(u64, u64), &Mutex<Ledger>>> = Mutex::new(BTreeMap::new());

impl Member {
    /// The role of its running process, once that has reported.
    pub fn role(&self) -> Option<Role> {
        let process = self.state().process?;
        let role = ROLES.lock().get(&self.name).cloned();
        role.filter(|role| role.process == process)
    }
}

/// The era and the timeline of the last forced promotion that `engine` has applied.
pub(super) fn promotion_of(engine: &Engine) -> Option<(u64, u64)> {
    let era = era_of(engine.applied().log_id.unwrap_or_default().term.0);
    (era > 0).then(|| (era, engine.timeline().0))
}

/// The ledger of the history that `engine` has applied. Each forced promotion has its own, because
/// two rivals use the same terms and indexes.
pub(super) fn ledger_of(engine: &Engine) -> &'static Mutex<Ledger> {
    let Some(history) = promotion_of(engine) else {
        return &cluster().ledger;
    };
    let mut ledgers = LEDGERS.lock();
    ledgers
        .entry(history)
        .or_insert_with(|| Box::leak(Box::default()))
}

/// Whether a node with this status has missed a forced promotion, so that a copy may take it back.
pub(super) fn has_missed_promotion(status: &NodeStatus) -> bool {
    let own = era_of(status.applied.unwrap_or_default().term);
    LEDGERS.lock().keys().any(|(era, _)| *era > own)
}

/// Stores a report. Only a change of its role, its own promotion or lost files give a node a new
/// raft id.
pub(super) fn report(member: &Member, node: &Node) {
    let engine = node.engine();
    let status = member.view().status;
    // An engine that a disk error has stopped may refuse this read.
    let forks = engine.forks().unwrap_or_default();
    let mut role = Role {
        process: kernel::call(|kernel| kernel.current_process()),
        raft_id: status.raft_id,
        is_replica: node.is_replica(),
        timeline: engine.timeline().0,
        ancestors: forks.iter().map(|fork| fork.forked_from.0).collect(),
        held: BTreeMap::new(),
        duties: fences::report(member, node),
    };
    let has_lost_files = {
        let state = member.state();
        state.had_rot || state.has_lost_directory
    };
    let mut roles = ROLES.lock();
    if let Some(earlier) = roles.remove(&member.name) {
        let has_changed =
            earlier.is_replica != role.is_replica || earlier.timeline != role.timeline;
        require!(
            earlier.raft_id == role.raft_id || has_changed || has_lost_files,
            "{} has given up its directory, although its disk is sound",
            member.name
        );
        role.held = earlier.held;
    }
    if status.durable == status.applied {
        role.held.insert(role.timeline, status.applied_txn);
    }
    roles.insert(member.name.clone(), role);
}
