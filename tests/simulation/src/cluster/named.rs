//! What the nodes report about the catalog and their named databases, and the rules between those
//! reports.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

use calamus_disk::ids::LogIndex;
use calamus_disk::{Disk, SimDisk};
use calamus_host::catalog::{Catalog, Entry, EntryRules, State};
use calamus_host::config::databases::Named;
use calamus_host::database::Database;
use calamus_proto::v1::NodeStatus;
use calamus_replication::Node;
use parking_lot::Mutex;

use super::ledger::Ledger;
use super::probe::{POLL, report_entries};
use super::waiting::Waiting;
use super::{Member, chores, cluster, directory, roles};
use crate::kernel;
use crate::trace::{self, require};

/// The port of `--etcd-databases-listen`, on every node.
pub const ETCD_PORT: u32 = 2401;
/// The folder of all copies, in a node's directory.
pub const FOLDER: &str = "databases";

/// The cluster id of a group, with the era and the timeline of its last promotion.
type History = (String, Option<(u64, u64)>);

/// All that is known about named databases. Ids are those of the catalog.
#[derive(Default)]
pub struct Register {
    /// The newest that any node has applied.
    catalog: Arc<Catalog>,
    /// In a run with sites, the timeline of `default` from which that catalog is.
    timeline: Option<u64>,
    /// In such a run, the timeline of `default` on each member.
    timelines_of_members: BTreeMap<String, u64>,
    /// The ids whose entries are gone.
    deleted: BTreeSet<String>,
    cluster_ids: BTreeMap<String, String>,
    /// By id, the cluster id of the group that a recovery has ended. The entry has it until the
    /// adoption.
    pub replaced_groups: BTreeMap<String, String>,
    ledgers: BTreeMap<History, Arc<Mutex<Ledger>>>,
    /// The last report of each copy, by its node and its id.
    copies: BTreeMap<(String, String), String>,
    /// The id of the database whose folders get faults. Only its copies may need a refill.
    pub faulty: Option<String>,
    /// The ids that were known when the catalog went back. It may not list their copies.
    inherited: BTreeSet<String>,
    /// Those among them that have had no leader since. Not even a drop may delete their last copy.
    stranded: BTreeSet<String>,
    /// The id of a database whose leader is to give its next record a wrong digest.
    pub to_spoil: Option<String>,
    /// That id, once a leader has taken the fault.
    spoiled: Option<String>,
}

/// The newest catalog that any node has applied.
pub fn catalog() -> Arc<Catalog> {
    cluster().register.lock().catalog.clone()
}

/// Allows one creation with the id of a deleted database.
#[cfg(test)]
pub fn expect_reuse_of(id: &str) {
    let was_deleted = cluster().register.lock().deleted.remove(id);
    assert!(was_deleted, "the catalog still has {id}");
}

/// The directory of a copy.
pub fn folder_of(id: &str) -> PathBuf {
    directory().join(FOLDER).join(id)
}

/// Tells apart the databases that have had one name.
pub fn label(name: &str, id: &str) -> String {
    format!("{name}.{id:.6}")
}

impl Register {
    /// The next catalog may be any earlier one.
    pub(super) fn go_back(&mut self) {
        let catalog = std::mem::take(&mut self.catalog);
        self.inherited.append(&mut self.deleted);
        for entry in catalog.entries() {
            self.inherited.insert(entry.id.clone());
            if entry.state() != State::Deleting {
                self.stranded.insert(entry.id.clone());
            }
        }
        self.cluster_ids.clear();
    }

    /// The ledger of a group that has had no promotion.
    pub fn ledger_of(&mut self, cluster_id: &str) -> Arc<Mutex<Ledger>> {
        let ledger = self.ledgers.entry((cluster_id.to_owned(), None));
        Arc::clone(ledger.or_default())
    }

    /// Whether all copies of a database may be deleted.
    pub(super) fn is_given_up(&self, id: &str) -> bool {
        let entry = self.catalog.get(id);
        entry.is_some_and(|entry| entry.state() == State::Deleting) && !self.stranded.contains(id)
    }

