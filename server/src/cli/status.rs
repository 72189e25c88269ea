//! `calamus status`, which is short for `calamus cluster status`.

use clap::{ArgMatches, Command, CommandFactory};

use super::Cli;

/// Adds the short form, with all flags of the long one.
pub fn add_to(program: Command) -> Command {
    let Some(cluster) = program.find_subcommand("cluster") else {
        return program;
    };
    let long = cluster
        .find_subcommand("status")
        .expect("a cluster has a status");
    let short = long
        .clone()
        .about("Show the nodes and their health. Short for `calamus cluster status`")
        .args(cluster.get_arguments());
    program.subcommand(short)
}

/// The arguments of this process, parsed as the long form.
pub fn long_form() -> ArgMatches {
    let mut arguments: Vec<_> = std::env::args_os().collect();
    arguments.insert(1, "cluster".into());
    Cli::command().get_matches_from(arguments)
}
