//! The flags for the databases besides `default`.

use clap::{Args, value_parser};

#[derive(Clone, Copy, Debug, Args)]
#[command(next_help_heading = "Databases")]
pub struct DatabasesConfig {
    /// Close a database after this many seconds without a call. The default database never closes.
    #[arg(long, env = "CALAMUS_DATABASE_IDLE_S", default_value_t = 60, value_parser = value_parser!(u32).range(1..=86_400), value_name = "S")]
    pub database_idle_s: u32,

    /// The most databases that are open on this node at once, besides the default one.
    ///
    /// While more than half as many are open, idle ones close after a few seconds. The default is
    /// at most an eighth of --memory-mib.
    #[arg(long, env = "CALAMUS_OPEN_DATABASES", default_value_t = 256, value_parser = value_parser!(u32).range(1..=10_000), value_name = "N")]
    pub open_databases: u32,

    /// The percentage of the time of --workers for which one database may execute a backlog of writes
    /// while another is open.
    ///
    /// A smaller share protects the latency of the others, and slows an overloaded database. A share
    /// of a whole thread or more, such as 100, sets no limit.
    #[arg(long, env = "CALAMUS_DATABASE_SHARE", default_value_t = 20, value_parser = value_parser!(u8).range(1..=100), value_name = "PERCENT")]
    pub database_share: u8,
}

/// Which database of the catalog a configuration belongs to.
#[derive(Clone, Debug)]
pub struct Named {
    pub name: String,
    pub id: String,
}
