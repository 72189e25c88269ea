//! The databases besides `default`: the service `Databases`, the command `database`, and the
//! console's page of them.
//!
//! This feature decides what the catalog says. The host of each node then makes it true.
//!
//! | module | job |
//! | --- | --- |
//! | `command` | `calamus database` |
//! | `dumps` | the dump and the load of a whole database, also of `default` |
//! | `service` | checks the caller, commits a change, and waits for its effect |
//! | `authorities` | the authorities that a database trusts for its clients |
//! | `endpoints` | the addresses at which etcd's clients reach a database |
//! | `sites`, `gathering` | bring all databases to one site, in a switch or a promotion |
//! | `rules` | what each request makes of the catalog |
//! | `repairs` | lets a dropped database run without clients, to replace a lost copy |
//! | `rewinds` | lets a restored database take the place of the old one |
//! | `planner` | what the cluster changes by itself: moves, and the end of drops |
//! | `deadlines` | when the time of a drop or a creation is over |
//! | `drops` | keeps a name until a leader that has missed the drop can no longer append |
//! | `metrics` | the figures of all databases on the page of `default` |
//! | `info` | an entry as operators see it |
//! | `nodes` | the members as candidates for copies |

mod authorities;
mod command;
mod deadlines;
mod drops;
mod dumps;
mod endpoints;
mod gathering;
mod info;
mod metrics;
mod nodes;
mod planner;
#[cfg(test)]
mod planner_safety_test;
#[cfg(test)]
mod planner_test;
mod repairs;
#[cfg(test)]
mod rewind_steps_test;
mod rewinds;
#[cfg(test)]
mod rewinds_test;
mod rules;
mod service;
mod sites;
#[cfg(test)]
mod test_cluster;

use std::sync::Arc;

use calamus_host::access::calls::Need::{self, Right};
use calamus_host::access::calls::{Call, FLAT, Shape, call};
use calamus_host::console_page;
use calamus_host::database::Database;
use calamus_host::database::console::ConsolePage;
use calamus_host::failure::Failure;
use calamus_host::feature::{Feature, Features, Outcome, Running, chosen};
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::Privilege::{Backup, Membership, Status, Users};
use calamus_proto::v1::database_dumps_server::DatabaseDumpsServer;
use calamus_proto::v1::database_trust_server::DatabaseTrustServer;
use calamus_proto::v1::databases_server::DatabasesServer;
use calamus_proto::v1::sites_server::SitesServer;
use calamus_replication::layer::{OnDump, OnLostWrite, OnRename, StateKind};
use clap::{ArgMatches, Command, Subcommand};

use self::dumps::service::DumpService;
use self::service::DatabasesService;

/// Creates the feature.
pub fn feature() -> Box<dyn Feature> {
    Box::new(Databases)
}

static CALLS: &[Call] = &[
    change("/calamus.v1.Databases/Create").shaped(&CREATE),
    call("/calamus.v1.Databases/List", Right(Status)).only_for_default(),
    change("/calamus.v1.Databases/DropDatabase"),
    change("/calamus.v1.Databases/Undrop"),
    change("/calamus.v1.Databases/Move"),
    change("/calamus.v1.Databases/Configure").shaped(&CONFIGURE),
    change("/calamus.v1.Databases/Rewind"),
    call("/calamus.v1.Databases/ListConnections", Right(Status))
        .only_for_default()
        .reads(),
    change("/calamus.v1.Databases/EndConnections"),
    call(
        "/calamus.v1.DatabaseTrust/SetClientAuthorities",
        Right(Users),
    )
    .audited()
    .about_users(),
    call("/calamus.v1.Sites/Describe", Right(Status))
        .only_for_default()
        .for_new_nodes()
        .for_disasters(),
    change("/calamus.v1.Sites/Gather"),
    // No right in `default` may read the data of another database.
    call("/calamus.v1.Sites/ExportLostOf", Need::Node)
        .only_for_default()
        .for_disasters()
        .stream()
        .audited(),
    call("/calamus.v1.DatabaseDumps/DumpDatabase", Right(Backup))
        .stream()
        .reads()
        .audited(),
    call("/calamus.v1.DatabaseDumps/LoadDatabase", Right(Users))
        .passed_on()
        .shaped(&LOAD_STEP),
];

static STATE: &[StateKind] = &[StateKind::new(
    calamus_host::catalog::TREE,
    "the named databases",
    OnDump::LeftOut("dump each with --database"),
    None,
    "the catalog lacks some; --all-databases also copies those that it does not list",
    OnRename::Unrelated,
    OnLostWrite::Internal,
)];

/// Each kind of step has a list.
static LOAD_STEP: Shape = Shape {
    has_entries: false,
    of_field: |_| Some(&FLAT),
};

const fn change(path: &'static str) -> Call {
    call(path, Right(Membership)).audited().only_for_default()
}

/// The routes in these two requests are lists.
static CREATE: Shape = Shape {
    has_entries: true,
    of_field: |number| (number == 6).then_some(&FLAT),
};
static CONFIGURE: Shape = Shape {
    has_entries: true,
    of_field: |number| (number == 4).then_some(&FLAT),
};

/// More than the largest valid request has.
const REQUEST_BYTES: usize = 16 << 10;

#[derive(Subcommand)]
enum Commands {
    Database(command::DatabaseArgs),
}

struct Databases;

impl Feature for Databases {
    fn calls(&self) -> &'static [Call] {
        CALLS
    }

    fn commands(&self, program: Command) -> Command {
        Commands::augment_subcommands(program)
    }

    fn run_command(&self, given: &ArgMatches, _: Features) -> Option<Outcome> {
        let Commands::Database(args) = chosen(given)?;
        Some(command::run(args))
    }

    fn console_page(&self) -> Option<ConsolePage> {
        Some(console_page!["databases"])
    }

    fn state(&self) -> &'static [StateKind] {
        STATE
    }

    fn start(
        self: Box<Self>,
        database: &Arc<Database>,
        running: &mut Running,
    ) -> Result<(), Failure> {
        let dumps = DatabaseDumpsServer::new(DumpService(database.layer_calls()));
        running.serve(dumps.max_decoding_message_size(dumps::file::MAX_PART_BYTES));
        let trust = DatabaseTrustServer::new(authorities::TrustService(database.clone()));
        running.serve(trust.max_decoding_message_size(REQUEST_BYTES));
        if !database.holds_catalog() {
            return Ok(());
        }
        let server = DatabasesServer::new(DatabasesService::of(database))
            .max_decoding_message_size(REQUEST_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        running.serve(server);
        let sites = SitesServer::new(sites::SitesService(database.clone()));
        running.serve(sites.max_decoding_message_size(REQUEST_BYTES));
        running.report(metrics::CatalogReport);
        running.run(planner::run(database.clone()));
        Ok(())
    }
}
