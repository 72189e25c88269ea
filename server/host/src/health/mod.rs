//! The one definition of health. Nothing here does I/O.
//!
//! Each member observes its copies, and a survey collects those facts. [`Observations::assess`] turns
//! them into the health of one database. The probes, the commands, the console and the metrics show
//! that result.
//!
//! A fact that could not be checked is a finding of the level *unknown*. A database is healthy only
//! if it has no finding.
//!
//! | file | job |
//! | --- | --- |
//! | `group` | the voters of a database, and what their nodes have reported |
//! | `quorum` | which copies count, and how many further failures the database survives |
//! | `zones` | whether it survives the loss of a zone |
//! | `writes` | what refuses writes although there is a quorum |
//! | `sessions` | a database that is close to its session limit |
//! | `backups` | failed, overdue and missing backups, and their locations |
//! | `kind` | the words for the kinds of findings |

mod backups;
mod group;
#[cfg(test)]
mod health_test;
pub mod kind;
mod quorum;
mod sessions;
mod writes;
mod zones;

use std::cmp::Reverse;

use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::v1::{
    DatabaseHealth, DatabaseLoad, HealthFinding, HealthLevel, HealthResponse, Member,
};

use self::group::Group;
use crate::catalog::{AT_ONCE, Catalog, Entry, Reports, State};

/// The members, and what those that answer have reported.
#[derive(Clone, Copy)]
pub struct Observations<'a> {
    pub members: &'a [Member],
    pub reports: &'a Reports,
}

impl Observations<'_> {
    /// The health of `default`, and of each database in `catalog` that is not being deleted.
    pub fn assess_all(self, catalog: &Catalog) -> HealthResponse {
        let mut named: Vec<_> = catalog
            .entries()
            .filter_map(|entry| self.assess(entry))
            .collect();
        named.sort_by(|a, b| (&a.name, a.is_dropped).cmp(&(&b.name, b.is_dropped)));

        let mut default = assess_group(&Group::of_default(self));
        DEFAULT_DATABASE.clone_into(&mut default.name);
        named.insert(0, default);
        let mut response = summarise(named);
        let of_nodes = self.reports.values();
        response.nodes = of_nodes
            .filter_map(|reports| reports.get(DEFAULT_DATABASE)?.node.clone())
            .collect();
        response
    }

    /// As [`has_older_node`], without assessing all databases.
    pub fn has_older_node(self) -> bool {
        let default = assess_group(&Group::of_default(self));
        has(&default, kind::OLDER_RELEASE)
    }

    /// The health of a named database; `None` if it is being deleted.
    pub fn assess(self, entry: &Entry) -> Option<DatabaseHealth> {
        let mut health = match entry.state() {
            State::Ready => assess_group(&Group::of_entry(self, entry)),
            State::Dropped if entry.takeover.is_some() && entry.delete_at_micros != AT_ONCE => {
                let text = "since a promotion, only an undrop brings its copies into service";
                without_group(HealthLevel::Unknown, text.into())
            }
            State::Dropping | State::Dropped if entry.delete_at_micros != AT_ONCE => {
                assess_group(&Group::of_entry(self, entry))
            }
            State::Dropping => without_group(HealthLevel::Unknown, "it is being dropped".into()),
            State::Creating if entry.rewind.is_some() => {
                without_group(HealthLevel::Unknown, "a rewind is restoring it".into())
            }
            State::Creating => without_group(HealthLevel::Unknown, "it is being created".into()),
            State::Failed => {
                let text = format!("it could not be created: {}", entry.failure);
                without_group(HealthLevel::Degraded, text)
            }
            _ => return None,
        };
        health.name.clone_from(&entry.name);
        health.id.clone_from(&entry.id);
        health.is_dropped = matches!(entry.state(), State::Dropping | State::Dropped);
        Some(health)
    }
}

