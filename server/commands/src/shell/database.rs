//! `use NAME`: moves the shell's connection to another database of its cluster.

use calamus_client::Client;
use calamus_host::failure::Exit;
use calamus_host::feature::Outcome;
use clap::{Arg, ArgMatches, Command};

use crate::credentials::{act_as, database_name, user_peers};
use crate::data::DataArgs;
use crate::kept;

pub(super) const USE: &str = "use";

/// The command, which only a shell has.
pub(super) fn command() -> Command {
    let name = Arg::new("name")
        .help("The name of the database, or `default`")
        .required(true)
        .value_parser(database_name)
        .value_name("NAME");
    Command::new(USE)
        .about("Send the later commands of this shell to another database")
        .arg(name)
}

/// The database that a parsed line names, if the line is a `use`.
pub(super) fn named_by(line: &ArgMatches) -> Option<&str> {
    let name = line.subcommand_matches(USE)?.get_one::<String>("name")?;
    Some(name)
}

/// Connects to the database `name` as the shell's user, and keeps that connection. After a failure,
/// the shell has the connection and the credentials that it had before.
pub(super) fn change_to(name: &str, shell: &DataArgs, password: Option<&str>) -> Outcome {
    let current: Client = kept::client().expect("a shell has a connection");
    let previous_credentials = user_peers().credentials().clone();
    act_as(shell.credentials().for_database(name, password)?);
    let outcome = kept::run(async {
        let client = shell.open_client_beside(&current).await?;
        kept::replace_client(client);
        Ok(Exit::Done)
    });
    if outcome.is_err() {
        act_as(previous_credentials);
    }
    outcome
}
