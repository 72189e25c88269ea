//! Counters that separate clusters change alone, and merge later in any order.
//!
//! | file | job |
//! | --- | --- |
//! | `rules` | the names and sizes that a request may have |
//! | `cells` | one counter, and how an add, a reset and a merge change it |
//! | `collection` | the catalog, and what a site is |
//! | `layer`, `read` | the changes on the leader, and the reads on any node |
//! | `state` | what copies do with counters |
//! | `service`, `commands` | the service `Counters`, and `calamus counter` |

mod cells;
mod collection;
mod commands;
mod layer;
mod read;
mod rules;
mod service;
mod state;

#[cfg(test)]
mod model_test;
#[cfg(test)]
mod rig_test;
#[cfg(test)]
mod rules_test;

use std::sync::Arc;

use calamus_engine::replica::{DatabaseId, Engine};
use calamus_engine::tree::page::PAGE_BYTES;
use calamus_host::access::calls::Need::Data;
use calamus_host::access::calls::{Call, FLAT, Shape, call};
use calamus_host::backups::targets::Targets;
use calamus_host::config::ServeConfig;
use calamus_host::console_page;
use calamus_host::database::console::ConsolePage;
use calamus_host::database::{Database, Report};
use calamus_host::failure::Failure;
use calamus_host::feature::{Feature, Features, Outcome, Running, chosen};
use calamus_host::metrics::exposition::Page;
use calamus_proto::v1::counters_server::CountersServer;
use calamus_replication::layer::{Layers, StateKind};
use clap::{ArgMatches, Command, Subcommand};

use self::collection::Collection;
use self::commands::Commands;
use self::layer::CounterLayer;
use self::service::CounterService;

/// Creates the feature.
pub fn feature() -> Box<dyn Feature> {
    Box::new(Counters { database: None })
}

static CALLS: &[Call] = &[
    call("/calamus.v1.Counters/Add", Data).passed_on(),
    call("/calamus.v1.Counters/Reset", Data).passed_on(),
    call("/calamus.v1.Counters/Merge", Data)
        .passed_on()
        .shaped(&MERGE),
    call("/calamus.v1.Counters/Drop", Data).passed_on(),
    call("/calamus.v1.Counters/Get", Data).reads(),
    call("/calamus.v1.Counters/List", Data).reads(),
    call("/calamus.v1.Counters/ListCollections", Data).reads(),
];

/// Each of its counters has a list of cells.
static MERGE: Shape = Shape {
    has_entries: true,
    of_field: |number| (number == 2).then_some(&FLAT),
};

/// Any page of `List` fits into a merge.
const REQUEST_BYTES: usize = 4 << 20;

struct Counters {
    /// Known once the engine is open.
    database: Option<DatabaseId>,
}

impl Feature for Counters {
    fn calls(&self) -> &'static [Call] {
        CALLS
    }

    fn commands(&self, program: Command) -> Command {
        Commands::augment_subcommands(program)
    }

    fn run_command(&self, given: &ArgMatches, _: Features) -> Option<Outcome> {
        chosen(given).map(Commands::run)
    }

    fn console_page(&self) -> Option<ConsolePage> {
        Some(console_page!["counters"])
    }

    fn before_start(&mut self, engine: &Engine, _: &ServeConfig, _: &Targets) {
        self.database = Some(engine.database_id());
    }

    fn state(&self) -> &'static [StateKind] {
        state::KINDS
    }

    fn layers(&self, layers: Layers, _: &ServeConfig) -> Layers {
        let database = self.database.expect("`before_start` comes first");
        layers.with(CounterLayer::new(database))
    }

    fn start(
        self: Box<Self>,
        database: &Arc<Database>,
        running: &mut Running,
    ) -> Result<(), Failure> {
        let server = CountersServer::new(CounterService(database.layer_calls()));
        running.serve(server.max_decoding_message_size(REQUEST_BYTES));
        running.report(*self);
        Ok(())
    }
}

impl Report for Counters {
    /// The metrics name no collection, because the right to scrape is not the right to read.
    fn add_metrics(&self, database: &Database, page: &mut Page) {
        let state = database.node.engine().read();
        let Ok(collections) = Collection::all(&state) else {
            return;
        };
        let mut counters = 0;
        let mut bytes = 0;
        for (_, collection) in &collections {
            if let Ok(Some(tree)) = state.tree_info(&collection.tree) {
                counters += tree.entries;
                bytes += tree.pages * PAGE_BYTES as u64;
            }
        }
        let help = "The collections of counters.";
        page.one(
            "calamus_counters_collections",
            help,
            collections.len() as u64,
        );
        let help = "The counters of all collections.";
        page.one("calamus_counters", help, counters);
        let help = "The size of the pages of all counters.";
        page.one("calamus_counters_bytes", help, bytes);
    }
}
