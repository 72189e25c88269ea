//! A feature that only simulated nodes have. It reports its node's state to the ledger, and does
//! what the run asks of that node.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_disk::ids::LogIndex;
use calamus_engine::backup::{BackupError, BackupOptions, Backups, DirectoryStore};
use calamus_engine::replica::Engine;
use calamus_engine::store::damage::DamagedPart;
use calamus_host::config::ServeConfig;
use calamus_host::database::Database;
use calamus_host::failure::Failure;
use calamus_host::feature::{Feature, Running, Verified};
use calamus_proto::era_of;
use calamus_proto::v1::{self, NodeStatus};
use calamus_replication::layer::{LayerError, Layers};
use calamus_replication::{Leadership, Node};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::ledger::{Ledger, check_positions};
use super::waiting::{self, Waiting};
use super::{Member, cluster, named, roles, tickets};
use crate::kernel;
use crate::trace::{self, require};

pub(super) const POLL: Duration = Duration::from_millis(100);

/// What a node has last reported.
#[derive(Clone, Debug)]
pub struct View {
    pub status: NodeStatus,
    /// The committed membership.
    pub members: Vec<v1::Member>,
    pub damaged: Vec<DamagedPart>,
}

struct Probe {
    member: &'static Member,
    has_tickets: bool,
}

pub(super) fn feature() -> Box<dyn Feature> {
    let name = kernel::machine_name();
    let member = cluster().machines.iter().find(|member| member.name == name);
    let member = member.expect("only a node creates features");
    Box::new(Probe {
        member,
        has_tickets: member.state().is_upgraded,
    })
}

impl Feature for Probe {
    fn layers(&self, layers: Layers, _: &ServeConfig) -> Layers {
        if self.has_tickets {
            layers.with(tickets::Tickets::default())
        } else {
            layers
        }
    }

    fn start(
        self: Box<Self>,
        database: &Arc<Database>,
        tasks: &mut Running,
    ) -> Result<(), Failure> {
        if let Some(which) = database.config.named.clone() {
            named::check_opening(self.member, &which, database);
            tasks.run(named::report_copy(
                self.member,
                which,
                database.node.clone(),
            ));
            return Ok(());
        }
        if cluster().plan.has_databases {
            tasks.run(named::report_catalog(self.member, Arc::clone(database)));
        }
        tasks.run(report_leadership(self.member, database.node.clone()));
        tasks.run(report_state(self.member, Arc::clone(database)));
        if self.has_tickets {
            tasks.run(tickets::draw_for_ever(database.node.clone()));
        }
        if cluster().plan.takes_backups {
            tasks.run(take_backups(self.member, database.node.engine().clone()));
        }
        Ok(())
    }
}

async fn report_leadership(member: &'static Member, node: Node) -> ! {
    let mut leadership = node.leadership();
    loop {
        let leads = match *leadership.borrow_and_update() {
            Leadership::Leading { term } => Some(term),
            _ => None,
        };
        member.state().leads = leads;
        if let Some(term) = leads {
            roles::ledger_of(node.engine())
                .lock()
                .leads(&member.name, term);
        }
        if leadership.changed().await.is_err() {
            std::future::pending::<!>().await;
        }
    }
}

async fn report_state(member: &'static Member, database: Arc<Database>) -> ! {
    let node = &database.node;
    let mut unreported = LogIndex(0);
    let mut earlier: Option<NodeStatus> = None;
    let mut waiting = Waiting::default();
    loop {
        let ledger = roles::ledger_of(node.engine());
        unreported = report_entries(&member.name, ledger, node.engine(), unreported);
        let view = View {
            status: node.status(),
            members: node.members(),
            damaged: node
                .engine()
                .damaged()
                .iter()
                .map(|damage| damage.part)
                .collect(),
        };
        if let Some(earlier) = &earlier {
            // A replica that a promotion has superseded goes back.
            let was_seeded = earlier.generation != view.status.generation;
            if !(node.is_replica() && was_seeded && roles::has_missed_promotion(earlier)) {
                check_positions(earlier, &view.status);
            }
            count_events(earlier, &view.status);
        }
        earlier = Some(view.status.clone());
        waiting.observe(member, &view.status.state);
        waiting::accept_losses(member, node);
        record(member, view);
        crate::rollback::report(member, node);
        if cluster().plan.has_replicas {
            roles::report(member, node);
        }

        let is_asked_to_verify = std::mem::take(&mut member.state().is_asked_to_verify);
        let had_rot = member.state().had_rot;
        if is_asked_to_verify && !had_rot {
            // Among faults, the engine may have failed, or may end the snapshot.
            let _ = verify_layers(member, node.engine());
        }
        let is_asked_to_stop = std::mem::take(&mut member.state().is_asked_to_stop);
        if is_asked_to_stop {
            if cluster().is_ending.load(Ordering::Relaxed) {
                let verified = verify_layers(member, node.engine());
                verified.unwrap_or_else(|error| trace::fail(format!("{}: {error}", member.name)));
            }
            member.state().is_stopping = true;
            database.config.overrides.stop.notify_one();
        }
        node.next_tick(POLL).await;
    }
}

