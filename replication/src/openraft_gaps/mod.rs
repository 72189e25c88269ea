//! Workarounds for features that openraft 0.10.2 lacks. Review this table when upgrading openraft.
//!
//! The self-contained parts are in this folder. The parts that drive the core or the network are
//! next to their callers.
//!
//! | gap | file | can be removed when |
//! | --- | --- | --- |
//! | a leader without a quorum blocks elections, or falls silent too early ([2080]) | `silence.rs` | openraft's silence can begin later than the end of the lease |
//! | the timer of heartbeats counts from each election, so the groups of a node wake up separately | `raft/heartbeats.rs` | groups can share the origin of that timer |
//! | each commit costs an extra request per follower | `commit_notes.rs` | openraft can delay commit-only requests |
//! | a lease refuses the pre-vote of its own leader, after a restart or a lost transfer | `before_pre_vote` in `election/handle.rs` | openraft grants it, as it does that leader's vote |
//! | each append wakes all that watch the role | `role_changes.rs` | the server metrics omit the leader's last contact |
//! | a write uses a hundred operations of channels, which are dear in tokio | `types/mpsc.rs`, `types/watch.rs`, `types/runtime.rs` | `calamus-bench counts` shows no gain over `TokioRuntime` |
//! | `#[instrument]` copies a large future in each step of the core | `replication/tracing-attributes/` | `run_engine_commands` has no such attribute |
//! | a leader without a quorum is still reported as leader ([1898], by design) | `election/leadership.rs` | openraft reports confirmed leadership |
//! | followers wait for the lease of a dead leader | `election/failover.rs` | openraft can be notified of a lost leader |
//! | a request stream keeps the log reader, and during a read its lock, until it is polled | `pump` in `raft/client.rs` | the end of a session releases both |
//! | flow control counts entries, not bytes | `raft/budget.rs` | openraft bounds the bytes in flight |
//! | entries of any size are read ahead of the state machine | `entries_stream` in `raft/log_store.rs` | openraft bounds the bytes that it reads ahead |
//! | a removed follower is not notified | `cluster/membership/removal.rs` | removed nodes receive the final membership |
//!
//! Two tests show whether a release of openraft has closed a gap:
//!
//! - `a_leader_continues_at_once_if_its_quorum_returns_just_after_the_lease` fails with
//!   `quorum_loss_probe_interval` in place of `silence.rs`.
//! - `an_append_stream_releases_its_requests_without_the_help_of_the_transport` fails without `pump`.
//!
//! [1898]: https://github.com/databendlabs/openraft/issues/1898
//! [2080]: https://github.com/databendlabs/openraft/issues/2080

pub(crate) mod commit_notes;
pub(crate) mod role_changes;
pub(crate) mod silence;
