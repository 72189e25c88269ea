//! The settings of `calamus etcd serve` that `calamus serve` has no flags for.

use std::path::PathBuf;

use xxhash_rust::xxh3::xxh3_64;

/// An entry of `--initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listed {
    /// Empty for another unstarted member, as `etcdctl member add` prints it.
    pub name: String,
    /// HOST:PORT.
    pub address: String,
}

/// What a node needs to know when it starts in place of etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AsEtcd {
    /// This node's name and advertised address.
    pub own: Listed,
    /// The members of `--initial-cluster`, sorted. They matter only until this node is a member.
    pub members: Vec<Listed>,
    /// The value of `--initial-cluster-token`.
    pub token: String,
    /// Whether `--initial-cluster-state` is `new`.
    pub is_new: bool,
    /// The value of `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    /// The flags with which a command reaches this node, for advice.
    pub client_flags: String,
}

impl AsEtcd {
    /// The listed members besides this node.
    pub fn others(&self) -> impl Iterator<Item = &Listed> {
        self.members
            .iter()
            .filter(|member| member.name != self.own.name)
    }

    /// Equal on all nodes with the same token and members. Cluster ids hold it, so its computation
    /// must never change.
    pub fn fingerprint(&self) -> u64 {
        let mut text = self.token.clone();
        for Listed { name, address } in &self.members {
            text += &format!("\n{name}={address}");
        }
        xxh3_64(text.as_bytes())
    }
}
