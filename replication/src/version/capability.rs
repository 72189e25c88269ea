//! What each version adds. The manual has the same table in `docs/operations/running.md`.

use super::Version;

/// Something that a node of an older release would get wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Capability {
    /// Leases, and so locks.
    Leases,
    /// Trees that keep previous values for watchers.
    PreviousValues,
    /// Writes through etcd's API.
    EtcdApi,
    /// Importing etcd's data.
    EtcdImport,
    /// A history of etcd's keys that holds only differences.
    EtcdDeltas,
    /// Members that are listed before their node starts.
    UnstartedMembers,
    /// Keys that expire.
    Lifetimes,
    /// Counters that merge.
    Counters,
    /// Time series.
    TimeSeries,
    /// Databases besides `default`.
    NamedDatabases,
    /// Secondary and text indexes.
    Indexes,
    /// The second analysis of text.
    TextAnalysis2,
    /// Text search inside a transaction that retries.
    SearchInTransactions,
    /// The hour in which a shorter retention can be taken back.
    RetentionGrace,
    /// Loading the dump of a whole database.
    DatabaseLoad,
    /// Restoring a backup of version 5 as a named database. It asks `default`.
    RestoreOfVersion5,
    /// Leased keys that follow the rename of their tree. Only the leader must support it.
    RenameOfLeasedKeys,
    /// Taking a name or a route from a database while a member does not answer. It asks `default`.
    Incarnations,
    /// A named database with access control feeds only the replicas that it has allowed.
    ChosenReplicas,
    /// Named databases that a stand-by follows, and that a promotion takes over. It asks `default`.
    StandbyDatabases,
    /// The build of an index keeps a sorted run across transactions.
    SortedRuns,
    /// A history of etcd's keys that holds only differences without a flag, and long changes in parts.
    EtcdCompactHistory,
}

impl Capability {
    /// The first version that has it.
    #[must_use]
    pub fn version(self) -> Version {
        let (number, _) = self.row();
        Version(number)
    }

    /// Its name, as the subject of a refusal.
    #[must_use]
    pub fn subject(self) -> &'static str {
        let (_, subject) = self.row();
        subject
    }

    fn row(self) -> (u32, &'static str) {
        match self {
            Self::Leases => (2, "a lease"),
            Self::PreviousValues => (2, "keeping previous values"),
            Self::EtcdApi => (2, "etcd's API"),
            Self::EtcdImport => (3, "an import from etcd"),
            Self::EtcdDeltas => (3, "--etcd-deltas"),
            Self::UnstartedMembers => (3, "adding a member through etcd's API"),
            Self::Lifetimes => (3, "a lifetime"),
            Self::Counters => (3, "a counter"),
            Self::TimeSeries => (3, "a time series"),
            Self::NamedDatabases => (3, "a named database"),
            Self::Indexes => (4, "an index"),
            Self::TextAnalysis2 => (5, "the newer analysis of text"),
            Self::SearchInTransactions => (5, "a search in a transaction"),
            Self::RetentionGrace => (5, "a retention that can be taken back"),
            Self::DatabaseLoad => (5, "loading a whole database"),
            Self::RestoreOfVersion5 => (5, "restoring this backup beside `default`"),
            Self::RenameOfLeasedKeys => (5, "renaming a tree with leased keys"),
            Self::Incarnations => (5, "giving up a name or a route while a member is down"),
            Self::ChosenReplicas => (5, "choosing the replicas of a database"),
            Self::StandbyDatabases => (5, "a stand-by for named databases"),
            Self::SortedRuns => (5, "building an index in sorted runs"),
            Self::EtcdCompactHistory => (5, "the compact history of etcd's keys"),
        }
    }
}
