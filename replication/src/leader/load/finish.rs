//! Whether a database may take a dump, and the transaction that makes the dump visible.

use calamus_engine::MAX_NAME_BYTES;
use calamus_proto::v1::DumpManifest;
use serde_json::json;

use super::{MAX_TREES, TREE, malformed, staging_tree};
use crate::error::reason;
use crate::layer::erased::Setting;
use crate::layer::{LayerError, LayerTxn, OnDump, StateKinds, replaced_tree};
use crate::version;

/// Txn ids stay below the clock in microseconds, which gets this far in the year 2112.
const MAX_TXN_ID: u64 = 1 << 52;

/// Fails unless the database is empty, and knows all that the dump has.
pub(super) fn check(
    txn: &LayerTxn<'_>,
    kinds: &StateKinds,
    manifest: &DumpManifest,
) -> Result<(), LayerError> {
    let own_version = version::of(txn.state())?;
    if manifest.database_version > own_version.0 {
        let text = format!(
            "the dump is of a database with version {}, and this one has version {own_version}; \
             upgrade the nodes, and run `calamus cluster upgrade`; nothing was loaded",
            manifest.database_version
        );
        return Err(LayerError::invalid(reason::UPGRADE_NEEDED, text));
    }
    let trees = &manifest.trees;
    if trees.len() > MAX_TREES || manifest.txn_id >= MAX_TXN_ID {
        return Err(malformed("its manifest exceeds the limits"));
    }
    if !trees.is_sorted_by(|first, second| first.name < second.name) {
        return Err(malformed("its trees are not in order"));
    }
    for tree in trees {
        let name = &tree.name;
        if name.is_empty() || name.len() > MAX_NAME_BYTES {
            return Err(malformed("a tree has an invalid name"));
        }
        if tree.many_values && name.starts_with('$') {
            return Err(malformed("a system tree is not plain"));
        }
        if !kinds.is_dumped(name) {
            let text = format!(
                "the dump has the tree {name:?}, which no layer of this leader loads; run the \
                 program that has made the dump; nothing was loaded"
            );
            return Err(LayerError::invalid(reason::SYSTEM_TREE, text));
        }
    }
    check_empty(txn, kinds)
}

fn check_empty(txn: &LayerTxn<'_>, kinds: &StateKinds) -> Result<(), LayerError> {
    for tree in txn.list_trees()? {
        let name = tree.name.as_str();
        if tree.entries == 0 {
            continue;
        }
        if !name.starts_with('$') {
            return Err(not_empty(&format!("keys in the tree {name:?}")));
        }
        if let Some(kind) = kinds.of_tree(name)
            && let OnDump::Copied { listed_in, .. } = kind.dump
            && listed_in.contains(&name)
        {
            return Err(not_empty(kind.noun));
        }
    }
    Ok(())
}

fn not_empty(what: &str) -> LayerError {
    LayerError::refused(format!(
        "a load needs an empty database, and this one has {what}; remove them, or load into a new \
         one from `calamus database create`; nothing was loaded"
    ))
}

pub(super) fn run(
    txn: &mut LayerTxn<'_>,
    kinds: &StateKinds,
    id: u64,
    manifest: &DumpManifest,
) -> Result<(), LayerError> {
    check(txn, kinds, manifest)?;
    // They may be large although the database is empty, so a chore removes them.
    for old in txn.list_trees()? {
        if old.name.starts_with('$') && kinds.is_dumped(&old.name) {
            let hidden = replaced_tree(txn, &old.name);
            txn.write(TREE)?.rename_tree(&old.name, &hidden)?;
        }
    }

    for (place, tree) in manifest.trees.iter().enumerate() {
        let staged = staging_tree(txn, id, place, tree.many_values)?;
        let arrived = txn.tree_info(&staged)?.map_or(0, |info| info.values);
        if arrived != tree.entries {
            let why = format!(
                "the tree {:?} has {arrived} of {} entries",
                tree.name, tree.entries
            );
            return Err(malformed(&why));
        }
        let batch = txn.write(TREE)?;
        batch.drop_tree(&tree.name)?;
        batch.rename_tree(&staged, &tree.name)?;
    }

    adopt_all(txn, kinds)?;
    txn.note(
        TREE,
        &json!({ "op": "load_database", "dump_txn_id": manifest.txn_id }),
    )
}

fn adopt_all(txn: &mut LayerTxn<'_>, kinds: &StateKinds) -> Result<(), LayerError> {
    let mut setting = Setting {
        now: txn.now(),
        wall_micros: txn.wall_micros(),
        ..Setting::default()
    };
    let batch = txn.write(TREE)?;
    for kind in kinds.iter() {
        if let OnDump::Copied {
            adopt: Some(adopt), ..
        } = kind.dump
        {
            let layer = kind.tree.trim_start_matches('$');
            adopt(&mut LayerTxn::new(batch, layer, &mut setting, &mut false))?;
        }
    }
    Ok(())
}
