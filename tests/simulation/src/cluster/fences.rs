//! The duty to fence the members of a lost site.
//!
//! Each member of a promoted site must list each old member as unfenced, until that node's disk says
//! durably that it is no member, or the operator forgets it. The old members also ask for promotions,
//! so a lost duty seldom shows in what the clients see.

use std::sync::Arc;

use calamus_disk::CrashChoice;
use calamus_proto::is_same_node;
use calamus_proto::v1::Standby;
use calamus_relay::registry;
use calamus_relay::role::{Directory, Role};
use calamus_replication::Node;
use parking_lot::Mutex;

use super::{Member, directory, roles};
use crate::trace::{self, require};

struct OldMember {
    machine: &'static Member,
    raft_id: u64,
    /// Whether its machine has another disk for now.
    is_away: bool,
}

/// The old members that may still take writes.
static UNFENCED: Mutex<Vec<OldMember>> = Mutex::new(Vec::new());

/// Names the members that each stand-by knows of, before their site is lost.
pub fn expect(site: &'static [Member]) {
    for machine in site {
        let old = OldMember {
            machine,
            raft_id: machine.view().status.raft_id,
            is_away: false,
        };
        UNFENCED.lock().push(old);
    }
}

/// Ends the check for a node, before the operator forgets it.
pub fn excuse(member: &Member) {
    UNFENCED
        .lock()
        .retain(|old| old.machine.name != member.name);
}

/// Says whether the machine of an old member has the disk of another node.
pub fn set_away(member: &Member, is_away: bool) {
    for old in UNFENCED.lock().iter_mut() {
        if old.machine.name == member.name {
            old.is_away = is_away;
        }
    }
}

impl OldMember {
    fn is(&self, raft_id: u64) -> bool {
        is_same_node(self.raft_id, raft_id) == Some(true)
    }

    /// Whether it would start as a stand-by after a power cut.
    fn is_fenced(&self) -> bool {
        let durable = Directory {
            disk: Arc::new(self.machine.state().disk.crash(CrashChoice::LoseAll)),
            path: directory().to_owned(),
        };
        let will_change = matches!(durable.next_role(), Ok(Some(_)));
        let has_changed = matches!(durable.role(), Ok(Some(Role::Replica(_))));
        !self.is_away && (will_change || has_changed)
    }
}

/// Runs in the probe of each node. Returns the nodes that this one must still fence.
pub(super) fn report(member: &Member, node: &Node) -> Vec<Standby> {
    let engine = node.engine();
    if node.is_replica() {
        let own = engine.identity().raft_id.0;
        UNFENCED.lock().retain(|old| !old.is(own));
        return Vec::new();
    }
    if roles::promotion_of(engine).is_none() {
        return Vec::new();
    }
    // An engine that a disk error has stopped may refuse this read.
    let Ok(mut duties) = registry::standbys(engine) else {
        return Vec::new();
    };
    duties.retain(|standby| standby.must_be_fenced);

    let is_unlisted = |old: &mut OldMember| !duties.iter().any(|duty| old.is(duty.raft_id));
    let unlisted: Vec<OldMember> = UNFENCED.lock().extract_if(.., is_unlisted).collect();
    for old in unlisted {
        require!(
            old.is_fenced(),
            "{} does not fence the old member {}, which may still take writes; it fences {duties:?}",
            member.name,
            old.machine.name
        );
        trace::count("duties to fence that ended after a durable record", 1);
    }
    duties
}
