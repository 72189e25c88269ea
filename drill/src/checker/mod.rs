//! Decides whether a correct database could have produced a history. There are three conclusions:
//!
//! 1. **Violation**: no order of the operations explains the responses. The result includes the
//!    evidence.
//! 2. **Ok**: some order explains every response and respects real time. This proves the history
//!    correct, not the database.
//! 3. **Undecided**: for example, the checker ran out of time or memory. This never counts as a
//!    pass.
//!
//! [`linearizable`] checks operations on single keys. It checks each key separately, because
//! linearizability is a local property (Herlihy and Wing, "Linearizability: A Correctness Condition
//! for Concurrent Objects", TOPLAS 1990). [`transactions`] checks transactions on several lists for
//! strict serializability.
//!
//! | file | role |
//! | --- | --- |
//! | `conclusion` | a checker's result and resource limits |
//! | `keys/` | linearizability, by search |
//! | `transactions/` | strict serializability, by cycle detection |

mod conclusion;
mod keys;
mod transactions;

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod stateright_test;

pub use conclusion::{Bounds, Conclusion, Undecided};
pub use keys::{KeyViolation, Stuck, linearizable};
pub use transactions::{
    Anomaly, CycleEdge, CycleKind, Dependency, TransactionViolation, transactions,
};

#[doc(hidden)]
#[deprecated(note = "use `Conclusion`")]
pub use conclusion::Conclusion as Verdict;
