//! Sets aside or deletes the files of a copy. No other code does.
//!
//! The catalog alone cannot show that files are needless. A restore or a recovery takes it back in
//! time, and the other copies may have been lost since it was written. So the group itself must show
//! that the copy is [redundant](crate::startup::redundancy), unless an operator has dropped it.
//!
//! | the catalog asks for | the files | decision |
//! | --- | --- | --- |
//! | a new copy | have never run | they are deleted |
//! | a new copy, or a deletion after a move | have another cluster id | they are kept whole once the group works |
//! | a new copy | lag, and leave no space for a seed | they are deleted once they are redundant |
//! | a new copy | any other, listed or not | they are set aside once they are redundant |
//! | a deletion | may be newer than the catalog | they stay |
//! | a deletion in a switch of sites | any other | they stand by once they are redundant |
//! | a deletion after a move | any other | they are deleted once they are redundant |
//! | a deletion after a drop | any other | they are deleted |
//! | nothing: it lacks the database | have stood by under this catalog | they are deleted |
//!
//! A recovery leaves the other survivors with files of the former cluster id. No group can show that
//! those are redundant, so one rename makes them `ID.kept`, which no node deletes. A crash leaves them
//! whole under one of the two names. They stay in place while they await their adoption, and while the
//! listed group has no quorum, because the operator may then recover them.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::FailPoints;
use calamus_disk::error::StorageError;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tracing::warn;

use super::copy::{Files, LocalCopy};
use super::folder::Folder;
use super::jobs::{Problem, blocking};
use super::{BRIEFLY, Copies};
use crate::catalog::{Entry, EntryRules, Stage, State};
use crate::startup::redundancy::{self, Redundancy};
use crate::startup::refill;

/// How often the other holders are asked for their state. The pause grows by a step each time.
const QUESTIONS: u32 = 9;
const PAUSE_STEP: Duration = Duration::from_millis(50);
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

pub(super) async fn with_folder<T: Send + 'static>(
    copy: &LocalCopy,
    work: impl FnOnce(&Folder) -> Result<T, StorageError> + Send + 'static,
) -> Result<T, Problem> {
    let folder = copy.folder.clone();
    blocking(move || work(&folder)).await
}

impl Copies {
    /// Clears the place of a new directory. `has_log` says that the files there have opened, and
    /// hold an entry or a vote.
    pub(super) async fn make_way(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
        has_log: bool,
    ) -> Result<(), Problem> {
        let is_listed = entry.holder(&self.this.name).expect("it has a job").raft_id != 0;
        let may_have_run = is_listed || has_log || with_folder(copy, Folder::may_have_run).await?;
        let skips_check =
            !is_listed && FailPoints::from_environment().is_set("copies.unlisted_displaced");
        if may_have_run && !skips_check {
            self.check_refill(copy, entry).await?;
        }

        let is_outdated = matches!(copy.facts.lock().files, Files::Outdated(_));
        let may_be_superseded = entry.was_taken_over && !is_listed;
        if may_have_run && may_be_superseded && with_folder(copy, Folder::exists).await? {
            with_folder(copy, Folder::keep_whole).await?;
        } else if may_have_run && !is_outdated {
            with_folder(copy, Folder::set_aside).await?;
        } else {
            with_folder(copy, Folder::delete).await?;
        }
        copy.facts.lock().files = Files::Unlisted;
        Ok(())
    }

    /// Fails unless a new copy may replace the files.
    async fn check_refill(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
    ) -> Result<(), Problem> {
        let holder = entry.holder(&self.this.name).expect("it has a job");
        let defect = copy.facts.lock().files.defect();
        let unlisted = "its files are missing, or the catalog does not list them";
        let why = defect.as_deref().unwrap_or(unlisted);
        self.refuse_calls(copy, entry, &why.into());
        if holder.stage() != Stage::Wanted {
            return Err(why.into());
        }
        if entry.state() == State::Creating {
            let failure = format!("on {}, {why}", holder.node);
            let fail = |entry: &mut Entry| entry.fail(failure.clone(), self.now_micros());
            self.store.amend(&copy.id, fail).await?;
            return Err(why.into());
        }
        let checks = async {
            self.check_space(copy).await?;
            self.make_dispensable(copy, entry).await
        };
        if let Err(problem) = checks.await {
            // The disk may work again, or an operator may mend the files.
            let files = &mut copy.facts.lock().files;
            if matches!(files, Files::Damaged(_) | Files::Outdated(_)) {
                *files = Files::Present;
            }
            return Err(format!("{why}; {problem}").into());
        }
        warn!(
            why,
            "this node replaces its copy with one from the other holders"
        );
        Ok(())
    }

    /// Keeps repeated refills from filling the disk, which all databases share.
    async fn check_space(&self, copy: &LocalCopy) -> Result<(), Problem> {
        let is_outdated = matches!(copy.facts.lock().files, Files::Outdated(_));
        if is_outdated || !with_folder(copy, Folder::has_files_aside).await? {
            return Ok(());
        }
        let free = with_folder(copy, Folder::free_bytes)
            .await
            .unwrap_or(u64::MAX);
        let data_bytes = copy.facts.lock().note.bytes;
        let needed = refill::needed_bytes(&self.default.config, data_bytes, free)
            .map_err(|failure| failure.why)?;
        if free >= needed {
            return Ok(());
        }
        let text = format!(
            "another refill needs {} MiB, and {} are free; move the folders {}.damaged* away",
            needed >> 20,
            free >> 20,
            copy.folder.path.display()
        );
        Err(text.into())
    }

