//! The version of a database: the one rule for what may be used while releases are mixed.
//!
//! A feature that an older node would get wrong is a [`Capability`], and calls [`require`]. The
//! answer depends only on the replicated state, which has two parts:
//!
//! - **The format in page 0.** Versions 4 and 5 are formats, which an older program refuses to open
//!   or follow (`engine/src/txn/format.rs`). So they never fall, whatever nodes come or return.
//! - **The list of older nodes**, which the members keep current. It gives a refusal its names. All
//!   releases open format 3, so there the version is the lowest in the list, and at most 3.
//!
//! A node is listed by its own answer, and silence changes nothing. So a member that is down takes
//! no feature away, and a listed one keeps holding the version back.

mod capability;
mod stored;

#[cfg(test)]
mod version_test;

use std::fmt;

use calamus_engine::replica::FailPoints;
use calamus_engine::txn::format;
use calamus_proto::v1::OlderNode;

pub use self::capability::Capability;
pub use self::stored::older_nodes;
#[doc(hidden)]
pub use self::stored::{listing, raising};
use crate::error::reason;
use crate::layer::{LayerError, LayerTxn, State};

/// The version of a database, or the newest one that a node supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32);

impl Version {
    /// The version at which a new cluster begins.
    pub const NEWEST: Version = Version(format::NEWEST);

    /// What the node of a release supports, given the `version` in its status.
    #[must_use]
    pub fn of_release(release: &str) -> Version {
        match release {
            // 0.1.0 does not report its release.
            "" => Version(1),
            "0.1.1" => Version(2),
            "0.1.2" => Version(4),
            _ => Version::NEWEST,
        }
    }

    /// What this node supports.
    #[must_use]
    pub fn supported() -> Version {
        Version::of_release(release())
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The release of this program. A test can make a node pose as an older one.
pub(crate) fn release() -> &'static str {
    let fail_points = FailPoints::from_environment();
    if fail_points.is_set("release_0_1_1") {
        return "0.1.1";
    }
    if fail_points.is_set("release_0_1_2") {
        return "0.1.2";
    }
    env!("CARGO_PKG_VERSION")
}

/// The version of a database.
///
/// # Errors
/// If a page cannot be read.
pub fn of(state: &impl State) -> Result<Version, LayerError> {
    let format = state.format()?;
    if format > format::FIRST {
        return Ok(Version(format));
    }
    let supported = stored::read(state)?.into_iter().map(|node| node.version);
    Ok(Version(supported.fold(format, u32::min)))
}

/// Whether the database may use `capability`.
///
/// # Errors
/// If a page cannot be read.
pub fn allows(state: &impl State, capability: Capability) -> Result<bool, LayerError> {
    Ok(of(state)? >= capability.version())
}

/// Fails unless the database may use `capability`.
///
/// # Errors
/// The reason `upgrade_needed`, with the nodes to upgrade and the command to run.
pub fn require(state: &impl State, capability: Capability) -> Result<(), LayerError> {
    let current = of(state)?;
    let needed = capability.version();
    if current >= needed {
        return Ok(());
    }

    let mut steps = obstacles(&older_nodes(state)?, needed);
    if needed.0 > format::FIRST {
        let step = "when all nodes and replicas are upgraded, run `calamus cluster upgrade`, from \
                    which there is no way back";
        steps.push(step.to_owned());
    }
    let text = format!(
        "{} needs version {needed} of the database, which has version {current}: {}; nothing was changed",
        capability.subject(),
        steps.join("; ")
    );
    Err(LayerError::invalid(reason::UPGRADE_NEEDED, text))
}

/// A sentence for each of `nodes` that does not support `needed`.
#[must_use]
pub fn obstacles(nodes: &[OlderNode], needed: Version) -> Vec<String> {
    let describe = |node: &OlderNode| {
        let name = &node.name;
        if node.is_standby {
            return format!(
                "the stand-by {name} is too old or has not connected since its upgrade, so upgrade \
                 and start it, or run `calamus standby forget {name}`"
            );
        }
        format!("the member {name} is too old, so upgrade it")
    };
    let too_old = nodes.iter().filter(|node| node.version < needed.0);
    too_old.map(describe).collect()
}

impl LayerTxn<'_> {
    /// Whether the database's [version](self) includes `capability`.
    pub fn allows(&self, capability: Capability) -> Result<bool, LayerError> {
        allows(self.state(), capability)
    }

    /// Call this before anything that an older node would get wrong.
    ///
    /// # Errors
    /// As [`require`].
    pub fn require(&self, capability: Capability) -> Result<(), LayerError> {
        require(self.state(), capability)
    }
}
