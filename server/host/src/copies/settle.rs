//! On a group's leader: makes the members those that the catalog wants, and reports that.
//!
//! Each step is an ordinary change of the membership, and follows from the entry and the members
//! alone. So the next leader continues where this one has stopped. No member leaves before all
//! wanted ones vote, and no copy is deleted before its member has left.

use std::time::Duration;

use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::v1::{AddRequest, Aim, Consistency, Member, RemoveRequest, TransferRequest};
use calamus_replication::Node;
use rand::seq::IteratorRandom;
use tokio::time::Instant;

use super::copy::LocalCopy;
use super::jobs::Problem;
use super::{Copies, TICK};
use crate::access::first_user;
use crate::catalog::{Entry, EntryRules, Holder, Stage, State};
use crate::config::overrides::CopyStep;

/// The pause between two looks at the members is this part of the time that the change has taken.
const PAUSE_DIVISOR: u32 = 16;
const SHORTEST_PAUSE: Duration = Duration::from_millis(4);
/// Failures are ordinary for this long, because the other copies may still be opening.
const WARN_AFTER: Duration = Duration::from_secs(4);

#[derive(Debug, PartialEq)]
enum Step {
    /// Also changes an address, or replaces a lost copy on the same node.
    Add(Holder),
    Remove(String),
    /// The leader itself must leave.
    HandOver,
    Report,
}

/// `None` while a node has yet to make its directory, or to catch up.
fn next_step(entry: &Entry, members: &[Member], leader: &str) -> Option<Step> {
    let mut all_vote = entry.wanted().count() > 0;
    for holder in entry.wanted() {
        let member = members
            .iter()
            .find(|member| member.raft_id == holder.raft_id);
        if holder.raft_id != 0 && member.is_none_or(|member| member.address != holder.address) {
            return Some(Step::Add(holder.clone()));
        }
        all_vote &= member.is_some_and(|member| member.voter);
    }
    if !all_vote {
        return None;
    }

    let is_wanted = |name: &str| entry.wanted().any(|holder| holder.node == name);
    if !is_wanted(leader) {
        return Some(Step::HandOver);
    }
    if let Some(member) = members.iter().find(|member| !is_wanted(&member.name)) {
        return Some(Step::Remove(member.name.clone()));
    }
    (members.len() == entry.wanted().count()).then_some(Step::Report)
}

/// Records that the voters are the wanted holders of `seen`, unless the entry has other plans now.
fn report(entry: &mut Entry, seen: &Entry) {
    if entry.holders != seen.holders || !entry.has_live_group() {
        return;
    }
    for holder in &mut entry.holders {
        if holder.stage() == Stage::Leaving {
            holder.set_stage(Stage::Removed);
        }
    }
    // The planner ends a rewind, once the name is free.
    if entry.state() == State::Creating && entry.rewind.is_none() {
        entry.set_state(State::Ready);
    }
    entry.is_settled = true;
    entry.first_policy.clear();
    entry.source = None;
    entry.needs_own_users = false;
}

impl Copies {
    pub(super) async fn keep_settled(&self, copy: &LocalCopy, node: &Node) -> ! {
        let mut catalogs = self.store.subscribe();
        let mut leadership = node.leadership();
        loop {
            self.settle(copy, node).await;
            tokio::select! {
                _ = catalogs.changed() => {}
                Ok(()) = leadership.changed() => {}
            }
        }
    }

    /// Returns once the entry is settled, or this node does not lead.
    async fn settle(&self, copy: &LocalCopy, node: &Node) {
        let began = Instant::now();
        let mut has_begun = false;
        let mut has_saved = false;
        let mut warn_after = WARN_AFTER;
        while let Some(entry) = self.entry_of(copy) {
            let leads = node.leadership().borrow().leading().is_some();
            if entry.is_settled || !leads {
                return;
            }
            let advanced = if entry.state() == State::Creating && !has_begun {
                let begun = self.begin(node, &entry).await;
                has_begun = begun.is_ok();
                begun
            } else {
                if !has_saved {
                    has_saved = self.save_before_leaving(copy, node, &entry).await;
                }
                self.advance(node, &entry, has_saved).await
            };
            if let Err(problem) = advanced
                && began.elapsed() > warn_after
            {
                tracing::warn!(%problem, "the members are not yet those of the catalog");
                warn_after *= 2;
            }
            tokio::time::sleep((began.elapsed() / PAUSE_DIVISOR).clamp(SHORTEST_PAUSE, TICK)).await;
        }
    }

    /// The first writes precede the first addition. So a copy that has caught up knows the users.
    async fn begin(&self, node: &Node, entry: &Entry) -> Result<(), Problem> {
        // An outdated entry must not bring back a user whom the database has removed since.
        let catalog = self.store.current().await?;
        if catalog
            .get(&entry.id)
            .is_some_and(|entry| entry.state() == State::Creating)
        {
            node.begin_named_database().await?;
            self.give_users(node, entry).await?;
            self.passed(CopyStep::Begun);
        }
        Ok(())
    }

    /// [`first_user`] argues these rules.
    async fn give_users(&self, node: &Node, entry: &Entry) -> Result<(), Problem> {
        let source = entry.source.as_ref();
        let is_of_named = source.is_some_and(|source| source.database != DEFAULT_DATABASE);
        if is_of_named && first_user::has_own_users(node).await? {
            return Ok(());
        }
        if entry.needs_own_users {
            let mut why = "this backup has no access control, and its database may have it by now; \
                           restore a later time, or repeat this with a node's certificate and --admin USER";
            if entry.rewind.is_some() {
                why = "the database had no access control at that moment, and may have it by now; \
                       choose a later one, or use `calamus restore --as`";
            }
            let fail = |entry: &mut Entry| entry.fail(why.to_owned(), self.now_micros());
            self.store.amend(&entry.id, fail).await?;
            return Err(why.into());
        }
        Ok(first_user::install(node, &entry.first_policy).await?)
    }

