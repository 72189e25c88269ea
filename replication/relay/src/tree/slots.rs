//! Whom a parent takes. The limits of a member bound what all replicas together cost the cluster.

use super::{Address, MAX_DEPTH, Standing};

const MEMBER_BRANCHES: usize = 4;
const MEMBER_LEAVES: usize = 8;
const MEMBER_STANDBYS: usize = 16;
const LEAVES_PER_BRANCH: usize = 8;
/// A parent may lack this many of its child's entries. It has them in a moment.
const MOST_BEHIND: u64 = 1000;

/// Each kind of child has slots of its own, so that leaves never keep the tree from growing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildKind {
    /// A replica that feeds others.
    Branch,
    /// One that does not.
    Leaf,
    Standby,
}

/// A replica that asks for a slot.
pub struct Applicant {
    pub address: Address,
    /// The kind of slot that it asks for.
    pub place: ChildKind,
    pub entries: u64,
    pub insists: bool,
    pub needs_root: bool,
}

/// How many children of each kind a parent takes.
#[derive(Clone, Copy, Debug)]
pub enum SlotLimits {
    Member {
        /// It leads other members, which should feed the replicas.
        spares_itself: bool,
    },
    Replica {
        branches: usize,
    },
}

impl SlotLimits {
    /// Decides about an applicant, while `taken` slots of its kind are in use.
    ///
    /// # Errors
    /// The reason for a refusal.
    pub fn admit(
        self,
        own: &Standing,
        applicant: &Applicant,
        taken: usize,
    ) -> Result<(), &'static str> {
        if applicant.place != ChildKind::Leaf && own.path.contains(&applicant.address) {
            return Err("it is fed by this replica");
        }
        let has_news = own.entries > applicant.entries && !applicant.needs_root;
        if !own.is_rooted && !has_news {
            return Err("it reaches no leader");
        }
        if own.entries.saturating_add(MOST_BEHIND) < applicant.entries {
            return Err("it lags");
        }
        if own.path.len() > MAX_DEPTH {
            return Err("it is too far from the members");
        }
        if taken >= self.count(applicant) {
            return Err("it has no free slot");
        }
        Ok(())
    }

    fn count(self, applicant: &Applicant) -> usize {
        match (self, applicant.place) {
            (SlotLimits::Member { .. }, ChildKind::Standby) => MEMBER_STANDBYS,
            (
                SlotLimits::Member {
                    spares_itself: true,
                },
                _,
            ) if !applicant.insists => 0,
            (SlotLimits::Member { .. }, ChildKind::Branch) => MEMBER_BRANCHES,
            (SlotLimits::Member { .. }, ChildKind::Leaf) => MEMBER_LEAVES,
            (SlotLimits::Replica { branches }, ChildKind::Branch) => branches,
            (SlotLimits::Replica { branches }, ChildKind::Leaf) => branches * LEAVES_PER_BRANCH,
            // A replica could forge frames, and a stand-by may become the cluster.
            (SlotLimits::Replica { .. }, ChildKind::Standby) => 0,
        }
    }
}
