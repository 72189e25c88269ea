//! What a kind of index supplies.

use std::time::Duration;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_proto::v1::{IndexDefinition, TextIndexDefinition};
use calamus_replication::layer::{LayerError, LayerTxn, State};
use prost::Message;

use crate::{Flaw, Index, Work};

/// A kind of index. Only [`Kind::needs_upkeep`] has a memory, which lasts as long as the process.
pub trait Kind: Default + Send + 'static {
    /// The name of its layer.
    const NAME: &'static str;
    /// Its name in messages, such as "text index".
    const NOUN: &'static str;
    /// Changes whenever the same document would be stored differently. An index keeps its version
    /// until it is rebuilt, so the kind supports all from 1 to this one.
    const VERSION: u32;
    /// The suffixes of an index's trees beside its [home](Index::home), such as ".docs". All its trees
    /// exist from its creation.
    const PARTS: &'static [&'static str] = &[];
    /// A step of the build ends when its documents have this [weight](Kind::weight).
    const STEP_WEIGHT: usize;
    /// How a build adds documents.
    const BUILD: Build<Self>;

    /// What the user says about an index.
    type Definition: Definition;
    /// What an index takes from a value.
    type Document;
    /// A query inside a transaction.
    type Query: Message + Default;
    /// Its result.
    type Answer: Message + Default;

    /// Checks a new definition, but for its tree and name. The error says what is wrong, and what to do.
    fn validate(definition: &Self::Definition) -> Result<(), String>;

    /// A definition as an export has it.
    fn export(definition: &Self::Definition) -> serde_json::Value;

    /// The version of a new index, which every node of the database must know.
    fn version_to_build(_txn: &LayerTxn<'_>) -> Result<u32, LayerError> {
        Ok(Self::VERSION)
    }

    /// Analyses the value of a key.
    fn parse(index: &Index<Self>, key: &[u8], value: &[u8]) -> Result<Self::Document, Flaw>;

    /// The work of adding a document, in any unit.
    fn weight(document: &Self::Document) -> usize;

    /// Replaces the document of a key. `old` is the value that the index holds for it, if any.
    fn update(
        txn: &mut LayerTxn<'_>,
        index: &Index<Self>,
        key: &[u8],
        old: Option<&[u8]>,
        new: Option<Self::Document>,
    ) -> Result<(), LayerError>;

    /// Answers a query inside a transaction.
    fn answer(
        txn: &LayerTxn<'_>,
        query: &Self::Query,
        work: &Work,
    ) -> Result<Self::Answer, LayerError>;

    /// Whether a ready index holds any value of the field at this place, if a few reads can tell.
    fn holds_field(
        state: &impl State,
        index: &Index<Self>,
        place: usize,
    ) -> Result<Option<bool>, LayerError>;

    /// Whether [`Kind::upkeep`] should run. A build pauses meanwhile. `now` is the monotonic clock.
    fn needs_upkeep(
        &mut self,
        _state: &ReadTxn,
        _index: &Index<Self>,
        _now: Duration,
    ) -> Result<bool, LayerError> {
        Ok(false)
    }

    /// One bounded step of its own work in the background. It must check that there is any, and
    /// that the quota has space for it. Returns whether it has done any.
    fn upkeep(_txn: &mut LayerTxn<'_>, _index: &Index<Self>) -> Result<bool, LayerError> {
        Ok(false)
    }

    /// Compares an index with its [documents](Index::visit_documents), and describes each kind of
    /// difference.
    fn verify(state: &ReadTxn, index: &Index<Self>) -> Result<Vec<String>, LayerError>;
}

/// How a build adds documents. The reasons `duplicate` and `bad_document` make it fail. It tries again
/// after other errors.
pub enum Build<K: Kind> {
    /// Each step passes its documents with their keys. This suits a kind that appends.
    InKeyOrder(AddAll<K>),
    /// The build sorts the entries of many steps before it inserts them. [`Kind::update`] must write
    /// through [`Index::put_entry`] and [`Index::delete_entry`].
    Sorted(Sorting<K>),
}

/// What a sorted build needs of a kind.
pub struct Sorting<K: Kind> {
    /// The keys and values that a document has in the index's home. No two documents share a key.
    pub entries: fn(K::Document) -> Entries,
    /// Puts such a key and value into the home, which may have them already.
    pub insert: Insert<K>,
}

type AddAll<K> =
    fn(&mut LayerTxn<'_>, &Index<K>, &[(Vec<u8>, <K as Kind>::Document)]) -> Result<(), LayerError>;
type Entries = Vec<(Bytes, Bytes)>;
type Insert<K> = fn(&mut LayerTxn<'_>, &Index<K>, &[u8], &[u8]) -> Result<(), LayerError>;

/// What the definitions of all kinds have.
pub trait Definition: Message + Default + Clone + PartialEq + 'static {
    fn tree(&self) -> &str;
    fn set_tree(&mut self, tree: &str);
    fn name(&self) -> &str;
    fn paths(&self) -> impl Iterator<Item = &str>;
    fn skips_other_values(&self) -> bool;
}

macro_rules! implement {
    ($message:ty, $path_of:expr) => {
        impl Definition for $message {
            fn tree(&self) -> &str {
                &self.tree
            }

            fn set_tree(&mut self, tree: &str) {
                tree.clone_into(&mut self.tree);
            }

            fn name(&self) -> &str {
                &self.name
            }

            fn paths(&self) -> impl Iterator<Item = &str> {
                self.fields.iter().map($path_of)
            }

            fn skips_other_values(&self) -> bool {
                self.skip_other_values
            }
        }
    };
}

implement!(IndexDefinition, |field| field.path.as_str());
implement!(TextIndexDefinition, String::as_str);
