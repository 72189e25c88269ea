//! What copies do with counters.

use std::collections::HashMap;

use calamus_engine::ReadTxn;
use calamus_engine::replica::feed::ChangeKind;
use calamus_proto::v1::CounterCell;
use calamus_replication::layer::{
    LayerError, LossReader, LostTxn, OnDump, OnLostWrite, OnRename, StateKind,
};
use serde_json::{Value, json};

use crate::cells::Cells;
use crate::collection::{self, CATALOG, Collection, DROPPED};

pub static KINDS: &[StateKind] = &[StateKind::new(
    CATALOG,
    "counters",
    OnDump::Copied {
        listed_in: &[CATALOG],
        adopt: Some(collection::leave_sites),
    },
    Some("counter export"),
    "some counters read as 0, or whole collections are hidden; `calamus counter merge` from another \
     site or an export is safe, and brings back the adds that it has",
    OnRename::Unrelated,
    OnLostWrite::Described(|| Box::<LostCounts>::default()),
)];

/// Lists a changed counter as an export does, so that a merge of these lines makes the lost adds again.
#[derive(Default)]
struct LostCounts {
    /// The names of the collections, by their trees.
    names: HashMap<String, String>,
}

impl LossReader for LostCounts {
    fn read(&mut self, state: &ReadTxn, txn: &mut LostTxn<'_>) -> Result<(), LayerError> {
        if self.names.is_empty() {
            for (name, collection) in Collection::all(state)? {
                self.names.insert(collection.tree, name);
            }
        }
        for (tree, key, stored) in txn.puts("$counters") {
            let name = String::from_utf8_lossy(key);
            if tree == CATALOG {
                self.names
                    .insert(Collection::read(&stored)?.tree, name.into_owned());
            } else if tree != DROPPED {
                let counter = Cells::read(tree, Some(&stored))?.describe(&name);
                txn.add_line(json!({
                    "op": "count",
                    "tree": CATALOG,
                    "collection": self.names.get(tree),
                    "name": counter.name,
                    "value": counter.value,
                    "cells": counter.cells.iter().map(cell_json).collect::<Value>(),
                }));
            }
        }
        for &(tree, change) in txn.changes() {
            if tree == CATALOG
                && let ChangeKind::Delete { key } = change
            {
                let name = String::from_utf8_lossy(key);
                txn.add_line(json!({ "op": "drop_counters", "tree": CATALOG, "collection": name }));
            }
        }
        Ok(())
    }
}

fn cell_json(cell: &CounterCell) -> Value {
    json!({
        "site": cell.site,
        "sequence": cell.sequence,
        "total": cell.total,
        "reset_sequence": cell.reset_sequence,
        "reset_total": cell.reset_total,
    })
}