/// Compares what the layers have derived with its source, as `calamus check` does.
fn verify_layers(member: &Member, engine: &Engine) -> Result<(), LayerError> {
    let name = &member.name;
    let state = engine.read();
    for feature in calamus_server::features().create() {
        for Verified { what, faults } in feature.verify(&state)? {
            require!(
                faults.is_empty(),
                "{what} fails its check on {name}: {faults:?}"
            );
            trace::count("checks of what a layer has derived", 1);
        }
    }
    Ok(())
}

/// Reports the applied entries from `first` on. Returns the first one for the next time.
pub(super) fn report_entries(
    name: &str,
    ledger: &Mutex<Ledger>,
    engine: &Engine,
    first: LogIndex,
) -> LogIndex {
    let applied = engine.applied();
    let Some(last) = applied.log_id else {
        return first;
    };
    let era = era_of(last.term.0);
    for index in (first.0..last.index.0).map(LogIndex) {
        if let Some(chain) = engine.chain_at(index)
            && engine
                .log_id(index)
                .is_some_and(|entry| era_of(entry.term.0) == era)
        {
            ledger.lock().has_committed(name, (era, index), chain);
        }
    }
    let mut ledger = ledger.lock();
    ledger.has_committed(name, (era, last.index), applied.chain);
    ledger.has_applied(name, (era, last.index), applied.digest.0);
    last.index
}

fn count_events(earlier: &NodeStatus, later: &NodeStatus) {
    let count = |event, of: fn(&NodeStatus) -> u64| {
        trace::count(event, of(later).saturating_sub(of(earlier)));
    };
    count("checkpoints", |status| status.checkpoints);
    count("seedings", |status| status.seedings_begun);
    count("repairs", |status| status.damage_repaired);
}

/// Stores a report. A node heals itself of damage, which would hide the bug that caused it. So on a
/// sound disk, any sign of damage is a violation.
fn record(member: &Member, view: View) {
    let mut state = member.state();
    let status = &view.status;
    require!(
        status.damage_found == 0 || state.had_rot,
        "{} has found damage on a sound disk: {:?}",
        member.name,
        status.damage
    );
    if let Some(earlier) = &state.view
        && earlier.status.raft_id != status.raft_id
        && (!cluster().plan.has_replicas || state.had_rot)
    {
        let lacked_space = std::mem::take(&mut state.refills_for_space);
        require!(
            state.had_rot || lacked_space,
            "{} has given up its directory, although its disk is sound",
            member.name
        );
        trace::count("refills", 1);
        state.has_joined = false;
    }
    state.has_joined |= status.voter || state.replica_flags.is_some();
    state.view = Some(view);
    state.has_reported = true;
    state.failed_starts = 0;
}

/// The backups of this run.
pub fn backups() -> Backups {
    let disk = Arc::new(cluster().backup_disk.clone());
    let store = DirectoryStore::new(disk, std::path::Path::new("/backups"));
    let mut options = BackupOptions::default();
    options.chunk_bytes = 16 << 10;
    options.part_bytes = 64 << 10;
    // A backup lasts long enough for checkpoints and faults to meet it.
    options.bytes_per_second = Some(1 << 20);
    Backups::new(Arc::new(store), options)
}

async fn take_backups(member: &'static Member, engine: Engine) -> ! {
    loop {
        sleep(POLL).await;
        let is_asked = member.state().is_asked_for_backup;
        if !is_asked {
            continue;
        }
        let engine = engine.clone();
        let _ = tokio::task::spawn_blocking(move || take_backup(member, &engine)).await;
        member.state().is_asked_for_backup = false;
    }
}

fn take_backup(member: &Member, engine: &Engine) {
    let mut go_on = |_| ControlFlow::Continue(());
    let taken = if rand::random_bool(0.3) {
        backups().full(engine, &mut go_on)
    } else {
        backups().incremental(engine, &mut go_on)
    };
    match taken {
        Ok(_) => {
            trace::note("a backup is complete");
            cluster().has_backup.store(true, Ordering::Relaxed);
        }
        Err(error) => {
            // A seeding or a purge may take away what the backup reads.
            let is_overtaken = matches!(
                error,
                BackupError::Seed(_) | BackupError::Pin(_) | BackupError::Tail(_)
            );
            let is_of_node = matches!(error, BackupError::Storage(_));
            let line = format!("a backup of {} has failed: {error}", member.name);
            require!(is_overtaken || is_of_node, "{line}");
            trace::note(line);
        }
    }
}
