//! Module paths and names of earlier releases.

#[doc(hidden)]
#[deprecated(note = "use `cluster::membership`")]
pub use crate::cluster::membership;
#[doc(hidden)]
#[deprecated(note = "use `cluster::seeding`")]
pub use crate::cluster::seeding;
#[doc(hidden)]
#[deprecated(note = "use `leader::execute`")]
pub use crate::leader::execute;
#[doc(hidden)]
#[deprecated(note = "use `leader::merger`")]
pub use crate::leader::merger;
#[doc(hidden)]
#[deprecated(note = "use `leader::sessions`")]
pub use crate::leader::sessions;
#[doc(hidden)]
#[deprecated(note = "use `node::forward`")]
pub use crate::node::forward;
#[doc(hidden)]
#[deprecated(note = "use `node::reads`")]
pub mod reads {
    pub use crate::node::reads::Reads;
    pub mod at_least {}
}
#[doc(hidden)]
#[deprecated(note = "use `consensus`")]
pub use crate::consensus as seam;
#[doc(hidden)]
#[deprecated(note = "use `Node`")]
pub mod failover {
    pub use crate::election::leader_contact::LeaderContact as Lost;
}
#[doc(hidden)]
#[deprecated(note = "use `consensus`")]
pub mod space {
    pub use crate::consensus::QuorumSpace;
}
#[doc(hidden)]
#[deprecated(note = "use `error`")]
pub mod node_error {
    pub use crate::error::NodeError;
}
#[doc(hidden)]
#[deprecated(note = "use `raft`")]
pub mod network {
    pub use crate::node::{service, service as frames};
    pub use crate::raft::{client, peers};
    pub use crate::{options as reach, types as convert};
}
#[doc(hidden)]
pub mod replica;