    /// Whether the catalogs of a member on this timeline count. Versions of two timelines cannot be
    /// compared, so the register follows the leader of the latest term.
    fn follows(&mut self, timeline: u64, leads: bool) -> bool {
        if leads && self.timeline != Some(timeline) {
            self.timeline = Some(timeline);
            self.go_back();
        }
        self.timeline == Some(timeline)
    }

    /// Whether `member` belongs to a site that a promotion has replaced. Until it is fenced, it runs
    /// the databases of its own catalog.
    fn is_of_other_site(&self, member: &Member) -> bool {
        let own = self.timelines_of_members.get(&member.name);
        own.is_some_and(|own| Some(*own) != self.timeline)
    }

    fn take_catalog(&mut self, catalog: Arc<Catalog>) {
        if catalog.version() <= self.catalog.version() {
            return;
        }
        let earlier = std::mem::replace(&mut self.catalog, catalog.clone());
        for entry in earlier.entries() {
            if catalog.get(&entry.id).is_none() {
                trace::note(format_args!(
                    "CATALOG {} is gone",
                    label(&entry.name, &entry.id)
                ));
                self.deleted.insert(entry.id.clone());
            }
        }

        let mut names = BTreeSet::new();
        for entry in catalog.entries() {
            let before = earlier.get(&entry.id).cloned().unwrap_or_default();
            if before != *entry {
                trace::note(format_args!("CATALOG {}", describe_entry(entry)));
                self.check_change(&before, entry);
            }
            let is_live = matches!(
                entry.state(),
                State::Creating | State::Ready | State::Dropping
            );
            if is_live && entry.rewind.is_none() {
                require!(
                    names.insert(&entry.name),
                    "two databases are called {}",
                    entry.name
                );
            }
        }
    }

    fn check_change(&mut self, before: &Entry, entry: &Entry) {
        let label = label(&entry.name, &entry.id);
        let is_revived = before.state() == State::Deleting && entry.state() != State::Deleting;
        require!(
            !is_revived && !self.deleted.contains(&entry.id),
            "{label} is back after its deletion"
        );
        if let Some(founding) = &entry.founding {
            let awaits_adoption = self.replaced_groups.get(&entry.id) == Some(&founding.cluster_id)
                && (before.founding.is_none() || before.founding == entry.founding);
            if !awaits_adoption {
                self.has_cluster_id(&entry.id, &founding.cluster_id);
            }
        }
        for holder in &entry.holders {
            let former_id = before
                .holder(&holder.node)
                .map_or(0, |former| former.raft_id);
            if former_id != 0 && former_id != holder.raft_id {
                let had_fault = |member: &Member| {
                    member.name == holder.node && member.state().take_excuse_for_copy(&entry.id)
                };
                require!(
                    cluster().machines.iter().any(had_fault)
                        || self.faulty.as_ref() == Some(&entry.id)
                        || self.inherited.contains(&entry.id),
                    "{} has given up its copy of {label}, although its disk is sound",
                    holder.node
                );
                trace::count("refills of a copy", 1);
            }
        }
    }

    /// A database has one consensus group until it is recovered, and shares it with no other.
    fn has_cluster_id(&mut self, id: &str, cluster_id: &str) {
        for (known_id, known_cluster_id) in &self.cluster_ids {
            require!(
                (known_id == id) == (known_cluster_id == cluster_id),
                "the database {id} has the cluster id {cluster_id}, but {known_id} had {known_cluster_id}"
            );
        }
        self.cluster_ids
            .insert(id.to_owned(), cluster_id.to_owned());
    }
}

/// The probe's task in `default`.
pub(super) async fn report_catalog(member: &'static Member, default: Arc<Database>) -> ! {
    if default.node.is_replica() {
        std::future::pending::<!>().await;
    }
    let named = default.host.named().expect("a member has a catalog");
    let mut catalogs = named.store().subscribe();
    loop {
        let reports = named.reports();
        member.state().copies = reports;
        let applied = named.store().applied();
        if cluster().plan.has_replicas {
            take_catalog_of_site(member, &default.node, applied);
        } else {
            cluster().register.lock().take_catalog(applied);
            let disk = member.state().disk.clone();
            check_folders(member, &disk);
        }
        tokio::select! {
            _ = catalogs.changed() => {}
            () = default.node.next_tick(POLL) => {}
        }
    }
}

