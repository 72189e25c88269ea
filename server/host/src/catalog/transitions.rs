//! The changes that an entry may go through. Many rules and tasks change entries, and each change
//! passes here before it is proposed.
//!
//! Only a change is judged, never a stored entry by itself. So an entry that another release has
//! written, or that a restore has brought back, trips nothing.

use super::{Entry, EntryRules, Holder, Stage, State};

/// # Panics
///
/// If `after` cannot follow `before`.
pub(super) fn check_change(before: &Entry, after: &Entry) {
    let (from, to) = (before.state(), after.state());
    assert!(
        may_follow(from, to),
        "a database cannot change from {from:?} to {to:?}"
    );
    let begins_drop = from == State::Ready && to == State::Dropping;
    assert!(
        after.drops > before.drops || (after.drops == before.drops && !begins_drop),
        "each drop has a new number, so that no earlier confirmation counts for it"
    );
    assert!(
        after.incarnation >= before.incarnation,
        "an incarnation never returns"
    );
    debug_assert!(
        after.repaired_drop <= before.repaired_drop || after.incarnation > before.incarnation,
        "a repair begins a new incarnation"
    );
    for holder in &after.holders {
        let is_same_copy =
            |earlier: &&Holder| earlier.raft_id != 0 && earlier.raft_id == holder.raft_id;
        if let Some(earlier) = before.holder(&holder.node).filter(is_same_copy) {
            check_holder(earlier, holder, after);
        }
    }
}

/// # Panics
///
/// Unless the entry may be removed. No node would delete a copy that it still lists.
pub(super) fn check_removal(entry: &Entry) {
    assert!(
        entry.state() == State::Deleting && entry.holders.is_empty(),
        "an entry is removed only after all its copies"
    );
}

/// The diagram in [`super::entry`]. A drop also takes a creation straight to its deletion.
fn may_follow(from: State, to: State) -> bool {
    from == to
        || matches!(
            (from, to),
            (
                State::Creating,
                State::Ready | State::Failed | State::Deleting
            ) | (State::Ready, State::Dropping)
                | (State::Dropping, State::Dropped | State::Ready)
                | (State::Dropped, State::Deleting | State::Ready)
                | (State::Failed, State::Deleting)
        )
}

/// `entry` is the one with `after`.
fn check_holder(before: &Holder, after: &Holder, entry: &Entry) {
    let (from, to) = (before.stage(), after.stage());
    let is_legal = match (from, to) {
        (Stage::Wanted, Stage::Leaving) => true,
        (Stage::Leaving, Stage::Removed) => entry.is_settled,
        _ => from == to,
    };
    debug_assert!(
        is_legal,
        "a copy never returns, and is removed only once its group is settled: {from:?} to {to:?}"
    );
    debug_assert!(
        after.confirmed_drops >= before.confirmed_drops,
        "a copy takes back no confirmation of a drop"
    );
}