    /// Once all wanted copies vote, lets the features save what the leaving ones may be the last to
    /// have. Returns whether the copies may leave.
    async fn save_before_leaving(&self, copy: &LocalCopy, node: &Node, entry: &Entry) -> bool {
        let step = next_step(entry, &node.members(), &self.this.name);
        if !matches!(step, Some(Step::HandOver | Step::Remove(_))) {
            return false;
        }
        // A lost copy has nothing to save, and the quorum should not depend on it any longer.
        let has_files = |holder: &Holder| {
            holder.stage() == Stage::Leaving && self.neighbours.is_live(&holder.node)
        };
        if entry.holders.iter().any(has_files)
            && let Some(open) = copy.open()
        {
            let is_this_copy = step == Some(Step::HandOver);
            for report in open.database.reports() {
                report
                    .before_copy_leaves(&open.database, is_this_copy)
                    .await;
            }
        }
        true
    }

    async fn advance(&self, node: &Node, applied: &Entry, has_saved: bool) -> Result<(), Problem> {
        if next_step(applied, &node.members(), &self.this.name).is_none() {
            return Ok(());
        }
        let catalog = self.store.current().await?;
        let entry = catalog.get(&applied.id).ok_or("its entry is gone")?;
        // The holders of a group that has succeeded this one must not get its log.
        let own = node.engine().identity().raft_id.0;
        if !entry.holders.iter().any(|holder| holder.raft_id == own) {
            return Err("its entry no longer lists this copy".into());
        }
        node.read(Consistency::Linearizable).await?;
        let mut members = node.members();
        // Dead members leave first, so that the quorum never depends on them.
        members.sort_by_key(|member| self.neighbours.is_live(&member.name));
        match next_step(entry, &members, &self.this.name) {
            Some(Step::Remove(_) | Step::HandOver) if !has_saved => {}
            Some(Step::Add(holder)) => {
                let request = AddRequest {
                    name: holder.node,
                    raft_id: holder.raft_id,
                    address: holder.address,
                    aim: Aim::Voter.into(),
                    replace: true,
                    cluster_id: String::new(),
                };
                node.add(request).await?;
                self.passed(CopyStep::MemberAdded);
            }
            Some(Step::Remove(name)) => {
                node.remove(RemoveRequest {
                    name,
                    ..RemoveRequest::default()
                })
                .await?;
                self.passed(CopyStep::MemberRemoved);
            }
            Some(Step::HandOver) => {
                // A node may answer although its copy does not work, so each try draws again.
                let successor = entry
                    .wanted()
                    .filter(|holder| self.neighbours.is_live(&holder.node))
                    .choose(&mut rand::rng());
                let to = successor.ok_or("no wanted holder answers")?.node.clone();
                node.transfer(TransferRequest { to }).await?;
            }
            Some(Step::Report) => {
                self.store
                    .amend(&entry.id, |stored| report(stored, entry))
                    .await?;
                self.passed(CopyStep::Settled);
            }
            None => {}
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "settle_test.rs"]
mod table_tests;

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(raft_id: u64, stage: Stage) -> Holder {
        Holder {
            node: format!("n{raft_id}"),
            raft_id,
            stage: stage.into(),
            ..Holder::default()
        }
    }

    fn member(raft_id: u64, voter: bool) -> Member {
        Member {
            name: format!("n{raft_id}"),
            raft_id,
            voter,
            ..Member::default()
        }
    }

    fn moving() -> Entry {
        let holders = vec![holder(1, Stage::Leaving), holder(2, Stage::Wanted)];
        Entry {
            state: State::Ready.into(),
            holders,
            ..Entry::default()
        }
    }

    #[test]
    fn a_member_leaves_only_when_its_successor_votes() {
        let step = |members: &[Member], leader| next_step(&moving(), members, leader);
        assert_eq!(
            step(&[member(1, true)], "n1"),
            Some(Step::Add(holder(2, Stage::Wanted)))
        );
        assert_eq!(step(&[member(1, true), member(2, false)], "n1"), None);
        let both = [member(1, true), member(2, true)];
        assert_eq!(step(&both, "n1"), Some(Step::HandOver));
        assert_eq!(step(&both, "n2"), Some(Step::Remove("n1".into())));
        assert_eq!(step(&[member(2, true)], "n2"), Some(Step::Report));
    }

    #[test]
    fn a_late_report_neither_deletes_a_voter_nor_undoes_a_drop() {
        let mut moved_on = moving();
        moved_on.holders[1].set_stage(Stage::Leaving);
        moved_on.holders.push(holder(3, Stage::Wanted));
        let dropping = Entry {
            state: State::Dropping.into(),
            ..moving()
        };
        for before in [moved_on, dropping] {
            let mut after = before.clone();
            report(&mut after, &moving());
            assert_eq!(after, before);
        }

        let mut under_repair = Entry {
            state: State::Dropped.into(),
            drops: 1,
            repaired_drop: 1,
            delete_at_micros: 1,
            ..moving()
        };
        report(&mut under_repair, &moving());
        assert!(under_repair.is_settled && under_repair.state() == State::Dropped);

        let mut in_time = moving();
        report(&mut in_time, &moving());
        assert_eq!(in_time.holders[0].stage(), Stage::Removed);
    }
}
