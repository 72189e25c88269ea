//! A run with `--replicas`: three members, a stand-by site of one or three nodes, and three
//! replicas. While the faults go on, the operator does nothing, switches, or promotes by force.
//!
//! Each step of a switch or a promotion may set a trap on a disk, and the operator's command is
//! itself interrupted and repeated.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_client::Credentials;
use calamus_client::site::{Site, SiteError};
use calamus_proto::era_of;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::{Member, Trap, cluster, wait_until};
use crate::faults::Faults;
use crate::load::{self, Loads, replicas};
use crate::operator::IS_DONE;
use crate::plan::{one_of, time_between};
use crate::{kernel, trace};

const STEP_LIMIT: Duration = Duration::from_secs(100);
/// The time in which clients and replicas hear of the stand-by nodes.
const SPREAD: Duration = Duration::from_secs(2);

type Nodes = &'static [Member];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Story {
    OnlyFaults,
    Switch,
    SwitchAndBack,
    /// The old site loses its power.
    Disaster,
    /// The old site keeps taking writes behind a partition.
    SplitBrain,
}

fn addresses(nodes: Nodes) -> Vec<String> {
    nodes.iter().map(Member::address).collect()
}

pub async fn run() {
    let machines = &cluster().machines;
    let old = &machines[..3];
    let site = &machines[3..one_of(&[4, 6, 6])];
    start_replicas(old, site, &machines[6..]).await;
    let story = one_of(&[
        Story::OnlyFaults,
        Story::Switch,
        Story::SwitchAndBack,
        Story::Disaster,
        Story::SplitBrain,
    ]);
    trace::note(format_args!("PHASE {story:?}"));
    trace::count(&format!("story {story:?}"), 1);

    let client = load::connect_to(addresses(old)).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(replicas::write(client.clone()));
    for node in cluster().members() {
        tasks.spawn(replicas::read(node));
    }
    // A forced promotion breaks the promises that these loads check.
    let mut loads = None;
    if matches!(story, Story::Disaster | Story::SplitBrain) {
        tasks.spawn(load::churn(client.clone()));
    } else {
        loads = Some(Loads::begin().await);
    }
    sleep(SPREAD / 4).await;

    let faults = async {
        let mut faults = Faults::default();
        faults.inject().await;
        IS_DONE.store(true, Ordering::Relaxed);
        trace::note("PHASE everything is healed");
        faults.heal(&machines.iter().collect::<Vec<_>>());
    };
    tokio::join!(faults, tell_story(story, old, site));
    let saved = settle().await;

    trace::note("PHASE the loads end");
    cluster().is_ending.store(true, Ordering::Relaxed);
    if let Some(loads) = loads {
        loads.end(&client).await;
    }
    tasks.join_all().await;
    replicas::check_writes(&client, saved).await;
    settle().await;
}

/// The replicas form a chain at first. One of them prefers the first leader.
async fn start_replicas(old: Nodes, site: Nodes, plain: Nodes) {
    let start = |node: &Member, sources: Vec<String>, more: &str| {
        let mut state = node.state();
        state.replica_flags = Some(format!("--replica-of={} {more}", sources.join(",")));
        state.serves = true;
    };
    for node in site {
        start(node, addresses(old), "--standby");
    }
    start(
        &plain[0],
        [addresses(old), addresses(site)].concat(),
        "--fixed-parent",
    );
    start(&plain[1], addresses(old), "");
    start(&plain[2], vec![plain[1].address()], "");
    settle().await;
    sleep(SPREAD).await;
}

async fn tell_story(story: Story, old: Nodes, site: Nodes) {
    sleep(time_between(300.0, 3000.0)).await;
    match story {
        Story::OnlyFaults => {}
        Story::Switch => switch(site).await,
        Story::SwitchAndBack => {
            switch(site).await;
            switch(old).await;
        }
        Story::Disaster | Story::SplitBrain => {
            set_cut(old, site, true);
            sleep(time_between(1.0, 1500.0)).await;
            if story == Story::Disaster {
                for node in old {
                    node.cut_power(time_between(3000.0, 10_000.0));
                }
            }
            promote(site).await;
            sleep(time_between(10.0, 2000.0)).await;
            set_cut(old, site, false);
        }
    }
}

