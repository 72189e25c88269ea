//! Compares the catalog in a backup of `default` with what a command has covered.

use std::path::Path;

use calamus_commands::credentials::warn;
use calamus_commands::words;
use calamus_engine::{Disk, ReadTxn};
use calamus_host::backups::folders;
use calamus_host::backups::location::BackupLocation;
use calamus_host::catalog::{self, Catalog, Entry, EntryRules, State, on_disk};
use calamus_host::failure::Failure;

/// The catalog in a restored state of `default`.
pub fn read_catalog(state: &ReadTxn) -> Result<Catalog, Failure> {
    catalog::read(state).map_err(|error| {
        Failure::new(
            "cannot read the catalog in the backup of `default`",
            error,
            "use the newest release; --database NAME needs no catalog",
        )
    })
}

/// The ready databases, sorted by name.
pub fn ready(catalog: &Catalog) -> Vec<&Entry> {
    let mut entries: Vec<&Entry> = catalog.entries().map(|entry| &**entry).collect();
    entries.retain(|entry| entry.state() == State::Ready);
    entries.sort_by(|one, other| one.name.cmp(&other.name));
    entries
}

pub fn names_of(entries: &[&Entry]) -> Vec<String> {
    entries.iter().map(|entry| entry.name.clone()).collect()
}

/// The names of the ready databases that have no folder in the location.
pub fn without_backup(catalog: &Catalog, at: &BackupLocation) -> Result<Vec<String>, Failure> {
    let mut entries = ready(catalog);
    if !entries.is_empty() {
        let folders = folders::all(at)?;
        entries.retain(|entry| !folders.contains(&entry.backup_folder()));
    }
    Ok(names_of(&entries))
}

/// Names the databases [`without_backup`], if the location can be listed.
pub fn warn_of_missing_backups(catalog: &Catalog, at: &BackupLocation) {
    let names = without_backup(catalog, at).unwrap_or_default();
    if !names.is_empty() {
        warn(&format!(
            "{at} has no backup of the named databases {}; `calamus backup full --all-databases` \
             covers them",
            words::names(&names)
        ));
    }
}

/// The sorted names of the databases that have a folder in the location, if it can be listed.
pub fn names_at(at: &BackupLocation) -> Vec<String> {
    let folders = folders::all(at).unwrap_or_default();
    let parsed = folders.iter().filter_map(|folder| folders::parse(folder));
    let mut names: Vec<String> = parsed.map(|(name, _)| name.to_owned()).collect();
    names.dedup();
    names
}

/// After a restore of `default` alone: names the other databases of the catalog and the location.
pub fn warn_of_unrestored(catalog: &Catalog, from: &BackupLocation) {
    let mut names = names_of(&ready(catalog));
    names.extend(names_at(from));
    names.sort();
    names.dedup();
    if !names.is_empty() {
        warn(&format!(
            "only `default` was restored, and not the named databases {}; to get all, restore into \
             an empty directory with --all-databases",
            words::names(&names)
        ));
    }
}

/// After a restore into `dir`: names the folders there that the restored catalog does not serve.
pub fn warn_of_unlisted(catalog: &Catalog, disk: &dyn Disk, dir: &Path) {
    let mut ids = on_disk::ids(disk, dir).unwrap_or_default();
    ids.retain(|id| {
        catalog
            .get(id)
            .is_none_or(|entry| entry.state() != State::Ready)
    });
    if !ids.is_empty() {
        warn(&format!(
            "{} holds named databases that the restored catalog does not list as ready: {}. Their \
             files stay, but do not serve; see \"Folders that stay\" in docs/operations/databases.md",
            dir.join(on_disk::PARENT).display(),
            words::names(&ids)
        ));
    }
}
