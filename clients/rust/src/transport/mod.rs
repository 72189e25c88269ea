//! One attempt on one node: addresses, credentials, connections, streams, and what a failure means.
//! Nothing here chooses a node or retries a call.

pub(crate) mod attempt_error;
pub(crate) mod cause;
pub(crate) mod connections;
pub(crate) mod credentials;
pub(crate) mod endpoint;
pub(crate) mod pulse;
pub(crate) mod txn_stream;

#[cfg(test)]
mod txn_stream_test;
