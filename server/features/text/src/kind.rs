//! Full text as a kind of index.

use std::time::Duration;

use calamus_engine::ReadTxn;
use calamus_indexing::{Flaw, Index, Kind, json};
use calamus_proto::v1::{TextIndexDefinition, TextMatches, TextQuery};
use calamus_replication::layer::{LayerError, LayerTxn};

use crate::analysis::Language;
use crate::document::Document;
use crate::search::{self, Work};
use crate::{store, upkeep, verify, write};

/// To store a document takes about as long as to analyse so many bytes.
const DOCUMENT_WEIGHT: usize = 100;

pub type TextIndex = Index<Text>;

#[derive(Default)]
pub struct Text;

impl Kind for Text {
    const NAME: &str = "text";
    const NOUN: &str = "text index";
    const VERSION: u32 = 1;
    const PARTS: &[&str] = store::PARTS;
    const STEP_WEIGHT: usize = 256 << 10;

    type Definition = TextIndexDefinition;
    type Document = Document;
    type Query = TextQuery;
    type Answer = TextMatches;

    fn validate(definition: &TextIndexDefinition) -> Result<(), String> {
        Language::named(&definition.language)?;
        json::validate_paths(definition.fields.iter().map(String::as_str))
    }

    fn parse(definition: &TextIndexDefinition, _: &[u8], value: &[u8]) -> Result<Document, Flaw> {
        Document::parse(definition, value)
    }

    fn weight(document: &Document) -> usize {
        DOCUMENT_WEIGHT + document.0.len()
    }

    fn update(
        txn: &mut LayerTxn<'_>,
        index: &TextIndex,
        key: &[u8],
        old: Option<&[u8]>,
        new: Option<Document>,
    ) -> Result<(), LayerError> {
        write::update(txn, index, key, old, new)
    }

    fn add_all(
        txn: &mut LayerTxn<'_>,
        index: &TextIndex,
        documents: Vec<(Vec<u8>, Document)>,
    ) -> Result<(), LayerError> {
        write::add_all(txn, index, &documents)
    }

    fn answer(txn: &LayerTxn<'_>, query: &TextQuery) -> Result<TextMatches, LayerError> {
        txn.may_take_long()?;
        search::run(txn.state(), query, &Work::in_transaction())
    }

    fn needs_upkeep(
        &mut self,
        state: &ReadTxn,
        index: &TextIndex,
        now: Duration,
    ) -> Result<bool, LayerError> {
        upkeep::is_due(state, index, now)
    }

    fn upkeep(txn: &mut LayerTxn<'_>, index: &TextIndex) -> Result<(), LayerError> {
        upkeep::step(txn, index, upkeep::step_bytes(txn))
    }

    fn verify(state: &ReadTxn, index: &TextIndex) -> Result<Vec<String>, LayerError> {
        verify::faults(state, index)
    }
}
