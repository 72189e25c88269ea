//! What a replica does when no parent can continue its log.
//!
//! It tries the increments in its backups, then their full backup, and then a node. Meanwhile it
//! serves its old state. Two things come before any copy:
//!
//! - Transactions that a forced promotion has lost are saved. If its journal lacks some, its
//!   database may be the last copy of them. A plain replica then takes a backup. A stand-by keeps
//!   the database, and takes no copy.
//! - A delayed replica waits for its delay, and while it is paused, because a copy ends its past.
//!   It then applies a stored promotion. If damage prevents that, it reads the timeline from its
//!   journal. A rival that has purged its log knows only by that timeline to refuse the copy.

use std::time::Duration;

use calamus_engine::replica::seed::SeedReceiver;
use calamus_engine::replica::{FailPoints, LogIndex};
use tokio::time::Instant;

use super::driver::Driver;
use super::intake::Trouble;
use super::{Follower, seeding};
use crate::disk_work::blocking;
use crate::history::{self, Fork};
use crate::role::lost;
use crate::tree::{Address, addresses};

/// What a replica keeps between its attempts, until it has a parent.
#[derive(Default)]
pub(super) struct CatchUp {
    /// When it first needed a copy.
    since: Option<Instant>,
    /// An interrupted copy, which any node can continue.
    partial: Option<SeedReceiver>,
}

impl Follower {
    /// Saves all that the known promotion has lost, or says why it cannot. It blocks.
    fn save_lost(&self) -> Result<(), String> {
        let fork = self.memory.borrow().fork;
        let public = &self.settings.public_trees;
        let saved = lost::save(&self.directory, &self.engine, public, fork);
        let is_whole = saved.map_err(|error| error.to_string())?;
        if is_whole {
            return Ok(());
        }
        let why = "its journal lacks some of them";
        let next = "keep this directory, and start the node in a new one";
        if self.is_standby() {
            self.progress.lock().keeps_database = true;
            return Err(format!("{why}; {next}"));
        }
        if FailPoints::from_environment().is_set("relay.database_not_saved") {
            return Ok(());
        }
        lost::save_database(&self.directory, &self.engine, fork)
            .map_err(|error| format!("{why}, and its backup fails: {error}; if that lasts, {next}"))
    }
}

impl Driver {
    /// Applies the stored frames, and fills a new replica from its backups.
    pub(super) async fn begin(&mut self) -> Result<(), Trouble> {
        self.intake.apply_due().await?;
        if self.follower.engine.log_state().last.is_none() {
            self.use_backups().await?;
        }
        self.follower.show("looking for a parent");
        Ok(())
    }

    /// Leaves the history before `fork` for good. `sources` are nodes of the new one.
    pub(super) async fn hear_of_promotion(
        &mut self,
        fork: Fork,
        sources: Vec<String>,
    ) -> Result<(), Trouble> {
        let known = self.follower.memory.borrow().clone();
        let era_of_log = history::era(self.follower.engine.log_state().last);
        if fork.era <= era_of_log || fork.last_era < known.fork.last_era || fork == known.fork {
            return Ok(());
        }
        tracing::warn!(
            era = fork.last_era,
            "a stand-by was promoted by force; this replica follows it"
        );
        let roots = self.add_roots(sources);
        self.follower.progress.lock().fresh_at = None;
        self.follower
            .feeder
            .outlook
            .send_modify(|outlook| outlook.fresh = None);
        self.follower
            .remember(|memory| {
                memory.fork = fork;
                memory.roots = roots;
            })
            .await?;
        self.forget_candidates();
        Ok(())
    }

    /// Makes the searches ask `sources` too. Returns all addresses that they then know.
    pub(super) fn add_roots(&mut self, mut sources: Vec<String>) -> Vec<String> {
        let known = self.follower.memory.borrow().roots.clone();
        sources.retain(|source| !known.contains(source));
        sources.extend(known);
        self.overlay.set_roots(addresses(&sources));
        sources
    }

    /// Deals with entries after `fork`. Returns whether the log was cut, and so needs no copy.
    pub(super) async fn give_up_lost(&mut self, fork: Fork, source: &str) -> Result<bool, Trouble> {
        self.hear_of_promotion(fork, vec![source.to_owned()])
            .await?;
        let engine = self.follower.engine.clone();
        let has_applied_them = history::entries(engine.applied().log_id) > fork.shared_entries;
        let is_outdated = self.follower.memory.borrow().fork != fork;
        if has_applied_them || is_outdated || history::era(engine.log_state().last) >= fork.era {
            return Ok(false);
        }
        let Some(last_shared) = engine.log_id(LogIndex(fork.shared_entries.saturating_sub(1)))
        else {
            return Ok(false);
        };
        self.save_lost().await?;
        engine.cut_after(Some(last_shared), Box::new(drop))?;
        self.intake.start_over();
        self.forget_candidates();
        Ok(true)
    }