/// The health of a cluster that has these databases.
pub fn summarise(databases: Vec<DatabaseHealth>) -> HealthResponse {
    let mut response = HealthResponse::default();
    let levels = databases.iter().map(DatabaseHealth::level);
    let worst = levels.max_by_key(|level| severity(*level));
    response.set_level(worst.unwrap_or(HealthLevel::Unknown));

    // Only a database with a group has a quorum to lose.
    let with_data = || databases.iter().filter(|one| !has(one, kind::NOT_SERVING));
    let lowest = with_data().filter_map(|one| one.tolerates).min();
    let all_are_known = with_data().all(|one| one.tolerates.is_some());
    response.tolerates = lowest.filter(|lowest| all_are_known || *lowest < 0);
    let any_is_lost = with_data().any(|one| one.survives_zone_loss == Some(false));
    let all_survive = with_data().all(|one| one.survives_zone_loss == Some(true));
    if any_is_lost || (all_survive && lowest.is_some()) {
        response.survives_zone_loss = Some(!any_is_lost);
    }
    response.databases = databases;
    response
}

/// Orders the levels: 0 is healthy, 1 unknown, 2 degraded and 3 failing.
pub fn severity(level: HealthLevel) -> u8 {
    match level {
        HealthLevel::Healthy => 0,
        HealthLevel::Degraded => 2,
        HealthLevel::Failing => 3,
        _ => 1,
    }
}

/// Whether the database has a finding of this [`kind`].
pub fn has(health: &DatabaseHealth, kind: &str) -> bool {
    health.findings.iter().any(|finding| finding.kind == kind)
}

/// Whether a member runs a release that neither reports facts nor repairs dropped databases.
pub fn has_older_node(found: &HealthResponse) -> bool {
    let mut all = found.databases.iter();
    all.any(|health| has(health, kind::OLDER_RELEASE))
}

fn assess_group(group: &Group<'_>) -> DatabaseHealth {
    let mut findings = Findings::default();
    let mut health = DatabaseHealth::default();
    let quorum = quorum::assess(group, &mut findings);
    health.survives_zone_loss = zones::assess(group, &quorum, &mut findings);
    // A dropped database takes no writes, and gets no backups.
    if !group.is_dropped {
        writes::assess(group, &quorum, &mut findings);
        sessions::assess(group, &mut findings);
        backups::assess(group, &mut findings, &mut health);
    }

    health.tolerates = quorum.tolerates;
    health.counting = quorum.counting.into_iter().map(str::to_owned).collect();
    health.bytes = group.bytes();
    health.max_bytes = group.max_bytes;
    health.load = Some(total_load(group));
    findings.conclude(health)
}

fn without_group(level: HealthLevel, text: String) -> DatabaseHealth {
    let mut findings = Findings::default();
    findings.add(kind::NOT_SERVING, level, text);
    findings.conclude(DatabaseHealth::default())
}

fn total_load(group: &Group<'_>) -> DatabaseLoad {
    let mut total = DatabaseLoad::default();
    for load in group.all_facts().filter_map(|(_, facts)| facts.load) {
        total.reads_per_second += load.reads_per_second;
        total.writes_per_second += load.writes_per_second;
        total.written_bytes_per_second += load.written_bytes_per_second;
        total.sent_bytes_per_second += load.sent_bytes_per_second;
        total.refusals_per_second += load.refusals_per_second;
        total.watchers = total.watchers.saturating_add(load.watchers);
    }
    total.sessions = sessions::count(group);
    total
}

/// The findings of one database.
#[derive(Default)]
struct Findings(Vec<HealthFinding>);

impl Findings {
    fn add(&mut self, kind: &str, level: HealthLevel, text: String) -> &mut HealthFinding {
        let mut finding = HealthFinding::default();
        kind.clone_into(&mut finding.kind);
        finding.set_level(level);
        finding.text = text;
        self.0.push(finding);
        self.0.last_mut().expect("it was just added")
    }

    fn add_for_node(&mut self, kind: &str, level: HealthLevel, node: &str, text: String) {
        let finding = self.add(kind, level, text);
        node.clone_into(&mut finding.node);
    }

    /// Gives `health` the findings, and the level of the worst.
    fn conclude(mut self, mut health: DatabaseHealth) -> DatabaseHealth {
        self.0
            .sort_by_key(|finding| Reverse(severity(finding.level())));
        let worst = self.0.first().map(HealthFinding::level);
        health.set_level(worst.unwrap_or(HealthLevel::Healthy));
        health.findings = self.0;
        health
    }
}
