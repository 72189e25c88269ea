//! What a node remembers: the figures of the last hour and week, and events.
//!
//! The history is in each node's memory. In the replicated log it would enlarge every backup, and
//! stop when the quorum does. It has no timer of its own: it uses the samples of the activity.
//!
//! | file | job |
//! | --- | --- |
//! | `figures` | turns samples into points |
//! | `changes` | turns changes of the node's state into events |
//! | `service` | the gRPC service |

pub mod changes;
pub mod figures;
pub mod service;
