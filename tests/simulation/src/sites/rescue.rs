//! Looks for the writes that forced promotions have lost, with the steps of the manual: it reads the
//! files of lost transactions, recovers each stranded directory, and restores each saved database.
//! All that happens on copies of the disks.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, OpenMode, SimDisk};
use calamus_engine::EngineOptions;
use calamus_engine::backup::{
    BackupOptions, Backups, DirectoryStore, NewNode, RestoreOptions, SystemClock, examine, recover,
};
use calamus_engine::replica::Engine;
use calamus_relay::role::Directory;
use calamus_replication::cluster::membership::of_node_alone;
use serde_json::{Deserializer, Value};

use super::settle::{Outcome, is_plain};
use crate::cluster::{Member, cluster, directory};
use crate::load::replicas::{Acknowledged, TREE};
use crate::trace::{self, require};

pub type Keys = BTreeSet<String>;
pub type Found = Result<Keys, Box<dyn std::error::Error>>;

/// Requires each of the `missing` writes on a member or a stand-by. A plain replica must also keep
/// those that it has had, because the other sites might never have returned.
pub fn check(outcome: &Outcome, missing: &[Acknowledged]) {
    let mut at_sites = Keys::new();
    for node in cluster().members() {
        let name = &node.name;
        let keys = rescue(node, outcome.is_stranded(node));
        let keys = keys.unwrap_or_else(|error| trace::fail(format!("rescuing {name}: {error}")));
        require!(
            outcome.was_promoted || keys.is_empty(),
            "{name} reports lost writes, but no site was promoted"
        );
        if is_plain(node) {
            check_plain(node, &keys, missing);
        } else {
            at_sites.extend(keys);
        }
    }
    for write in missing {
        require!(
            write.timeline != outcome.timeline && at_sites.contains(&write.key),
            "the acknowledged txn {} is gone: {write:?}",
            write.txn_id
        );
        trace::count("writes that a promotion has lost, and a node has kept", 1);
    }
}

fn check_plain(node: &Member, keys: &Keys, missing: &[Acknowledged]) {
    let held = node.role().expect("all nodes run").held;
    for write in missing {
        let has_had_it = held.get(&write.timeline) >= Some(&write.txn_id);
        require!(
            !has_had_it || keys.contains(&write.key),
            "the replica {} has deleted its copy of a lost write: {write:?}",
            node.name
        );
    }
}

/// The keys that an operator can get back from this node.
pub fn rescue(node: &Member, is_stranded: bool) -> Found {
    let directory = node.state().directory();
    let mut keys = Keys::new();
    // The recovery comes first, since it must leave the other two alone.
    if is_stranded {
        keys.extend(recovered_keys(&directory)?);
        trace::count("stranded directories that were recovered", 1);
    }
    keys.extend(saved_keys(&directory)?);
    for name in directory.disk.list_dir(&directory.path)? {
        let path = directory.path.join(name);
        if path.extension() == Some("backup".as_ref()) {
            keys.extend(restored_keys(DirectoryStore::new(
                directory.disk.clone(),
                &path,
            ))?);
        }
    }
    Ok(keys)
}

fn saved_keys(directory: &Directory) -> Found {
    let mut keys = Keys::new();
    for path in directory.lost_files()? {
        let file = directory.disk.open(&path, OpenMode::Read)?;
        let mut text = vec![0; file.len()? as usize];
        file.read_exact_at(&mut text, 0)?;
        keys.extend(keys_in_lines(&text)?);
    }
    Ok(keys)
}

pub fn keys_in_lines(text: &[u8]) -> Found {
    let mut keys = Keys::new();
    for line in Deserializer::from_slice(text).into_iter::<Value>() {
        keys.extend(line?["key"].as_str().map(str::to_owned));
    }
    Ok(keys)
}

fn options() -> EngineOptions {
    let mut options = EngineOptions::default();
    cluster().plan.sizes.apply(&mut options);
    options.background = false;
    options.space.reserve_bytes = 0;
    options
}

/// As `calamus cluster recover` does.
pub fn recovered_keys(Directory { disk, path }: &Directory) -> Found {
    let report = examine(disk, path)?;
    let mut go_on = |_| ControlFlow::Continue(());
    let clock = SystemClock::default();
    recover(
        disk,
        path,
        &report,
        Some(&of_node_alone),
        &options(),
        &clock,
        &mut go_on,
    )?;
    keys_in_database(disk.clone(), path)
}

/// As `calamus restore` does.
fn restored_keys(store: DirectoryStore) -> Found {
    let backups = Backups::new(Arc::new(store), BackupOptions::default());
    // A crash has interrupted this backup, and the replica has then heard of another promotion.
    if backups.list()?.chains.is_empty() {
        return Ok(Keys::new());
    }
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(0));
    let node = NewNode {
        name: "restored",
        listen: "127.0.0.1:1",
        advertise: "127.0.0.1:1",
        membership: Some(&of_node_alone),
    };
    let mut restoring = RestoreOptions::default();
    restoring.engine = options();
    let mut go_on = |_| ControlFlow::Continue(());
    backups.restore(&disk, directory(), node, &restoring, &mut go_on)?;
    trace::count("saved databases that were restored", 1);
    keys_in_database(disk, directory())
}

fn keys_in_database(disk: Arc<dyn Disk>, path: &Path) -> Found {
    let (engine, _) = Engine::open(disk, path, options())?;
    let snapshot = engine.read();
    let mut keys = Keys::new();
    let Some(mut cursor) = snapshot.cursor(TREE)? else {
        return Ok(keys);
    };
    let mut at_entry = cursor.first()?;
    while at_entry {
        keys.insert(String::from_utf8(cursor.key().to_vec())?);
        at_entry = cursor.next()?;
    }
    Ok(keys)
}
