//! An entry as operators see it, with what the nodes report about its copies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use calamus_host::catalog::{
    AT_ONCE, Catalog, EXCHANGE_LIMIT, Entry, EntryRules, Holder, Reports, Stage, State, by_id,
    copy_state,
};
use calamus_host::database::{Database, NamedDatabases};
use calamus_host::health::Observations;
use calamus_host::version::can_repair_dropped;
use calamus_proto::copies::v1::{ExchangeRequest, Tenancy};
use calamus_proto::v1::{DatabaseCopy, DatabaseInfo, Member};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::merger::WallClock;

use crate::{authorities, endpoints, repairs};

/// The time for a member that has missed its last exchange, so that a hung node delays calls little.
const SILENT_MEMBER_LIMIT: Duration = Duration::from_millis(200);

/// Whether a copy still has to join or leave.
pub fn is_moving(entry: &Entry) -> bool {
    let is_leaving = |holder: &Holder| holder.stage() == Stage::Leaving;
    entry.state() == State::Ready && (!entry.is_settled || entry.holders.iter().any(is_leaving))
}

/// The answers of all members to one request.
#[derive(Default)]
pub struct Survey {
    members: Vec<Member>,
    reports: Reports,
    /// The answers of the members that are not of an older release, by their names.
    pub tenancy: BTreeMap<String, Tenancy>,
    catalog: Arc<Catalog>,
    /// Whether the planner replaces the lost copies of dropped databases.
    can_repair: bool,
}

impl Survey {
    pub async fn take(
        database: &Database,
        named: &dyn NamedDatabases,
        mut request: ExchangeRequest,
    ) -> Survey {
        let _turn = database.host.turn_to_survey().await;
        let catalog = named.store().applied();
        let neighbours = named.neighbours();
        request.catalog_version = catalog.version();
        request.tenancy = true;

        let members = database.node.members();
        let limit_of = |member: &Member| {
            if catalog.is_empty() || neighbours.is_live(&member.name) {
                return EXCHANGE_LIMIT;
            }
            SILENT_MEMBER_LIMIT
        };
        let mut reports = Reports::new();
        let mut tenancy = BTreeMap::new();
        for (node, answer) in neighbours.ask_each(&members, &request, limit_of).await {
            tenancy.extend(answer.tenancy.map(|answer| (node.clone(), answer)));
            reports.insert(node, by_id(answer.copies));
        }
        let seen = Observations {
            members: &members,
            reports: &reports,
        };
        let can_repair = !seen.has_older_node() && can_repair_dropped(&database.node).await;
        Survey {
            members,
            reports,
            tenancy,
            catalog,
            can_repair,
        }
    }

    /// Whether all nodes that have answered know of repairs, and so of rewinds.
    pub fn can_repair(&self) -> bool {
        self.can_repair
    }

    /// The members that have not answered, or are of an older release.
    pub fn without_tenancy(&self) -> Vec<String> {
        let names = self.members.iter().map(|member| member.name.clone());
        names
            .filter(|name| !self.tenancy.contains_key(name))
            .collect()
    }

    /// Fails if a node of an older release has answered. It would ignore `what`, and drop that from
    /// an entry that it changes.
    pub fn require_tenancy(&self, what: &str) -> Result<(), TxnError> {
        let mut older = self.without_tenancy();
        older.retain(|name| self.has_answer_of(name));
        if older.is_empty() {
            return Ok(());
        }
        let text = format!(
            "an older release does not know {what}; nothing was changed; upgrade {}",
            older.join(", ")
        );
        Err(TxnError::invalid(reason::UPGRADE_NEEDED, text))
    }

    pub fn into_reports(self) -> Reports {
        self.reports
    }

    pub fn has_answer_of(&self, node: &str) -> bool {
        self.reports.contains_key(node)
    }

    pub fn describe(&self, entry: &Entry) -> DatabaseInfo {
        let mut info = without_copies(entry);
        info.access_control = self.access_control(entry);
        info.etcd_endpoints = endpoints::of(entry, &self.catalog, self.tenancy.values());
        let seen = Observations {
            members: &self.members,
            reports: &self.reports,
        };
        info.health = seen.assess(entry);
        if let Some(health) = &info.health
            && self.can_repair
        {
            info.is_moving |= repairs::is_pending(entry, health, &self.members);
        }
        for holder in &entry.holders {
            if holder.stage() == Stage::Removed {
                continue;
            }
            let mut copy = self.copy_of(holder);
            let reports = self.reports.get(&holder.node);
            if let Some(report) = reports.and_then(|reports| reports.get(&entry.id)) {
                copy.is_open = report.is_open;
                copy.state.clone_from(&report.state);
                copy.last_index = report.last_index;
                copy.problem.clone_from(&report.problem);
                info.bytes = info.bytes.max(report.bytes);
                if report.leads {
                    info.leader.clone_from(&holder.node);
                }
            } else if copy.is_reachable {
                copy_state::NO_FILES.clone_into(&mut copy.state);
            }
            info.copies.push(copy);
        }
        info
    }

    /// Whether a database checks its callers. Without a leader, one copy's word shows that it does,
    /// but only a majority shows that it does not, because a copy may lag.
    pub fn access_control(&self, entry: &Entry) -> Option<bool> {
        let report_of = |holder: &Holder| self.reports.get(&holder.node)?.get(&entry.id);
        let mut words = Vec::new();
        for report in entry.wanted().filter_map(report_of) {
            if report.leads && report.access_control.is_some() {
                return report.access_control;
            }
            words.extend(report.access_control);
        }
        if words.contains(&true) {
            return Some(true);
        }
        let is_majority = words.len() > entry.wanted().count() / 2;
        is_majority.then_some(false)
    }

    fn copy_of(&self, holder: &Holder) -> DatabaseCopy {
        let member = self.members.iter().find(|one| one.name == holder.node);
        let mut copy = DatabaseCopy::default();
        copy.node.clone_from(&holder.node);
        copy.address
            .clone_from(member.map_or(&holder.address, |member| &member.address));
        copy.is_leaving = holder.stage() == Stage::Leaving;
        copy.is_reachable = self.has_answer_of(&holder.node);
        copy
    }
}

fn without_copies(entry: &Entry) -> DatabaseInfo {
    let mut info = DatabaseInfo::default();
    info.name.clone_from(&entry.name);
    info.id.clone_from(&entry.id);
    if let Some(founding) = &entry.founding {
        info.cluster_id.clone_from(&founding.cluster_id);
    }
    info.state = entry.state;
    info.is_moving = is_moving(entry);
    info.is_pinned = entry.is_pinned;
    info.wanted_copies = entry.wanted_copies;
    info.quota = entry.quota;
    info.is_suspended = entry.is_suspended;
    info.client_authorities = authorities::describe(entry);
    info.etcd.clone_from(&entry.etcd);
    info.created_micros = entry.created_micros;
    info.delete_at_micros = entry.delete_at_micros;
    if matches!(entry.state(), State::Dropping | State::Dropped)
        && entry.delete_at_micros == AT_ONCE
    {
        info.delete_at_micros = WallClock::system().micros();
    }
    info.failure.clone_from(&entry.failure);
    if let Some(rewind) = &entry.rewind {
        info.replaces.clone_from(&rewind.replaces);
    } else if let Some(last) = entry.predecessors.last() {
        info.replaces.clone_from(&last.id);
    }
    info
}

#[cfg(test)]
#[path = "info_test.rs"]
mod tests;
