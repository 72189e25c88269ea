//! Returns a machine's disk, or the folder of one database, to an earlier image.
//!
//! A rollback may lose writes unless a *witness* has evidence against the image, and can answer in
//! time. So the fault goes only to a node with a witness. Until the refusal, those two suffer only
//! a slow link, while the faults of the others stay. Before and after, all faults come and go.
//!
//! | file | job |
//! | --- | --- |
//! | `image` | takes an image, and puts it back |
//! | `evidence` | finds the witnesses, and checks that the old files take no part |

mod evidence;
mod image;

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

use self::evidence::knowledge_of;
pub use self::evidence::{Evidence, explains, report};
pub use self::image::Image;
use self::image::{PUT_BACK, stored_vote};
use crate::cluster::{Member, cluster, directory, wait_until};
use crate::faults::Faults;
use crate::plan::{one_of, time_between};
use crate::{kernel, trace};

const POLL: Duration = Duration::from_millis(50);
/// How long a healthy cluster gets to produce a witness.
const WITNESS_LIMIT: Duration = Duration::from_secs(5);
/// How long the faults of the others stay. They may keep a copy from being called.
const FAULTS_STAY: Duration = Duration::from_secs(4);
const PATIENCE: Duration = Duration::from_secs(30);
/// A connection and a call, with a few lost packets, then take less than the promised 2 s.
const MOST_DELAY_MS: f64 = 400.0;

/// The images of one database on all its nodes.
pub struct Rollback {
    images: Vec<Image>,
}

/// An outdated image, and the node that can prove it.
#[derive(Clone, Copy)]
struct Case<'a> {
    old: &'a Image,
    witness: &'a Image,
    evidence: Evidence,
}

/// Injects the plan's faults twice, and rolls a machine back in between.
pub async fn of_a_machine(faults: &mut Faults) {
    let rollback = Rollback::prepare(faults, &cluster().members(), directory()).await;
    let evidence = if rand::random_bool(0.25) {
        Evidence::Vote
    } else {
        Evidence::Acknowledgement
    };
    rollback.run(faults, evidence).await;
}

impl Rollback {
    /// Injects the plan's faults, and takes the images at some time among them.
    pub async fn prepare(
        faults: &mut Faults,
        holders: &[&'static Member],
        folder: &Path,
    ) -> Rollback {
        let take_all = || -> Vec<Image> {
            holders
                .iter()
                .map(|holder| Image::take(holder, folder))
                .collect()
        };
        // A node asks only the members that its image lists.
        let lists_all =
            |image| knowledge_of(image).is_some_and(|known| known.members == holders.len());
        let first = take_all();
        wait_until("each node lists the others", PATIENCE, || {
            first.iter().all(lists_all)
        })
        .await;

        let taking = async {
            let share = rand::random_range(0.1..0.9);
            sleep(cluster().plan.time_with_faults.mul_f32(share)).await;
            trace::note(format_args!(
                "OPERATOR takes images of {}",
                folder.display()
            ));
            take_all()
        };
        let (images, ()) = tokio::join!(taking, faults.inject());
        Rollback { images }
    }

    /// Whether no node has the folder open.
    pub fn is_closed(&self) -> bool {
        self.images.iter().all(Image::is_closed)
    }

    /// Draws a case. If there is none yet, it heals the cluster and waits for one.
    async fn find_case(&self, faults: &mut Faults, evidence: Evidence) -> Option<Case<'_>> {
        if let Some(case) = self.draw_case(evidence) {
            return Some(case);
        }
        faults.heal(&cluster().members());
        if evidence == Evidence::Vote {
            self.cause_an_election();
        }
        let end = kernel::now() + WITNESS_LIMIT;
        while kernel::now() < end {
            sleep(POLL).await;
            if let Some(case) = self.draw_case(evidence) {
                return Some(case);
            }
        }
        None
    }

