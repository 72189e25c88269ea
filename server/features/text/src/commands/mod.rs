//! `calamus text`

mod create;
mod rebuild;
mod search;

use calamus_host::feature::Outcome;
use calamus_indexing::commands::Manage;
use clap::Subcommand;

pub use self::create::export;

#[derive(Subcommand)]
pub enum Commands {
    /// Find documents by their words.
    #[command(subcommand)]
    Text(TextCommand),
}

#[derive(Subcommand)]
pub enum TextCommand {
    /// Create a text index, and wait until it is built. Writes continue meanwhile.
    Create(create::CreateArgs),
    /// Print the score, key and value of the documents that match best.
    Search(search::SearchArgs),
    /// Build a text index again, with the newest analysis of words. Searches and writes continue meanwhile.
    Rebuild(rebuild::RebuildArgs),
    #[command(flatten)]
    Manage(Manage),
}

impl Commands {
    pub async fn run(self) -> Outcome {
        let Commands::Text(command) = self;
        match command {
            TextCommand::Create(args) => create::run(args).await,
            TextCommand::Search(args) => search::run(args).await,
            TextCommand::Rebuild(args) => rebuild::run(args).await,
            TextCommand::Manage(command) => command.run::<create::TextSpec>().await,
        }
    }
}
