//! Observes the copies on this node, for their [health](crate::health). It opens none.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_engine::misses::from_memory;
use calamus_engine::replica::SpaceLevel;
use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::copies::v1::{CopyFacts, Voter};
use calamus_proto::v1::DatabaseLoad;
use calamus_proto::v1::NodeHealth;
use calamus_replication::{Node, disk_reads};
use futures::future::join_all;

use super::Copies;
use super::copy::{LocalCopy, Open, Phase};
use super::state::Files;
use crate::catalog::{CopyReport, Entry, EntryRules, State, copy_state};
use crate::database::{BackupState, Database};

/// The time in which a group opens and elects. Until then, its copies count as if they were closed.
const OPENING_TIME: Duration = Duration::from_secs(3);
/// A copy lags if it has not acknowledged an entry of this age.
const LAG_LIMIT: Duration = Duration::from_secs(5);
/// A hung disk must not hide the facts that are in memory.
const DISK_LIMIT: Duration = Duration::from_millis(300);

impl LocalCopy {
    /// Remembers the facts that only an open copy knows.
    pub async fn note_for_health(&self, database: &Arc<Database>) {
        let read = |database: &Arc<Database>| (database.alarms(), database.backups());
        let (alarms, backups) = disk_reads::read(database, read).await;
        let damage = database.node.status().damage;
        let voters = voters_of(&database.node).into_iter();
        let last_entry = database.node.engine().log_state().last;

        let mut note = self.note.lock();
        note.alarms = alarms;
        note.backups = backups;
        note.damage = damage;
        note.voters = voters.map(|voter| (voter.node, voter.raft_id)).collect();
        note.voters_index = last_entry.map_or(0, |last| last.index.0);
    }
}

impl Copies {
    /// Adds their facts to the `reports` of these `copies`, and a report of `default`.
    pub(super) async fn add_facts(&self, copies: &[Arc<LocalCopy>], reports: &mut Vec<CopyReport>) {
        let catalog = self.store.applied();
        let mut of_open = Vec::new();
        for (copy, report) in copies.iter().zip(reports.iter_mut()) {
            let Some(entry) = catalog.get(&copy.id).filter(|entry| self.is_holder(entry)) else {
                continue;
            };
            match copy.open() {
                Some(open) => of_open.push(async move {
                    report.facts = Some(self.facts_of_open(copy, &open, entry).await);
                }),
                None => report.facts = Some(self.facts_of_closed(copy, entry)),
            }
        }
        let began_micros = self.default.began_micros();
        let of_default = self.facts_of_running(&self.default, "", began_micros);
        let (_, of_default) = tokio::join!(join_all(of_open), of_default);

        // All copies share the disk and its reserve.
        for report in reports.iter_mut() {
            let Some(facts) = &mut report.facts else {
                continue;
            };
            facts.is_short_of_space |= of_default.is_short_of_space;
            let seems_sound = !report.is_open && facts.hindrance.is_empty();
            if seems_sound && !of_default.hindrance.is_empty() {
                facts.doubt = format!("`default` does not work there: {}", of_default.hindrance);
            }
        }
        reports.push(CopyReport {
            id: DEFAULT_DATABASE.to_owned(),
            bytes: self.default.node.used_bytes(),
            facts: Some(of_default),
            node: Some(self.node_health()),
            ..CopyReport::default()
        });
    }

    fn node_health(&self) -> NodeHealth {
        let mut health = NodeHealth::default();
        health.name.clone_from(&self.this.name);
        health.zone = self.default.config.zone.clone().unwrap_or_default();
        if let Some(first) = self.default.access.first_to_renew()
            && first.needs_renewal()
        {
            health.certificate_warning =
                format!("the certificate of {} {}", first.holder, first.expiry());
        }
        health
    }

    /// `folder` and `began_micros` are those of [`Self::backup_facts`].
    async fn facts_of_running(
        &self,
        database: &Arc<Database>,
        folder: &str,
        began_micros: u64,
    ) -> CopyFacts {
        let node = &database.node;
        let status = node.status();
        let has_live_leader = node.has_live_leader();
        let mut facts = CopyFacts {
            raft_id: status.raft_id,
            is_in_use: true,
            leads: has_live_leader && node.leads(),
            is_current: has_live_leader,
            voters: voters_of(node),
            voters_index: status.last_log.map_or(0, |last| last.index),
            is_frozen: status.frozen,
            is_short_of_space: status.space_level != SpaceLevel::Normal.words(),
            applied_txn: status.applied_txn,
            load: Some(load_of(database)),
            ..CopyFacts::default()
        };
        if facts.leads {
            facts.lagging = lagging_peers(node);
        }
        if !status.working() {
            facts.hindrance = status.state;
        }
        facts.damage = status.damage;

        match read_state(database).await {
            Some((alarms, backups)) => {
                facts.alarms = alarms;
                facts.backups = self.backup_facts(&backups, folder, began_micros);
            }
            None => facts.is_incomplete = true,
        }
        facts
    }

