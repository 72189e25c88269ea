//! Records the clients' requests and responses in real-time order.
//!
//! 1. **Moments are unique and ordered.** The start and the end of each operation get a [`Moment`]
//!    from one [`Clock`]. The start is recorded before the request is sent, and the end after the
//!    response arrives. If one operation ends before another starts, their moments show it.
//! 2. **An outcome is never guessed.** An operation is recorded as unknown until its client
//!    completes it. This also covers killed clients, and copies of a history taken while calls are
//!    in flight.
//! 3. **There are three outcomes.** *Ok*: the operation took effect once, between its two moments.
//!    *Failed*: it never takes effect. *Unknown*: it takes effect at most once, at any time after
//!    its start, even long after the client gave up.
//! 4. **A file holds the complete history**, and is parsed strictly. See [`mod@file`].
//!
//! A [`KeyHistory`] holds operations on single keys. A [`TransactionHistory`] holds transactions on
//! lists.
//!
//! | file | role |
//! | --- | --- |
//! | `moment` | timestamps and their clock |
//! | `operation` | an operation of either kind, and its outcome |
//! | `keys`, `transactions` | the two kinds of call, and their results |
//! | `recorder` | records operations from any thread |
//! | `file` | the JSON lines format |

pub mod file;
mod keys;
mod moment;
mod operation;
mod recorder;
mod transactions;

#[cfg(test)]
mod file_test;
#[cfg(test)]
mod recorder_test;

pub(crate) use keys::shown as shown_value;
pub use keys::{Key, KeyAction, KeyCall, KeyResult, Value};
pub use moment::{Clock, Moment};
pub use operation::{Call, ClientId, History, MalformedOperation, Operation, Outcome};
pub use recorder::{Pending, Recorder};
pub use transactions::{Element, Step, TransactionCall, TransactionResult, TxnId};

/// A history of operations on single keys.
pub type KeyHistory = History<KeyCall>;
/// A history of transactions on lists.
pub type TransactionHistory = History<TransactionCall>;
