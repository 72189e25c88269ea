//! The gRPC messages and services of Calamus, generated from `proto/calamus/`. Applications use `calamus-client`.
//!
//! # Compatibility
//! RPCs and field numbers never change, but messages gain fields and enums gain values. Build a message with
//! `..Default::default()`, and end a pattern with `..` and a match with `_`. A method that is added to a service trait
//! has a default body that returns `UNIMPLEMENTED`.
//!
//! ```
//! let request = calamus_proto::v1::GetRequest { tree: "birds".into(), key: "wren".into(), ..Default::default() };
//! ```

/// The services for clients: `Kv`, `Ranges`, `Watch`, `Cluster` and `Backup`.
#[allow(clippy::all, clippy::pedantic, missing_docs, rust_2018_idioms)]
pub mod v1 {
    tonic::include_proto!("calamus.v1");
}

impl From<&v1::ReadPoint> for v1::SeenTxn {
    /// The newest transaction that was visible to a read.
    fn from(point: &v1::ReadPoint) -> Self {
        Self { txn_id: point.txn_id, timeline: point.timeline }
    }
}

/// The protocol between the nodes of a cluster.
pub mod raft {
    /// Version 1 of the protocol.
    #[allow(clippy::all, clippy::pedantic, missing_docs, rust_2018_idioms)]
    pub mod v1 {
        tonic::include_proto!("calamus.raft.v1");
    }
}

/// The encoded descriptors of all files, for the reflection service.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The binary metadata key that carries the [`v1::ErrorDetail`] of an error status.
pub const ERROR_DETAIL_METADATA: &str = "calamus-error-bin";

/// The optional metadata key for the id of the cluster that a call is meant for, as in `NodeStatus`. A node of another
/// cluster rejects the call with the reason `other_cluster`.
pub const CLUSTER_METADATA: &str = "calamus-cluster";

/// The largest message that nodes and clients send and accept: a transaction of 16 MiB plus its envelope.
pub const MAX_MESSAGE_BYTES: usize = (16 << 20) + (1 << 20);