fn take_catalog_of_site(member: &Member, default: &Node, applied: Arc<Catalog>) {
    let leader = cluster().leader();
    let leads = leader.is_some_and(|leader| leader.name == member.name);
    let timeline = default.engine().timeline().0;
    let mut register = cluster().register.lock();
    let name = member.name.clone();
    register.timelines_of_members.insert(name, timeline);
    if register.follows(timeline, leads) {
        register.take_catalog(applied);
    }
}

/// A node has files of a database only while the catalog lists it as a holder. Files that it has
/// set aside stay, and so do those from before the catalog went back, also as `ID.kept`.
pub fn check_folders(member: &Member, disk: &SimDisk) {
    let catalog = catalog();
    for folder in disk.list_dir(&directory().join(FOLDER)).unwrap_or_default() {
        let id = folder
            .trim_end_matches(".deleted")
            .trim_end_matches(".dropped");
        let kept_id = folder.split_once(".kept").map_or(id, |(id, _)| id);
        let is_inherited = cluster().register.lock().inherited.contains(kept_id);
        if folder.contains(".damaged") || is_inherited {
            continue;
        }
        let entry = catalog.get(id);
        require!(
            entry.is_some_and(|entry| entry.holder(&member.name).is_some()),
            "{} has the folder {folder}, which should be deleted{}",
            member.name,
            cluster().describe()
        );
    }
}

/// After a restart, a node's catalog may be older than what its copy has promised. The copy must not
/// open by such a catalog.
pub(super) fn check_opening(member: &Member, named: &Named, copy: &Database) {
    let Some(databases) = copy.host.named() else {
        return;
    };
    let own_catalog = databases.store().applied();
    let Some(own) = own_catalog.get(&named.id) else {
        return;
    };
    let (newest, is_faulty) = {
        let register = cluster().register.lock();
        let is_faulty = register.faulty.as_ref() == Some(&named.id);
        (register.catalog.get(&named.id).cloned(), is_faulty)
    };
    // The drops of two sites cannot be compared, and damage may take the record of one.
    if cluster().plan.has_replicas || is_faulty || member.state().rotten_copies.contains(&named.id)
    {
        return;
    }

    let who = format!("{} on {}", label(&named.name, &named.id), member.name);
    let holder = newest.as_ref().and_then(|entry| entry.holder(&member.name));
    let confirmed_drops = holder.map_or(0, |holder| holder.confirmed_drops);
    require!(
        own.drops >= confirmed_drops,
        "{who} has confirmed drop {confirmed_drops}, and opens by a catalog that lacks it"
    );
    let disk = member.state().disk.clone();
    for file in disk.list_dir(&folder_of(&named.id)).unwrap_or_default() {
        let number = file.strip_prefix("incarnation-").map(str::parse::<u64>);
        if let Some(Ok(entered)) = number {
            require!(
                own.incarnation >= entered,
                "{who} has entered incarnation {entered}, and opens by a catalog that lacks it"
            );
        }
    }
}

/// The probe's task in an open copy.
pub(super) async fn report_copy(member: &'static Member, named: Named, node: Node) -> ! {
    let who = format!("{} on {}", label(&named.name, &named.id), member.name);
    let cluster_id = node.engine().identity().cluster_id.to_string();
    if !cluster().register.lock().is_of_other_site(member) {
        let mut register = cluster().register.lock();
        require!(
            !register.deleted.contains(&named.id),
            "{who} opens after its deletion"
        );
        // Until a holder has applied the adoption, it may open its copy of the former group.
        if register.replaced_groups.get(&named.id) != Some(&cluster_id) {
            register.has_cluster_id(&named.id, &cluster_id);
        }
    }

    let mut leadership = node.leadership();
    let mut unreported = LogIndex(0);
    let mut waiting = Waiting::default();
    loop {
        let history = (cluster_id.clone(), roles::promotion_of(node.engine()));
        let ledger = Arc::clone(
            cluster()
                .register
                .lock()
                .ledgers
                .entry(history)
                .or_default(),
        );
        let leads = leadership.borrow_and_update().leading();
        if let Some(term) = leads {
            ledger.lock().leads(&who, term);
            cluster().register.lock().stranded.remove(&named.id);
            spoil_if_asked(&named.id, &node);
        }
        unreported = report_entries(&who, &ledger, node.engine(), unreported);
        let status = node.status();
        waiting.observe(member, &status.state);
        record_copy(member, &named.id, &node, &status);
        chores::report(&named.id, node.engine());
        crate::rollback::report(member, &node);
        tokio::select! {
            Ok(()) = leadership.changed() => {}
            () = node.next_tick(2 * POLL) => {}
        }
    }
}

