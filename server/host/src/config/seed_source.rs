//! The value of `--seed-from`.

use std::str::FromStr;

use crate::backups::location::BackupLocation;
use crate::names::{member_name, node_name};

/// The source that a node tries first when it needs seeding.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum PreferredSource {
    /// The leader's choice.
    #[default]
    Any,
    /// The leader.
    Leader,
    /// The node with this name.
    Node(String),
    /// The backups in a configured target.
    Target(String),
    /// The backups at a URL.
    Place(BackupLocation),
}

impl std::fmt::Display for PreferredSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Any => write!(f, "any"),
            Self::Leader => write!(f, "leader"),
            Self::Node(name) => write!(f, "node:{name}"),
            Self::Target(name) => write!(f, "backup:{name}"),
            Self::Place(location) => write!(f, "backup:{location}"),
        }
    }
}

impl FromStr for PreferredSource {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            None if text == "any" => Ok(Self::Any),
            None if text == "leader" => Ok(Self::Leader),
            Some(("node", name)) => Ok(Self::Node(member_name(name)?)),
            // Target names follow the rules for node names, so only a URL contains a slash.
            Some(("backup", location)) if location.contains('/') => {
                Ok(Self::Place(location.parse()?))
            }
            Some(("backup", name)) => Ok(Self::Target(node_name(name)?)),
            _ => Err(format!(
                "`{text}` is not a seed source; use `any`, `leader`, `node:NAME`, or \
                 `backup:TARGET` with a target from the node's configuration"
            )),
        }
    }
}