    async fn facts_of_open(&self, copy: &LocalCopy, open: &Open, entry: &Entry) -> CopyFacts {
        let mut facts = self
            .facts_of_running(&open.database, &entry.backup_folder(), entry.created_micros)
            .await;
        let has_opened = open.since.elapsed() >= OPENING_TIME;
        facts.is_in_use = has_opened && copy.is_kept_open();
        facts.is_current &= *open.is_ready.borrow();
        // Copies that open or close together are silent for a moment, without missing a write.
        if !facts.is_in_use {
            facts.lagging.clone_from(&copy.note.lock().lagging);
            if facts.leads {
                let still_behind = open.database.node.lagging_members();
                facts.lagging.retain(|node| still_behind.contains(node));
            }
        }
        facts
    }

    fn facts_of_closed(&self, copy: &LocalCopy, entry: &Entry) -> CopyFacts {
        let files = copy.state().files().clone();
        let is_closing = matches!(*copy.phases().borrow(), Phase::Closing);
        let note = copy.note.lock().clone();
        let mut facts = CopyFacts {
            is_incomplete: true,
            ..CopyFacts::default()
        };
        if files == Files::Unknown {
            "its files are not checked yet".clone_into(&mut facts.doubt);
            return facts;
        }
        if files != Files::Present {
            let why = files.defect().unwrap_or(copy_state::NO_FILES);
            why.clone_into(&mut facts.hindrance);
            return facts;
        }

        // A dropped database does not open by itself, so nothing would end a doubt or a lag.
        if entry.has_live_group() {
            let problem = copy.brief_report().problem;
            if !problem.is_empty() && copy.state().could_not_try_opening() {
                facts.doubt = problem;
                return facts;
            }
        }
        if entry.state() == State::Ready {
            facts.lagging.clone_from(&note.lagging);
            if note.due_micros == 0 && !is_closing {
                "its copy has not opened since a crash".clone_into(&mut facts.doubt);
                return facts;
            }
        }
        if !note.has_facts() {
            facts.raft_id = copy.inspected_raft_id.load(Ordering::Relaxed);
            return facts;
        }
        facts.raft_id = note.raft_id;
        let voters = note.voters.into_iter();
        facts.voters = voters
            .map(|(node, raft_id)| Voter { node, raft_id })
            .collect();
        facts.voters_index = note.voters_index;
        facts.is_incomplete = false;
        facts.alarms = note.alarms;
        facts.damage = note.damage;
        let folder = entry.backup_folder();
        facts.backups = self.backup_facts(&note.backups, &folder, entry.created_micros);
        facts.applied_txn = note.applied_txn;
        facts
    }
}

/// The alarms and the backups; `None` if the disk does not answer in time.
async fn read_state(database: &Arc<Database>) -> Option<(Vec<String>, Vec<BackupState>)> {
    let read = |database: &Database| (database.alarms(), database.backups());
    if let Some(state) = from_memory(|| read(database)) {
        return Some(state);
    }
    let from_disk = tokio::time::timeout(DISK_LIMIT, database.inspect(read));
    from_disk.await.ok().flatten()
}

fn voters_of(node: &Node) -> Vec<Voter> {
    let voters = node.members().into_iter().filter(|member| member.voter);
    let as_voter = voters.map(|member| Voter {
        node: member.name,
        raft_id: member.raft_id,
    });
    as_voter.collect()
}

/// The nodes of the voters that do not keep up with this leader.
fn lagging_peers(node: &Node) -> Vec<String> {
    let lags = node.peer_lags().into_iter();
    let behind = lags.filter(|lag| !lag.answers || lag.age > LAG_LIMIT);
    behind.map(|lag| lag.name).collect()
}

fn load_of(database: &Database) -> DatabaseLoad {
    let mut load = DatabaseLoad::default();
    for report in database.reports() {
        report.add_to_load(&mut load);
    }
    load.watchers = database.count_watchers() as u64;
    load
}
