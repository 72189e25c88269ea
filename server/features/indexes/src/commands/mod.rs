//! `calamus index`

mod create;
mod query;

use calamus_host::feature::Outcome;
use calamus_indexing::commands::Manage;
use clap::Subcommand;

pub use self::create::export;

#[derive(Subcommand)]
pub enum Commands {
    /// Find JSON documents by their fields.
    #[command(subcommand)]
    Index(IndexCommand),
}

#[derive(Subcommand)]
pub enum IndexCommand {
    /// Create an index, and wait until it is built. Writes continue meanwhile.
    Create(create::CreateArgs),
    /// Print the documents that have these values, in the order of the index.
    Query(query::QueryArgs),
    #[command(flatten)]
    Manage(Manage),
}

impl Commands {
    pub async fn run(self) -> Outcome {
        let Commands::Index(command) = self;
        match command {
            IndexCommand::Create(args) => create::run(args).await,
            IndexCommand::Query(args) => query::run(args).await,
            IndexCommand::Manage(command) => command.run::<create::IndexSpec>().await,
        }
    }
}
