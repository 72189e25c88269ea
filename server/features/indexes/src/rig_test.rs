//! What the tests of this crate share.

use std::path::Path;
use std::time::Duration;

use calamus_client::{Op, Txn};
use calamus_indexing::{IndexLayer, Request, report};
use calamus_proto::v1::{IndexDefinition, IndexField, IndexQuery};
use calamus_replication::error::TxnError;
use calamus_replication::layer::Layers;
use calamus_replication::leader::rig::Rig;

use crate::query;
use crate::secondary::Secondary;

pub type Layer = IndexLayer<Secondary>;

pub fn layers() -> Layers {
    Layers::default().with(Layer::default())
}

/// An index of the tree `t`. Its name lists its fields, with a `-` before descending ones.
pub fn definition(name: &str) -> IndexDefinition {
    let mut definition = IndexDefinition::default();
    definition.tree = "t".to_owned();
    definition.name = name.to_owned();
    for word in name.split(',') {
        let mut field = IndexField::default();
        field.path = word.trim_start_matches('-').to_owned();
        field.descending = word.starts_with('-');
        definition.fields.push(field);
    }
    definition
}

pub fn everything(index: &str) -> IndexQuery {
    let mut query = IndexQuery::default();
    query.tree = "t".to_owned();
    query.index = index.to_owned();
    query
}

pub struct Leader {
    pub rig: Rig,
    _directory: tempfile::TempDir,
}

impl Leader {
    pub fn new() -> Leader {
        Leader::with_rig(|directory| Rig::new(directory, layers()))
    }

    pub fn with_rig(create: impl FnOnce(&Path) -> Rig) -> Leader {
        let directory = tempfile::tempdir().unwrap();
        let rig = create(&directory.path().join("n1"));
        Leader {
            rig,
            _directory: directory,
        }
    }

    pub fn create(&mut self, definition: &IndexDefinition) -> Result<(), TxnError> {
        self.rig
            .call::<Layer>(&Request::create(definition, true))
            .map(drop)
    }

    pub fn run(&mut self, operations: impl IntoIterator<Item = Op>) -> Result<(), TxnError> {
        let txn = operations.into_iter().fold(Txn::new(), Txn::then);
        self.rig.txn(txn.request()).map(drop)
    }

    /// Lets ten seconds pass, and does all chores.
    pub fn settle(&mut self) {
        // Lifetimes ignore larger jumps of the clock.
        for _ in 0..25 {
            self.rig.now += Duration::from_millis(400);
            while self.rig.chores() {}
        }
    }

    /// The keys of all pages.
    pub fn keys(&self, query: &IndexQuery) -> Result<Vec<String>, TxnError> {
        let mut query = query.clone();
        let mut keys = Vec::new();
        loop {
            let page = query::page(&self.rig.read(), &query)?;
            for entry in page.entries {
                assert_eq!(entry.value.is_empty(), query.keys_only);
                keys.push(String::from_utf8(entry.key.into()).unwrap());
            }
            if page.next_page.is_empty() {
                return Ok(keys);
            }
            query.page = page.next_page;
        }
    }

    /// What `calamus check` would report.
    pub fn faults(&self) -> String {
        let results = report::verify::<Secondary>(&self.rig.read()).unwrap();
        results
            .into_iter()
            .flat_map(|result| result.faults)
            .collect()
    }

    pub fn derived_trees(&self) -> Vec<String> {
        let trees = self.rig.read().list_trees().unwrap();
        let names = trees.into_iter().map(|tree| tree.name);
        names.filter(|name| name.contains(".derived.")).collect()
    }
}
