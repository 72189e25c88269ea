//! The order in which a node tries seed sources: the operator's preference first, then the leader's
//! ranking from `raft::snapshot`.

use std::sync::Arc;

use calamus_disk::ids::RaftId;
use calamus_proto::raft::v1 as wire;

use super::archive::SeedArchive;

/// The operator's preferred seed source.
#[derive(Clone, Default)]
pub enum SeedFrom {
    /// No preference: follow the leader's ranking.
    #[default]
    Any,
    /// The leader.
    Leader,
    /// The node with this name.
    Node(String),
    /// Backups.
    Archive(Arc<SeedArchive>),
}

impl std::fmt::Debug for SeedFrom {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Any => write!(f, "any node"),
            Self::Leader => write!(f, "the leader"),
            Self::Node(name) => write!(f, "{name}"),
            Self::Archive(archive) => write!(f, "{}", archive.name()),
        }
    }
}

/// A source to try.
#[derive(Clone)]
pub(crate) enum Origin {
    Node(wire::SeedSource),
    Archive(Arc<SeedArchive>),
}

impl Origin {
    /// The raft id of a node.
    pub(crate) fn raft_id(&self) -> Option<u64> {
        match self {
            Self::Node(source) => Some(source.raft_id),
            Self::Archive(_) => None,
        }
    }

    /// The display name.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Node(source) => source.name.clone(),
            Self::Archive(archive) => archive.name().to_owned(),
        }
    }
}

/// Orders the sources that the leader has named, with the preferred source first.
pub(crate) fn origins(
    named: &[wire::SeedSource],
    leader: RaftId,
    preferred: &SeedFrom,
) -> Vec<Origin> {
    let first = |source: &wire::SeedSource| match preferred {
        SeedFrom::Leader => source.raft_id == leader.0,
        SeedFrom::Node(name) => source.name == *name,
        SeedFrom::Any | SeedFrom::Archive(_) => false,
    };
    let (wanted, others): (Vec<_>, Vec<_>) = named.iter().cloned().partition(first);
    if let SeedFrom::Node(name) = preferred
        && wanted.is_empty()
    {
        tracing::warn!(
            name,
            "the preferred seed source is not a peer of this node; using another source"
        );
    }
    let archive = match preferred {
        SeedFrom::Archive(archive) => Some(Origin::Archive(Arc::clone(archive))),
        _ => None,
    };
    archive
        .into_iter()
        .chain(wanted.into_iter().chain(others).map(Origin::Node))
        .collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_preferred_source_comes_first_and_the_others_remain() {
        let named: Vec<_> = [(1, "n1"), (2, "n2"), (3, "n3")]
            .map(|(raft_id, name)| wire::SeedSource {
                raft_id,
                name: name.to_owned(),
                address: String::new(),
            })
            .into();
        let order = |preferred: &SeedFrom| {
            let name = |origin| match origin {
                Origin::Node(source) => source.name,
                Origin::Archive(archive) => archive.name().to_owned(),
            };
            origins(&named, RaftId(3), preferred)
                .into_iter()
                .map(name)
                .collect::<Vec<_>>()
        };
        assert_eq!(order(&SeedFrom::Any), ["n1", "n2", "n3"]);
        assert_eq!(order(&SeedFrom::Leader), ["n3", "n1", "n2"]);
        assert_eq!(order(&SeedFrom::Node("n2".to_owned())), ["n2", "n1", "n3"]);
        assert_eq!(order(&SeedFrom::Node("n9".to_owned())), ["n1", "n2", "n3"]);
    }
}
