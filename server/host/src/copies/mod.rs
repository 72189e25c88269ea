//! This node's copies of the databases besides `default`.
//!
//! `docs/internals/databases.md` argues why no database appears twice, comes back or loses a write.
//!
//! | file | job |
//! | --- | --- |
//! | `switch`, `forward` | give each request to its database, here or on another node |
//! | `tenancy` | which clients a database takes at all, and their connections |
//! | `strangers` | keeps callers who have not signed in from opening databases |
//! | `rosters`, `passwords` | the users of a closed copy, and the password in a request |
//! | `incarnations` | keeps an old catalog from serving a name or a route that has moved |
//! | `copy` | one copy, and the phase in which a request finds it |
//! | `state` | the state of one copy, its role, and the next job for it |
//! | `hold` | keeps a database open |
//! | `jobs` | the task that does those jobs, one after the other |
//! | `prepare` | makes the directory of a new or lost copy, and records it in the catalog |
//! | `source` | brings the backups up to date from which a new database begins |
//! | `adopt` | makes a recovered or restored folder the only copy of its database |
//! | `drops`, `brake` | confirm a drop, even if the files hang |
//! | `retire` | sets aside or deletes files, but never the last copy |
//! | `open`, `run` | open a copy, run it, and close it |
//! | `settle` | on a group's leader: makes the members those of the catalog |
//! | `site` | the copies of a stand-by, and how they take over |
//! | `folder`, `observed` | the files, and one look at them |
//! | `exchange` | tells the other nodes which databases shall be open |
//! | `facts`, `backup_facts`, `survey` | observe the copies here, and ask all members for theirs, to assess their health |
//! | `readiness` | keeps a node that has started unready until its copies count |
//! | `rounds` | follows the catalog |
//! | `scrub`, `loan` | scrub one copy after the other |
//! | `visits` | repeats failed jobs, and opens closed copies that have work |
//! | `shares` | keeps an overloaded database from taking all threads |
//! | `leaders` | spreads the leaders |

mod adopt;
mod backup_facts;
mod brake;
mod copy;
mod drops;
mod exchange;
mod facts;
mod folder;
#[cfg(test)]
mod folder_test;
mod forward;
mod hold;
mod incarnations;
mod jobs;
#[cfg(test)]
mod jobs_test;
mod leaders;
mod loan;
mod observed;
mod open;
mod passwords;
mod prepare;
mod readiness;
mod retire;
#[cfg(test)]
mod rig_test;
mod rosters;
mod rounds;
mod run;
mod scrub;
mod settle;
mod shares;
mod site;
mod source;
mod state;
mod strangers;
mod survey;
mod switch;
mod tenancy;
mod visits;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_disk::Disk;
use calamus_disk::error::StorageError;
use calamus_disk::ids::Timeline;
use calamus_engine::replica::{NodeIdentity, SharedResources};
use calamus_proto::v1::{HealthResponse, SiteDatabase};
use calamus_relay::role::Directory;
use calamus_replication::groups::ConsensusGroups;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use self::copy::LocalCopy;
use self::folder::Folder;
use self::jobs::Turns;
pub(crate) use self::readiness::Awaited;
use self::state::NodeKind;
use self::strangers::Refreshes;
use self::survey::Surveys;
pub(crate) use self::switch::Switch;
use self::visits::Awake;
use crate::catalog::{Catalog, CopyReport, Entry, EntryRules, Neighbours, Store};
use crate::config::overrides::CopyStep;
use crate::database::{BackupState, Database, NamedDatabases};
use crate::feature::Features;
use crate::metrics::calls::Figures;
use crate::port::limits::Limits;

/// How often nodes exchange their keep-open requests, and check their copies.
const TICK: Duration = Duration::from_millis(500);
/// How long a copy stays open for work other than a client's. It is longer than a tick.
const BRIEFLY: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its copies. One that hangs recovers at its next opening.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// How a node stops.
#[derive(Clone, Copy)]
struct Stop {
    hand_over: bool,
}

