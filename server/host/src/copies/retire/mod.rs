//! Takes the files of a copy out of service. No other code of a running node moves or deletes the
//! folder of a copy.
//!
//! [`Copies::retire`] observes the folder, lets [`decide`] choose, and carries the decision out.
//! After each wait it observes again. The caller has read the entry linearizably, and is the copy's
//! only job, so the copy is closed.
//!
//! | file | job |
//! | --- | --- |
//! | `decide` | the table of decisions, and every reason for a deletion |
//! | `proof` | asks the other holders whether they work without this copy |
//! | `removal` | renames and deletes the folder |
//! | `requests` | what each job asks for, and what it does if the files stay |

mod decide;
mod proof;
mod removal;
#[cfg(test)]
mod removal_test;
mod requests;

use std::path::Path;
use std::sync::Arc;

use calamus_disk::FailPoints;
use tracing::{info, warn};

pub(super) use self::decide::Proof;
use self::decide::{Case, Decision, Request, WhyDeleted, WhyKept, WhyWhole, decide};
use super::Copies;
use super::copy::LocalCopy;
use super::folder::Folder;
use super::jobs::{Problem, with_folder};
use super::observed::Observed;
use super::state::{Files, Job};
use crate::catalog::Entry;
use crate::startup::refill;

const OTHER_HISTORY: &str = "it is a copy from before or after a recovery";

/// Where the files are after [`Copies::retire`].
enum Outcome {
    Kept(WhyKept),
    StandsBy,
    /// Their place is free.
    Gone,
}

impl Request {
    /// The only job that may make this request.
    fn job(self) -> Job {
        match self {
            Request::NewCopy { .. } => Job::Prepare,
            Request::Deletion { .. } => Job::Delete,
            Request::CannotFollow | Request::Spare { .. } => Job::Follow,
            Request::DatabaseGone { .. } => Job::Forget,
        }
    }
}

impl Copies {
    async fn retire(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
        request: Request,
        mut proof: Proof,
    ) -> Result<Outcome, Problem> {
        assert_eq!(copy.state().job(), Some(request.job()));
        let mut can_stand_by = true;
        loop {
            let observed = self.observe(copy, entry).await?;
            let files = copy.state().files().clone();
            let is_drained = self.store.applied().shall_stand_by(&self.this.name);
            let decision = decide(&Case {
                request,
                observed: &observed,
                files: &files,
                entry,
                this: &self.this.name,
                shall_stand_by: is_drained && can_stand_by,
                proof,
                fail_points: FailPoints::from_environment(),
            });

            let replaces_damage = matches!(
                decision,
                Decision::SetAside | Decision::Delete(WhyDeleted::FailedRefill)
            );
            if request == Request::CannotFollow && replaces_damage {
                self.check_space(copy, &observed).await?;
                warn!("this node replaces its damaged stand-by copy");
            }
            match decision {
                Decision::AskGroup if matches!(request, Request::NewCopy { .. }) => {
                    proof = self.check_refill(copy, entry, &observed).await?;
                }
                Decision::AskGroup => proof = self.ask_group(copy, entry, &observed).await?,
                Decision::Keep(why) => return Ok(Outcome::Kept(why)),
                Decision::StandBy => {
                    if self.stand_down(copy, entry).await? {
                        return Ok(Outcome::StandsBy);
                    }
                    // The files are too damaged for that.
                    can_stand_by = false;
                }
                Decision::SetAside => {
                    with_folder(copy, Folder::set_aside).await?;
                    return Ok(Outcome::Gone);
                }
                Decision::KeepWhole(why) => {
                    let kept = with_folder(copy, Folder::keep_whole).await?;
                    report_kept_whole(&kept, why);
                    // After a recovery, the next round removes the former group's record of a drop.
                    if why == WhyWhole::Promotion {
                        return Ok(Outcome::Gone);
                    }
                }
                Decision::Delete(why) => {
                    with_folder(copy, Folder::delete).await?;
                    if observed.exists {
                        info!(folder = copy.id, ?why, "this node has deleted its copy");
                    }
                    return Ok(Outcome::Gone);
                }
            }
        }
    }

    /// An adoption changes the entry first, and removes its order afterwards. So a look at the
    /// folder counts only if the entry still has its group after that look.
    async fn observe(&self, copy: &LocalCopy, entry: &Entry) -> Result<Observed, Problem> {
        let observed = with_folder(copy, Folder::observe).await?;
        let newest = self.entry_of(copy);
        if newest.is_some_and(|newest| newest.founding != entry.founding) {
            return Err("its database has just got another group".into());
        }
        Ok(observed)
    }

    async fn ask_group(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
        observed: &Observed,
    ) -> Result<Proof, Problem> {
        match self.check_group_works(copy, entry).await {
            Err(problem) if observed.has_other_cluster_id_than(entry) => {
                Err(format!("{OTHER_HISTORY}, and {problem}").into())
            }
            answer => answer,
        }
    }

    /// Fails unless the disk and the group allow a new copy in the place of the files.
    async fn check_refill(
        self: &Arc<Self>,
        copy: &Arc<LocalCopy>,
        entry: &Entry,
        observed: &Observed,
    ) -> Result<Proof, Problem> {
        let why = copy.state().files().why_unusable();
        self.refuse_calls(copy, entry, &why.as_str().into());
        let checks = async {
            self.check_space(copy, observed).await?;
            self.ask_group(copy, entry, observed).await
        };
        let proof = checks
            .await
            .map_err(|problem| postpone_refill(copy, &problem))?;
        warn!(
            why,
            "this node replaces its copy with one from the other holders"
        );
        Ok(proof)
    }

    /// Keeps repeated refills from filling the disk, which all databases share.
    async fn check_space(&self, copy: &LocalCopy, observed: &Observed) -> Result<(), Problem> {
        let is_outdated = matches!(copy.state().files(), Files::Outdated(_));
        if is_outdated || !observed.has_files_aside {
            return Ok(());
        }
        let free = with_folder(copy, Folder::free_bytes)
            .await
            .unwrap_or(u64::MAX);
        let data_bytes = copy.note.lock().bytes;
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
}

/// Returns the failure of a refill that cannot begin. The next try opens damaged files again,
/// because the disk may work by then, or an operator may have repaired them.
fn postpone_refill(copy: &LocalCopy, problem: &Problem) -> Problem {
    let mut state = copy.state();
    let why = state.files().why_unusable();
    if matches!(state.files(), Files::Damaged(_) | Files::Outdated(_)) {
        state.set_files(Files::Present);
    }
    format!("{why}; {problem}").into()
}

fn report_kept_whole(kept: &Path, why: WhyWhole) {
    match why {
        WhyWhole::Recovery => warn!(
            folder = %kept.display(),
            "this folder is kept, because {OTHER_HISTORY}; remove it if its data is not needed"
        ),
        WhyWhole::Promotion => warn!(
            folder = %kept.display(),
            "this copy may hold transactions that its database has lost, so it is kept whole; see \
             `calamus standby lost --all-databases`"
        ),
    }
}
