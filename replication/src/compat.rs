//! Module paths and names of earlier releases.

#[doc(hidden)]
#[deprecated(note = "use `cluster::failover`")]
pub use crate::cluster::failover;
#[doc(hidden)]
#[deprecated(note = "use `cluster::membership`")]
pub use crate::cluster::membership;
#[doc(hidden)]
#[deprecated(note = "use `cluster::seeding`")]
pub use crate::cluster::seeding;
#[doc(hidden)]
#[deprecated(note = "use `consensus`")]
pub use crate::consensus as seam;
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
pub use crate::node::reads;
#[doc(hidden)]
#[deprecated(note = "use `node::replica`")]
pub use crate::node::replica;
#[doc(hidden)]
#[deprecated(note = "use `raft::space`")]
pub use crate::raft::space;
#[doc(hidden)]
#[deprecated(note = "use `raft`")]
pub mod network {
    pub use crate::node::{frames, service};
    pub use crate::raft::{addresses as names, client, peers, reach};
    pub use crate::types::convert;
}
