//! Full-text indexes. `calamus-indexing` has their catalog and their build.
//!
//! To update the postings of each word would change dozens of leaves for one put. So a put only appends
//! its document to the *tail*. A chore *folds* many documents into a *segment* of postings, and merges
//! small segments into larger ones. A search reads the segments and the tail.
//!
//! | file | job |
//! | --- | --- |
//! | `analysis`, `scripts`, `document` | the terms of a text, and of a value |
//! | `store` | the trees of an index, and their bytes |
//! | `write` | adds and removes a document |
//! | `upkeep`, `merge` | folds the tail, and merges segments |
//! | `search` | parses and answers a query |
//! | `verify` | compares an index with its tree |
//! | `kind` | all these as a kind of index |
//! | `service`, `commands` | the service `TextIndexes`, and `calamus text` |

mod analysis;
mod commands;
mod document;
mod kind;
mod merge;
mod scripts;
mod search;
mod service;
mod store;
mod upkeep;
mod verify;
mod write;

#[cfg(test)]
mod format_test;
#[cfg(test)]
mod fuzz_test;
#[cfg(test)]
mod limits_test;
#[cfg(test)]
mod model_test;
#[cfg(test)]
mod query_test;
#[cfg(test)]
mod rebuild_test;
#[cfg(test)]
mod rig_test;
#[cfg(test)]
mod rules_test;

use std::sync::Arc;

use calamus_commands::common::block_on;
use calamus_engine::ReadTxn;
use calamus_host::access::calls::Need::Data;
use calamus_host::access::calls::{Call, call};
use calamus_host::config::ServeConfig;
use calamus_host::console_page;
use calamus_host::database::console::ConsolePage;
use calamus_host::database::{Database, Report};
use calamus_host::failure::Failure;
use calamus_host::feature::{Feature, Features, Outcome, Running, Verified, chosen};
use calamus_host::metrics::exposition::Page;
use calamus_indexing::{IndexLayer, report, state_kind};
use calamus_proto::v1::text_indexes_server::TextIndexesServer;
use calamus_replication::layer::{LayerError, Layers, StateKind};
use clap::{ArgMatches, Command, Subcommand};

use self::commands::Commands;
use self::kind::{Text, TextIndex};
use self::service::TextService;

/// Creates the feature.
pub fn feature() -> Box<dyn Feature> {
    Box::new(FullText)
}

static CALLS: &[Call] = &[
    call("/calamus.v1.TextIndexes/Create", Data).passed_on(),
    call("/calamus.v1.TextIndexes/Drop", Data).passed_on(),
    call("/calamus.v1.TextIndexes/Rebuild", Data).passed_on(),
    call("/calamus.v1.TextIndexes/List", Data).reads(),
    call("/calamus.v1.TextIndexes/Search", Data).reads(),
];

static STATE: &[StateKind] = &[state_kind(&["$text"], "text indexes", "text export")];

/// Any valid request is smaller.
const REQUEST_BYTES: usize = 64 << 10;

struct FullText;

impl Feature for FullText {
    fn calls(&self) -> &'static [Call] {
        CALLS
    }

    fn state(&self) -> &'static [StateKind] {
        STATE
    }

    fn commands(&self, program: Command) -> Command {
        Commands::augment_subcommands(program)
    }

    fn run_command(&self, given: &ArgMatches, _: Features) -> Option<Outcome> {
        let command: Commands = chosen(given)?;
        Some(block_on(command.run()))
    }

    fn verify(&self, state: &ReadTxn) -> Result<Vec<Verified>, LayerError> {
        report::verify::<Text>(state)
    }

    fn layers(&self, layers: Layers, _: &ServeConfig) -> Layers {
        layers.with(IndexLayer::<Text>::default())
    }

    fn console_page(&self) -> Option<ConsolePage> {
        Some(console_page!["text"])
    }

    fn start(
        self: Box<Self>,
        database: &Arc<Database>,
        running: &mut Running,
    ) -> Result<(), Failure> {
        let server = TextIndexesServer::new(TextService(database.clone()));
        running.serve(server.max_decoding_message_size(REQUEST_BYTES));
        running.read_texts(search::on_snapshot);
        running.report(FullText);
        Ok(())
    }
}

impl Report for FullText {
    fn add_metrics(&self, database: &Database, page: &mut Page) {
        let state = database.node.engine().read();
        report::add_metrics::<Text>(&state, "calamus_text", page);
        if let Ok(documents) = count_in_all(&state, store::TAIL) {
            let help = "The documents of text indexes that are not yet folded into segments.";
            page.one("calamus_text_unfolded_documents", help, documents);
        }
        if let Ok(segments) = count_in_all(&state, store::SEGMENTS) {
            let help = "The segments of all text indexes.";
            page.one("calamus_text_segments", help, segments);
        }
    }
}

fn count_in_all(state: &ReadTxn, part: &str) -> Result<u64, LayerError> {
    let indexes = TextIndex::all(state)?;
    indexes
        .iter()
        .map(|index| store::count(state, index, part))
        .sum()
}
