//! What the nodes have reported so far, and the rules between their reports.

use std::collections::BTreeMap;

use calamus_disk::ids::{LogIndex, Term};
use calamus_proto::v1::NodeStatus;

use crate::kernel::{self, ProcessId};
use crate::trace::{self, require};

/// An era and an index. A forced promotion uses indexes again.
type Entry = (u64, LogIndex);

#[derive(Default)]
pub struct Ledger {
    leaders: BTreeMap<Term, (ProcessId, String)>,
    /// The chain value of each committed entry, and who reported it first.
    chains: BTreeMap<Entry, (u64, String)>,
    /// The digest of all pages after an entry.
    digests: BTreeMap<Entry, (u128, String)>,
    /// The tickets that the layer has issued.
    pub tickets: super::tickets::Issued,
}

impl Ledger {
    /// A term has one leader. That is one process, because a restart may lose entries that the
    /// leader has sent already.
    pub fn leads(&mut self, name: &str, term: Term) {
        let process = kernel::call(|kernel| kernel.current_process());
        let (first, first_name) = self.leaders.entry(term).or_insert_with(|| {
            trace::count("leaders", 1);
            (process, name.to_owned())
        });
        require!(
            *first == process,
            "{name} leads term {term}, which another process of {first_name} has led"
        );
    }

    /// A committed entry never changes. Its chain value covers all entries before it.
    pub fn has_committed(&mut self, name: &str, (era, index): Entry, chain: u64) {
        let first = self.chains.entry((era, index));
        let (known, witness) = first.or_insert_with(|| (chain, name.to_owned()));
        require!(
            *known == chain,
            "the committed entry {index} has changed: its chain value was {known:016x} on \
             {witness}, and is {chain:016x} on {name}"
        );
    }

    /// The same entries give the same pages.
    pub fn has_applied(&mut self, name: &str, (era, index): Entry, digest: u128) {
        let first = self.digests.entry((era, index));
        let (known, witness) = first.or_insert_with(|| (digest, name.to_owned()));
        require!(
            *known == digest,
            "after entry {index}, the pages of {name} differ from those of {witness}"
        );
    }

    /// The last entry that any node has applied.
    pub fn last_committed(&self) -> Option<LogIndex> {
        self.chains.last_key_value().map(|((_, index), _)| *index)
    }
}

/// Checks the order of a node's log positions. A status is not read in one step, so each position
/// is compared with those of the next status.
pub fn check_positions(earlier: &NodeStatus, later: &NodeStatus) {
    let index = |position: Option<calamus_proto::v1::Position>| position.map(|at| at.index);
    let purged = index(earlier.purged);
    let checkpointed = index(earlier.checkpointed);
    let applied = index(earlier.applied);
    // A seeded node takes over the checkpoint of its source, which may be older than its own.
    let was_seeded = earlier.generation != later.generation;
    let is_in_order = purged <= index(later.applied)
        && (was_seeded || checkpointed <= index(later.checkpointed))
        && checkpointed <= index(later.durable)
        && checkpointed <= index(later.applied)
        && applied <= index(later.applied);
    require!(
        is_in_order,
        "the log positions of {} are out of order: first {earlier:?}, then {later:?}",
        later.name
    );
}
