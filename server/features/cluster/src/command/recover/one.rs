//! Recovers one named database in its place, `DIR/databases/ID`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_commands::bar::Bar;
use calamus_commands::credentials::warn;
use calamus_disk::Disk;
use calamus_engine::EngineOptions;
use calamus_engine::backup::{RecoverReport, examine};
use calamus_engine::replica::{Engine, NodeIdentity};
use calamus_host::catalog::Entry;
use calamus_host::catalog::on_disk::{self, PARENT};
use calamus_host::catalog::recovery::{Occasion, Recovery, can_adopt};
use calamus_host::failure::Failure;
use calamus_proto::is_database_id;

use super::{Survivor, explain, lock_node};

/// The node that a folder belongs to, and what its catalog says of that folder.
pub(super) struct Owner {
    dir: PathBuf,
    node: NodeIdentity,
    entry: Arc<Entry>,
    occasion: Occasion,
}

/// The node's directory and the id, if `folder` is a `DIR/databases/ID`.
pub(super) fn place_of(disk: &dyn Disk, folder: &Path) -> Option<(PathBuf, String)> {
    // A link may lead to the node, or from the node to another disk.
    let paths = [std::path::absolute(folder), folder.canonicalize()];
    paths.iter().flatten().find_map(|path| split(disk, path))
}

fn split(disk: &dyn Disk, folder: &Path) -> Option<(PathBuf, String)> {
    let id = folder.file_name()?.to_str()?;
    let parent = folder.parent()?;
    let dir = parent.parent()?;
    let is_copy =
        is_database_id(id) && parent.ends_with(PARENT) && Engine::exists(disk, dir).ok()?;
    is_copy.then(|| (dir.to_path_buf(), id.to_owned()))
}

impl Owner {
    /// `None` if no node would adopt the folder. It fails if the node runs.
    pub fn of(disk: &Arc<dyn Disk>, folder: &Path) -> Result<Option<Owner>, Failure> {
        let Some((dir, id)) = place_of(&**disk, folder) else {
            return Ok(None);
        };
        drop(lock_node(&**disk, &dir)?);
        let owner = Owner::read(disk, &dir, &id);
        if let Err(why) = &owner {
            warn(&format!(
                "the node in {} will not serve this folder, which becomes a cluster of its own: {why}",
                dir.display()
            ));
        }
        Ok(owner.ok())
    }

    fn read(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        id: &str,
    ) -> Result<Owner, Box<dyn std::error::Error + Send + Sync>> {
        let (catalog, timeline) = on_disk::read_catalog(disk, dir)?;
        let entry = catalog.get(id).filter(|entry| can_adopt(entry));
        let entry = entry.ok_or("its catalog does not list the database as ready or dropped")?;
        Ok(Owner {
            dir: dir.to_path_buf(),
            node: examine(disk, dir)?.identity,
            entry: entry.clone(),
            occasion: Occasion::in_same_cluster(entry, timeline),
        })
    }

    pub fn recover(
        &self,
        disk: &Arc<dyn Disk>,
        copy: &Survivor,
        shows_progress: bool,
    ) -> Result<RecoverReport, Failure> {
        let _lock = lock_node(&**disk, &self.dir)?;
        let recovery = Recovery {
            disk,
            node: &self.node,
            occasion: self.occasion.clone(),
            options: &EngineOptions::default(),
        };
        let bar = Bar::new(shows_progress);
        recovery
            .recover(&copy.directory, &self.entry, &copy.report, &mut |at| {
                bar.show(at)
            })
            .map_err(|error| explain("cannot recover", &copy.directory, &error))
    }

    pub fn done_text(&self, done: &RecoverReport) -> String {
        format!(
            "this copy of the database {} is cluster {} now, with {} alone, after txn {}\n\
             start the node:    calamus serve --dir {}\n\
             read its log:      it refuses the copy if the other copies may still be a majority\n\
             then:              undrop the database if it is dropped, and restart its clients\n",
            self.entry.name,
            done.identity.cluster_id,
            self.node.name,
            done.before.last_txn,
            self.dir.display(),
        )
    }
}
