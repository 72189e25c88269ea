//! A run with `--backups`. The nodes follow a backup schedule, for `default` and two named databases.
//!
//! 1. The cluster grows, databases move and close, and leaders change, among the usual faults and
//!    those of the [`Theme`]. Meanwhile, moments that health calls restorable are restored.
//! 2. All is healed. Health must then find nothing, and the last writes must be in the backups.
//!
//! | file | job |
//! | --- | --- |
//! | `claims` | restores what health reports |
//! | `clone` | a copy of the first node that runs beside the cluster |
//! | `harm` | the faults of the location |
//! | `rewind` | returns a database to an earlier moment, and undoes that |
//! | `uncommitted` | backups of a leader whose last entries will be discarded |
//! | `writer` | the client of one database, which knows when each write happened |

mod claims;
mod clone;
mod harm;
mod rewind;
mod uncommitted;
mod writer;

use std::time::Duration;

use calamus_host::catalog::{EntryRules, State};
use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::v1::{CreateDatabaseRequest, HealthLevel};
use rand::seq::SliceRandom;
use tokio::time::sleep;

use self::writer::Writer;
use crate::cluster::named::catalog;
use crate::cluster::{cluster, wait_until};
use crate::databases::renewal::health_at;
use crate::databases::{Operator, PATIENCE, among_faults, insist, wait_until_at_rest};
use crate::plan::{Plan, one_of, time_between};
use crate::trace;

/// A copy that crashes or is removed leaves its claim on the schedule for a minute, and a failed
/// backup is repeated after another. The database stays open meanwhile.
const REPAIR_LIMIT: Duration = Duration::from_secs(170);
const NODES: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Theme {
    /// Nothing fails, so no gap may open.
    Growth,
    /// The location loses files, and is replaced and unmounted.
    Harm,
    /// A clone uses the location, and both sides must say so.
    Clone,
    HarmAndClone,
    Rewind,
}

impl Theme {
    fn of(seed: u64) -> Theme {
        use Theme::{Clone, Growth, Harm, HarmAndClone, Rewind};
        [Growth, Harm, Clone, HarmAndClone, Rewind, Harm][seed as usize % 6]
    }

    fn has_clone(self) -> bool {
        matches!(self, Theme::Clone | Theme::HarmAndClone)
    }
}

/// Fits a plan to the theme of its seed.
pub fn adapt(mut plan: Plan, seed: u64) -> Plan {
    let theme = Theme::of(seed);
    plan.takes_backups = true;
    if theme.has_clone() {
        plan.voters = 1;
    }
    if theme == Theme::Growth {
        plan.faults.clear();
        plan.tears_overwrites_in = None;
    }
    plan
}

/// Returns when the nodes may stop.
pub async fn run(seed: u64) {
    let theme = Theme::of(seed);
    trace::note(format_args!(
        "PHASE the operator begins; the theme is {theme:?}"
    ));
    let operator = Operator::connect().await;
    let writers = [
        Writer::connect(DEFAULT_DATABASE, "", 100.0..2000.0).await,
        create(&operator, "busy", 50.0..600.0).await,
        create(&operator, "sleepy", 3000.0..12_000.0).await,
    ];
    until_all_is_saved(&writers).await;
    let image = theme.has_clone().then(clone::Image::take);

    let story = async {
        let harming = async {
            if matches!(theme, Theme::Harm | Theme::HarmAndClone) {
                harm::keep_harming(cluster().plan.time_with_faults).await;
            }
        };
        let cloning = async {
            if let Some(image) = image {
                Box::pin(clone::run(image, theme == Theme::Clone)).await;
            }
        };
        let operating = async {
            Box::pin(grow_and_move(&operator, &writers[1..])).await;
        };
        let rewinding = async {
            if theme == Theme::Rewind {
                Box::pin(rewind::run(&operator)).await;
            }
        };
        let deposing = async {
            if theme != Theme::Growth {
                Box::pin(uncommitted::run(&writers[0])).await;
            }
        };
        tokio::join!(harming, cloning, operating, rewinding, deposing);
    };
    let writing =
        futures::future::select_all(writers.iter().map(|one| Box::pin(one.keep_writing())));
    let ending = async {
        tokio::select! {
            () = Box::pin(among_faults(story)) => {}
            (never, ..) = writing => match never {},
        }
        trace::note("PHASE the backups must become complete");
        until_all_is_saved(&writers).await;
    };
    tokio::select! {
        () = Box::pin(ending) => {}
        never = claims::keep_checking(&writers) => match never {},
    }

    claims::check_last(&writers, theme == Theme::Growth).await;
    wait_until("only ready databases are left", PATIENCE, || {
        catalog().entries().all(|entry| {
            entry.state() == State::Ready && entry.wanted().count() == entry.holders.len()
        })
    })
    .await;
    let ids: Vec<String> = catalog().entries().map(|entry| entry.id.clone()).collect();
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    wait_until_at_rest(&ids, REPAIR_LIMIT).await;
}

async fn create(operator: &Operator, name: &str, pauses_ms: std::ops::Range<f64>) -> Writer {
    let mut request = CreateDatabaseRequest::default();
    request.name = name.to_owned();
    request.id = format!("{:032x}", rand::random::<u128>());
    let create = async || operator.client.create_database(request.clone()).await;
    insist(&format!("create {name}"), PATIENCE, create).await;
    Writer::connect(name, &request.id, pauses_ms).await
}

/// Adds nodes, and then moves the databases and the leadership.
async fn grow_and_move(operator: &Operator, tenants: &[Writer]) {
    for new in &cluster().machines[cluster().plan.voters..NODES] {
        sleep(time_between(500.0, 5000.0)).await;
        crate::operator::add_node(new);
        wait_until("all nodes vote", PATIENCE, || cluster().is_settled()).await;
    }
    for _ in 0..3 {
        sleep(time_between(500.0, 4000.0)).await;
        let mut nodes: Vec<&str> = cluster().members().iter().map(|one| &*one.name).collect();
        nodes.shuffle(&mut rand::rng());
        // It may well fail during a fault.
        let _ = operator.client.cluster().transfer(nodes[0]).await;

        nodes.truncate(one_of(&[1, 1, 3]));
        let tenant = &tenants[rand::random_range(0..tenants.len())];
        let what = format!("move {} to {nodes:?}", tenant.name);
        trace::note(format_args!("OPERATOR {what}"));
        trace::count("operator database move", 1);
        let command = async || operator.client.move_database(&tenant.id, &nodes).await;
        insist(&what, 2 * PATIENCE, command).await;
    }
}

/// Writes once more, and waits until health finds nothing, and reports those writes as restorable.
async fn until_all_is_saved(writers: &[Writer]) {
    let mut last_txns = Vec::new();
    for writer in writers {
        last_txns.push(writer.write_once().await);
    }
    let is_complete = async || {
        sleep(Duration::from_millis(500)).await;
        let found = health_at(one_of(&cluster().members()))
            .await
            .ok_or("no answer")?;
        let mut findings = found.databases.iter().flat_map(|one| &one.findings);
        if let Some(finding) = findings.find(|one| one.level() != HealthLevel::Healthy) {
            return Err(finding.text.clone());
        }
        for (writer, txn) in writers.iter().zip(&last_txns) {
            let claim = claims::claim_about(&found, writer);
            let newest = claim.and_then(|claim| claim.ranges.last());
            if newest.is_none_or(|range| range.last_txn < *txn) {
                return Err(format!("{} lacks txn {txn}: {claim:?}", writer.name));
            }
        }
        Ok(())
    };
    insist("find all backed up", REPAIR_LIMIT, is_complete).await;
}
