//! Workarounds for features that openraft 0.10.0-alpha.37 lacks. Review this table when upgrading
//! openraft.
//!
//! The self-contained parts are in this folder. The parts that drive the core or the network are
//! next to their callers.
//!
//! | gap | file | upstream issue | can be removed when |
//! | --- | --- | --- | --- |
//! | an old append response can confirm a newer read | `read_index.rs` | none known | the assertion about openraft in `tests/rounds.rs` fails |
//! | a leader without a quorum keeps blocking elections | `silence.rs` | [2080], [1898] | quorum loss suppresses appends as well as heartbeats |
//! | a heartbeat is abandoned after one interval | `raft/heartbeats.rs` | none known | openraft counts late responses |
//! | the response to a heartbeat waits for all syncs | `early_heartbeat.rs` | none known | openraft answers heartbeats at once |
//! | the tick wakes an idle node 50 times a second | `tick.rs` | none known | openraft sleeps until its next deadline |
//! | a failed transfer of leadership never ends | `lost_transfer.rs` | none known | openraft gives a transfer up |
//! | calls panic after one was cancelled while the core ended | `cancellation.rs` | none known | joining the core is cancel-safe |
//! | each commit costs an extra request per follower | `commit_notes.rs` | none known | openraft can delay commit-only requests |
//! | a new leader bisects each follower's log | `log_search.rs`, `raft/search.rs` | none known | openraft probes the end of the log first |
//! | a leader without a quorum is still reported as leader | `cluster/leadership.rs` | [1898] (by design) | openraft reports confirmed leadership |
//! | followers wait for the lease of a dead leader | `cluster/failover.rs` | none known | openraft can be notified of a lost leader |
//! | the request stream holds a replication lock | `pump` in `raft/client.rs` | none known | the transport can safely own the stream |
//! | flow control counts entries, not bytes | `raft/budget.rs` | none known | openraft bounds the bytes in flight |
//! | a removed follower is not notified | `cluster/membership/removal.rs` | none known | removed nodes receive the final membership |
//!
//! [1898]: https://github.com/databendlabs/openraft/issues/1898
//! [2080]: https://github.com/databendlabs/openraft/issues/2080

pub(crate) mod cancellation;
pub(crate) mod commit_notes;
pub(crate) mod early_heartbeat;
pub(crate) mod log_search;
pub(crate) mod lost_transfer;
pub(crate) mod read_index;
pub(crate) mod silence;
pub(crate) mod tick;
