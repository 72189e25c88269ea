//! `--all-databases`: recovers the best copy of each named database, and then `default`.
//!
//! - `default` comes last. So until the end, the same command with the same cluster id resumes, and
//!   the node adopts no copy. A copy that is recovered already stays as it is.
//! - The copy of another survivor is recovered in `ID.incoming`, and then takes the place of the
//!   node's own, which is set aside. The source never changes, so a repeat after a crash chooses it
//!   again. No node runs `ID.incoming`.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use calamus_commands::bar::Bar;
use calamus_disk::error::StorageError;
use calamus_disk::{Disk, OpenMode, create_dir_durable};
use calamus_engine::EngineOptions;
use calamus_engine::backup::{RecoverReport, RestoreError};
use calamus_host::catalog::on_disk::{self, StoredCopy};
use calamus_host::catalog::recovery::{Occasion, Recovery};
use calamus_host::failure::{Exit, Failure};
use calamus_host::startup::open_error;

use super::plan::{self, Fate, Item};
use super::{Survivor, explain, lock_node, recover_directory};

/// The buffer for copying a file.
const COPY_BYTES: usize = 1 << 20;

/// What becomes of each named database. While it exists, none of the nodes can start.
pub(super) struct Plan {
    pub items: Vec<Item>,
    locks: Vec<Box<dyn Send + Sync>>,
}

impl Plan {
    /// The first of `nodes` becomes the new cluster, and its catalog counts.
    pub fn make(disk: &Arc<dyn Disk>, nodes: &[&Survivor]) -> Result<Plan, Failure> {
        let dir = &nodes[0].directory;
        let (catalog, _) = on_disk::read_catalog(disk, dir).map_err(|error| {
            let what = format!("cannot read the catalog of databases in {}", dir.display());
            let next = "use another survivor, or `calamus salvage --all-databases`";
            Failure::new(what, error, next)
        })?;
        let mut locks = Vec::new();
        for node in nodes {
            locks.push(lock_node(&**disk, &node.directory)?);
        }
        let copies = plan::databases(&**disk, nodes, &catalog)?;
        let judge = |copy| plan::judge(disk, nodes, copy);
        let items = copies.into_iter().map(judge).collect();
        Ok(Plan { items, locks })
    }

    /// Returns the result for `default`.
    pub fn carry_out(
        &mut self,
        disk: &Arc<dyn Disk>,
        chosen: &Survivor,
        shows_progress: bool,
    ) -> Result<RecoverReport, Failure> {
        let done = self
            .recover_copies(disk, chosen, shows_progress)
            .and_then(|()| {
                self.locks.clear();
                recover_directory(disk, chosen, shows_progress)
            });
        done.map_err(|failure| self.tell_progress(failure))
    }

    fn recover_copies(
        &mut self,
        disk: &Arc<dyn Disk>,
        chosen: &Survivor,
        shows_progress: bool,
    ) -> Result<(), Failure> {
        let node = &chosen.report.identity;
        let former = Some(node.cluster_id.to_string());
        let recovery = Recovery {
            disk,
            node,
            occasion: Occasion::NewCluster { former },
            options: &EngineOptions::default(),
        };
        for item in &mut self.items {
            advance(&recovery, item, &Bar::new(shows_progress))
                .map_err(|error| explain("cannot recover", &item.copy.path, &error))?;
        }
        Ok(())
    }

    fn tell_progress(&self, failure: Failure) -> Failure {
        let is_done = |item: &&Item| matches!(item.fate, Fate::Recovered(..));
        let done = self.items.iter().filter(is_done).count();
        if done == 0 || failure.exit == Exit::Unknown {
            return failure;
        }
        let next = format!(
            "{done} of {} named databases are recovered, and `default` is not; keep the node \
             stopped, remove the cause, and run the same command again",
            self.items.len()
        );
        failure.with_next(next).with_exit(Exit::Unknown)
    }
}

/// Recovers one database. Damage leaves it out, and does not stop the others.
fn advance(recovery: &Recovery<'_>, item: &mut Item, bar: &Bar) -> Result<(), RestoreError> {
    match &mut item.fate {
        Fate::Planned(source) => match recover_from(recovery, source, &item.copy, bar) {
            Ok(done) => item.fate = Fate::Recovered(source.clone(), done.identity.cluster_id),
            Err(error) if is_damage(&error) => {
                let why = plan::damage_note(&error);
                item.notes
                    .push(format!("{} is not used: {why}", source.directory.display()));
                item.fate = Fate::LeftOut;
            }
            Err(error) => return Err(error),
        },
        Fate::RecoveredEarlier(source, order) => {
            order.occasion = recovery.occasion.clone();
            order.write(&**recovery.disk, &source.directory)?;
            // The earlier command may have died before it synced its rename.
            recovery.disk.sync_dir(parent_of(&item.copy))?;
        }
        Fate::Recovered(..) | Fate::LeftOut | Fate::Missing => {}
    }
    Ok(())
}

fn is_damage(error: &RestoreError) -> bool {
    match error {
        RestoreError::Differs(_) => true,
        RestoreError::Storage(error) => error.damage().is_some() || error.is_unreadable(),
        RestoreError::Open(error) => open_error::is_damage(error),
        _ => false,
    }
}

fn parent_of(copy: &StoredCopy) -> &Path {
    copy.path.parent().expect("it is in the node's directory")
}

fn recover_from(
    recovery: &Recovery<'_>,
    source: &Survivor,
    place: &StoredCopy,
    bar: &Bar,
) -> Result<RecoverReport, RestoreError> {
    let entry = place
        .entry
        .as_ref()
        .expect("only a listed database is planned");
    let recover =
        |folder: &Path| recovery.recover(folder, entry, &source.report, &mut |at| bar.show(at));
    if source.directory == place.path {
        return recover(&place.path);
    }

    let disk = &**recovery.disk;
    let incoming = place.path.with_extension("incoming");
    if disk.exists(&incoming)? {
        disk.remove_dir_all(&incoming)?;
    }
    create_dir_durable(disk, parent_of(place))?;
    copy_folder(disk, &source.directory, &incoming)?;
    let recovered = recover(&incoming);
    if recovered.is_err() {
        disk.remove_dir_all(&incoming)?;
        return recovered;
    }
    if disk.exists(&place.path)? {
        on_disk::move_aside(disk, &place.path)?;
    }
    disk.rename(&incoming, &place.path)?;
    disk.sync_dir(parent_of(place))?;
    recovered
}

/// All below `to` is durable on return.
fn copy_folder(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StorageError> {
    disk.create_dir_all(to)?;
    for name in disk.list_dir(from)? {
        let source = from.join(&name);
        let target = to.join(&name);
        if source.is_dir() {
            copy_folder(disk, &source, &target)?;
        } else {
            copy_file(disk, &source, &target)?;
        }
    }
    disk.sync_dir(to)
}

/// Leaves holes where the file is all zeros.
fn copy_file(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StorageError> {
    let from = disk.open(from, OpenMode::Read)?;
    let to = disk.open(to, OpenMode::CreateNew)?;
    let length = from.len()?;
    to.set_len(length)?;
    let mut buffer = vec![0; COPY_BYTES];
    for offset in (0..length).step_by(COPY_BYTES) {
        let bytes = from.read_at(&mut buffer, offset)?;
        let piece = &buffer[..bytes];
        if piece.iter().any(|byte| *byte != 0) {
            to.write_at(&[IoSlice::new(piece)], offset)?;
        }
    }
    to.sync_data()
}
