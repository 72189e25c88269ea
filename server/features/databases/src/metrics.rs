//! What the metrics of `default` say about the other databases. A scrape opens none.

use calamus_commands::databases::state_word;
use calamus_host::catalog::{Catalog, CopyReport, State};
use calamus_host::database::{Database, NamedDatabases, Report};
use calamus_host::metrics::exposition::{Page, labels};
use calamus_proto::v1::DatabaseQuota;

use crate::info::is_moving;

pub struct CatalogReport;

impl Report for CatalogReport {
    fn add_metrics(&self, database: &Database, page: &mut Page) {
        let Some(named) = database.host.named() else {
            return;
        };
        let catalog = named.store().applied();
        if catalog.version() == 0 {
            return;
        }
        add_counts(&catalog, page);
        add_copies(&catalog, &*named, page);
        add_commits(&catalog, &*named, page);
    }
}

fn add_counts(catalog: &Catalog, page: &mut Page) {
    let states = [
        State::Creating,
        State::Ready,
        State::Dropping,
        State::Dropped,
        State::Deleting,
        State::Failed,
    ];
    let count = |state| {
        let entries = catalog.entries().filter(|entry| entry.state() == state);
        (labels(&[("state", state_word(state))]), entries.count())
    };
    let help = "The databases of the cluster besides `default`.";
    page.each("calamus_databases", help, states.map(count));
    let moving = catalog.entries().filter(|entry| is_moving(entry));
    let help = "The databases of which a copy still has to join or leave.";
    page.one("calamus_databases_moving", help, moving.count());
}

/// The label of a database, if it is ready. Any other may share its name.
fn label_of(catalog: &Catalog, id: &str) -> Option<String> {
    let entry = catalog.get(id)?;
    (entry.state() == State::Ready).then(|| labels(&[("database", &entry.name)]))
}

/// The value of a gauge for one copy, if it has one.
type Gauge = fn(&CopyReport, DatabaseQuota) -> Option<u64>;

const GAUGES: [(&str, &str, Gauge); 6] = [
    (
        "calamus_database_used_bytes",
        "The size of the pages in use in this node's copy.",
        |copy, _| Some(copy.bytes),
    ),
    (
        "calamus_database_open",
        "1 if this node's copy is open.",
        |copy, _| Some(copy.is_open.into()),
    ),
    (
        "calamus_database_problem",
        "1 if this node's copy does not work.",
        |copy, _| Some(u64::from(!copy.problem.is_empty())),
    ),
    (
        "calamus_database_is_leader",
        "1 if this node leads the database, while it is open.",
        |copy, _| copy.is_open.then_some(copy.leads.into()),
    ),
    (
        "calamus_database_quota_bytes",
        "The most bytes that the database may use, if it has such a quota.",
        |_, quota| (quota.max_bytes != 0).then_some(quota.max_bytes),
    ),
    (
        "calamus_database_quota_writes",
        "The most writes in a second, if the database has such a quota.",
        |_, quota| (quota.max_writes_per_second != 0).then_some(quota.max_writes_per_second.into()),
    ),
];

fn add_copies(catalog: &Catalog, named: &dyn NamedDatabases, page: &mut Page) {
    let mut copies = Vec::new();
    for report in named.reports() {
        if let Some(label) = label_of(catalog, &report.id) {
            let quota = catalog.get(&report.id).and_then(|entry| entry.quota);
            copies.push((label, report, quota.unwrap_or_default()));
        }
    }
    for (name, help, gauge) in GAUGES {
        let series = copies
            .iter()
            .filter_map(|(label, report, quota)| Some((label, gauge(report, *quota)?)));
        page.each(name, help, series);
    }
}

fn add_commits(catalog: &Catalog, named: &dyn NamedDatabases, page: &mut Page) {
    let series = named.open_databases().into_iter().filter_map(|open| {
        let label = label_of(catalog, &open.config.named.as_ref()?.id)?;
        Some((label, open.node.merger_stats().committed))
    });
    let help = "The transactions that this node has committed as leader since the database opened.";
    page.each("calamus_database_commits_total", help, series);
}