/// All copies on one member or stand-by, and what they share.
pub(crate) struct Copies {
    default: Arc<Database>,
    /// The identity of this node in `default`.
    this: NodeIdentity,
    features: Features,
    disk: Arc<dyn Disk>,
    limits: Arc<Limits>,
    /// The limits for callers who wait for a closed database.
    limits_of_strangers: Arc<Limits>,
    shared: SharedResources,
    groups: ConsensusGroups,
    store: Store,
    neighbours: Neighbours,
    by_id: Mutex<BTreeMap<String, Arc<LocalCopy>>>,
    awake: Awake,
    /// Whether the catalog has an entry. Each call of `default` reads this.
    has_entries: AtomicBool,
    /// One permit for each copy that may be open.
    open_slots: Semaphore,
    refreshes: Refreshes,
    surveys: Surveys,
    /// The requests that no database counts, because they reached none.
    refusals: Figures,
    openings: Turns,
    inspections: Turns,
    chores: Turns,
    /// Whether this node may have copies that are outside their groups.
    has_non_members: AtomicBool,
    /// One permit for each stand-by copy that may open its holders.
    catch_ups: Semaphore,
    /// Makes the next exchange begin at once.
    news: watch::Sender<()>,
    stop: watch::Sender<Option<Stop>>,
}

impl Copies {
    /// Reads the catalog, and makes it known to the features. It opens no copy.
    pub fn new(
        default: &Arc<Database>,
        features: Features,
        disk: Arc<dyn Disk>,
        limits: Arc<Limits>,
    ) -> Arc<Copies> {
        let node = &default.node;
        let copies = Arc::new(Copies {
            default: default.clone(),
            this: node.engine().identity(),
            features,
            disk,
            limits_of_strangers: limits.for_database(""),
            limits,
            shared: SharedResources::of(node.engine()),
            groups: ConsensusGroups::of(node),
            store: Store::new(node.clone()),
            neighbours: Neighbours::new(node.clone(), default.config.zone.clone()),
            by_id: Mutex::default(),
            awake: Awake::default(),
            has_entries: AtomicBool::new(false),
            open_slots: Semaphore::new(default.config.databases.open_databases as usize),
            refusals: Figures::default(),
            refreshes: Refreshes::new(default.config.databases.open_databases),
            surveys: Surveys::default(),
            openings: Turns::new(8),
            inspections: Turns::new(2),
            chores: Turns::new(4),
            has_non_members: AtomicBool::new(node.is_replica()),
            catch_ups: Semaphore::new(8),
            news: watch::Sender::default(),
            stop: watch::Sender::default(),
        });
        default
            .host
            .named
            .get_or_init(|| Arc::<Copies>::downgrade(&copies));
        if let Err(error) = copies.store.refresh() {
            tracing::error!(%error, "cannot read the catalog of databases");
        }
        copies
    }

    /// Closes all copies. With `hand_over`, those that lead transfer their leadership first.
    pub async fn stop(&self, hand_over: bool) {
        self.stop.send_replace(Some(Stop { hand_over }));
        let all_slots = self
            .open_slots
            .acquire_many(self.default.config.databases.open_databases);
        if tokio::time::timeout(STOP_LIMIT, all_slots).await.is_err() {
            tracing::warn!("some databases have not closed; the node stops without them");
        }
    }

    fn is_stopping(&self) -> bool {
        self.stop.borrow().is_some()
    }

    /// A stand-by holds no copy, even if its catalog is one of its time as a member.
    fn is_standby(&self) -> bool {
        self.default.node.is_replica()
    }

    /// Whether the copy on this node takes part in the group of `entry`.
    fn runs(&self, entry: &Entry) -> bool {
        !self.is_standby() && entry.runs_on(&self.this.name)
    }

    fn is_holder(&self, entry: &Entry) -> bool {
        !self.is_standby() && entry.holder(&self.this.name).is_some()
    }

    /// Whether this node has a job for `entry` even if it has no files.
    fn has_use_for(&self, entry: &Entry) -> bool {
        self.is_standby() || self.is_holder(entry) || entry.takeover.is_some()
    }

    fn copy_of(&self, entry: &Entry) -> Arc<LocalCopy> {
        self.copy_with_id(&entry.id)
    }

