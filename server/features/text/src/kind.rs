//! Full text as a kind of index.

use std::time::Duration;

use calamus_engine::ReadTxn;
use calamus_indexing::{Build, Flaw, Index, Kind, Work, json};
use calamus_proto::v1::{TextIndexDefinition, TextMatches, TextQuery};
use calamus_replication::layer::{LayerError, LayerTxn, State};
use calamus_replication::version::Capability;

use crate::analysis::Analysis;
use crate::document::Document;
use crate::store::{self, Record, Totals};
use crate::{search, upkeep, verify, write};

/// To store a document takes about as long as to analyse so many bytes.
const DOCUMENT_WEIGHT: usize = 100;

pub type TextIndex = Index<Text>;

/// The warning of an index that has an older analysis.
pub fn older_analysis(index: &TextIndex) -> Option<String> {
    (index.version() < Text::VERSION).then(|| {
        format!(
            "{index} has an older analysis, which misses words in Japanese, Korean, Russian, Romanian \
             and other languages; `calamus text rebuild` gives it the better one, while searches continue"
        )
    })
}

#[derive(Default)]
pub struct Text;

impl Kind for Text {
    const NAME: &str = "text";
    const NOUN: &str = "text index";
    const VERSION: u32 = 2;
    const PARTS: &[&str] = store::PARTS;
    const STEP_WEIGHT: usize = 96 << 10;
    const BUILD: Build<Self> = Build::InKeyOrder(write::add_all);

    type Definition = TextIndexDefinition;
    type Document = Document;
    type Query = TextQuery;
    type Answer = TextMatches;

    fn validate(definition: &TextIndexDefinition) -> Result<(), String> {
        Analysis::new(Self::VERSION, &definition.language)?;
        json::validate_paths(definition.fields.iter().map(String::as_str))
    }

    fn version_to_build(txn: &LayerTxn<'_>) -> Result<u32, LayerError> {
        if txn.allows(Capability::TextAnalysis2)? {
            return Ok(2);
        }
        Ok(1)
    }

    fn export(definition: &TextIndexDefinition) -> serde_json::Value {
        crate::commands::export(definition)
    }

    fn parse(index: &TextIndex, _: &[u8], value: &[u8]) -> Result<Document, Flaw> {
        Document::parse(&index.definition, index.version(), value)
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

    fn answer(
        txn: &LayerTxn<'_>,
        query: &TextQuery,
        work: &Work,
    ) -> Result<TextMatches, LayerError> {
        search::in_transaction(txn, query, work)
    }

    fn holds_field(
        state: &impl State,
        index: &TextIndex,
        _: usize,
    ) -> Result<Option<bool>, LayerError> {
        let has_words = Totals::load(state, index)?.words > 0;
        if has_words && index.definition.fields.len() > 1 {
            return Ok(None);
        }
        Ok(Some(has_words))
    }

    fn needs_upkeep(
        &mut self,
        state: &ReadTxn,
        index: &TextIndex,
        now: Duration,
    ) -> Result<bool, LayerError> {
        upkeep::is_due(state, index, now)
    }

    fn upkeep(txn: &mut LayerTxn<'_>, index: &TextIndex) -> Result<bool, LayerError> {
        upkeep::step(txn, index, upkeep::step_bytes(txn))
    }

    fn verify(state: &ReadTxn, index: &TextIndex) -> Result<Vec<String>, LayerError> {
        verify::faults(state, index)
    }
}