    fn draw_case(&self, evidence: Evidence) -> Option<Case<'_>> {
        let mut cases = Vec::new();
        for old in &self.images {
            for witness in &self.images {
                if evidence.exists(old, witness) {
                    cases.push(Case {
                        old,
                        witness,
                        evidence,
                    });
                }
            }
        }
        (!cases.is_empty()).then(|| one_of(&cases))
    }

    fn cause_an_election(&self) {
        for image in &self.images {
            let vote = stored_vote(image.member, &image.folder);
            if vote.is_some_and(|vote| vote.node == Some(image.raft_id)) {
                restart(image.member);
            }
        }
    }

    /// Rolls back, and injects the plan's faults again while the node is replaced.
    pub async fn run(&self, faults: &mut Faults, evidence: Evidence) {
        if let Some(case) = self.find_case(faults, evidence).await {
            self.roll_back(faults, case).await;
        }
        tokio::join!(faults.inject(), replace_the_disk());
    }

    async fn roll_back(&self, faults: &mut Faults, case: Case<'_>) {
        let node = case.old.member;
        let witness = case.witness.member;
        let mut others: Vec<_> = self.images.iter().map(|image| image.member).collect();
        others.retain(|other| other.name != node.name && other.name != witness.name);
        faults.heal(&[node, witness]);

        if case.evidence == Evidence::Closing {
            others.into_iter().for_each(restart);
            return case.put_back(faults).await;
        }
        // A witness that hears the others could change its vote.
        let is_cut_off = case.evidence == Evidence::Vote || rand::random();
        if !is_cut_off {
            others.clear();
        }
        let delay = time_between(10.0, MOST_DELAY_MS);
        let (from, to) = one_of(&[(node, witness), (witness, node)]);
        trace::note(format_args!(
            "FAULT a delay of {delay:.0?} from {} to {}; {} is cut off from {} nodes",
            from.name,
            to.name,
            witness.name,
            others.len()
        ));
        change_cuts(witness, &others, 1);
        kernel::call(|kernel| kernel.link(from.machine, to.machine).latency += delay);

        node.cut_power(PATIENCE);
        if case.evidence == Evidence::Vote {
            // They may have the same vote, and would hide a witness that fails.
            for other in &others {
                other.kill();
                other.state().down_until = Duration::MAX;
            }
            restart(witness);
            witness.state().view = None;
            wait_until("the witness runs again", PATIENCE, || {
                witness.state().view.is_some()
            })
            .await;
        }
        node.state().down_until = Duration::ZERO;
        case.put_back(faults).await;

        for other in &others {
            other.state().down_until = Duration::ZERO;
        }
        change_cuts(witness, &others, -1);
        kernel::call(|kernel| kernel.link(from.machine, to.machine).latency -= delay);
        // The refusal must outlast the evidence.
        if rand::random_bool(0.7) {
            restart(witness);
        }
    }
}

impl Case<'_> {
    /// Returns once the node has refused the image, or has taken it for an uncertain end.
    async fn put_back(self, faults: &mut Faults) {
        let Case {
            old,
            witness,
            evidence,
        } = self;
        // A power cut may have undone a vote.
        if !evidence.exists(old, witness) {
            return;
        }
        let what = if old.is_of_machine() {
            "disk"
        } else {
            "folder"
        };
        trace::note(format_args!(
            "FAULT the {what} of {} goes back to term {} and {:?}; {} has the evidence {evidence:?}",
            old.member.name, old.term, old.last, witness.member.name
        ));
        trace::count(
            &format!("rollbacks of a {what} against the evidence {evidence:?}"),
            1,
        );
        evidence.record(old, witness);
        old.put_back();

        let is_decided = || old.is_refused() || PUT_BACK.lock().is_none();
        let heals_at = kernel::now() + FAULTS_STAY;
        while !is_decided() && kernel::now() < heals_at {
            sleep(POLL).await;
        }
        if !is_decided() {
            faults.heal(&cluster().members());
        }
        wait_until("the rollback is refused", PATIENCE, is_decided).await;
    }
}

fn restart(member: &Member) {
    trace::note(format_args!("FAULT {} restarts", member.name));
    member.cut_power(Duration::ZERO);
}

/// Begins or ends a cut of both directions between `member` and each of `others`.
fn change_cuts(member: &Member, others: &[&Member], change: i32) {
    for other in others {
        for (from, to) in [
            (member.machine, other.machine),
            (other.machine, member.machine),
        ] {
            kernel::call(|kernel| {
                let link = kernel.link(from, to);
                link.cuts = link.cuts.saturating_add_signed(change);
            });
        }
    }
}

/// Follows the manual, after the supervisor has tried a few starts. A copy needs no operator.
async fn replace_the_disk() {
    let share = rand::random_range(0.5..1.0);
    sleep(cluster().plan.time_with_faults.mul_f32(share)).await;
    let refused = PUT_BACK.lock().take_if(|image| image.is_of_machine());
    if let Some(Image { member, .. }) = refused {
        trace::note(format_args!(
            "OPERATOR gives {} an empty directory",
            member.name
        ));
        trace::count("operator replaces a rolled-back directory", 1);
        member.wipe();
    }
}
