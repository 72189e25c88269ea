//! Users and roles: the service `Auth`, and the commands `auth`, `user` and `role`.
//!
//! The host checks every call against the stored policy: see [`calamus_host::access`]. This feature
//! signs users in, and changes that policy.

mod commands;
mod service;

use std::sync::Arc;

use calamus_host::access::calls::Need::{Identity, Right, Tls};
use calamus_host::access::calls::{Call, call};
use calamus_host::console_page;
use calamus_host::database::Database;
use calamus_host::database::console::ConsolePage;
use calamus_host::failure::Failure;
use calamus_host::feature::{Feature, Features, Outcome, Running, chosen};
use calamus_proto::v1::Privilege;
use calamus_proto::v1::auth_server::AuthServer;
use clap::{ArgMatches, Command, Subcommand};

use self::service::AuthService;

/// Creates the feature.
pub fn feature() -> Box<dyn Feature> {
    Box::new(Users)
}

static CALLS: &[Call] = &[
    call("/calamus.v1.Auth/SignIn", Tls).audited().about_users(),
    call("/calamus.v1.Auth/WhoAmI", Identity).about_users(),
    call("/calamus.v1.Auth/List", Right(Privilege::Users))
        .reads()
        .audited()
        .about_users(),
    call("/calamus.v1.Auth/Change", Right(Privilege::Users))
        .audited()
        .about_users(),
];

#[derive(Subcommand)]
enum Commands {
    Auth(Box<commands::AuthArgs>),
    User(Box<commands::UserArgs>),
    Role(Box<commands::RoleArgs>),
}

struct Users;

impl Feature for Users {
    fn calls(&self) -> &'static [Call] {
        CALLS
    }

    fn commands(&self, program: Command) -> Command {
        Commands::augment_subcommands(program)
    }

    fn run_command(&self, given: &ArgMatches, _: Features) -> Option<Outcome> {
        let outcome = match chosen(given)? {
            Commands::Auth(args) => commands::run(*args),
            Commands::User(args) => commands::run_user(*args),
            Commands::Role(args) => commands::run_role(*args),
        };
        Some(outcome)
    }

    fn console_page(&self) -> Option<ConsolePage> {
        Some(console_page!["users"])
    }

    fn start(
        self: Box<Self>,
        database: &Arc<Database>,
        running: &mut Running,
    ) -> Result<(), Failure> {
        running.serve(AuthServer::new(AuthService {
            node: database.node.clone(),
            access: database.access.clone(),
        }));
        Ok(())
    }
}
