//! Secondary indexes on the fields of JSON documents. `calamus-indexing` has their catalog and their
//! build, which text indexes share.
//!
//! | file | job |
//! | --- | --- |
//! | `encoding` | a value as bytes that sort like it |
//! | `entries` | the entries of a document |
//! | `secondary` | writes and checks those entries |
//! | `span`, `query` | the entries that a query asks for, and a page of them |
//! | `documents` | the documents of that page |
//! | `mismatch` | warns of conditions that do not fit what their fields hold |
//! | `service`, `commands` | the service `Indexes`, and `calamus index` |

mod commands;
mod documents;
mod encoding;
mod entries;
mod mismatch;
mod query;
mod secondary;
mod service;
mod span;

#[cfg(test)]
mod build_test;
#[cfg(test)]
mod limits_test;
#[cfg(test)]
mod model_test;
#[cfg(test)]
mod rig_test;
#[cfg(test)]
mod rules_test;
#[cfg(test)]
mod warnings_test;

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
use calamus_indexing::{IndexLayer, NodeBudget, report, state_kind};
use calamus_proto::v1::indexes_server::IndexesServer;
use calamus_replication::layer::{LayerError, Layers, StateKind};
use clap::{ArgMatches, Command, Subcommand};

use self::commands::Commands;
use self::secondary::Secondary;
use self::service::IndexService;

/// Creates the feature.
pub fn feature() -> Box<dyn Feature> {
    Box::<Indexes>::default()
}

static CALLS: &[Call] = &[
    call("/calamus.v1.Indexes/Create", Data).passed_on(),
    call("/calamus.v1.Indexes/Drop", Data).passed_on(),
    call("/calamus.v1.Indexes/List", Data).reads(),
    call("/calamus.v1.Indexes/Query", Data).reads(),
];

static STATE: &[StateKind] = &[state_kind(&["$index"], "indexes", "index export")];

/// Any valid request is smaller.
const REQUEST_BYTES: usize = 64 << 10;

#[derive(Default)]
struct Indexes {
    budget: NodeBudget,
}

impl Feature for Indexes {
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
        report::verify::<Secondary>(state)
    }

    fn layers(&self, layers: Layers, _: &ServeConfig) -> Layers {
        layers.with(IndexLayer::<Secondary>::within(self.budget.clone()))
    }

    fn console_page(&self) -> Option<ConsolePage> {
        Some(console_page!["indexes"])
    }

    fn start(
        self: Box<Self>,
        database: &Arc<Database>,
        running: &mut Running,
    ) -> Result<(), Failure> {
        if let Some(memory) = &database.host.memory {
            self.budget.get_or_init(|| memory.calls.clone());
        }
        let server = IndexesServer::new(IndexService(database.clone()));
        running.serve(server.max_decoding_message_size(REQUEST_BYTES));
        running.read_indexes(query::page);
        running.report(*self);
        Ok(())
    }
}

impl Report for Indexes {
    fn add_metrics(&self, database: &Database, page: &mut Page) {
        report::add_metrics::<Secondary>(&database.node.engine().read(), "calamus_index", page);
    }
}