fn spoil_if_asked(id: &str, leader: &Node) {
    let mut register = cluster().register.lock();
    if register.to_spoil.as_deref() != Some(id) {
        return;
    }
    register.spoiled = register.to_spoil.take();
    drop(register);
    trace::note(format_args!("FAULT the next digest of {id} is wrong"));
    trace::count("leaders with faulty memory", 1);
    leader.engine().spoil_next_digest();
}

fn record_copy(member: &Member, id: &str, node: &Node, status: &NodeStatus) {
    let members = node.members().into_iter();
    let voters: Vec<_> = members.map(|member| (member.name, member.voter)).collect();
    let report = format!(
        "at {:.3?} it reported {:?} in term {}, {:?}, log {:?}, applied {:?}, voters {voters:?}",
        kernel::now(),
        status.role(),
        status.term,
        status.state,
        status.last_log.map(|last| last.index),
        status.applied.map(|applied| applied.index),
    );
    let mut register = cluster().register.lock();
    require!(
        status.damage_found == 0
            || member.state().rotten_copies.contains(id)
            || register.faulty.as_deref() == Some(id)
            || register.spoiled.as_deref() == Some(id),
        "{} has found damage in the sound folder {id}: {:?}",
        member.name,
        status.damage
    );
    register
        .copies
        .insert((member.name.clone(), id.to_owned()), report);
}

fn describe_entry(entry: &Entry) -> String {
    let settled = if entry.is_settled {
        "settled"
    } else {
        "unsettled"
    };
    let mut text = format!(
        "{} is {:?} and {settled}, with {} drops",
        label(&entry.name, &entry.id),
        entry.state(),
        entry.drops
    );
    if let Some(routes) = &entry.etcd {
        let _ = write!(text, ", ports {:?}", routes.ports);
    }
    if let Some(takeover) = &entry.takeover {
        let _ = write!(text, ", orphaned with the heir {:?}", takeover.heir);
    }
    if entry.reserved.is_some() {
        let _ = write!(text, ", entering incarnation {}", entry.incarnation);
    }
    for holder in &entry.holders {
        let _ = write!(
            text,
            "; {} {:?} as {}, confirms {}",
            holder.node,
            holder.stage(),
            holder.raft_id,
            holder.confirmed_drops
        );
    }
    text
}

/// One line for each entry and each copy, for the message of a violation.
pub(super) fn describe() -> String {
    let register = cluster().register.lock();
    let mut text = String::new();
    for entry in register.catalog.entries() {
        let _ = write!(text, "\n    {}", describe_entry(entry));
        for member in holders_of(entry) {
            let state = member.state();
            let phase = match state.copies.iter().find(|copy| copy.id == entry.id) {
                None => "unknown",
                Some(copy) if copy.is_open => "open",
                Some(copy) if copy.problem.is_empty() => "not open",
                Some(copy) => &copy.problem,
            };
            let report = register
                .copies
                .get(&(member.name.clone(), entry.id.clone()));
            let report = report.map_or("it has never reported", String::as_str);
            let _ = write!(text, "\n        {}: {phase}; {report}", member.name);
        }
    }
    text
}

/// The machines that an entry lists.
pub fn holders_of(entry: &Entry) -> Vec<&'static Member> {
    let mut members = cluster().members();
    members.retain(|member| entry.holder(&member.name).is_some());
    members
}