    /// Deletes a copy that has moved, or whose database is being deleted.
    pub(super) async fn delete_files(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Arc<Entry>,
    ) -> Result<(), Problem> {
        let holder = entry.holder(&self.this.name).expect("it has a job").clone();
        let has_moved = entry.state() != State::Deleting;
        if has_moved && entry.was_taken_over && holder.raft_id == 0 {
            // The files have never joined this group, and must first save what it has lost.
            return Ok(());
        }
        let asking = entry.clone();
        let catalog = self.catalog_timeline();
        let is_newer = move |folder: &Folder| folder.is_newer_than(&asking, &holder, catalog);
        if with_folder(copy, is_newer).await? {
            warn!(
                folder = entry.id,
                "the catalog is older than this copy, so its files stay"
            );
            return Ok(());
        }
        if has_moved && with_folder(copy, Folder::exists).await? {
            self.make_dispensable(copy, entry).await?;
            let shall_stand_by = self.store.applied().shall_stand_by(&self.this.name);
            if shall_stand_by && self.stand_down(copy, entry).await? {
                return Ok(());
            }
        }
        with_folder(copy, Folder::delete).await?;
        if with_folder(copy, Folder::has_files_aside).await? {
            warn!(
                folders = format!("{}.damaged*", entry.id),
                "the files of earlier refills stay; remove them if their data is not needed"
            );
        }
        Ok(())
    }

    /// Moves away the files of a copy that cannot follow its group, which must work without them.
    pub(super) async fn keep_whole(&self, copy: &LocalCopy, entry: &Entry) -> Result<(), Problem> {
        let is_damaged = copy.facts.lock().files.defect().is_some();
        if is_damaged && !entry.was_taken_over {
            self.check_space(copy).await?;
            with_folder(copy, Folder::set_aside).await?;
            warn!("this node replaces its damaged stand-by copy");
        } else {
            let kept = with_folder(copy, Folder::keep_whole).await?;
            warn!(
                folder = %kept.display(),
                "this copy may hold transactions that its database has lost, so it is kept whole; see \
                 `calamus standby lost --all-databases`"
            );
        }
        copy.facts.lock().files = Files::Unknown;
        Ok(())
    }

    /// Deletes a stand-by copy if its database was deleted. If the catalog has changed its timeline
    /// since the copy was last current, it may only have lost the entry, and the files stay.
    pub(super) async fn forget(&self, copy: &LocalCopy) -> Result<(), Problem> {
        let timeline = self.catalog_timeline();
        let catalog = self.store.current().await?;
        let is_deleted = catalog
            .get(&copy.id)
            .is_none_or(|entry| entry.state() == State::Deleting);
        if !is_deleted || timeline != self.catalog_timeline() {
            return Ok(());
        }
        if !with_folder(copy, move |folder| folder.stands_by_under(timeline)).await? {
            copy.facts.lock().outsider.is_kept = true;
            return Ok(());
        }
        self.delete_standby_copy(copy).await
    }

    pub(super) async fn delete_standby_copy(&self, copy: &LocalCopy) -> Result<(), Problem> {
        with_folder(copy, Folder::delete).await?;
        copy.facts.lock().files = Files::Unknown;
        tracing::info!(folder = copy.id, "this node has deleted its stand-by copy");
        Ok(())
    }

    /// Opens the other copies, and fails unless they soon show that they have all writes of this one.
    /// Files of another cluster id move to `ID.kept` then, so that the caller finds none.
    async fn make_dispensable(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
    ) -> Result<(), Problem> {
        let cluster_id = &entry.founding.as_ref().ok_or("it has no group")?.cluster_id;
        let identity = with_folder(copy, |folder| Ok(folder.identity())).await?;
        if identity.is_some_and(|found| found.cluster_id != *cluster_id) {
            let has_order = with_folder(copy, Folder::has_order).await?;
            let newest = self.entry_of(copy);
            let is_just_adopted = newest.is_some_and(|newest| newest.founding != entry.founding);
            if has_order || is_just_adopted {
                return Err("it was recovered or restored, and waits for its adoption".into());
            }
            return self.keep_other_history(copy, entry).await;
        }
        self.check_group_works(copy, entry).await
    }

    async fn keep_other_history(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
    ) -> Result<(), Problem> {
        let what = "it is a copy from before or after a recovery";
        if let Err(problem) = self.check_group_works(copy, entry).await {
            return Err(format!("{what}, and {problem}").into());
        }
        let kept = with_folder(copy, Folder::keep_whole).await?;
        warn!(
            folder = %kept.display(),
            "this folder is kept, because {what}; remove it if its data is not needed"
        );
        Ok(())
    }

    /// As [`Self::make_dispensable`], but it leaves files of another history in their place, and
    /// proves nothing about them.
    pub(super) async fn check_group_works(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
    ) -> Result<(), Problem> {
        let cluster_id = &entry.founding.as_ref().ok_or("it has no group")?.cluster_id;
        let peers = self.peers_of(entry);
        let addresses = self.other_addresses(entry);
        let mut redundancy = Redundancy::in_cluster(cluster_id);
        for question in 0..QUESTIONS {
            self.keep_open(copy, BRIEFLY + ANSWER_LIMIT);
            tokio::time::sleep(PAUSE_STEP * question).await;
            let mut answers = FuturesUnordered::new();
            for address in &addresses {
                answers.push(peers.status(address, true, ANSWER_LIMIT));
            }
            while let Some(answer) = answers.next().await {
                if answer.is_ok_and(|status| redundancy.is_proven_by(&status.members)) {
                    return Ok(());
                }
            }
        }
        let next = "start their nodes, or see \"A lost majority\" in docs/operations/databases.md";
        Err(format!("{}; {next}", redundancy::UNPROVEN).into())
    }
}
