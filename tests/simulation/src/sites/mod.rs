//! A run with `--replicas`: three members, one or two stand-by sites, and up to three replicas.
//! While the faults go on, the operator does nothing, switches, or promotes by force.
//!
//! | file | job |
//! | --- | --- |
//! | `story` | what happens to the sites, and in which order |
//! | `changes` | what happens to a promoted site before the old one returns |
//! | `databases` | with `--databases`: their clients, and what must become of their writes |
//! | `copies` | what one node reports of a named database |
//! | `operator` | the commands `standby switch` and `standby promote` |
//! | `outages` | partitions and power cuts of whole sites |
//! | `rescue` | finds lost writes in the directories, as the manual says |
//! | `settle` | waits until each node follows one history, or keeps its database |

pub mod changes;
pub mod copies;
pub mod databases;
pub mod operator;
pub mod outages;
pub mod rescue;
pub mod settle;
mod story;

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::databases::Databases;
use self::settle::settle;
use self::story::Story;
use crate::cluster::{Member, cluster, steps, wait_until};
use crate::faults::Faults;
use crate::load::{self, Loads, replicas};
use crate::operator::IS_DONE;
use crate::plan::one_of;
use crate::{repairs, trace};

const STEP_LIMIT: Duration = Duration::from_secs(100);
/// The time in which clients and replicas hear of the stand-by nodes.
const SPREAD: Duration = Duration::from_secs(2);

pub type Nodes = &'static [Member];

/// The nodes of a run, by the roles with which they begin.
#[derive(Clone, Copy)]
struct Layout {
    old: Nodes,
    first: Nodes,
    /// Empty unless the story has two promotions.
    second: Nodes,
    plain: Nodes,
    unused: Nodes,
}

pub fn addresses(nodes: Nodes) -> Vec<String> {
    nodes.iter().map(Member::address).collect()
}

/// Starts each node as a replica of `sources`, with further flags.
pub fn start_replicas(nodes: Nodes, sources: &[String], flags: &str) {
    let sources = sources.join(",");
    let feeds = cluster().plan.limits.feeds;
    for node in nodes {
        let mut state = node.state();
        state.replica_flags = Some(format!("--replica-of={sources} --feeds={feeds} {flags}"));
        state.serves = true;
    }
}

impl Layout {
    fn draw(story: Story) -> Layout {
        let (old, rest) = cluster().machines.split_at(3);
        let (first, rest) = rest.split_at(one_of(&[1, 2, 2, 3]));
        let second_size = if story.promotions() == 2 {
            one_of(&[1, 1, 2])
        } else {
            0
        };
        let (second, rest) = rest.split_at(second_size);
        let (plain, unused) = rest.split_at(one_of(&[1, 1, 1, 2, 3]).min(rest.len()));
        Layout {
            old,
            first,
            second,
            plain,
            unused,
        }
    }

    fn all_sites(self) -> Vec<String> {
        [self.old, self.first, self.second].map(addresses).concat()
    }

    /// The addresses for a client or a replica. It learns one stand-by site by itself, but a
    /// promoted site names no node that it has not reached.
    fn endpoints(self, nearest: Nodes) -> Vec<String> {
        if self.second.is_empty() {
            return addresses(nearest);
        }
        self.all_sites()
    }

    /// A plain replica prefers the first leader, or begins below the replica before it.
    fn start(self) {
        for site in [self.first, self.second] {
            start_replicas(site, &addresses(self.old), "--standby");
        }
        let mut above = self.old;
        for node in self.plain.chunks(1) {
            if rand::random() {
                start_replicas(node, &self.all_sites(), "--fixed-parent");
            } else {
                start_replicas(node, &self.endpoints(above), "");
            }
            above = node;
        }
    }
}

pub async fn run(seed: u64) {
    let story = Story::draw(seed);
    let layout = Layout::draw(story);
    let mut databases = None;
    if cluster().plan.has_databases {
        databases = Some(Box::pin(Databases::create(story)).await);
    }
    layout.start();
    let outcome = settle().await;
    sleep(SPREAD).await;
    if let Some(databases) = &mut databases {
        Box::pin(databases.begin(layout, &outcome)).await;
        steps::aim(seed);
        if rand::random() {
            steps::aim_at_heir();
        }
    }
    trace::note(format_args!("PHASE {story:?}"));
    trace::count(&format!("story {story:?}"), 1);

    let client = load::connect_to(layout.endpoints(layout.old)).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(replicas::write(client.clone()));
    for node in cluster().members() {
        tasks.spawn(replicas::read(node));
    }
    // A forced promotion breaks the promises that these loads check.
    let mut loads = None;
    if story.promotions() == 0 {
        loads = Some(Loads::begin().await);
    } else {
        tasks.spawn(load::churn(client.clone()));
    }
    sleep(SPREAD / 4).await;

    let telling = Box::pin(tell_among_faults(story, layout));
    match &databases {
        Some(databases) => Box::pin(databases.accompany(telling)).await,
        None => telling.await,
    }
    steps::disarm();
    if cluster().plan.damages_files() {
        Box::pin(repair_and_switch(layout)).await;
    }
    if story.promotions() == 2 {
        story::complete_the_winner(layout).await;
    }
    settle().await;
    if story.promotions() == 1 {
        changes::wait_until_all_have_answered(layout.old).await;
    }

    trace::note("PHASE the loads end");
    cluster().is_ending.store(true, Ordering::Relaxed);
    if let Some(loads) = loads {
        loads.end(&client).await;
    }
    tasks.join_all().await;
    let missing = replicas::missing_writes(&client).await;
    let outcome = settle().await;
    rescue::check(&outcome, &missing);
    let last_read = |node| replicas::read_last(node, outcome.timeline, !outcome.is_stranded(node));
    join_all(cluster().members().into_iter().map(last_read)).await;
    if let Some(databases) = databases {
        Box::pin(databases.end(&outcome)).await;
    }
}

/// A switch after the repair shows that no node has kept anything that unfits it for its next role.
async fn repair_and_switch(layout: Layout) {
    repairs::finish().await;
    wait_until("all members vote", STEP_LIMIT, || cluster().is_settled()).await;
    settle().await;
    if rand::random() {
        operator::switch(layout.first).await;
    }
}

async fn tell_among_faults(story: Story, layout: Layout) {
    let told = Notify::new();
    let telling = async {
        story.tell(layout).await;
        told.notify_one();
    };
    let faults = async {
        let mut faults = Faults::default();
        faults.inject().await;
        // A second promotion often comes after the plan's time for faults.
        if story.promotions() == 2 {
            tokio::select! {
                () = told.notified() => {}
                () = faults.inject() => {}
            }
        }
        IS_DONE.store(true, Ordering::Relaxed);
        trace::note("PHASE everything is healed");
        faults.heal(&cluster().machines.iter().collect::<Vec<_>>());
    };
    tokio::join!(faults, telling);
}