fn set_cut(one: Nodes, other: Nodes, is_cut: bool) {
    for near in one {
        for far in other {
            for (from, to) in [(near.machine, far.machine), (far.machine, near.machine)] {
                kernel::call(|kernel| {
                    let link = kernel.link(from, to);
                    link.cuts = if is_cut { link.cuts + 1 } else { link.cuts - 1 };
                });
            }
        }
    }
}

/// Notes a step, and often lets the power of the node that it names fail soon.
fn endanger(step: &str) {
    trace::note(format_args!("OPERATOR {step}"));
    let named = cluster()
        .machines
        .iter()
        .find(|node| step.starts_with(&node.name));
    if let Some(node) = named
        && !IS_DONE.load(Ordering::Relaxed)
        && rand::random()
    {
        node.state().disk_faults.trap = Some(Trap {
            file: None,
            calls: rand::random_range(0..80),
            delay: Duration::ZERO,
        });
    }
}

/// Runs a command until it succeeds. While the faults go on, it is often interrupted.
async fn repeat(nodes: Nodes, command: impl AsyncFn(&Site) -> Result<(), SiteError>) {
    loop {
        let site = Site::new(
            addresses(nodes),
            Credentials::default(),
            Duration::from_secs(10),
        );
        let limit = if IS_DONE.load(Ordering::Relaxed) {
            STEP_LIMIT
        } else {
            time_between(500.0, 20_000.0)
        };
        match timeout(limit, command(&site)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => trace::note(format_args!("OPERATOR tries again: {error}")),
            Err(_) => trace::count("interrupted commands", 1),
        }
        sleep(time_between(100.0, 500.0)).await;
    }
}

async fn switch(to: Nodes) {
    repeat(to, async |site| site.switch(&endanger).await).await;
}

async fn promote(nodes: Nodes) {
    repeat(nodes, async |site| {
        let plan = site.plan_promotion().await?;
        let term = plan.furthest.status.last_log.unwrap_or_default().term;
        if era_of(term) > 0 && !plan.is_promoted {
            return Err(SiteError::Refused(
                "it declines a second promotion".to_owned(),
            ));
        }
        site.promote(&plan, &endanger).await
    })
    .await;
}

/// Waits until every node has applied the last entry of the latest era, or has kept its old
/// database. Returns the lost keys that the nodes have saved, unless one has kept its database.
async fn settle() -> Option<BTreeSet<String>> {
    let applied = |node: &Member| {
        let state = node.state();
        state.process?;
        state
            .view
            .as_ref()?
            .status
            .applied
            .map(|last| (last.term, last.index))
    };
    let is_stranded = |node: &Member| {
        node.state()
            .view
            .as_ref()
            .is_some_and(|view| view.status.state.contains("keep this directory"))
    };
    let nodes = cluster().members();
    wait_until("all nodes have data", STEP_LIMIT, || {
        nodes.iter().all(|node| applied(node).is_some())
    })
    .await;
    // The reports are up to a tenth of a second old.
    sleep(Duration::from_millis(200)).await;
    let newest = nodes.iter().filter_map(|node| applied(node)).max();
    let works = |node: &Member| node.view().status.working == Some(true);
    let is_settled = |node: &&Member| (applied(node) >= newest && works(node)) || is_stranded(node);
    wait_until("all nodes follow", STEP_LIMIT, || {
        nodes.iter().all(is_settled)
    })
    .await;
    if nodes.iter().any(|node| is_stranded(node)) {
        return None;
    }
    Some(nodes.into_iter().flat_map(replicas::saved_keys).collect())
}