    fn copy_with_id(&self, id: &str) -> Arc<LocalCopy> {
        let mut by_id = self.by_id.lock();
        if let Some(copy) = by_id.get(id) {
            return copy.clone();
        }
        let folder = Folder::new(self.disk.clone(), &self.default.config.dir, id);
        let node = if self.is_standby() {
            NodeKind::StandBy
        } else {
            NodeKind::Member
        };
        let copy = Arc::new(LocalCopy::new(id, folder, self.groups.group(id), node));
        by_id.insert(id.to_owned(), copy.clone());
        copy
    }

    /// The copies whose entries list this node.
    fn held(&self) -> Vec<Arc<LocalCopy>> {
        let mut copies = self.all();
        copies.retain(|copy| {
            self.entry_of(copy)
                .is_some_and(|entry| self.is_holder(&entry))
        });
        copies
    }

    fn all(&self) -> Vec<Arc<LocalCopy>> {
        self.by_id.lock().values().cloned().collect()
    }

    fn entry_of(&self, copy: &LocalCopy) -> Option<Arc<Entry>> {
        self.store.applied().get(&copy.id).cloned()
    }

    /// The share of the slots that open copies take, from 0 to 1.
    fn occupancy(&self) -> f64 {
        let all = f64::from(self.default.config.databases.open_databases);
        1.0 - self.open_slots.available_permits() as f64 / all
    }

    /// It changes whenever the catalog may have gone back: by a restore, a recovery or a promotion.
    fn catalog_timeline(&self) -> Timeline {
        self.default.node.engine().timeline()
    }

    fn now_micros(&self) -> u64 {
        self.default.node.wall_clock().micros()
    }

    /// The address of a member, as `default` knows it.
    fn address_of(&self, name: &str) -> Option<String> {
        let node = &self.default.node;
        let member = node
            .members()
            .into_iter()
            .find(|member| member.name == name)?;
        Some(node.way_to(&member))
    }

    /// Lets the simulation crash this node here.
    fn passed(&self, step: CopyStep) {
        if let Some(on_step) = &self.default.config.overrides.on_step {
            on_step(step);
        }
    }
}

impl NamedDatabases for Copies {
    fn store(&self) -> &Store {
        &self.store
    }

    fn neighbours(&self) -> &Neighbours {
        &self.neighbours
    }

    fn reports(&self) -> Vec<CopyReport> {
        self.held().iter().map(|copy| copy.report()).collect()
    }

    fn health(self: Arc<Self>, max_age: Duration) -> BoxFuture<'static, Arc<HealthResponse>> {
        self.shared_survey(max_age).boxed()
    }

    fn last_health(&self, max_age: Duration) -> Option<Arc<HealthResponse>> {
        self.surveys.last(Instant::now(), max_age)
    }

    fn backups(&self) -> Vec<(String, Vec<BackupState>)> {
        let noted = |copy: &Arc<LocalCopy>| {
            if let Some(open) = copy.open() {
                copy.note_backups(&open.database);
            }
            let backups = copy.note.lock().backups.clone();
            (copy.id.clone(), backups)
        };
        self.held().iter().map(noted).collect()
    }

    fn visit(&self, id: &str) {
        self.make_due(id);
    }

    fn default_database(&self) -> &Arc<Database> {
        &self.default
    }

    fn describe_site(&self, catalog: &Catalog) -> Result<Vec<SiteDatabase>, StorageError> {
        self.describe_all(catalog)
    }

    fn lost_directories(&self, id: &str) -> Vec<Directory> {
        self.directories_of_lost(id)
    }

    fn unverified_openings(&self) -> u64 {
        self.refreshes.count.load(Ordering::Relaxed)
    }

    fn refusals(&self) -> &Figures {
        &self.refusals
    }

    fn behind_on_standby(&self) -> usize {
        self.count_behind()
    }

    fn open_databases(&self) -> Vec<Arc<Database>> {
        let open = self
            .awake
            .copies()
            .into_iter()
            .filter_map(|copy| copy.open());
        open.map(|open| open.database.clone()).collect()
    }
}