    async fn save_lost(&mut self) -> Result<(), Trouble> {
        let follower = self.follower.clone();
        let saving = blocking(move || {
            let saved = follower.save_lost();
            let has_lost_txns = follower.directory.has_lost_txns();
            follower.progress.lock().has_lost_txns = has_lost_txns;
            saved
        });
        saving.await.map_err(|why| {
            Trouble::Waiting(format!(
                "it cannot save the transactions that a forced promotion has lost: {why}"
            ))
        })
    }

    /// Brings the replica to a state that one of `nodes` can continue.
    pub(super) async fn seed(&mut self, nodes: &[Address]) -> Result<(), Trouble> {
        if self.use_backups().await? || !self.may_be_replaced().await? {
            return Ok(());
        }
        self.copy_from(nodes).await;
        Ok(())
    }

    /// Returns whether the replica has a sound copy again.
    pub(super) async fn replace_damaged(&mut self, parent: Option<Address>) -> bool {
        let memory = self.follower.memory.borrow().clone();
        let mut nodes = Vec::from_iter(parent);
        nodes.extend(addresses(&memory.sources));
        if !self.follower.settings.has_fixed_parent {
            nodes.extend(addresses(&memory.roots));
        }
        match self.may_be_replaced().await {
            Ok(true) => self.copy_from(&nodes).await,
            Err(Trouble::Waiting(why)) => {
                self.complain(format!("damaged, and {why}"));
                false
            }
            _ => false,
        }
    }

    async fn may_be_replaced(&mut self) -> Result<bool, Trouble> {
        let memory = self.follower.memory.borrow().clone();
        if history::era(self.follower.engine.log_state().last) < memory.fork.era {
            self.save_lost().await?;
        }
        let waited = self
            .catch_up
            .since
            .get_or_insert_with(Instant::now)
            .elapsed();
        let keeps_past =
            memory.paused_at.is_some() || waited < Duration::from_secs(memory.delay_seconds);
        if keeps_past && memory.was_current {
            self.complain(
                "needs a new copy, and takes it after its delay unless it is paused".to_owned(),
            );
            return Ok(false);
        }
        self.apply_stored_promotion().await?;
        Ok(true)
    }

    async fn apply_stored_promotion(&mut self) -> Result<(), Trouble> {
        if !history::has_stored_promotion(&self.follower.engine) {
            return Ok(());
        }
        match self.intake.apply_all().await {
            // Only the copy mends that.
            Err(Trouble::Damage(_)) => Ok(()),
            applied => applied,
        }
    }

    /// Returns whether the backups have brought the replica further.
    async fn use_backups(&mut self) -> Result<bool, Trouble> {
        let Some(backups) = self.follower.settings.backups.clone() else {
            return Ok(false);
        };
        if self.catch_up.partial.is_some() {
            return Ok(false);
        }
        let used = match seeding::plan(&self.follower, &backups).await {
            Ok(None) => return Ok(false),
            Ok(Some(seeding::Plan::Increments(after))) => {
                seeding::replay_increments(&self.follower, backups, *after, &mut self.intake)
                    .await?
            }
            Ok(Some(seeding::Plan::Whole)) => {
                if !self.may_be_replaced().await? {
                    return Ok(false);
                }
                seeding::copy_from_backups(&self.follower, backups).await
            }
            Err(why) => Err(why),
        };
        if let Err(why) = used {
            tracing::warn!(
                why,
                "the backups cannot be used, so this replica asks a node"
            );
            return Ok(false);
        }
        self.intake.start_over();
        self.forget_candidates();
        self.note_first_current().await?;
        Ok(true)
    }

    async fn copy_from(&mut self, nodes: &[Address]) -> bool {
        for node in nodes {
            match seeding::copy_from_node(
                &self.follower,
                &self.links,
                node,
                &mut self.catch_up.partial,
            )
            .await
            {
                Ok(()) => {
                    self.follower.show("looking for a parent");
                    self.intake.start_over();
                    self.forget_candidates();
                    self.overlay.seeded_by(node.clone());
                    return true;
                }
                Err(why) => self.complain(format!("waiting for a copy; {node}: {why}")),
            }
        }
        false
    }
}
